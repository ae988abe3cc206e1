//! Compares a replica's events with those of another server, by their checksums.
//!
//! Each voter asks the next one by name, so each event is read twice on each server. A request is
//! [`wire::CHECKSUM`] and a [`Request`], and a response is that byte and an optional checksum, both encoded
//! with `postcard`. Earlier releases respond with an error that begins with another byte.

use std::collections::BTreeSet;
use std::ops::Range;
use std::time::Duration;

use disruptor_engine::{Scrubbed, Sequence};
use serde::{Deserialize, Serialize};

use super::{Cluster, wire};

const TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Serialize, Deserialize)]
struct Request<'a> {
    pipeline: &'a str,
    id: u64,
    /// Only replicas that follow the same leader must agree.
    epoch: u64,
    events: Range<Sequence>,
}

pub(crate) enum Verdict {
    Same,
    /// No other server has given a checksum.
    Unknown,
    Differs(String),
}

/// The comparisons of one pass over a pipeline.
pub(crate) struct Comparison<'a> {
    cluster: &'a Cluster,
    pipeline: &'a str,
    /// The servers that would only delay the pass.
    silent: BTreeSet<String>,
}

impl<'a> Comparison<'a> {
    pub(crate) fn new(cluster: &'a Cluster, pipeline: &'a str) -> Self {
        Self { cluster, pipeline, silent: BTreeSet::new() }
    }

    /// Returns the epoch of the pipeline's leader, or `None` unless this server knows a leader that accepts
    /// events.
    pub(crate) fn epoch(&self) -> Option<u64> {
        self.cluster.settled_epoch(self.pipeline)
    }

    /// Compares the checksum of some of this replica's events with those of the other voters. If the first
    /// voter that responds agrees, no other is asked. Otherwise all are, so that the verdict names both
    /// sides. `epoch` is the [epoch](Self::epoch) from before the events were read.
    ///
    /// The verdict is `Same` if there is nothing to compare, and `Unknown` if that epoch is unknown or over,
    /// or if no voter gives a checksum.
    pub(crate) fn compare(&mut self, own: &Scrubbed, epoch: Option<u64>) -> Verdict {
        let Self { cluster, pipeline, .. } = *self;
        let Some(id) = cluster.id_of(pipeline) else { return Verdict::Same };
        if own.events.is_empty() {
            return Verdict::Same;
        }
        let Some(epoch) = epoch else { return Verdict::Unknown };
        if self.epoch() != Some(epoch) {
            return Verdict::Unknown;
        }
        let mut others = cluster.details(pipeline).map(|it| it.voters).unwrap_or_default();
        others.retain(|voter| voter != cluster.node());
        // Begin with the next voter by name, and wrap around.
        others.sort_by_key(|voter| (voter.as_str() < cluster.node(), voter.clone()));
        let request = Request { pipeline, id, epoch, events: own.events.clone() };
        let mut equal = vec![cluster.node().to_owned()];
        let mut different = Vec::new();
        for voter in others {
            let Some(checksum) = self.ask(&voter, &request) else { continue };
            let agrees = checksum == own.checksum;
            let is_first_response = different.is_empty();
            if agrees && is_first_response {
                return Verdict::Same;
            }
            if agrees {
                equal.push(voter);
            } else {
                different.push(voter);
            }
        }
        if different.is_empty() {
            return Verdict::Unknown;
        }
        Verdict::Differs(format!(
            "Among the events {} to {}, those on {} differ from those on {}",
            own.events.start,
            own.events.end - 1,
            equal.join(" and "),
            different.join(" and ")
        ))
    }

    /// Returns a server's checksum, if it gives one. A server that doesn't respond isn't asked again.
    fn ask(&mut self, node: &str, request: &Request<'_>) -> Option<u32> {
        if self.silent.contains(node) || self.cluster.backend().has_lost(node) {
            return None;
        }
        let response = self.cluster.backend().request(node, wire::message(wire::CHECKSUM, request), TIMEOUT);
        if let Some([wire::CHECKSUM, checksum @ ..]) = response.ok().flatten().as_deref() {
            return postcard::from_bytes(checksum).ok()?;
        }
        self.silent.insert(node.to_owned());
        None
    }
}

impl Cluster {
    /// Returns the epoch of the pipeline's leader, if that leader accepts events.
    fn settled_epoch(&self, pipeline: &str) -> Option<u64> {
        let status = self.status(pipeline)?;
        if self.is_available(pipeline) { Some(status.epoch) } else { None }
    }

    /// Responds to another server's request for a checksum. `request` is what follows the `CHECKSUM` byte.
    pub(super) fn share_checksum(&self, request: &[u8]) -> Vec<u8> {
        let checksum = postcard::from_bytes(request).ok().and_then(|request| self.checksum(&request));
        wire::message(wire::CHECKSUM, &checksum)
    }

    /// Returns the checksum of the requested events, if this replica has them and follows the same leader.
    fn checksum(&self, Request { pipeline, id, epoch, events }: &Request<'_>) -> Option<u32> {
        let is_comparable =
            || self.id_of(pipeline) == Some(*id) && self.settled_epoch(pipeline) == Some(*epoch);
        let hosted = self.pipelines.get(pipeline)?;
        if !is_comparable() {
            return None;
        }
        // An error needs no report here, because the stream records any damage itself.
        let checksum = hosted.pipeline.stream().checksum(events.clone()).ok()??;
        // The leader may have changed while the events were read.
        if is_comparable() { Some(checksum) } else { None }
    }
}
