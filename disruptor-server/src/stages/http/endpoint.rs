//! Sends one request to a stage's target, the server at its URL, and decides what the response means.

use std::collections::HashMap;
use std::time::{Duration, SystemTime};

use disruptor_api::{HttpStage, Secret, masked_url};
use ureq::http::header::{DATE, LOCATION, RETRY_AFTER};
use ureq::http::{HeaderMap, HeaderName, HeaderValue, Response, Uri};

use super::client::{Client, Error};
use super::headers::{EventHeaders, is_overridable};
use super::signature::Signer;
use crate::stages::LivePermissions;
use crate::stages::handler::Failure;

/// How much of a response an error quotes.
const MAX_QUOTED_CHARS: usize = 200;

/// Shorter header values aren't masked, because they would match ordinary text.
const MIN_MASKED_BYTES: usize = 4;

/// The longest `Retry-After` that is honoured, so that one wrong header can't stop a stage for years.
const MAX_RETRY_AFTER: Duration = Duration::from_secs(3_600);

/// The parts of a stage's definition that all its requests share.
pub(super) struct Endpoint {
    url: Uri,
    headers: HeaderMap,
    signer: Signer,
    /// The texts that are masked when an error quotes a response, longest first.
    secrets: Vec<String>,
    timeout: Duration,
    permissions: LivePermissions,
    /// The pipeline and the stage.
    pub(super) source: String,
}

pub(super) struct FailedRequest {
    pub(super) failure: Failure,
    /// Whether the request was sent twice, so that it counts as two attempts.
    pub(super) counts_twice: bool,
}

impl From<Failure> for FailedRequest {
    fn from(failure: Failure) -> Self {
        Self { failure, counts_twice: false }
    }
}

impl Endpoint {
    pub(super) fn new(stage: &HttpStage, permissions: LivePermissions, source: String) -> Self {
        // The check of the definition has already rejected invalid headers, so none is dropped here.
        let header = |(name, value): (&String, &Secret)| {
            Some((name.parse().ok()?, HeaderValue::from_str(value.reveal()).ok()?))
        };
        // Header names are case-insensitive. This map keeps one value for names that differ only in case,
        // whereas collecting straight into a `HeaderMap` would keep both.
        let headers: HashMap<HeaderName, _> = stage.headers.iter().filter_map(header).collect();
        Self {
            url: stage.url.parse().expect("the URL was checked"),
            headers: headers.into_iter().collect(),
            signer: Signer::new(stage.secret.iter().chain(&stage.previous_secret)),
            secrets: texts_to_mask(stage),
            timeout: stage.timeout.0,
            permissions,
            source,
        }
    }

    /// Returns a client with its own connection.
    pub(super) fn client(&self) -> Client {
        Client::new(self.permissions.clone(), self.timeout)
    }

    /// Sends one signed request, with the stage's configured headers and the `event_headers`.
    fn post(
        &self,
        client: &mut Client,
        event_headers: &EventHeaders,
        body: &[u8],
    ) -> Result<Response<Vec<u8>>, Error> {
        let mut headers = self.headers.clone();
        for (name, value) in event_headers.iter() {
            // A configured header wins over an event header with the same name. The exceptions are the two
            // headers with the events' first and last sequence, which aren't overridable.
            if !is_overridable(name) || !self.headers.contains_key(name) {
                headers.insert(name, value.clone());
            }
        }
        self.signer.sign(&mut headers, body, SystemTime::now());
        client.post(&self.url, headers, body)
    }

    /// Delivers a body, and succeeds if the target accepts it. The request may be sent twice.
    pub(super) fn send(
        &self,
        client: &mut Client,
        headers: &EventHeaders,
        body: &[u8],
    ) -> Result<(), FailedRequest> {
        match self.post(client, headers, body) {
            // This request may not have caused the break: the target may have closed an idle connection, or
            // may be down behind a proxy. To find out, resend it. `is_verified` would mean that the client
            // had already ruled out both causes.
            Err(Error::Broken { is_verified: false, .. }) => {
                // `client` opens a new connection, and first checks that the target keeps it open.
                let sent = self.post(client, headers, body);
                // If even that connection breaks, the events in `body` must be the cause. Then the first
                // request counts as a failed attempt too.
                let counts_twice = matches!(sent, Err(Error::Broken { .. }));
                self.require_success(sent).map_err(|failure| FailedRequest { failure, counts_twice })
            }
            sent => self.require_success(sent).map_err(FailedRequest::from),
        }
    }

    /// Succeeds if the target has accepted a request, and otherwise returns the stage's failure.
    fn require_success(&self, sent: Result<Response<Vec<u8>>, Error>) -> Result<(), Failure> {
        match sent {
            Ok(response) if response.status().is_success() => Ok(()),
            Ok(response) => Err(failure_for_status(&response, &self.secrets)),
            Err(Error::Unreachable(reason)) => {
                Err(Failure::Wait(format!("cannot reach the target: {reason}")))
            }
            Err(Error::Timeout) => {
                Err(Failure::Attempt("the target didn't respond within `timeout`".to_owned()))
            }
            Err(Error::Broken { reason, .. }) => {
                let reason = format!("the target closed the connection without a response: {reason}");
                Err(Failure::Attempt(reason))
            }
        }
    }
}

/// Returns the texts to mask in errors: the values of a stage's headers, except `Content-Type`, and its URL's
/// path and query. Some targets repeat a credential in their error, which the status and the dead letter
/// would then show to every reader.
fn texts_to_mask(stage: &HttpStage) -> Vec<String> {
    let mut texts = Vec::new();
    for (_, value) in stage.headers.iter().filter(|(name, _)| !name.eq_ignore_ascii_case("content-type")) {
        let whole = value.reveal().trim();
        // A target may repeat the credential without its scheme, such as `Bearer`.
        let last_word = whole.rsplit(' ').next().unwrap_or(whole);
        for text in [whole, last_word] {
            if text.len() >= MIN_MASKED_BYTES {
                texts.push(text.to_owned());
            }
        }
    }
    if let Ok(url) = stage.url.parse::<Uri>() {
        let values = url.query().into_iter().flat_map(|query| query.split(['&', '=']).chain([query]));
        let parts = values.chain([url.path()]).chain(url.path().rsplit('/').next());
        texts.extend(parts.filter(|text| text.len() >= MIN_MASKED_BYTES).map(str::to_owned));
    }
    // The longest are masked first, because they may contain shorter ones.
    texts.sort_by_key(|text| std::cmp::Reverse(text.len()));
    texts
}

/// Replaces each of the `secrets` in a text from the target. The text becomes part of a failure's reason,
/// which appears in the status and in dead letters.
fn mask(text: &str, secrets: &[String]) -> String {
    secrets.iter().fold(text.to_owned(), |masked, secret| masked.replace(secret, Secret::HIDDEN))
}

/// Returns the failure that an unsuccessful response maps to.
fn failure_for_status(response: &Response<Vec<u8>>, secrets: &[String]) -> Failure {
    let delay = retry_after(response.headers());
    let body = mask(&String::from_utf8_lossy(response.body()), secrets);
    let quote: String = body.trim().chars().take(MAX_QUOTED_CHARS).collect();
    let separator = if quote.is_empty() { "" } else { ": " };
    let reason = format!("the target answered {}{separator}{quote}", response.status());
    let failure = match response.status().as_u16() {
        300..400 => {
            let location = response.headers().get(LOCATION).and_then(|value| value.to_str().ok());
            let to = mask(&masked_url(location.unwrap_or("elsewhere")), secrets);
            Failure::Wait(format!(
                "the target redirects to {to}, which this stage doesn't follow: change its `url`"
            ))
        }
        // The target is busy, or refuses the stage's credentials. The event isn't the cause.
        401 | 429 | 503 => Failure::Wait(reason),
        // These statuses concern timing, credentials or the URL, so the same request can succeed later.
        403 | 404 | 408 | 425 => Failure::Attempt(reason),
        // Any other client error is the event's fault, unless the target asks for a retry.
        400..500 if delay.is_none() => Failure::Event(reason),
        _ => Failure::Attempt(reason),
    };
    match delay {
        Some(delay) => failure.retry_after(delay),
        None => failure,
    }
}

/// Reads `Retry-After` (RFC 9110, section 10.2.3). Some servers send fractions of a second.
fn retry_after(headers: &HeaderMap) -> Option<Duration> {
    let header_text = |name| Some(headers.get(name)?.to_str().ok()?.trim());
    let header_date = |name| httpdate::parse_http_date(header_text(name)?).ok();
    let seconds = match header_text(RETRY_AFTER)?.parse::<f64>() {
        Ok(seconds) if seconds >= 0.0 => seconds,
        Ok(_) => return None,
        Err(_) => {
            // The value isn't a number, so read it as a date. Measure the delay from the response's `Date`,
            // because the target's clock may differ from ours.
            let now = header_date(DATE).unwrap_or_else(SystemTime::now);
            let retry_at = header_date(RETRY_AFTER)?;
            retry_at.duration_since(now).unwrap_or_default().as_secs_f64()
        }
    };
    Some(Duration::from_secs_f64(seconds.min(MAX_RETRY_AFTER.as_secs_f64())))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_masks_the_header_values_that_the_target_repeats() {
        let mut stage = HttpStage::new("http://localhost/");
        stage.headers =
            [("authorization".into(), "Bearer hunter2".into()), ("x-v".into(), "4".into())].into();
        let response = Response::builder().status(400).body(b"Bearer hunter2: hunter2 is wrong".to_vec());
        let failure = failure_for_status(&response.expect("valid"), &texts_to_mask(&stage));
        assert_eq!(failure.reason(), "the target answered 400 Bad Request: ***: *** is wrong");
    }

    #[test]
    fn retry_after_is_seconds_or_a_date_by_the_targets_clock() {
        let seconds = |value: &'static str| {
            let date = HeaderValue::from_static("Mon, 03 Feb 2020 10:00:00 GMT");
            let headers = [(RETRY_AFTER, HeaderValue::from_static(value)), (DATE, date)];
            retry_after(&headers.into_iter().collect()).map(|delay| delay.as_secs_f64())
        };
        for (value, expected) in [
            ("5", 5.0),
            ("0.25", 0.25),
            ("99999999999999999999999", 3_600.0),
            ("Mon, 03 Feb 2020 10:01:30 GMT", 90.0),
            ("Monday, 03-Feb-20 10:00:07 GMT", 7.0),
            ("Mon Feb  3 10:00:08 2020", 8.0),
            ("Mon, 03 Feb 2020 09:00:00 GMT", 0.0),
        ] {
            assert_eq!(seconds(value), Some(expected), "{value}");
        }
        for wrong in ["", "-1", "NaN", "soon"] {
            assert_eq!(seconds(wrong), None, "{wrong}");
        }
    }
}
