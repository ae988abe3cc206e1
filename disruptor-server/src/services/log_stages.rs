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

/// Returns the latency histogram of the stage `journal` or `replicate`, or `None` for any other stage.
pub(crate) fn log_latencies(stage: &StageStatus, log: &Stream) -> Option<LatencyHistogram> {
    let [until_sync, from_sync_to_commit] = log.latencies();
    let [journal, replicate] = NAMES;
    if stage.kind == journal {
        Some(until_sync)
    } else if stage.kind == replicate {
        Some(from_sync_to_commit)
    } else {
        None
    }
}

/// What the two stages remember from one report to the next.
#[derive(Debug, Default)]
pub(super) struct LogStages(Mutex<[RecentLatency; 2]>);

impl LogStages {
    /// Returns the status of the stages `journal` and `replicate`, without their upstream stages, which the
    /// caller adds. Each latency is the median of the entries since the previous call.
    pub(super) fn status(&self, log: &Stream) -> [StageStatus; 2] {
        // All three sequences only grow. Reading the smallest first therefore ensures that `committed <=
        // synced <= published`.
        let committed = log.committed();
        let synced = log.synced();
        let published = log.next_sequence();
        let [mut journal, mut replicate] = progress(published, synced, committed);
        let mut recent = lock(&self.0);
        let [recent_journal, recent_replicate] = &mut *recent;
        let [until_sync, from_sync_to_commit] = log.latencies();
        journal.latency = recent_journal.update_median(until_sync).map(|it| it.as_secs_f64());
        replicate.latency = recent_replicate.update_median(from_sync_to_commit).map(|it| it.as_secs_f64());
        [journal, replicate]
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
    all_at_last_call: LatencyHistogram,
    median: Option<Duration>,
}

impl RecentLatency {
    /// Returns the median latency of the entries since the last call, or the previous result if there were no
    /// such entries. `all` is the cumulative histogram of all entries.
    fn update_median(&mut self, all: LatencyHistogram) -> Option<Duration> {
        if let Some(new_entries) = all.since(&self.all_at_last_call).summary() {
            self.median = Some(new_entries.p50);
        }
        self.all_at_last_call = all;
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
