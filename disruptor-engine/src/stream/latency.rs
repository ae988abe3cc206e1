//! How long a stream's events wait for their sync, and then for their commit.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::{Mutex, OnceLock};
use std::time::Instant;

use disruptor_runtime::Sequence;

use super::Stream;
use crate::latency::LatencyHistogram;
use crate::lock::lock;

/// While replication is stuck, later batches aren't measured.
const MAX_UNCOMMITTED_BATCHES: usize = 1_024;

/// The histograms are created only when someone asks for them, because a server can have thousands of
/// streams.
#[derive(Debug, Default)]
pub(super) struct Latencies(OnceLock<Box<Mutex<Measured>>>);

#[derive(Debug, Default)]
struct Measured {
    until_sync: LatencyHistogram,
    until_commit: LatencyHistogram,
    /// The batches that wait for their commit, each with the time of its sync.
    uncommitted: VecDeque<(Range<Sequence>, Instant)>,
}

#[derive(PartialEq)]
pub(super) enum Commit {
    AtSync,
    /// The stream is replicated.
    Later,
}

impl Latencies {
    /// Records how long a batch has waited for its sync. Does nothing until someone has asked for the
    /// histograms.
    pub(super) fn record_sync(&self, events: Range<Sequence>, first_published: Instant, commit: Commit) {
        let Some(measured) = self.0.get() else { return };
        let mut measured = lock(measured);
        let now = Instant::now();
        measured.until_sync.record(now - first_published, events.end.abs_diff(events.start));
        if commit == Commit::Later && measured.uncommitted.len() < MAX_UNCOMMITTED_BATCHES {
            measured.uncommitted.push_back((events, now));
        }
    }

    /// Records the commit of the synced batches that end at or before `next`.
    pub(super) fn record_commit(&self, next: Sequence) {
        let Some(measured) = self.0.get() else { return };
        let Measured { until_commit, uncommitted, .. } = &mut *lock(measured);
        let count = uncommitted.partition_point(|(events, _)| events.end <= next);
        for (events, synced_at) in uncommitted.drain(..count) {
            until_commit.record(synced_at.elapsed(), events.end.abs_diff(events.start));
        }
    }
}

impl Stream {
    /// Returns two histograms: the time from publishing an event to its sync, and from its sync to its
    /// commit. All events of a batch count as published when the first one was. The second histogram is empty
    /// without [replication](crate::Options::commit_after). Measuring begins with the first call.
    #[must_use]
    pub fn latencies(&self) -> [LatencyHistogram; 2] {
        let measured = lock(self.core.latencies.0.get_or_init(Box::default));
        [measured.until_sync.clone(), measured.until_commit.clone()]
    }
}
