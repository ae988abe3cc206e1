//! Compares a replica's events with those of another server, by their checksums.
//!
//! Each voter asks the next one by name, so each event is read twice on each server. A request is [`FORMAT`] and
//! a [`Request`], and a response is [`FORMAT`] and an optional checksum, both encoded with `postcard`. Earlier
//! releases respond with an error that begins with another byte.

use std::collections::BTreeSet;
use std::ops::Range;
use std::time::Duration;

use disruptor_cluster::replication::Details;
use disruptor_engine::{Scrub, Scrubbed, Sequence};
use serde::{Deserialize, Serialize};

use super::Cluster;
use super::relay::encode;
use crate::util::lock;

/// The first byte of a message. It differs from that of the other requests between servers.
pub(super) const FORMAT: u8 = 4;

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

    /// Returns the epoch in which this replica has caught up with its leader.
    pub(crate) fn epoch(&self) -> Option<u64> {
        self.cluster.settled_epoch(self.pipeline)
    }

    /// `epoch` is the [epoch](Self::epoch) from before the events were read.
    pub(crate) fn compare(&mut self, own: &Scrubbed, epoch: Option<u64>) -> Verdict {
        let Self { cluster, pipeline, .. } = *self;
        let id = lock(&cluster.replicas).get(pipeline).map(|it| it.record.listing.id);
        let Some(id) = id.filter(|_| !own.events.is_empty()) else { return Verdict::Same };
        let Some(epoch) = epoch.filter(|_| epoch == self.epoch()) else { return Verdict::Unknown };
        let mut others = cluster.details(pipeline).map(|it| it.voters).unwrap_or_default();
        others.retain(|voter| voter != cluster.node());
        others.sort_by_key(|voter| (voter.as_str() < cluster.node(), voter.clone()));
        let request = Request { pipeline, id, epoch, events: own.events.clone() };
        let (mut equal, mut different) = (vec![cluster.node().to_owned()], Vec::new());
        for voter in others {
            match self.ask(&voter, &request) {
                Some(checksum) if checksum != own.checksum => different.push(voter),
                Some(_) if different.is_empty() => return Verdict::Same,
                Some(_) => equal.push(voter),
                None => {}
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

    fn ask(&mut self, node: &str, request: &Request<'_>) -> Option<u32> {
        if self.silent.contains(node) || self.cluster.backend().has_lost(node) {
            return None;
        }
        let response = self.cluster.backend().request(node, encode(request, vec![FORMAT]), TIMEOUT);
        if let Some([FORMAT, checksum @ ..]) = response.ok().flatten().as_deref() {
            return postcard::from_bytes(checksum).ok()?;
        }
        self.silent.insert(node.to_owned());
        None
    }
}

impl Cluster {
    fn settled_epoch(&self, pipeline: &str) -> Option<u64> {
        self.status(pipeline).filter(|_| self.is_available(pipeline)).map(|status| status.epoch)
    }

    /// Responds to another server's request, which is given without its format byte.
    pub(super) fn share_checksum(&self, request: &[u8]) -> Vec<u8> {
        let checksum = postcard::from_bytes(request).ok().and_then(|request| self.checksum(&request));
        encode(&checksum, vec![FORMAT])
    }

    fn checksum(&self, Request { pipeline, id, epoch, events }: &Request<'_>) -> Option<u32> {
        let is_comparable = || {
            let has_id = lock(&self.replicas).get(*pipeline).is_some_and(|it| it.record.listing.id == *id);
            has_id && self.settled_epoch(pipeline) == Some(*epoch)
        };
        let hosted = self.pipelines.get(pipeline).filter(|_| is_comparable())?;
        // The stream records any damage itself.
        hosted.pipeline.stream().checksum(events.clone()).ok()?.filter(|_| is_comparable())
    }

    /// Makes a replica check the files beside its stream, and has a damaged record written again.
    pub(crate) fn scrub(&self, pipeline: &str) {
        self.with_replication(pipeline, |replication| replication.scrub());
        if super::disk::Record::stored(&self.pipelines.directory().join(pipeline)).is_none() {
            lock(&self.replicas).get_mut(pipeline).map(|replica| replica.saved.take());
        }
    }

    /// Returns what was repaired in these outputs since the last call.
    pub(crate) fn take_repairs(&self, pipeline: &str) -> Vec<String> {
        lock(&self.state).repairs.remove(pipeline).unwrap_or_default()
    }

    pub(crate) fn scrub_list(&self) -> Option<Scrub> {
        self.backend().scrub_list()
    }

    pub(crate) fn list_details(&self) -> Option<Details> {
        self.backend().list_details()
    }
}
