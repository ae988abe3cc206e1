//! Monitors a running pipeline from outside. Monitoring costs time only on the thread that reads the monitor,
//! not in the stages or producers.

use std::fmt;

use disruptor_topology::Topology;

use crate::Sequence;
use crate::control::State;
use crate::counters::StageCounters;
use crate::failure::Failure;
#[cfg(feature = "async")]
use crate::memory::Ended;
use crate::memory::{AnyMemory, StageWords};
use crate::notes;
use crate::progress::{self, END};
use crate::replay;
use crate::run_plan::RunPlan;
use crate::snapshot::{FailureSnapshot, Snapshot, StageSnapshot, StateSnapshot};
use crate::sync::{Arc, Ordering};

/// Monitors a pipeline, and can stop it. It reports each stage's position, the backlog, and whether a stage
/// has failed.
///
/// Get one from [`Running::monitor`](crate::Running::monitor). It is cheap to clone, may be used on any
/// thread, and may outlive the pipeline. It keeps the ring in memory. Reading it costs the stages nothing.
#[derive(Clone)]
pub struct Monitor {
    memory: Arc<dyn AnyMemory>,
}

/// The progress of a stage.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Progress {
    /// The stage's name.
    pub stage: &'static str,
    /// The next sequence that the stage will handle, which equals the number of events that it has handled.
    /// For a shard, this is the slowest worker's cursor.
    pub cursor: Sequence,
    /// How many published events the stage hasn't handled yet. With several producers, claimed events count
    /// as published. The backlog is 0 for a poller that was dropped and no longer gates any stage or
    /// producer.
    pub backlog: usize,
    /// How many events the stage has skipped because its handler failed on them.
    pub skipped: u64,
    /// True if the stage has ended and handles no more events.
    pub ended: bool,
}

impl Monitor {
    pub(crate) fn new(memory: Arc<dyn AnyMemory>) -> Self {
        Self { memory }
    }

    /// The pipeline's name, or an empty string if it has none.
    #[must_use]
    pub fn name(&self) -> &'static str {
        self.memory.control().pipeline
    }

    /// The stages and their order. For a pipeline that was built at run time, this shows its current stages.
    #[must_use]
    pub fn topology(&self) -> &'static Topology {
        self.memory.control().stage_list.topology()
    }

    /// The pipeline's run plan; see [`Running::plan`](crate::Running::plan).
    #[must_use]
    pub fn plan(&self) -> Arc<RunPlan> {
        self.memory.control().plan()
    }

    /// The next sequence to be published, which is the number of published events. With several producers it
    /// counts claimed events.
    #[must_use]
    pub fn published(&self) -> Sequence {
        self.memory.claimed()
    }

    /// True if the event with this sequence comes from a replay, such as the journal's `replay_into`. It is
    /// [`is_replayed`](crate::is_replayed) for pollers and other threads.
    ///
    /// If replayed and live events alternate, the pipeline may forget replayed events that have left the
    /// ring.
    #[must_use]
    pub fn is_replayed(&self, sequence: Sequence) -> bool {
        replay::contains(&*self.memory, sequence)
    }

    /// The progress of each stage, in the order of the declaration.
    #[must_use]
    pub fn stages(&self) -> Vec<Progress> {
        self.progress().into_iter().map(|(progress, _)| progress).collect()
    }

    /// Returns the progress of each stage, and the words of its workers.
    fn progress(&self) -> Vec<(Progress, Vec<usize>)> {
        // Reads the cursors before the number of published events, so that a backlog is never negative.
        let rows = self.memory.control().stage_list.rows();
        let stages: Vec<_> = (rows.into_iter())
            .map(|row| {
                let workers: Vec<_> = row.words.iter().map(|word| self.memory.words(*word)).collect();
                (row.name, Position::of(&workers), row.words)
            })
            .collect();
        let published = self.published();
        let progress = |(stage, position, words): (_, Position, _)| {
            let Position { cursor, skipped, ended, .. } = position;
            (Progress { stage, cursor, backlog: position.backlog(published), skipped, ended }, words)
        };
        stages.into_iter().map(progress).collect()
    }

    /// The progress of the stage with this name, or `None` if there is no such stage.
    #[must_use]
    pub fn stage(&self, name: &str) -> Option<Progress> {
        self.stages().into_iter().find(|progress| progress.stage == name)
    }

    /// Returns how often the threads of a stage have missed the CPU's last level of cache, since the first call of
    /// this method. Stages that share a thread share its count.
    ///
    /// Returns `None` unless the stage is running on threads of this pipeline and process, and Linux offers the
    /// counter. Most virtual machines have none, and `kernel.perf_event_paranoid` above 2 forbids it. A process
    /// with a filter of system calls doesn't ask for it.
    #[must_use]
    pub fn cache_misses(&self, stage: &str) -> Option<u64> {
        let row = self.memory.control().stage_list.rows().into_iter().find(|row| row.name == stage)?;
        row.words.iter().map(|word| self.memory.local(*word).cache_misses.read()).sum()
    }

    /// Returns everything that the monitor can observe, as plain data.
    #[must_use]
    pub fn snapshot(&self) -> Snapshot {
        let stages = self.progress();
        let published = self.published();
        let slowest = stages.iter().map(|(stage, _)| stage.backlog).max().unwrap_or(0);
        let stages: Vec<_> = (stages.into_iter())
            .map(|(progress, words)| {
                let workers: Vec<_> = words.iter().map(|word| self.memory.words(*word)).collect();
                let Progress { stage, cursor, backlog, skipped, ended } = progress;
                let counters = StageCounters { skipped, ..Position::counters(&workers) };
                let latencies = words.iter().filter_map(|word| self.memory.local(*word).latency.read());
                let latency = latencies.reduce(|mut sum, worker| {
                    sum.add(&worker);
                    sum
                });
                StageSnapshot { stage: stage.to_owned(), cursor, backlog, ended, counters, latency }
            })
            .collect();
        Snapshot {
            pipeline: self.memory.control().pipeline.to_owned(),
            state: match self.memory.control().state() {
                _ if stages.iter().all(|stage| stage.ended) => StateSnapshot::Ended,
                State::Open => StateSnapshot::Running,
                State::Closing => StateSnapshot::Draining,
                State::Halted => StateSnapshot::Halting,
            },
            ring: self.ring_size(),
            published,
            free_slots: self.ring_size().saturating_sub(slowest),
            dropped: self.dropped(),
            failure: self.failure().as_ref().map(FailureSnapshot::of),
            stages,
        }
    }

    /// The number of slots in the ring.
    #[must_use]
    pub fn ring_size(&self) -> usize {
        self.memory.ring()
    }

    /// How many slots producers can claim now.
    #[must_use]
    pub fn free_slots(&self) -> usize {
        let slowest = self.stages().iter().map(|progress| progress.backlog).max().unwrap_or(0);
        self.memory.ring().saturating_sub(slowest)
    }

    /// How many events were offered with [`Producer::offer`](crate::Producer::offer) and dropped because the
    /// ring was full.
    #[must_use]
    pub fn dropped(&self) -> u64 {
        notes::dropped(&*self.memory)
    }

    /// The first failure of a stage, if there is one.
    #[must_use]
    pub fn failure(&self) -> Option<Failure> {
        self.memory.control().failure()
    }

    /// True while the pipeline accepts events. It stays true when all producers are dropped.
    #[must_use]
    pub fn is_open(&self) -> bool {
        self.memory.control().state() == State::Open
    }

    /// Returns a future that completes when the pipeline has ended; see
    /// [`Running::ended`](crate::Running::ended).
    #[cfg(feature = "async")]
    pub fn ended(&self) -> Ended {
        Ended::new(Arc::clone(&self.memory))
    }

    /// Closes the pipeline to all producers, and returns without waiting. The stages handle the published
    /// events and then exit.
    pub fn drain(&self) {
        self.memory.close();
    }

    /// Stops every stage after its current batch, and returns without waiting; see
    /// [`Running::halt`](crate::Running::halt).
    pub fn halt(&self) {
        self.memory.halt();
    }
}

/// A stage's position, read from the words of its workers.
pub(crate) struct Position {
    /// The cursor of the slowest worker.
    pub(crate) cursor: Sequence,
    skipped: u64,
    pub(crate) ended: bool,
    /// True if this was a poller that was dropped and no longer gates any stage or producer.
    pub(crate) released: bool,
}

impl Position {
    pub(crate) fn of(workers: &[&StageWords]) -> Self {
        // Acquire: pairs with the stage's Release, so that a reader of the cursor also sees what the stage
        // did before.
        let word = |words: &StageWords| words.word.load(Ordering::Acquire);
        let ended = workers.iter().all(|words| word(words) & END != 0);
        Self {
            cursor: workers.iter().map(|words| progress::count(word(words))).min().unwrap_or_default(),
            skipped: workers.iter().map(|words| words.cold.skipped.load(Ordering::Relaxed)).sum(),
            ended,
            released: ended && workers.iter().all(|words| words.cold.is_released()),
        }
    }

    /// Returns how many of the `published` events the stage hasn't handled.
    pub(crate) fn backlog(&self, published: Sequence) -> usize {
        if self.released { 0 } else { usize::try_from(published - self.cursor).unwrap_or(0) }
    }

    /// Returns the sums of the workers' counters.
    pub(crate) fn counters(workers: &[&StageWords]) -> StageCounters {
        let mut counters = StageCounters::default();
        workers.iter().for_each(|words| counters.add(&words.counters.read()));
        counters.skipped = Self::of(workers).skipped;
        counters
    }
}

impl fmt::Debug for Monitor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Monitor")
            .field("published", &self.published())
            .field("stages", &self.stages())
            .field("dropped", &self.dropped())
            .field("failure", &self.failure())
            .finish()
    }
}
