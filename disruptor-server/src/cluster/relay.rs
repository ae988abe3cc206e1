//! Carries the events of stages, and the messages of channels, to the server that leads their receiver.
//!
//! They travel over the cluster's own connections, because there is no client token to authorize them. A
//! request that fails may have arrived. That is safe, because the receiver recognises what is sent again.

use std::sync::Weak;
use std::time::{Duration, Instant};

use bytes::Bytes;
use disruptor_engine::Sequence;

use super::Cluster;
use super::requests::Request;
use crate::inlet::InletError;
use crate::pipeline::{Delivery, Relay};

/// Longer than a receiver waits for its log, so that the sender gets the receiver's reason for a failure.
const TIMEOUT: Duration = Duration::from_secs(5);

/// A request ends with the event that reaches this size, so that it fits in the timeout on a slow link.
const REQUEST_BYTES: usize = 1 << 20;

const STOPPING: &str = "the server is stopping";

/// The sequence of the last event, or an error and whether it is lasting.
type Published = Result<Sequence, (String, bool)>;

impl Cluster {
    pub(super) fn publish_relayed(&self, pipeline: &str, events: &[Delivery]) -> Published {
        let mut inlet = self.pipelines.kinds().inlet(pipeline).map_err(|reason| (reason, false))?;
        inlet.publish(events.iter().map(Delivery::message)).map_err(|it| (it.to_string(), it.is_lasting()))
    }
}

/// Sends a channel's messages to a service that another server leads, and returns that service's response.
pub(super) fn send_messages(
    cluster: &Weak<Cluster>,
    service: &str,
    messages: &[u8],
) -> Result<Vec<u8>, String> {
    let cluster = cluster.upgrade().ok_or(STOPPING)?;
    let leader = cluster.elsewhere.other_leader(service).ok_or("the receiver has no leader")?;
    let response =
        Request::Messages(service, Bytes::copy_from_slice(messages)).ask(&cluster.raft, &leader, TIMEOUT);
    response.map_err(|reason| format!("the receiver's leader `{leader}` {reason}"))
}

impl Relay for Weak<Cluster> {
    fn confirm_lead(&self, pipeline: &str) -> Result<Option<Instant>, String> {
        self.upgrade().ok_or(STOPPING)?.replicas.confirm_lead(pipeline).map_err(|error| error.to_string())
    }

    fn confirm_definition(&self, pipeline: &str) -> Result<(), String> {
        self.upgrade().ok_or(STOPPING)?.list.confirm_definition(pipeline).map_err(|it| it.line())
    }

    fn is_elsewhere(&self, pipeline: &str) -> bool {
        self.upgrade().is_some_and(|cluster| cluster.elsewhere.has(pipeline))
    }

    fn publish(&self, pipeline: &str, events: &[Delivery]) -> Result<Sequence, InletError> {
        let later = |reason: &str| InletError::Remote { reason: reason.to_owned(), is_lasting: false };
        let cluster = self.upgrade().ok_or_else(|| later(STOPPING))?;
        let leader =
            cluster.elsewhere.other_leader(pipeline).ok_or_else(|| later("no server leads it now"))?;
        let mut last = -1;
        let mut bytes = 0;
        let ends_request = |event: &Delivery| {
            bytes = bytes % REQUEST_BYTES + event.size();
            bytes >= REQUEST_BYTES
        };
        for events in events.split_inclusive(ends_request) {
            let response = Request::Publish(pipeline, events.to_vec()).ask(&cluster.raft, &leader, TIMEOUT);
            let published: Published =
                response.map_err(|it| later(&format!("its leader `{leader}` {it}")))?;
            last = published.map_err(|(reason, is_lasting)| InletError::Remote {
                reason: format!("at its leader `{leader}`: {reason}"),
                is_lasting,
            })?;
        }
        Ok(last)
    }
}
