//! Computes the states for a snapshot beside the live stages, which then needn't pause to clone theirs.
//!
//! Fresh stages load an earlier snapshot, and replay the log without effects. They arrive at the live states
//! on two conditions:
//!
//! - They begin with the states that the live stages had at that point. A hash checks this.
//! - The handlers are deterministic. To check this, the replay must arrive at the live run's digest.

use std::thread;
use std::time::Duration;

use disruptor_engine::{Start, Stream};
use disruptor_journal::Sequence;

use super::shared::{RunHandle, Shared};
use crate::base::declaration::Declaration;
use crate::base::failure::Failure;
use crate::base::stamp::Stamp;
use crate::base::sync::lock;
use crate::ring::parts::FrozenState;
use crate::ring::plan::Basis;
use crate::snapshot::{NOTES, Snapshot};
use crate::stages::machine::Machine;
use crate::stored::decisions::Decisions;
use crate::stored::entry::Entry;
use crate::stored::hashes::Digest;
use crate::stored::limits::Limits;

/// The handlers may need the `stack_size` of their declaration. Pages that they don't touch cost nothing.
const STACK_BYTES: usize = 64 << 20;

/// How many baselines are remembered. Except at the start of the log, a replay needs the baseline's stored
/// snapshot. Only the leader stores snapshots, and it keeps two, so some of a standby's baselines may be
/// unusable.
const KEPT_BASELINES: usize = 3;

/// A point at which the hash of this run's states is known.
#[derive(Clone, Copy)]
pub(super) struct Baseline {
    pub(super) next: Sequence,
    /// `None` at the start of the log, where the stages have their initial states.
    pub(super) hash: Option<u64>,
    /// The run's results up to here.
    pub(super) digest: Digest,
}

/// Why a replay has no states.
pub(super) enum ReplayError {
    RunIsEnding,
    Failed(String),
}

impl From<Failure> for ReplayError {
    fn from(failure: Failure) -> Self {
        Self::Failed(failure.to_string())
    }
}

/// What a replay needs to repeat a run.
pub(super) struct Replayer {
    /// The oldest comes first.
    pub(super) baselines: Vec<Baseline>,
    /// Those of the live run, which a replay must follow too.
    pub(super) decisions: Decisions,
    pub(super) limits: Limits,
}

/// The run that a replay repeats, and how far.
pub(super) struct ReplayGoal<'a, D: Declaration> {
    pub(super) shared: &'a Shared<D>,
    pub(super) handle: &'a RunHandle,
    pub(super) log: &'a Stream,
    pub(super) next: Sequence,
    pub(super) digest: Digest,
}

impl<D: Declaration> ReplayGoal<'_, D> {
    fn ensure_running(&self) -> Result<(), ReplayError> {
        let is_ending = self.handle.ports.is_stopping.get() || self.shared.is_stopping();
        if is_ending { Err(ReplayError::RunIsEnding) } else { Ok(()) }
    }
}

impl Replayer {
    pub(super) fn add_baseline(&mut self, baseline: Baseline) {
        if self.baselines.len() == KEPT_BASELINES {
            self.baselines.remove(0);
        }
        self.baselines.push(baseline);
    }

    /// Replays the log up to `goal.next` on a new thread with a large stack, and returns the resulting
    /// state of each worker.
    pub(super) fn states<D: Declaration>(
        &self,
        goal: &ReplayGoal<'_, D>,
    ) -> Result<Vec<FrozenState>, ReplayError> {
        // A replay runs all stages, so the guard names none.
        let no_stage = "";
        let guard = goal.shared.signals.guard(no_stage);
        // `guard` fails if the replay panics, or if replays have crashed the process too often. The caller
        // then clones the live states instead, so that a crash can be traced to one stage.
        let guarded_replay = || guard.run_snapshot_code(|| self.replay(goal)).map_err(ReplayError::Failed)?;
        thread::scope(|scope| {
            let builder = thread::Builder::new().name(format!("{}/replay", D::NAME)).stack_size(STACK_BYTES);
            let running = builder.spawn_scoped(scope, guarded_replay).map_err(Failure::storage)?;
            running.join().expect("the guard catches panics")
        })
    }

    /// Loads earlier states into fresh stages, applies the log's entries from there up to `goal.next`, and
    /// returns the workers' states.
    fn replay<D: Declaration>(&self, goal: &ReplayGoal<'_, D>) -> Result<Vec<FrozenState>, ReplayError> {
        let (baseline, snapshot) = self.load_baseline(goal.log)?;
        goal.ensure_running()?;
        let mut machine = self.fresh_stages(goal, baseline.next, snapshot)?;

        let mut digest = baseline.digest;
        let mut entries = goal.log.consumer(Start::At(baseline.next));
        let replayed_entries = &goal.handle.ports.replayed_entries;
        while machine.next_sequence() < goal.next {
            goal.ensure_running()?;
            // Show progress, so that a caller that waits for the new snapshot doesn't time out.
            replayed_entries.set(replayed_entries.get() + 1);
            let missing =
                || ReplayError::Failed(format!("the log lacks sequence {}", machine.next_sequence()));
            // The live run has already handled this entry, so there is no need to wait for it.
            let event = entries.next_within(Duration::ZERO).map_err(Failure::storage)?.ok_or_else(missing)?;
            let entry = Entry::decode(&event).ok_or_else(missing)?;
            let results = machine.apply(Stamp::of(&event), entry)?;
            digest.add_entry(event.sequence, results.hash());
            // The digest also covers this entry's changes to the scheduled calls.
            for change in &machine.schedule_changes {
                digest.add_schedule(event.sequence, change);
            }
        }
        assert_eq!(machine.next_sequence(), goal.next, "a snapshot follows its own entry");

        // If the results differ from those of the live stages, the states may differ too.
        if digest != goal.digest {
            return Err(ReplayError::Failed(format!(
                "the calls from sequence {} to {} have other results the second time, so a handler isn't \
                 deterministic",
                baseline.next,
                goal.next - 1
            )));
        }
        Ok(machine.freeze()?)
    }

    /// Creates stages that have the states of `snapshot`, or their initial states if it is `None`. The first
    /// entry that they will handle is `first`.
    fn fresh_stages<D: Declaration>(
        &self,
        goal: &ReplayGoal<'_, D>,
        first: Sequence,
        snapshot: Option<Snapshot>,
    ) -> Result<Machine<D>, Failure> {
        let manifest = lock(&goal.handle.watch).planned.clone();
        let decisions = self.decisions.clone();
        // `resharded` is empty, because `snapshot` has the states exactly as the live workers had them.
        let basis = Basis {
            first,
            manifest,
            resharded: Vec::new(),
            decisions,
            limits: self.limits,
            checks_fields: false,
        };
        let recipe = lock(&goal.shared.recipe);
        Machine::repeating(&recipe, &goal.shared.config, snapshot, basis, goal.next)
    }

    /// Returns the newest of the `baselines` from which a replay can start, with the snapshot to load.
    fn load_baseline(&self, log: &Stream) -> Result<(Baseline, Option<Snapshot>), ReplayError> {
        let first_retained = log.first_sequence().map_err(Failure::storage)?;
        for &baseline in self.baselines.iter().rev() {
            // The log must still have the entries after the baseline.
            if baseline.next < first_retained {
                continue;
            }
            let Some(hash) = baseline.hash else {
                // Only the baseline at the start of the log has no hash, and it needs no snapshot.
                return Ok((baseline, None));
            };
            if let Some(snapshot) = find_snapshot(log, baseline.next, hash)? {
                return Ok((baseline, Some(snapshot)));
            }
        }
        Err(ReplayError::Failed("no stored snapshot has states that this server has had".to_owned()))
    }
}

/// Returns the stored snapshot that ends at `next` and has this hash, if there is one.
fn find_snapshot(log: &Stream, next: Sequence, hash: u64) -> Result<Option<Snapshot>, ReplayError> {
    for name in NOTES {
        // Skip a note that can't be read. A recovery reports such a note, and the next snapshot replaces it.
        let Ok(Some(bytes)) = log.note(name) else { continue };
        if Snapshot::decode_head(&bytes).is_ok_and(|head| head.cursor.next == next) {
            let snapshot = Snapshot::decode(&bytes)?;
            if snapshot.hash() == hash {
                return Ok(Some(snapshot));
            }
        }
    }
    Ok(None)
}
