//! Sends events to a web address.

use std::sync::Arc;

use bytes::BytesMut;
use disruptor_api::{HttpStage, Secret};
use disruptor_engine::{Event, Sequence};
use ureq::http::{HeaderName, HeaderValue, StatusCode, Uri};
use ureq::unversioned::resolver::{DefaultResolver, ResolvedSocketAddrs, Resolver};
use ureq::unversioned::transport::{DefaultConnector, NextTimeout};
use ureq::{Agent, Error};

use super::handler::{Failure, Handler, Recipe, Taken};
use super::targets::Origin;
use super::{Check, Context, Kind, MAX_BATCH_BYTES, Permissions, pointer};
use crate::lines::{Frame, Writer};
use crate::outgoing::http_config;

/// The number of characters of an answer that an error quotes.
const QUOTED: usize = 200;

struct Webhook {
    agent: Agent,
    url: String,
    headers: Vec<(HeaderName, HeaderValue)>,
    batch: usize,
    writer: Writer,
    body: BytesMut,
    is_json: bool,
    /// The first and the last event in the body.
    events: Option<(Sequence, Sequence)>,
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
                check.error(&pointer, format!("`{name}` or its value can't be a header"), help);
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

    fn targets(&self) -> Vec<(String, &'a str)> {
        Vec::new()
    }
}

impl Webhook {
    fn new(stage: &HttpStage, permissions: &Arc<Permissions>) -> Self {
        let config = http_config(&permissions.authorities, stage.timeout.0).build();
        let resolver = AllowedOnly(Arc::clone(permissions));
        let header = |(name, value): (&String, &Secret)| {
            Some((name.parse().ok()?, HeaderValue::from_str(value.reveal()).ok()?))
        };
        Self {
            agent: Agent::with_parts(config, DefaultConnector::default(), resolver),
            url: stage.url.clone(),
            headers: stage.headers.iter().filter_map(header).collect(),
            batch: stage.batch as usize,
            writer: Writer::new(Frame::Lines, false),
            body: BytesMut::new(),
            is_json: false,
            events: None,
        }
    }

    fn send(&self, first: Sequence, last: Sequence) -> Result<(), Failure> {
        let media = match (self.batch, self.is_json) {
            (1, true) => "application/json",
            (1, false) => "application/octet-stream",
            _ => "application/x-ndjson",
        };
        let mut request = self
            .agent
            .post(&self.url)
            .header("content-type", media)
            .header("disruptor-sequence", first)
            .header("disruptor-last-sequence", last);
        for (name, value) in &self.headers {
            request = request.header(name, value);
        }
        let mut response = request.send(&self.body[..]).map_err(|error| match error {
            // The target got the request, and may fail because of it.
            Error::Timeout(timeout)
                if !matches!(timeout, ureq::Timeout::Resolve | ureq::Timeout::Connect) =>
            {
                Failure::Attempt(format!("the target gave no answer in time ({timeout})"))
            }
            error => Failure::Wait(format!("cannot reach the target: {error}")),
        })?;
        let status = response.status();
        if status.is_success() {
            return Ok(());
        }
        let answer = response.body_mut().with_config().limit(1 << 16).read_to_string().unwrap_or_default();
        let answer: String = answer.trim().chars().take(QUOTED).collect();
        if status.is_redirection() {
            let to =
                response.headers().get("location").and_then(|to| to.to_str().ok()).unwrap_or("elsewhere");
            let reason =
                format!("the target redirects to {to}, which this stage doesn't follow: change its `url`");
            return Err(Failure::Wait(reason));
        }
        let answer = if answer.is_empty() { answer } else { format!(": {answer}") };
        let reason = format!("the target answered {status}{answer}");
        Err(match status {
            // These say that the same request can succeed later.
            StatusCode::TOO_MANY_REQUESTS | StatusCode::SERVICE_UNAVAILABLE => Failure::Wait(reason),
            StatusCode::REQUEST_TIMEOUT | StatusCode::TOO_EARLY => Failure::Attempt(reason),
            // These concern the stage, not the event.
            StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN | StatusCode::NOT_FOUND => {
                Failure::Attempt(reason)
            }
            _ if status.is_client_error() => Failure::Event(reason),
            _ => Failure::Attempt(reason),
        })
    }
}

impl Handler for Webhook {
    fn batch(&self) -> usize {
        self.batch
    }

    fn is_full(&self) -> bool {
        self.body.len() >= MAX_BATCH_BYTES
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
        self.events.map_or(Ok(()), |(first, last)| self.send(first, last))
    }
}

/// Finds the addresses of allowed names, and leaves out those that aren't allowed themselves. The connection
/// goes to one of the addresses that were checked here.
#[derive(Debug)]
struct AllowedOnly(Arc<Permissions>);

impl Resolver for AllowedOnly {
    fn resolve(
        &self,
        uri: &Uri,
        config: &ureq::config::Config,
        timeout: NextTimeout,
    ) -> Result<ResolvedSocketAddrs, Error> {
        let refused =
            |text: String| Error::Io(std::io::Error::new(std::io::ErrorKind::PermissionDenied, text));
        let origin = Origin::of(uri).map_err(refused)?;
        self.0.targets.check(&origin).map_err(refused)?;
        let found = DefaultResolver::default().resolve(uri, config, timeout)?;
        let mut allowed = self.empty();
        for address in self.0.targets.select(&origin, &found).map_err(refused)? {
            allowed.push(address);
        }
        Ok(allowed)
    }
}
