//! Relays the events of `route` and `exec` stages to the server that leads the target pipeline.
//!
//! The events travel over the cluster's own connections rather than HTTP, because there is no client token to
//! authorize them. Any peer can change pipelines anyway.
//!
//! A request is [`wire::RELAY`], the pipeline's name and the events, and a response is a [`Response`]. All
//! are encoded with `postcard`.

use std::sync::Weak;
use std::time::{Duration, Instant};

use disruptor_engine::Sequence;

use super::{Cluster, wire};
use crate::inlet::InletError;
use crate::pipeline::{Delivery, Relay};

/// The timeout after which a stage resends its events. Resent events are deduplicated by id.
const TIMEOUT: Duration = Duration::from_secs(5);

/// The sequence of the last event, or an error and whether it is permanent.
pub(super) type Response = Result<Sequence, (String, bool)>;

impl Cluster {
    /// Publishes the events that another server has relayed, and returns the sequence of the last one.
    /// `request` still begins with the byte that names its kind.
    pub(super) fn publish_relayed(&self, request: &[u8]) -> Response {
        let Some((name, events)) = decode(request) else {
            let reason = "the leader can't read the request";
            return Err(ask_to_retry(reason.to_owned()));
        };
        // An inlet is a handle for publishing to a pipeline. Its `publish` waits for the commit.
        let mut inlet = self.pipelines.kinds().inlet(name).map_err(ask_to_retry)?;
        let published = inlet.publish(events.iter().map(Delivery::message));
        published.map_err(|error| (error.to_string(), error.is_lasting()))
    }
}

/// Returns the error of a [`Response`] that makes the sending stage try again.
pub(super) fn ask_to_retry(reason: String) -> (String, bool) {
    let is_lasting = false;
    (reason, is_lasting)
}

impl Relay for Weak<Cluster> {
    fn confirm_lead(&self, pipeline: &str) -> Result<Option<Instant>, String> {
        let cluster = self.upgrade().ok_or("the server is stopping")?;
        cluster.confirm_lead(pipeline).map_err(|error| error.to_string())
    }

    fn confirm_definition(&self, pipeline: &str) -> Result<(), String> {
        let cluster = self.upgrade().ok_or("the server is stopping")?;
        cluster.confirm_definition(pipeline)
    }

    fn publish(&self, pipeline: &str, events: &[Delivery]) -> Result<Sequence, InletError> {
        let cluster = self.upgrade().ok_or_else(|| temporary_error("the server is stopping".to_owned()))?;
        // There is no other leader if none is known, or if the status still names this server. The latter can
        // happen while this server reopens its replica.
        let Some(leader) = cluster.other_leader(pipeline) else {
            return Err(temporary_error("no server leads it now".to_owned()));
        };
        // The result is the last event's sequence, or -1 if there are no events.
        let mut last = -1;
        for request in encode_requests(pipeline, events, wire::MAX_BYTES) {
            last = send(&cluster, &leader, request)?;
        }
        Ok(last)
    }
}

/// Sends one request to the pipeline's leader, and returns the sequence of the request's last event.
fn send(cluster: &Cluster, leader: &str, request: Vec<u8>) -> Result<Sequence, InletError> {
    let result = cluster.raft.request(leader, request, TIMEOUT);
    // `None` means that no server with this name serves requests.
    let Some(bytes) = result.map_err(|error| temporary_error(error.to_string()))? else {
        let reason = format!("its leader `{leader}` is down");
        return Err(temporary_error(reason));
    };
    let response: Response = postcard::from_bytes(&bytes).map_err(|error| {
        temporary_error(format!("the response of its leader `{leader}` is invalid: {error}"))
    })?;
    response.map_err(|(reason, is_lasting)| InletError::Remote {
        reason: format!("at its leader `{leader}`: {reason}"),
        is_lasting,
    })
}

fn temporary_error(reason: String) -> InletError {
    InletError::Remote { reason, is_lasting: false }
}

/// Encodes events as requests of at most `max_bytes`, each of which begins with `RELAY` and the pipeline's
/// name. An event that is too large for that limit gets a request of its own, which exceeds the limit.
fn encode_requests(pipeline: &str, events: &[Delivery], max_bytes: usize) -> Vec<Vec<u8>> {
    let mut requests: Vec<Vec<u8>> = Vec::new();
    for event in events {
        let event = wire::encode(event);
        match requests.last_mut() {
            Some(last) if last.len() + event.len() <= max_bytes => last.extend(event),
            _ => requests.push([wire::message(wire::RELAY, &pipeline), event].concat()),
        }
    }
    requests
}

/// Returns the pipeline's name and the events of a request, or `None` if it isn't a valid `RELAY` request.
fn decode(request: &[u8]) -> Option<(&str, Vec<Delivery>)> {
    let (pipeline, mut rest) = postcard::take_from_bytes(request.strip_prefix(&[wire::RELAY])?).ok()?;
    let mut events = Vec::new();
    while !rest.is_empty() {
        let (event, after) = postcard::take_from_bytes(rest).ok()?;
        events.push(event);
        rest = after;
    }
    Some((pipeline, events))
}
