//! Compares a replica's events with those of another server, by their checksums.
//!
//! Each voter asks the voter that follows it in the order of their names. So a server reads each event twice:
//! once for its own scrub, and once for the voter that asks it. An *epoch* is a number that rises whenever
//! the leader changes.
//!
//! A request is [`wire::CHECKSUM`] and a [`Request`], and a response is that byte and an optional checksum,
//! both encoded with `postcard`.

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
    /// The servers that have failed to respond. Asking them again would only delay the pass.
    silent: BTreeSet<String>,
}

impl<'a> Comparison<'a> {
    pub(crate) fn new(cluster: &'a Cluster, pipeline: &'a str) -> Self {
        Self { cluster, pipeline, silent: BTreeSet::new() }
    }

    /// Returns the epoch of the pipeline's leader, if this server knows a leader that accepts events.
    pub(crate) fn epoch(&self) -> Option<u64> {
        self.cluster.settled_epoch(self.pipeline)
    }

    /// Compares `own`, the checksum of a range of this replica's events, with the other voters' checksums of
    /// that range. `epoch` identifies the leader: it is what `self.epoch()` returned before the events were
    /// read.
    pub(crate) fn compare(&mut self, own: &Scrubbed, epoch: Option<u64>) -> Verdict {
        // Without a replica or without events, there is nothing that could differ.
        let Some(id) = self.cluster.id_of(self.pipeline) else { return Verdict::Same };
        if own.events.is_empty() {
            return Verdict::Same;
        }
        // Replicas that follow different leaders may have different events without being damaged. So compare
        // only if the leader is known, and hasn't changed since the events were read.
        let Some(epoch) = epoch else { return Verdict::Unknown };
        if self.epoch() != Some(epoch) {
            return Verdict::Unknown;
        }
        let request = Request { pipeline: self.pipeline, id, epoch, events: own.events.clone() };
        self.ask_voters(&request, own.checksum)
    }

    /// Asks the other voters for their checksums, and compares them with this replica's. The verdict is
    /// `Unknown` if no voter gives one.
    fn ask_voters(&mut self, request: &Request<'_>, own_checksum: u32) -> Verdict {
        let mut equal = vec![self.cluster.node().to_owned()];
        let mut different = Vec::new();
        for voter in self.other_voters() {
            let Some(checksum) = self.ask(&voter, request) else { continue };
            if checksum != own_checksum {
                different.push(voter);
            } else if different.is_empty() {
                // The first voter that responds agrees, which is enough.
                return Verdict::Same;
            } else {
                // After a difference, all voters are asked, so that the verdict names both sides.
                equal.push(voter);
            }
        }
        if different.is_empty() {
            return Verdict::Unknown;
        }
        Verdict::Differs(format!(
            "Among the events {} to {}, those on {} differ from those on {}",
            request.events.start,
            request.events.end - 1,
            equal.join(" and "),
            different.join(" and ")
        ))
    }

    /// Returns the other voters in the order in which to ask them: first the names after this server's, and
    /// then those before it. For example, `b` asks `c` and then `a`. No two voters ask the same one first.
    fn other_voters(&self) -> Vec<String> {
        let own_name = self.cluster.node();
        let Some(details) = self.cluster.details(self.pipeline) else { return Vec::new() };
        let mut voters = details.voters;
        voters.retain(|voter| voter != own_name);
        voters.sort();
        let names_before_own = voters.partition_point(|voter| voter.as_str() < own_name);
        voters.rotate_left(names_before_own);
        voters
    }

    /// Returns a server's checksum, if it gives one. A server that is known to be disconnected isn't asked,
    /// nor is one that has failed to respond earlier in this pass.
    fn ask(&mut self, node: &str, request: &Request<'_>) -> Option<u32> {
        if self.silent.contains(node) || self.cluster.is_disconnected_from(node) {
            return None;
        }
        let response = self.cluster.raft.request(node, wire::message(wire::CHECKSUM, request), TIMEOUT);
        let message = response.ok().flatten();
        let Some([wire::CHECKSUM, encoded @ ..]) = message.as_deref() else {
            self.silent.insert(node.to_owned());
            return None;
        };
        // A server that can't compare these events sends `None`.
        postcard::from_bytes::<Option<u32>>(encoded).ok().flatten()
    }
}

impl Cluster {
    /// Returns the epoch of the pipeline's leader, if that leader accepts events.
    fn settled_epoch(&self, pipeline: &str) -> Option<u64> {
        let status = self.status(pipeline)?;
        if self.is_available(pipeline) { Some(status.epoch) } else { None }
    }

    /// Responds to another server's request for a checksum. `request` is what follows the `CHECKSUM` byte.
    pub(super) fn respond_with_checksum(&self, request: &[u8]) -> Vec<u8> {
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
        let Ok(Some(checksum)) = hosted.pipeline.stream().checksum(events.clone()) else { return None };
        // The leader may have changed while the events were read.
        if is_comparable() { Some(checksum) } else { None }
    }
}
