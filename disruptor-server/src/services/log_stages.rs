//! The stages `journal` and `replicate` of a service. The log's stream does their work, so their figures come
//! from that stream.

use std::sync::Mutex;
use std::time::Duration;

use disruptor_api::{StageStatus, build};
use disruptor_engine::supervise::LatencyHistogram;
use disruptor_engine::{Sequence, Stream};

use crate::util::lock;

/// The stages' names, which are also their kinds, in the order of [`Stream::latencies`].
const NAMES: [&str; 2] = ["journal", "replicate"];

/// Returns the histogram of how long the log's entries have waited for their sync if `stage` is `journal`, or
/// from then on for their commit if it is `replicate`. Returns `None` for any other stage.
pub(crate) fn log_latencies(stage: &StageStatus, log: &Stream) -> Option<LatencyHistogram> {
    let latencies = log.latencies();
    let index = NAMES.iter().position(|name| *name == stage.kind)?;
    latencies.into_iter().nth(index)
}

/// What the two stages remember from one report to the next.
#[derive(Debug, Default)]
pub(super) struct LogStages(Mutex<[RecentLatency; 2]>);

impl LogStages {
    /// Returns the status of `journal` and `replicate`. The caller adds their upstream stages. Each latency
    /// is the median of the entries since the last call, so this also updates what `self` remembers.
    pub(super) fn status(&self, log: &Stream) -> [StageStatus; 2] {
        // All three sequences only grow. Reading the smallest first therefore ensures that `committed <=
        // synced <= published`.
        let committed = log.committed();
        let synced = log.synced();
        let published = log.next_sequence();
        let mut stages = progress(published, synced, committed);
        let mut recent = lock(&self.0);
        for ((stage, recent), all) in stages.iter_mut().zip(&mut *recent).zip(log.latencies()) {
            stage.latency = recent.update(all).map(|median| median.as_secs_f64());
        }
        stages
    }
}

/// Returns the positions and lags of `journal` and `replicate`. Each stage lags only by the entries that wait
/// for it, so a slow disk never shows as slow replication.
fn progress(published: Sequence, synced: Sequence, committed: Sequence) -> [StageStatus; 2] {
    // The entries below `ready` have reached the stage, and it has finished those below `done`.
    let stage = |name: &str, ready: Sequence, done: Sequence| {
        let position = done.unsigned_abs();
        let lag = (ready - done).max(0).unsigned_abs();
        build!(StageStatus { name: name.to_owned(), kind: name.to_owned(), position, lag, waiting: lag })
    };
    let [journal, replicate] = NAMES;
    [stage(journal, published, synced), stage(replicate, synced, committed)]
}

#[derive(Debug, Default)]
struct RecentLatency {
    seen: LatencyHistogram,
    median: Option<Duration>,
}

impl RecentLatency {
    /// Returns the median latency of the entries since the last call, or the previous result if there were no
    /// such entries. `all` is the cumulative histogram of all entries.
    fn update(&mut self, all: LatencyHistogram) -> Option<Duration> {
        self.median = all.since(&self.seen).summary().map(|new| new.p50).or(self.median);
        self.seen = all;
        self.median
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_journal_lags_by_unsynced_entries_and_replication_by_uncommitted_ones() {
        let figures = progress(100, 70, 50).map(|it| (it.name, it.position, it.lag, it.waiting));
        assert_eq!(figures, [("journal".into(), 70, 30, 30), ("replicate".into(), 50, 20, 20)]);
    }
}
