//! Relays the events of `route` and `exec` stages to the server that leads the target pipeline.
//!
//! The events travel over the cluster's own connections rather than HTTP, because there is no client token to
//! authorize them. Any peer, and anyone who may publish to NATS, can change pipelines anyway.

use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use disruptor_engine::Sequence;

use super::list::{announce, bootstrap};
use super::service::{backfill, channels, outputs_gap};
use super::{Cluster, compare, leaders_alerts};
use crate::inlet::InletError;
use crate::pipeline::{Delivery, Relay};

/// The timeout after which a stage resends its events. Resent events are deduplicated by id.
const TIMEOUT: Duration = Duration::from_secs(5);

/// The first byte of a request. It is followed by the pipeline's name and the events, both encoded with
/// postcard.
const FORMAT: u8 = 1;

/// The sequence of the last event, or an error and whether it is permanent.
type Response = Result<Sequence, (String, bool)>;

/// Responds to the requests of other servers. The first byte says what each is about.
pub(super) fn serve(cluster: &Arc<Cluster>) -> Result<(), disruptor_cluster::Error> {
    let this = Arc::downgrade(cluster);
    cluster.backend().serve(move |request| match (this.upgrade(), request) {
        (Some(cluster), [backfill::FORMAT, rest @ ..]) => cluster.share_outputs(rest),
        (Some(cluster), [compare::FORMAT, rest @ ..]) => cluster.share_checksum(rest),
        (Some(cluster), [outputs_gap::FORMAT, rest @ ..]) => cluster.share_stored_outputs(rest),
        (Some(cluster), [bootstrap::FORMAT, name @ ..]) => cluster.tell_peer(name),
        (Some(cluster), [announce::FORMAT, name @ ..]) => cluster.act_on_change(name),
        (Some(cluster), [leaders_alerts::FORMAT, rest @ ..]) => cluster.share_alerts(rest),
        (Some(cluster), [channels::FORMAT, rest @ ..]) => cluster.receive_messages(rest),
        (Some(cluster), _) => encode(&cluster.publish_relayed(request), Vec::new()),
        (None, [FORMAT, ..]) => encode(&Response::Err(("it stops".to_owned(), false)), Vec::new()),
        (None, [backfill::FORMAT, ..]) => vec![backfill::FORMAT],
        (None, _) => Vec::new(),
    })
}

impl Cluster {
    fn publish_relayed(&self, request: &[u8]) -> Response {
        let unknown = "the leader can't read the request; run the same version on both servers";
        let (name, events) = decode(request).ok_or_else(|| (unknown.to_owned(), false))?;
        let mut inlet = self.pipelines.kinds().inlet(name).map_err(|reason| (reason, false))?;
        let published = inlet.publish(events.iter().map(Delivery::message));
        published.map_err(|error| (error.to_string(), error.is_lasting()))
    }
}

impl Relay for Weak<Cluster> {
    fn confirm_lead(&self, pipeline: &str) -> Result<Option<Instant>, String> {
        let cluster = self.upgrade().ok_or("the server is stopping")?;
        cluster.confirm_lead(pipeline).map_err(|error| error.to_string())
    }

    fn publish(&self, pipeline: &str, events: &[Delivery]) -> Result<Sequence, InletError> {
        let retry = |reason: String| InletError::Remote { reason, is_lasting: false };
        let cluster = self.upgrade().ok_or_else(|| retry("the server is stopping".to_owned()))?;
        let leader = cluster.status(pipeline).and_then(|status| status.leader);
        // This server is named for a moment while it reopens its replica.
        let leader = leader.filter(|leader| leader != cluster.node());
        let leader = leader.ok_or_else(|| retry("no server leads it now".to_owned()))?;
        let mut last = -1;
        for request in requests(pipeline, events, cluster.backend().max_request_bytes()) {
            let response = cluster.backend().request(&leader, request, TIMEOUT);
            let response = response.map_err(|error| retry(error.to_string()))?.ok_or_else(|| {
                retry(format!("its leader `{leader}` is down, or has an older version that must be upgraded"))
            })?;
            let response: Response = postcard::from_bytes(&response).map_err(|error| {
                retry(format!("the response of its leader `{leader}` is invalid: {error}"))
            })?;
            last = response.map_err(|(reason, is_lasting)| InletError::Remote {
                reason: format!("at its leader `{leader}`: {reason}"),
                is_lasting,
            })?;
        }
        Ok(last)
    }
}

/// Splits events into requests of at most `max_bytes`. An event larger than that is sent in a separate
/// request.
fn requests(pipeline: &str, events: &[Delivery], max_bytes: usize) -> Vec<Vec<u8>> {
    let mut requests: Vec<Vec<u8>> = Vec::new();
    for event in events {
        let event = encode(event, Vec::new());
        match requests.last_mut().filter(|last| last.len() + event.len() <= max_bytes) {
            Some(last) => last.extend(event),
            None => requests.push([encode(&pipeline, vec![FORMAT]), event].concat()),
        }
    }
    requests
}

pub(super) fn encode(value: &impl serde::Serialize, into: Vec<u8>) -> Vec<u8> {
    postcard::to_extend(value, into).expect("memory is the only limit")
}

fn decode(request: &[u8]) -> Option<(&str, Vec<Delivery>)> {
    let (pipeline, mut rest) = postcard::take_from_bytes(request.strip_prefix(&[FORMAT])?).ok()?;
    let mut events = Vec::new();
    while !rest.is_empty() {
        let (event, after) = postcard::take_from_bytes(rest).ok()?;
        events.push(event);
        rest = after;
    }
    Some((pipeline, events))
}
