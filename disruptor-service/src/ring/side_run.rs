//! Lets a recovery end although an effect is stuck.
//!
//! A stuck effect fills its ring, so the stages can't reach the end of the log. The supervisor then sets that
//! run aside, and starts another one, whose effects do nothing. This main run answers calls, and writes
//! outputs and snapshots. The side run follows it through the log with its own copy of the states, and runs
//! the effects. Both share the effects' ports, so positions and follow-up calls work as usual. Once the
//! effects have caught up, both runs end, and an ordinary one starts from a fresh snapshot. A stage process
//! serves both runs, each on its own ring.

use std::sync::Mutex;
use std::time::Duration;

use disruptor_journal::Sequence;

use crate::base::sync::lock;

/// How long the stages of a side run get to end, if it is known that an effect won't.
pub(crate) const STUCK_HALT_TIMEOUT: Duration = Duration::from_millis(100);

/// Whether a run is a side run. That changes only between two batches of its collector, so that two
/// collectors never write outputs or answer calls.
#[derive(Default)]
pub(crate) struct SideRun(Mutex<Activity>);

/// What the run's collector is doing.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Activity {
    #[default]
    BetweenBatches,
    InBatch,
    /// The run is a side run. The gate then has the main run's progress, so this run keeps its own in
    /// `processed`.
    Aside {
        processed: Sequence,
    },
}

impl SideRun {
    /// Makes this run a side run. Returns false, and changes nothing, if it is one already, or if its
    /// collector is in a batch.
    ///
    /// `processed` returns how far the collector has got. It is called under the lock, so no batch can begin
    /// meanwhile.
    pub(crate) fn set_aside(&self, processed: impl FnOnce() -> Sequence) -> bool {
        let mut activity = lock(&self.0);
        if *activity != Activity::BetweenBatches {
            return false;
        }
        *activity = Activity::Aside { processed: processed() };
        true
    }

    pub(crate) fn is_aside(&self) -> bool {
        self.processed().is_some()
    }

    /// In a side run, returns the sequence below which every entry has passed its collector.
    pub(crate) fn processed(&self) -> Option<Sequence> {
        if let Activity::Aside { processed } = *lock(&self.0) { Some(processed) } else { None }
    }

    /// Notes that the collector begins a batch. Returns true in a side run.
    pub(crate) fn begin_batch(&self) -> bool {
        let mut activity = lock(&self.0);
        let is_aside = matches!(*activity, Activity::Aside { .. });
        if !is_aside {
            // This makes `set_aside` fail until the batch has ended.
            *activity = Activity::InBatch;
        }
        is_aside
    }

    /// Notes that the collector has ended its batch, and has handled every entry below `next`.
    pub(crate) fn end_batch(&self, next: Sequence) {
        match &mut *lock(&self.0) {
            Activity::Aside { processed } => *processed = next,
            activity => *activity = Activity::BetweenBatches,
        }
    }
}
