//! Collects the parts of a snapshot from the stages, and saves them.
//!
//! A snapshot is a slot of the ring, so every stage contributes its part between the same two entries. A
//! recovery from the snapshot repeats nothing before that slot. So the snapshot is stored only once
//! everything that the earlier entries have caused is durable: their outputs, the work of their effects, and
//! the follow-up calls of those. [`crate::snapshot`] says what retention may then remove.
//!
//! Either each live worker pauses to clone its state, or fresh stages compute the states by a replay from an
//! earlier snapshot.

use std::sync::mpsc::Receiver;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use disruptor_engine::Stream;
use disruptor_journal::Sequence;

use super::replayed_states::{Baseline, ReplayError, ReplayGoal, Replayer};
use super::shared::{RunHandle, Shared};
use crate::base::declaration::Declaration;
use crate::base::failure::Failure;
use crate::base::identity::Identity;
use crate::base::status::{SnapshotStatus, Warning};
use crate::base::sync::{lock, time};
use crate::channels::{Inboxes, SavedChannels};
use crate::recovery::{recent_inputs, sample};
use crate::ring::effect_port::EffectPort;
use crate::ring::parts::{FrozenState, Part};
use crate::snapshot::{Measurement, Sample, Saved, Snapshot, Store};
use crate::stored::cursor::Cursor;
use crate::stored::entry::{Entry, SnapshotHash};
use crate::stored::hashes::{Digest, SnapshotHashes};
use crate::stored::manifest::Manifest;
use crate::stored::outputs::{self, Produced};

/// If a replay takes longer than its calls took to arrive, the next replay has more calls, and takes longer
/// still. Once such a replay also exceeds this time, a snapshot by clone follows.
const MAX_LAGGING_REPLAY_TIME: Duration = Duration::from_secs(600);

/// How often a snapshot checks whether the follow-up calls before it are committed.
const FOLLOW_UP_POLL_INTERVAL: Duration = Duration::from_millis(5);

pub(super) struct SnapshotWriter<D: Declaration> {
    pub(super) shared: Arc<Shared<D>>,
    pub(super) handle: Arc<RunHandle>,
    pub(super) log: Stream,
    pub(super) outputs: Stream,
    /// The skipped inputs.
    pub(super) skipped: Vec<Sequence>,
    /// The samples of the previous snapshot.
    pub(super) samples: Vec<Sample>,
    pub(super) store: Store,
    pub(super) outputs_hold: outputs::Hold,
    pub(super) snapshot_hashes: Arc<Mutex<SnapshotHashes>>,
    pub(super) replayer: Replayer,
}

/// The circumstances in which a snapshot has begun.
struct Occasion {
    began: Instant,
    /// The time between the starts of the previous snapshot and this one.
    since_previous_began: Duration,
    /// Whether the other replicas take a snapshot at the same sequence.
    is_logged: bool,
    /// Whether this replica is the leader, and has replayed its log.
    is_live_leader: bool,
}

/// The bytes of a worker's state, or why it can't be encoded.
type EncodedState = Result<Vec<u8>, String>;

/// A snapshot that has all its parts.
struct Collected {
    snapshot: Snapshot,
    /// The longest time for which a live stage has paused.
    pause: Duration,
    digest: Digest,
}

/// Why a snapshot isn't saved.
enum Unsaved {
    RunEnded,
    Replay(ReplayError),
    Failed(Failure),
}

impl From<Failure> for Unsaved {
    fn from(failure: Failure) -> Self {
        Self::Failed(failure)
    }
}

impl<D: Declaration> SnapshotWriter<D> {
    /// Takes one snapshot after the other until the run ends, and shows each outcome in the status. For each
    /// snapshot, `parts` delivers a `Part::Begin`, and then the stages' parts.
    pub(super) fn run(mut self, parts: &Receiver<Part>) {
        let mut previous_began = Instant::now();
        while let Ok(Part::Begin { cursor, inherited, inboxes, is_logged }) = parts.recv() {
            assert!(self.handle.ports.is_snapshotting.get(), "only one snapshot is in progress at a time");
            let occasion = Occasion {
                since_previous_began: previous_began.elapsed(),
                began: Instant::now(),
                is_logged,
                is_live_leader: self.handle.ports.is_live.get(),
            };
            previous_began = occasion.began;
            let saved = match self.collect(parts, cursor, inherited, inboxes) {
                Ok(collected) => self.finish(collected, &occasion),
                Err(Unsaved::RunEnded) => return,
                // The states were being computed by a replay of the log, which has stopped because the run is
                // ending. There is nothing to save, and no failure to show.
                Err(Unsaved::Replay(ReplayError::RunIsEnding)) => Ok(None),
                Err(Unsaved::Replay(ReplayError::Failed(reason))) => {
                    self.fall_back_to_clone(&reason);
                    Ok(None)
                }
                Err(Unsaved::Failed(failure)) => Err(failure),
            };
            self.handle.ports.is_snapshotting.set(false);
            self.shared.update(|current| match saved {
                Ok(None) => {}
                Ok(Some(snapshot)) => {
                    current.status.snapshot = Some(snapshot);
                    current.status.snapshot_problem = None;
                    current.status.snapshots += 1;
                }
                Err(failure) => current.status.snapshot_problem = Some(failure.reason),
            });
            // The supervisor may be waiting for this snapshot to end.
            self.handle.ports.signals.supervisor.wake();
        }
    }

    /// Saves or verifies a complete snapshot, and records what later snapshots need to know about it. Returns
    /// its status if it was saved.
    fn finish(
        &mut self,
        Collected { snapshot, pause, digest }: Collected,
        occasion: &Occasion,
    ) -> Result<Option<SnapshotStatus>, Failure> {
        let bytes = snapshot.states.iter().map(|state| state.bytes.len()).sum();
        let hash = snapshot.hash();
        self.replayer.add_baseline(Baseline { next: snapshot.cursor.next, hash: Some(hash), digest });
        let saved = self.save_or_verify(snapshot, hash, pause, occasion);
        self.note_cost(Measurement { bytes, pause }, occasion);
        saved
    }

    /// Records what this snapshot has cost. The cost decides how the next snapshot gets the workers' states:
    /// by cloning them, or by replaying the log.
    fn note_cost(&self, measured: Measurement, occasion: &Occasion) {
        let snapshot_duration = occasion.began.elapsed();
        let ports = &self.handle.ports;
        if !ports.is_snapshot_by_replay.get() {
            lock(&ports.clone_cost).note_clone(measured, ports.usage());
            return;
        }
        lock(&ports.clone_cost).note_replay(measured.bytes, ports.usage());
        // If the replay took longer than its calls took to arrive, the next replay takes longer still.
        let is_falling_behind = snapshot_duration > occasion.since_previous_began;
        if is_falling_behind && snapshot_duration > MAX_LAGGING_REPLAY_TIME {
            self.fall_back_to_clone("it is slower than the calls arrive");
        }
    }

    /// Warns that a snapshot by replay didn't work, and asks for another snapshot, by clone.
    fn fall_back_to_clone(&self, reason: &str) {
        let ports = &self.handle.ports;
        let reason =
            format!("calls pause for a snapshot, because a replay can't compute its states: {reason}");
        ports.warn(Warning { stage: None, reason, count: 1 });
        lock(&ports.clone_cost).note_failed_replay();
        lock(&self.shared.commands).wants_snapshot = true;
    }

    /// Assembles a snapshot from every stage's part, once the effects and the outputs of all earlier calls
    /// are complete.
    ///
    /// The snapshot covers the log's entries below `cursor.next`. If that boundary splits a group of calls
    /// that one client has sent together, `inherited` identifies the client.
    fn collect(
        &self,
        parts: &Receiver<Part>,
        cursor: Cursor,
        inherited: Identity,
        inboxes: Inboxes,
    ) -> Result<Collected, Unsaved> {
        let ports = &self.handle.ports;
        let mut states = Vec::new();
        let mut unfinished_effect = None;
        let mut collector = None;
        // Each worker, each effect and the collector send one part, in any order.
        for _ in 0..=ports.workers.len() + ports.effects.len() {
            match parts.recv() {
                Ok(Part::State(state)) => states.push(state),
                Ok(Part::Collector(part)) => collector = Some(part),
                Ok(Part::Effect { effect, has_unfinished_batch }) => {
                    unfinished_effect = unfinished_effect.or(has_unfinished_batch.then_some(effect))
                }
                // No stage sends these, so in the middle of a snapshot they mean that the run has ended.
                Ok(Part::Begin { .. } | Part::StopThread) | Err(_) => return Err(Unsaved::RunEnded),
            }
        }
        let received = collector.expect("the collector sends a part");
        let sessions = received.sessions.encode();
        drop(received.sessions);
        let clients = (received.encode_clients)();
        let pause = states.iter().map(|state| state.pause).max().unwrap_or_default();
        let encoded_states = self.encode_states(states, cursor.next, received.digest)?;

        self.wait_for_effects(cursor.next)?;
        // An effect that works in batches completes its work only at the end of a batch. A recovery from this
        // snapshot wouldn't repeat the calls of an unfinished batch, so their work could be lost.
        if let Some(effect) = unfinished_effect {
            let name = D::STAGES[ports.effects[effect].stage].name;
            let reason = format!("the effect `{name}` hasn't finished its batch; the next call finishes it");
            return Err(Failure::storage(reason).into());
        }
        if let Some(receipt) = received.receipt {
            // A recovery from the snapshot won't produce the earlier outputs again, so they must be durable.
            self.outputs_hold.release_below(receipt.wait_unless_broken().map_err(outputs::unavailable)?)?;
        }
        self.release_last_output(received.produced)?;

        let manifest = lock(&self.handle.watch).planned.clone();
        let states = self.with_stage_ids(encoded_states, &manifest)?;
        let snapshot = Snapshot {
            clients: clients.map_err(Failure::storage)?,
            inherited,
            sessions,
            channels: SavedChannels::new(inboxes, received.outboxes),
            ..Snapshot::new(cursor, received.produced, received.replies, states, &manifest)
        };
        Ok(Collected { snapshot, pause, digest: received.digest })
    }

    /// Encodes the state of each worker, in the order of the workers. The states are either the clones in
    /// `worker_parts`, or come from a replay of the log up to `next`, whose results must hash to `digest`.
    fn encode_states(
        &self,
        worker_parts: Vec<FrozenState>,
        next: Sequence,
        digest: Digest,
    ) -> Result<Vec<EncodedState>, Unsaved> {
        let mut states = if self.handle.ports.is_snapshot_by_replay.get() {
            // The replay starts from a clone of the worker's initial state. If the clone shares data with
            // the live state, the replay would change both.
            for part in worker_parts {
                // For a snapshot by replay, these parts hold no state. Their `encode` only checks for shared
                // data.
                (part.encode)().map_err(Failure::storage)?;
            }
            self.replay(next, digest)?
        } else {
            worker_parts
        };
        states.sort_by_key(|state| state.worker);
        Ok(states.into_iter().map(|state| (state.encode)()).collect())
    }

    /// Pairs each worker's state with the id of its stage. Fails if a state couldn't be encoded.
    fn with_stage_ids(&self, states: Vec<EncodedState>, manifest: &Manifest) -> Result<Vec<Saved>, Failure> {
        let mut saved = Vec::new();
        for (worker, bytes) in self.handle.ports.workers.iter().zip(states) {
            let stage = manifest.stage(D::STAGES[worker.stage].name).id.clone();
            saved.push(Saved { stage, bytes: bytes.map_err(Failure::storage)? });
        }
        Ok(saved)
    }

    /// Computes the states for a snapshot by replaying the log up to `next`. The replay must arrive at
    /// `digest`, the live run's hash of the calls' results.
    fn replay(&self, next: Sequence, digest: Digest) -> Result<Vec<FrozenState>, Unsaved> {
        let goal = ReplayGoal { shared: &self.shared, handle: &self.handle, log: &self.log, next, digest };
        self.handle.ports.is_replaying.set(true);
        let states = self.replayer.states(&goal);
        self.handle.ports.is_replaying.set(false);
        // Wake whoever waits for the replay to end, such as the supervisor of a service that is stopping.
        self.shared.signals.supervisor.wake();
        self.shared.gate.changed.notify(usize::MAX);
        states.map_err(Unsaved::Replay)
    }

    /// Waits until the effects have handled the calls below `next`, because a recovery from the snapshot
    /// won't repeat that work. Also waits until the follow-up calls made during that work are committed.
    fn wait_for_effects(&self, next: Sequence) -> Result<(), Unsaved> {
        let ports = &self.handle.ports;
        while ports.effects.iter().any(|effect| self.has_work_below(effect, next)) {
            // The main run has taken over the snapshots from a side run.
            if ports.is_stopping.get() || ports.is_side_run() {
                return Err(Unsaved::RunEnded);
            }
            // With the condition `|| false`, this just sleeps for the interval.
            self.shared.wait_until(Instant::now() + FOLLOW_UP_POLL_INTERVAL, || false);
        }
        Ok(())
    }

    /// Whether an effect still has to handle a call below `next`, or has an uncommitted follow-up call for
    /// one.
    fn has_work_below(&self, effect: &EffectPort, next: Sequence) -> bool {
        // Normally the effect has reached `next`, because it has sent its part of the snapshot. But after an
        // effect was stuck, the effects may still be in an earlier run, which can lag behind this one.
        let is_in_separate_run = self.handle.ports.has_side_run.get();
        if is_in_separate_run && effect.position() < next {
            return true;
        }
        let uncommitted = lock(&effect.queue);
        uncommitted.calls.front().is_some_and(|follow_up| follow_up.cause.sequence < next)
    }

    /// Lets retention by age remove the last output too, if the next recovery can do without it.
    fn release_last_output(&self, produced: Produced) -> Result<(), Failure> {
        let count = produced.count as Sequence;
        // A recovery reads the last output to find where to resume, so `outputs_hold` normally keeps it. An
        // empty stream shows only how many outputs were written. That is enough only if the number equals
        // `count`, the number of outputs before the snapshot.
        let ends_at_snapshot = self.outputs.committed() == count && self.outputs.next_sequence() == count;
        if !ends_at_snapshot || self.outputs.retention_age().is_none() {
            return Ok(());
        }
        if self.outputs_hold.get() < count {
            self.outputs_hold.release_below(count)?;
        }
        Ok(())
    }

    /// On the live leader, saves the snapshot, and returns its status. A standby, or a leader that still
    /// replays its log, only compares `hash` with the hash in the log, and returns `None`. A standby needn't
    /// save, because it receives the leader's snapshot.
    fn save_or_verify(
        &mut self,
        snapshot: Snapshot,
        hash: u64,
        pause: Duration,
        occasion: &Occasion,
    ) -> Result<Option<SnapshotStatus>, Failure> {
        let hash_entry = SnapshotHash { next: snapshot.cursor.next, build: self.shared.build.id, hash };
        if !occasion.is_live_leader {
            // If the leader's hash hasn't arrived yet, this one is kept and compared later.
            if let Err(failure) = lock(&self.snapshot_hashes).compare_and_remember(hash_entry) {
                self.handle.ports.fail(failure);
            }
            self.shared.update(|current| {
                // The problem may be a damaged snapshot, which only a new one replaces. A snapshot up to
                // `recovery_to` isn't new: the recovery has only recomputed it while replaying the log.
                let is_new_snapshot = snapshot.cursor.next > current.status.recovery_to;
                if is_new_snapshot {
                    current.status.snapshot_problem = None;
                }
            });
            return Ok(None);
        }
        self.save(snapshot, hash_entry, pause, occasion.is_logged).map(Some)
    }

    /// Stores the snapshot, and returns its status. If `is_logged`, this also writes the hash to the log, for
    /// the standbys to verify.
    fn save(
        &mut self,
        mut snapshot: Snapshot,
        hash: SnapshotHash,
        pause: Duration,
        is_logged: bool,
    ) -> Result<SnapshotStatus, Failure> {
        // Store the effects' positions first. Then the effects aren't repeated, even if a recovery has to use
        // an older snapshot than this one.
        self.handle.ports.effect_positions().try_for_each(|it| it.store()).map_err(Failure::storage)?;
        self.forget_removed_calls(&mut snapshot)?;
        let manifest = snapshot.manifest.as_ref().expect("a new snapshot has a manifest");
        let inputs = recent_inputs::<D>(&self.log, snapshot.cursor.next, &self.skipped, &self.samples)?;
        self.samples = sample(&lock(&self.shared.recipe), manifest, inputs);
        snapshot.samples.clone_from(&self.samples);
        let next = snapshot.cursor.next;
        let bytes = snapshot.encode();
        self.store.save(next, &bytes)?;
        if is_logged {
            // Ignore the error if the log is full. The standbys then can't verify this snapshot, but they
            // verify the next one.
            drop(self.shared.gate.append(Entry::SnapshotHash(hash)));
        }
        Ok(SnapshotStatus { next, time: time(snapshot.cursor.time), bytes: bytes.len(), pause })
    }

    /// Makes sure that the snapshot keeps neither the reply nor the input of a call that retention by age has
    /// removed from the log.
    fn forget_removed_calls(&mut self, snapshot: &mut Snapshot) -> Result<(), Failure> {
        if self.log.retention_age().is_none() {
            return Ok(());
        }
        let first_retained = self.log.first_sequence().map_err(Failure::storage)?;
        snapshot.replies.forget_before(first_retained);
        // `save` would copy these inputs of the previous snapshot into this one. Retention may have
        // removed their calls since, so drop them.
        self.samples.clear();
        Ok(())
    }
}
