//! Collects the parts of a snapshot from the stages, and saves them.
//!
//! A snapshot is a slot of the ring, so every stage contributes its part between the same two entries. A
//! recovery from the snapshot repeats nothing before that slot. So the snapshot is stored only once
//! everything that the earlier entries have caused is durable: their outputs, the work of their effects, and
//! the follow-up calls of those. [`crate::snapshot`] says what retention may then remove.

use std::sync::mpsc::Receiver;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant, SystemTime};

use disruptor_engine::{Position, Receipt, Stream};
use disruptor_journal::Sequence;

use super::replayed_states::{Baseline, Replayer, Target, Unreplayed};
use super::shared::{RunHandle, Shared};
use crate::base::declaration::Declaration;
use crate::base::failure::Failure;
use crate::base::status::{SnapshotStatus, Warning};
use crate::base::sync::{lock, time};
use crate::channels::{Inboxes, Outboxes, SavedChannels};
use crate::recovery::{recent_inputs, sample};
use crate::ring::effect_port::EffectPort;
use crate::ring::parts::{FrozenState, Part};
use crate::snapshot::{Sample, Saved, Sizing, Snapshot, Store};
use crate::stored::cursor::Cursor;
use crate::stored::entry::{Entry, SnapshotHash};
use crate::stored::hashes::{Digest, SnapshotHashes};
use crate::stored::outputs::{self, Produced};
use crate::stored::replies::Replies;

/// If a replay takes longer than its calls did, each next one takes longer still. From this length on, a
/// clone follows.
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
    /// Makes retention keep at least one output in the output stream. Recovery reads that output to determine
    /// where to resume.
    pub(super) outputs_hold: Position,
    pub(super) snapshot_hashes: Arc<Mutex<SnapshotHashes>>,
    pub(super) replayer: Replayer,
}

/// A snapshot that has all its parts.
struct Collected {
    snapshot: Snapshot,
    /// The longest time for which a live stage has paused.
    pause: Duration,
    digest: Digest,
}

/// The parts of a snapshot, as the stages have sent them.
struct Received {
    states: Vec<FrozenState>,
    /// An effect that was in the middle of a batch.
    unfinished_effect: Option<usize>,
    replies: Replies,
    encoded_clients: Result<Vec<u8>, String>,
    encoded_sessions: Vec<u8>,
    outboxes: Outboxes,
    produced: Produced,
    /// The receipt of the last output before the snapshot.
    receipt: Option<Receipt>,
    digest: Digest,
}

/// Why a snapshot isn't saved.
enum Unsaved {
    RunEnded,
    Unreplayed(Unreplayed),
    Failed(Failure),
}

impl From<Failure> for Unsaved {
    fn from(failure: Failure) -> Self {
        Self::Failed(failure)
    }
}

impl<D: Declaration> SnapshotWriter<D> {
    /// The snapshots' thread. It handles one snapshot after the other, and shows each outcome in the status,
    /// until the run ends.
    pub(super) fn run(mut self, parts: &Receiver<Part>) {
        let mut began = Instant::now();
        while let Ok(Part::Begin { cursor, continued, inboxes, is_logged }) = parts.recv() {
            assert!(self.handle.ports.is_snapshotting.get(), "only one snapshot is in progress at a time");
            let interval = began.elapsed();
            began = Instant::now();
            let is_live = self.handle.ports.is_live.get();
            let saved = match self.collect(parts, cursor, inboxes) {
                Ok(Collected { snapshot, pause, digest }) => {
                    let bytes = snapshot.states.iter().map(|saved| saved.bytes.len()).sum();
                    let snapshot = Snapshot { continued, ..snapshot };
                    let hash = snapshot.hash();
                    self.replayer.add_baseline(Baseline { next: cursor.next, hash: Some(hash), digest });
                    let saved = self.save(snapshot, hash, pause, is_logged, is_live);
                    self.note_cost(Sizing { bytes, time: pause }, began.elapsed(), interval);
                    saved
                }
                Err(Unsaved::RunEnded) => return,
                Err(Unsaved::Unreplayed(Unreplayed::Abandoned)) => Ok(None),
                Err(Unsaved::Unreplayed(Unreplayed::Failed(reason))) => {
                    self.fall_back_to_clone(&reason);
                    Ok(None)
                }
                Err(Unsaved::Failed(failure)) => Err(failure),
            };
            self.handle.ports.is_snapshotting.set(false);
            self.show_outcome(saved);
            self.handle.ports.signals.supervisor.wake();
        }
    }

    /// Shows in the status the snapshot that was saved, or why saving it has failed. `Ok(None)` means that
    /// there was nothing to save.
    fn show_outcome(&self, saved: Result<Option<SnapshotStatus>, Failure>) {
        self.shared.update(|current| match saved {
            Ok(None) => {}
            Ok(Some(snapshot)) => {
                current.status.snapshot = Some(snapshot);
                current.status.snapshot_problem = None;
                current.status.snapshots += 1;
            }
            Err(failure) => current.status.snapshot_problem = Some(failure.reason),
        });
    }

    /// Records what this snapshot has cost, so that the next one can choose between a clone and a replay.
    /// `took` is the snapshot's duration, and `interval` is the time from the previous snapshot's start to
    /// its own. If a replay has been too slow to keep up with the calls, a snapshot by clone is requested.
    fn note_cost(&self, measured: Sizing, took: Duration, interval: Duration) {
        let ports = &self.handle.ports;
        if !ports.is_snapshot_replayed.get() {
            lock(&ports.clone_cost).note_clone(measured, ports.usage());
            return;
        }
        lock(&ports.clone_cost).note_replay(measured.bytes, ports.usage());
        if took > interval.max(MAX_LAGGING_REPLAY_TIME) {
            self.fall_back_to_clone("it is slower than the calls arrive");
        }
    }

    /// Asks for another snapshot, for which the live stages clone their states.
    fn fall_back_to_clone(&self, reason: &str) {
        let ports = &self.handle.ports;
        let reason =
            format!("calls pause for a snapshot, because a replay can't compute its states: {reason}");
        ports.warn(Warning { stage: None, reason, count: 1 });
        lock(&ports.clone_cost).note_failed_replay();
        lock(&self.shared.commands).snapshot = true;
    }

    /// Waits for a part from each worker, from each effect, and from the collector.
    fn receive(&self, parts: &Receiver<Part>) -> Result<Received, Unsaved> {
        let ports = &self.handle.ports;
        let mut received = Received {
            states: Vec::new(),
            unfinished_effect: None,
            replies: Replies::default(),
            encoded_clients: Ok(Vec::new()),
            encoded_sessions: Vec::new(),
            outboxes: Outboxes::new(),
            produced: Produced::NONE,
            receipt: None,
            digest: Digest::default(),
        };
        for _ in 0..ports.workers.len() + ports.effects.len() + 1 {
            match parts.recv().map_err(|_| Unsaved::RunEnded)? {
                Part::State(state) => received.states.push(state),
                Part::Collector { replies, clients, sessions, outboxes, produced, receipt, digest } => {
                    let encoded_sessions = sessions.encode();
                    let encoded_clients = clients();
                    received = Received {
                        replies,
                        encoded_clients,
                        encoded_sessions,
                        outboxes,
                        produced,
                        receipt,
                        digest,
                        ..received
                    };
                }
                Part::Effect { effect, is_in_batch } => {
                    if is_in_batch {
                        received.unfinished_effect.get_or_insert(effect);
                    }
                }
                Part::Begin { .. } | Part::End => return Err(Unsaved::RunEnded),
            }
        }
        Ok(received)
    }

    /// Assembles a snapshot from every stage's part, once the effects and the outputs of all earlier calls
    /// are complete.
    fn collect(
        &self,
        parts: &Receiver<Part>,
        cursor: Cursor,
        inboxes: Inboxes,
    ) -> Result<Collected, Unsaved> {
        let ports = &self.handle.ports;
        let received = self.receive(parts)?;
        let mut states = received.states;
        let pause = longest_pause(&states);
        if ports.is_snapshot_replayed.get() {
            states = self.replay(states, cursor.next, received.digest)?;
        }
        states.sort_by_key(|state| state.worker);
        let encoded_states: Vec<_> = states.into_iter().map(|state| (state.frozen)()).collect();
        self.wait_for_effects(cursor.next)?;
        if let Some(effect) = received.unfinished_effect {
            let name = D::STAGES[ports.effects[effect].stage].name;
            let reason = format!("the effect `{name}` hasn't finished its batch; the next call finishes it");
            return Err(Failure::storage(reason).into());
        }
        if let Some(receipt) = received.receipt {
            self.wait_for_outputs(&receipt)?;
        }
        self.release_last_output(received.produced)?;
        let manifest = lock(&self.handle.watch).planned.clone();
        let mut saved = Vec::new();
        for (port, bytes) in ports.workers.iter().zip(encoded_states) {
            let stage = manifest.stage(D::STAGES[port.stage].name).id.clone();
            saved.push(Saved { stage, bytes: bytes.map_err(Failure::storage)? });
        }
        let snapshot = Snapshot {
            clients: received.encoded_clients.map_err(Failure::storage)?,
            sessions: received.encoded_sessions,
            channels: SavedChannels::new(inboxes, received.outboxes),
            ..Snapshot::new(cursor, received.produced, received.replies, saved, &manifest)
        };
        Ok(Collected { snapshot, pause, digest: received.digest })
    }

    /// Computes the states for a snapshot by replaying the log up to `next`. For such a snapshot, the live
    /// workers send `checks` instead of their states. These run first, and fail if a replay would share data
    /// with a live state.
    fn replay(
        &self,
        checks: Vec<FrozenState>,
        next: Sequence,
        digest: Digest,
    ) -> Result<Vec<FrozenState>, Unsaved> {
        for check in checks {
            (check.frozen)().map_err(Failure::storage)?;
        }
        let target = Target { shared: &self.shared, handle: &self.handle, log: &self.log, next, digest };
        self.handle.ports.is_replaying.set(true);
        let states = self.replayer.states(&target);
        self.handle.ports.is_replaying.set(false);
        self.shared.signals.supervisor.wake();
        self.shared.gate.changed.notify(usize::MAX);
        states.map_err(Unsaved::Unreplayed)
    }

    /// Waits until the effects have handled the calls below `next`, and their follow-up calls are committed.
    /// A recovery from the snapshot won't run the effects for those calls.
    fn wait_for_effects(&self, next: Sequence) -> Result<(), Unsaved> {
        let ports = &self.handle.ports;
        let is_pending = |port: &EffectPort| {
            // This run's own effects have sent their parts, so only those of a side run can be behind.
            let is_behind = ports.has_side_run.get() && port.next() < next;
            is_behind || lock(&port.outbox).calls.front().is_some_and(|it| it.cause.sequence < next)
        };
        while ports.effects.iter().any(is_pending) {
            if ports.is_stopping.get() || ports.side_run.is_aside() {
                return Err(Unsaved::RunEnded);
            }
            // The condition never holds, so this just sleeps for the interval.
            self.shared.wait_until(Instant::now() + FOLLOW_UP_POLL_INTERVAL, || false);
        }
        Ok(())
    }

    /// Waits until the outputs up to this receipt's are durable, because a recovery from the snapshot won't
    /// produce them again. Then moves `outputs_hold` to the last of them.
    fn wait_for_outputs(&self, receipt: &Receipt) -> Result<(), Failure> {
        let last_output = receipt.wait_unless_broken().map_err(outputs::unavailable)?;
        self.outputs_hold.advance(last_output);
        self.outputs_hold.store().map_err(outputs::unavailable)?;
        Ok(())
    }

    /// Lets retention by age remove the last output too, which is otherwise kept for the next recovery. A
    /// recovery that finds no output uses the stream's first sequence as the number of outputs. That is right
    /// only if the stream has never had other events, so otherwise the last output stays.
    fn release_last_output(&self, produced: Produced) -> Result<(), Failure> {
        let count = produced.count as Sequence;
        let is_exact = self.outputs.committed() == count && self.outputs.next_sequence() == count;
        if is_exact && self.outputs.retention_age().is_some() && self.outputs_hold.get() < count {
            self.outputs_hold.advance(count);
            self.outputs_hold.store().map_err(outputs::unavailable)?;
        }
        Ok(())
    }

    /// Compares this replica's hash with the leader's, and fails the run if they differ. A new snapshot also
    /// clears the status's `snapshot_problem`.
    fn compare_with_leader(&self, hash: SnapshotHash) {
        if let Err(failure) = lock(&self.snapshot_hashes).verify(hash) {
            self.handle.ports.fail(failure);
        }
        self.shared.update(|current| {
            // A new snapshot of the leader replaces a damaged one. An old `Entry::Snapshot`, which the
            // recovery merely replays, doesn't.
            if hash.next > current.status.recovery_to {
                current.status.snapshot_problem = None;
            }
        });
    }

    /// The leader saves the snapshot, writes its hash to the log, and returns its status. A standby only
    /// compares the hash, and returns `None`, because it receives the leader's snapshot.
    fn save(
        &mut self,
        mut snapshot: Snapshot,
        hash: u64,
        pause: Duration,
        is_logged: bool,
        is_live: bool,
    ) -> Result<Option<SnapshotStatus>, Failure> {
        let next = snapshot.cursor.next;
        let hash = SnapshotHash { next, build: self.shared.config.version, hash };
        if !is_live {
            self.compare_with_leader(hash);
            return Ok(None);
        }
        // Store the effects' positions first, so that the effects aren't repeated even if a recovery falls
        // back to an older snapshot.
        for position in self.handle.ports.effects.iter().filter_map(|effect| effect.position.as_ref()) {
            position.store().map_err(Failure::storage)?;
        }
        if self.log.retention_age().is_some() {
            // Once retention has removed a call from the log, no snapshot may keep its reply or its input.
            snapshot.replies.forget_before(self.log.first_sequence().map_err(Failure::storage)?);
            self.samples.clear();
        }
        let manifest = snapshot.manifest.as_ref().expect("a new snapshot has a manifest");
        let inputs = recent_inputs::<D>(&self.log, next, &self.skipped, &self.samples)?;
        self.samples = sample(&lock(&self.shared.recipe), manifest, inputs);
        snapshot.samples.clone_from(&self.samples);
        let bytes = snapshot.encode();
        self.store.save(next, &bytes)?;
        if is_logged {
            // Ignore the error if the log is full. The standbys then can't verify this snapshot, but they
            // verify the next one.
            drop(self.shared.gate.append(Entry::SnapshotHash(hash), SystemTime::now()));
        }
        Ok(Some(SnapshotStatus { next, time: time(snapshot.cursor.time), bytes: bytes.len(), pause }))
    }
}

fn longest_pause(states: &[FrozenState]) -> Duration {
    states.iter().map(|state| state.pause).max().unwrap_or_default()
}
