//! A snapshot of a whole pipeline's state, as plain data.

use std::fmt;

use super::StageCounters;
use crate::Sequence;
use crate::failure::Failure;
use crate::latency::{Durations, StageLatency};
use crate::text_table::table;

/// A snapshot of a pipeline: its stages, their counters, and the first failure. Print it with `{}`. With the
/// feature `serde` it can be serialised.
///
/// While the pipeline runs, the values are read at slightly different times. The cursors are read first, and
/// the number of published events is read last.
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
#[non_exhaustive]
pub struct Snapshot {
    /// The pipeline's name, or an empty string if it has none.
    pub pipeline: String,
    /// Whether the pipeline is running, draining, halting or has ended.
    pub state: StateSnapshot,
    /// The number of slots in the ring.
    pub ring: usize,
    /// The number of published events. With several producers it counts claimed events.
    pub published: Sequence,
    /// How many slots producers can claim.
    pub free_slots: usize,
    /// How many events were offered and dropped because the ring was full.
    pub dropped: u64,
    /// The first failure of a stage, if there was one.
    pub failure: Option<FailureSnapshot>,
    /// The stages, in the order of the declaration.
    pub stages: Vec<StageSnapshot>,
}

/// A snapshot of a stage.
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
#[non_exhaustive]
pub struct StageSnapshot {
    /// The stage's name.
    pub stage: String,
    /// The next sequence that the stage will handle. For a shard, this is the slowest worker's cursor.
    pub cursor: Sequence,
    /// How many published events the stage hasn't handled yet.
    pub backlog: usize,
    /// True if the stage has ended and handles no more events.
    pub ended: bool,
    /// The stage's counters.
    pub counters: StageCounters,
    /// The stage's latency, if the pipeline [measures](crate::Pipeline::latency) it and the stage has run in
    /// this process.
    #[cfg_attr(feature = "serde", serde(skip_serializing_if = "Option::is_none"))]
    pub latency: Option<StageLatency>,
}

/// The state of a pipeline.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize), serde(rename_all = "snake_case"))]
#[non_exhaustive]
pub enum StateSnapshot {
    /// The pipeline accepts events. This state also applies while it handles the last events after all
    /// producers were dropped.
    Running,
    /// The pipeline accepts no more events, because it is being drained or a stage failed. It still handles
    /// the published events.
    Draining,
    /// The pipeline was halted, and its stages are about to end.
    Halting,
    /// Every stage has ended.
    Ended,
}

/// A failure as text.
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
#[non_exhaustive]
pub struct FailureSnapshot {
    /// The name of the stage that failed.
    pub stage: String,
    /// The sequence at which the stage failed.
    pub sequence: Sequence,
    /// The name of the stage's thread.
    pub thread: String,
    /// True if the handler panicked.
    pub panic: bool,
    /// The message of the error or panic.
    pub cause: String,
}

impl FailureSnapshot {
    pub(crate) fn of(failure: &Failure) -> Self {
        Self {
            stage: failure.stage().to_owned(),
            sequence: failure.sequence(),
            thread: failure.thread().to_owned(),
            panic: failure.is_panic(),
            cause: failure.cause().to_string(),
        }
    }
}

impl fmt::Display for StateSnapshot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Running => "running",
            Self::Draining => "draining",
            Self::Halting => "halting",
            Self::Ended => "ended",
        })
    }
}

impl fmt::Display for FailureSnapshot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let verb = if self.panic { "panicked" } else { "failed" };
        write!(f, "stage `{}` {verb} at sequence {}: {}", self.stage, self.sequence, self.cause)
    }
}

impl fmt::Display for Snapshot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = if self.pipeline.is_empty() { "pipeline" } else { &self.pipeline };
        let Self { state, published, free_slots, dropped, ring, .. } = self;
        writeln!(
            f,
            "{name}: {state}, {published} published, {dropped} dropped, {free_slots} of {ring} slots free"
        )?;
        let rows: Vec<_> = (self.stages.iter())
            .map(|row| {
                let counters = &row.counters;
                [
                    row.stage.clone(),
                    if row.ended { "ended" } else { "running" }.to_owned(),
                    row.cursor.to_string(),
                    row.backlog.to_string(),
                    counters.events.to_string(),
                    counters.batches.to_string(),
                    counters.waits.to_string(),
                    counters.parks.to_string(),
                    counters.rests.to_string(),
                    counters.faults.to_string(),
                    counters.skipped.to_string(),
                    counters.withheld.to_string(),
                    counters.retries.to_string(),
                ]
            })
            .collect();
        let heading = [
            "stage", "state", "cursor", "backlog", "events", "batches", "waits", "parks", "rests", "faults",
            "skipped", "withheld", "retries",
        ];
        table(f, heading, &rows)?;
        for row in &self.stages {
            if let Some(StageLatency { waiting, handling }) = &row.latency {
                let show = |durations: &Durations| {
                    let [median, high, max] = [0.5, 0.99, 1.0].map(|share| durations.quantile(share));
                    format!("p50 {median:.1?}, p99 {high:.1?}, max {max:.1?}")
                };
                writeln!(f, "{}: waiting {}; handling {}", row.stage, show(waiting), show(handling))?;
            }
        }
        self.failure.iter().try_for_each(|failure| writeln!(f, "failure: {failure}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn snapshot_prints_a_table_with_the_failure_below() {
        let stage = |stage: &str, cursor, backlog, ended, events| StageSnapshot {
            stage: stage.to_owned(),
            cursor,
            backlog,
            ended,
            latency: None,
            counters: StageCounters {
                events,
                batches: 12,
                waits: 3,
                rests: 7,
                faults: 1,
                ..StageCounters::default()
            },
        };
        let snapshot = Snapshot {
            pipeline: "orders".to_owned(),
            state: StateSnapshot::Draining,
            ring: 64,
            published: 1000,
            free_slots: 4,
            dropped: 2,
            failure: Some(FailureSnapshot {
                stage: "risk".to_owned(),
                sequence: 940,
                thread: "orders/risk".to_owned(),
                panic: false,
                cause: "limit".to_owned(),
            }),
            stages: vec![stage("journal", 1000, 0, false, 1000), stage("risk", 940, 60, true, 900)],
        };
        let expected = "\
orders: draining, 1000 published, 2 dropped, 4 of 64 slots free
stage    state    cursor  backlog  events  batches  waits  parks  rests  faults  skipped  withheld  retries
journal  running    1000        0    1000       12      3      0      7       1        0         0        0
risk     ended       940       60     900       12      3      0      7       1        0         0        0
failure: stage `risk` failed at sequence 940: limit
";
        assert_eq!(snapshot.to_string(), expected);
    }
}
