//! Sends events to a URL.

mod client;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use bytes::BytesMut;
use disruptor_api::{HttpStage, Secret};
use disruptor_engine::{Event, Sequence};
use ureq::http::header::{CONTENT_TYPE, DATE, LOCATION, RETRY_AFTER};
use ureq::http::{HeaderMap, HeaderName, HeaderValue, Response, Uri};

use super::handler::{Failure, Handler, Recipe, Taken};
use super::targets::Origin;
use super::{Check, Context, Kind, MAX_BATCH_BYTES, Permissions, pointer};
use crate::lines::{Frame, Writer};
use client::{Client, Error};

/// How much of a response an error quotes.
const MAX_QUOTED_CHARS: usize = 200;

/// The longest `Retry-After` that is honoured, so that one wrong header can't stop a stage for years.
const MAX_RETRY_AFTER: Duration = Duration::from_secs(3_600);

struct Webhook {
    client: Client,
    url: Uri,
    headers: HeaderMap,
    batch: usize,
    writer: Writer,
    body: BytesMut,
    is_json: bool,
    /// The first and the last event in the body.
    events: Option<(Sequence, Sequence)>,
    /// A failed request that the supervisor hasn't counted as an attempt yet, with the range of its events.
    uncounted: Option<((Sequence, Sequence), Failure)>,
}

impl<'a> Kind<'a> for &'a HttpStage {
    fn name(&self) -> &'static str {
        "http"
    }

    fn check(&self, check: &mut Check<'_>) {
        match self.url.parse::<Uri>().map_err(|error| error.to_string()).and_then(|url| Origin::of(&url)) {
            Ok(origin) => check.origin(&origin),
            Err(reason) => {
                let help = "write it as in `https://hooks.example.com/orders`";
                check.error("/url", format!("`{}` is not a URL: {reason}", self.url), help);
            }
        }
        for (name, value) in &self.headers {
            let is_reserved = ["content-length", "transfer-encoding", "host", "connection"]
                .iter()
                .any(|reserved| name.eq_ignore_ascii_case(reserved));
            let pointer = pointer("headers", name);
            if name.parse::<HeaderName>().is_err() || HeaderValue::from_str(value.reveal()).is_err() {
                let help = "use a name without spaces or colons, and a value without line breaks";
                check.error(&pointer, format!("`{name}` or its value isn't valid in a header"), help);
            } else if is_reserved {
                check.error(&pointer, format!("the server itself sets the header `{name}`"), "remove it");
            }
        }
        check.batch(self.batch);
        check.attempts(self.attempts);
        check.timeout(self.timeout.0);
    }

    fn build(&self, context: &Context<'_>) -> Recipe {
        let (stage, permissions) = (HttpStage::clone(self), Arc::clone(&context.environment.permissions));
        let recipe = Recipe::new(move || Ok(Webhook::new(&stage, &permissions)));
        Recipe { attempts: self.attempts, longest_pause: self.longest_pause.0, ..recipe }
    }

    fn secrets(&self) -> Vec<(String, &'a Secret)> {
        self.headers.iter().map(|(name, value)| (pointer("headers", name), value)).collect()
    }

    fn uses_host(&self) -> bool {
        false
    }

    fn targets(&self) -> Vec<(String, &'a str)> {
        Vec::new()
    }
}

impl Webhook {
    fn new(stage: &HttpStage, permissions: &Arc<Permissions>) -> Self {
        let header = |(name, value): (&String, &Secret)| {
            Some((name.parse().ok()?, HeaderValue::from_str(value.reveal()).ok()?))
        };
        // Header names are case-insensitive.
        let headers: HashMap<HeaderName, _> = stage.headers.iter().filter_map(header).collect();
        Self {
            client: Client::new(Arc::clone(permissions), stage.timeout.0),
            url: stage.url.parse().expect("the URL was checked"),
            headers: headers.into_iter().collect(),
            batch: stage.batch as usize,
            writer: Writer::new(Frame::Lines, false),
            body: BytesMut::new(),
            is_json: false,
            events: None,
            uncounted: None,
        }
    }

    fn post(&mut self, (first, last): (Sequence, Sequence)) -> Result<Response<Vec<u8>>, Error> {
        let media = match (self.batch, self.is_json) {
            (1, true) => "application/json",
            (1, false) => "application/octet-stream",
            _ => "application/x-ndjson",
        };
        let mut headers = self.headers.clone();
        headers.entry(CONTENT_TYPE).or_insert(HeaderValue::from_static(media));
        headers.insert("disruptor-sequence", first.into());
        headers.insert("disruptor-last-sequence", last.into());
        self.client.post(&self.url, headers, &self.body)
    }

    fn send(&mut self, events: (Sequence, Sequence)) -> Result<(), Failure> {
        if let Some((_, failure)) = self.uncounted.take().filter(|(broken, _)| *broken == events) {
            return Err(failure);
        }
        let mut sent = self.post(events);
        // The target may have closed an idle connection, or may be down behind a proxy. The next request will
        // show whether the events caused the failure. If they did, both requests count as attempts.
        let is_resent = matches!(sent, Err(Error::Broken { is_verified: false, .. }));
        if is_resent {
            sent = self.post(events);
        }
        match sent {
            Ok(response) if response.status().is_success() => Ok(()),
            Ok(response) => Err(refusal(&response)),
            Err(Error::Unreachable(reason)) => {
                Err(Failure::Wait(format!("cannot reach the target: {reason}")))
            }
            Err(Error::Timeout) => {
                Err(Failure::Attempt("the target didn't respond within `timeout`".to_owned()))
            }
            Err(Error::Broken { reason, .. }) => {
                let reason = format!("the target closed the connection without a response: {reason}");
                self.uncounted = is_resent.then(|| (events, Failure::Attempt(reason.clone())));
                Err(Failure::Attempt(reason))
            }
        }
    }
}

/// Returns the failure that an unsuccessful response maps to.
fn refusal(response: &Response<Vec<u8>>) -> Failure {
    let (status, delay) = (response.status(), retry_after(response.headers()));
    let body: String =
        String::from_utf8_lossy(response.body()).trim().chars().take(MAX_QUOTED_CHARS).collect();
    let reason = format!("the target answered {status}{}{body}", if body.is_empty() { "" } else { ": " });
    let failure = match status.as_u16() {
        300..400 => {
            let to = response.headers().get(LOCATION).and_then(|to| to.to_str().ok()).unwrap_or("elsewhere");
            Failure::Wait(format!(
                "the target redirects to {to}, which this stage doesn't follow: change its `url`"
            ))
        }
        // The target is busy, and the event isn't the cause.
        429 | 503 => Failure::Wait(reason),
        // These statuses concern timing, credentials or the URL, so the same request can succeed later.
        401 | 403 | 404 | 408 | 425 => Failure::Attempt(reason),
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
    let text = |name| Some(headers.get(name)?.to_str().ok()?.trim());
    let date = |name| httpdate::parse_http_date(text(name)?).ok();
    let seconds = match text(RETRY_AFTER)?.parse::<f64>() {
        Ok(seconds) => Some(seconds).filter(|seconds| *seconds >= 0.0)?,
        Err(_) => {
            // The target's clock may differ from ours.
            let now = date(DATE).unwrap_or_else(SystemTime::now);
            date(RETRY_AFTER)?.duration_since(now).unwrap_or_default().as_secs_f64()
        }
    };
    Some(Duration::from_secs_f64(seconds.min(MAX_RETRY_AFTER.as_secs_f64())))
}

impl Handler for Webhook {
    fn batch(&self) -> usize {
        self.batch
    }

    fn is_full(&self) -> bool {
        self.body.len() >= MAX_BATCH_BYTES
    }

    fn release(&mut self) {
        self.body = BytesMut::new();
    }

    fn begin(&mut self) {
        self.body.clear();
        self.events = None;
    }

    fn take(&mut self, event: &Event<'_>) -> Result<Taken, Failure> {
        if self.batch == 1 {
            self.body.extend_from_slice(event.payload());
            self.is_json = event.is_json();
        } else {
            self.writer.write(event, &mut self.body);
        }
        let first = self.events.map_or(event.sequence, |(first, _)| first);
        self.events = Some((first, event.sequence));
        Ok(Taken::Passed)
    }

    fn finish(&mut self) -> Result<(), Failure> {
        self.events.map_or(Ok(()), |events| self.send(events))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
