//! Compares a replica's events with those of another server, by their checksums.
//!
//! Each voter asks the voter that follows it in the order of their names. So a server reads each event twice:
//! once for its own scrub, and once for the voter that asks it.

use std::collections::BTreeSet;
use std::time::Duration;

use disruptor_engine::Scrubbed;

use super::Cluster;
use super::requests::{Events, Request};

const TIMEOUT: Duration = Duration::from_secs(1);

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
        let replicas = &self.cluster.replicas;
        Some(replicas.status(self.pipeline).filter(|_| replicas.is_available(self.pipeline))?.epoch)
    }

    /// Compares `own`, the checksum of a range of this replica's events, with the other voters' checksums of
    /// that range. `epoch` identifies the leader: it is what `self.epoch()` returned before the events were
    /// read. The verdict is `Unknown` if no voter gives a checksum.
    pub(crate) fn compare(&mut self, own: &Scrubbed, epoch: Option<u64>) -> Verdict {
        // Without a replica or without events, there is nothing that could differ.
        let Some(id) = self.cluster.replicas.id(self.pipeline).filter(|_| !own.events.is_empty()) else {
            return Verdict::Same;
        };
        // Replicas that follow different leaders may have different events without being damaged. So compare
        // only if the leader is known, and hasn't changed since the events were read.
        let Some(epoch) = epoch.filter(|_| self.epoch() == epoch) else { return Verdict::Unknown };
        let request = Events { pipeline: self.pipeline, id, epoch, events: own.events.clone() };

        let mut equal = vec![self.cluster.node().to_owned()];
        let mut different = Vec::new();
        let mut voters = self.cluster.replicas.other_voters(self.pipeline);
        // Begin after this server's name, so that no two voters ask the same one first.
        voters.sort_by_key(|voter| (voter.as_str() < self.cluster.node(), voter.clone()));
        for voter in voters {
            if self.silent.contains(&voter) {
                continue;
            }
            let response =
                Request::Checksum(request.clone()).ask::<Option<u32>>(&self.cluster.raft, &voter, TIMEOUT);
            if response.is_err() {
                self.silent.insert(voter.clone());
            }
            let Ok(Some(checksum)) = response else { continue };
            if checksum != own.checksum {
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
}

impl Events<'_> {
    /// Returns the checksum, if this replica has the events and follows the same leader.
    pub(super) fn checksum(&self, cluster: &Cluster) -> Option<u32> {
        let is_comparable = || {
            cluster.replicas.id(self.pipeline) == Some(self.id)
                && Comparison::new(cluster, self.pipeline).epoch() == Some(self.epoch)
        };
        let hosted = cluster.pipelines.get(self.pipeline).filter(|_| is_comparable())?;
        // The stream reports any damage itself. The leader may change while the events are read.
        hosted.pipeline.stream().checksum(self.events.clone()).ok()?.filter(|_| is_comparable())
    }
}
