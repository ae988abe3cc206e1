//! Copies a service's outputs between servers, for a new replica or for a gap.
//!
//! A page comes from the leader, or from another voter if the leader lacks it. That server's outputs needn't be
//! open or intact, so a gap is filled even if all servers have damage, in different places.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use disruptor_engine::Sequence;
use disruptor_engine::replica::{Batch, Mirror};
use disruptor_journal::tools::Salvage;

use super::marks::Marks;
use crate::cluster::requests::Request;
use crate::cluster::{Raft, Replicas};
use crate::pipelines::Pipelines;
use crate::services::{OutputsState, outputs_name};
use crate::util::lock;

const RANGE_TIMEOUT: Duration = Duration::from_millis(500);
const PAGE_TIMEOUT: Duration = Duration::from_secs(10);

/// A page ends with the output that reaches this size.
const PAGE_BYTES: usize = 128 << 10;

/// The outputs that a server has and others may copy, if any.
type Offer = Option<Range<Sequence>>;

pub(crate) struct Outputs {
    raft: Arc<Raft>,
    pipelines: Arc<Pipelines>,
    replicas: Arc<Replicas>,
    /// What was repaired in each pipeline of outputs, until the observer takes it.
    pub(super) repairs: Mutex<BTreeMap<String, Vec<String>>>,
}

impl Outputs {
    pub(in crate::cluster) fn new(
        raft: &Arc<Raft>,
        pipelines: &Arc<Pipelines>,
        replicas: &Arc<Replicas>,
    ) -> Self {
        Self {
            raft: raft.clone(),
            pipelines: pipelines.clone(),
            replicas: replicas.clone(),
            repairs: Mutex::default(),
        }
    }

    pub(super) fn marks(&self, service: &str) -> Marks {
        let [log, outputs] = [service, &outputs_name(service)].map(|it| self.pipelines.stream_directory(it));
        Marks { log, outputs }
    }

    pub(crate) fn take_repairs(&self, pipeline: &str) -> Vec<String> {
        lock(&self.repairs).remove(pipeline).unwrap_or_default()
    }

    /// Returns the other voters' offers, and whether a voter that may have outputs can't tell now.
    pub(super) fn survey(&self, service: &str) -> (Vec<Range<Sequence>>, bool) {
        let ask =
            |voter: String| Request::OutputsRange(service).ask::<Offer>(&self.raft, &voter, RANGE_TIMEOUT);
        let responses: Vec<_> = self.replicas.other_voters(service).into_iter().map(ask).collect();
        let knows_voters = self.replicas.details(service).is_some_and(|it| !it.voters.is_empty());
        let is_anyone_silent = !knows_voters || responses.iter().any(Result::is_err);
        (responses.into_iter().flatten().flatten().collect(), is_anyone_silent)
    }

    /// Returns some outputs that begin at `from`, in their stored format.
    pub(super) fn fetch(&self, service: &str, from: Sequence) -> Option<Vec<Bytes>> {
        let request = Request::Outputs { service, log: self.replicas.id(service)?, from };
        let mut voters = self.replicas.other_voters(service);
        // A standby may have diverged without knowing it yet.
        let leader = self.replicas.other_leader(service);
        voters.sort_by_key(|voter| leader.as_ref() != Some(voter));
        let mut pages = voters.iter().filter_map(|voter| request.ask(&self.raft, voter, PAGE_TIMEOUT).ok());
        pages.find(|page: &Vec<Bytes>| !page.is_empty())
    }

    /// Returns `None` while this server doesn't know whether its outputs are right.
    pub(in crate::cluster) fn own_range(&self, service: &str) -> Option<Offer> {
        match self.pipelines.services().get(service).map(|host| host.replica.outputs()) {
            Some(OutputsState::Unchecked) => None,
            Some(OutputsState::Complete) if !self.marks(service).is_outdated().ok()? => {
                let hosted = self.pipelines.get(&outputs_name(service))?;
                let outputs = hosted.pipeline.stream();
                Some(Some(outputs.first_sequence().ok()?..outputs.committed()))
            }
            _ => Some(None),
        }
    }

    pub(in crate::cluster) fn own_page(&self, service: &str, log: u64, from: Sequence) -> Option<Vec<Bytes>> {
        // This also shows that the name is safe in a path.
        self.replicas.id(service).filter(|id| *id == log)?;
        let marks = self.marks(service);
        if !marks.come_from(log).ok()? || marks.has_diverged() || marks.is_outdated().ok()? {
            return None;
        }
        let mut batch = Batch::default();
        // The open stream finds `from` by its index.
        let is_read = self.pipelines.get(&outputs_name(service)).is_some_and(|hosted| {
            let outputs = hosted.pipeline.stream();
            Mirror::new(outputs).read(from..outputs.committed(), &mut batch, PAGE_BYTES).is_ok()
        });
        if !is_read {
            batch.begin(from);
            let add = |output: &[u8]| {
                batch.push(output);
                batch.size() < PAGE_BYTES
            };
            Salvage::open(&marks.outputs.join("journal")).ok()?.read(from, add).ok()?;
        }
        Some((from..).map_while(|sequence| batch.get(sequence)).map(Bytes::copy_from_slice).collect())
    }
}
