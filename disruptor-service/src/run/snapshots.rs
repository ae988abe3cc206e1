//! Collects the parts of a snapshot from the stages, and saves them.

use std::sync::mpsc::Receiver;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant, SystemTime};

use disruptor_engine::{Position, Stream};
use disruptor_journal::Sequence;

use crate::channels::{Inboxes, Outboxes, SavedChannels};
use crate::cursor::Cursor;
use crate::declaration::Declaration;
use crate::entry::{Entry, SnapshotHash};
use crate::failure::Failure;
use crate::hashes::SnapshotHashes;
use crate::outputs::{self, Produced};
use crate::ports::{EffectPort, Part};
use crate::replies::Replies;
use crate::shared::{RunHandle, Shared};
use crate::snapshot::{Sample, Saved, Snapshot, Store};
use crate::startup::{recent_inputs, sample};
use crate::status::SnapshotStatus;
use crate::sync::{lock, time};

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
}

impl<D: Declaration> SnapshotWriter<D> {
    pub(super) fn run(mut self, parts: &Receiver<Part>) {
        while let Ok(Part::Begin { cursor, continued, inboxes, is_logged }) = parts.recv() {
            let is_live = self.handle.ports.is_live.get();
            let Some(collected) = self.collect(parts, cursor, inboxes) else { return };
            let saved = collected.and_then(|(snapshot, pause)| {
                self.save(Snapshot { continued, ..snapshot }, pause, is_logged, is_live)
            });
            self.handle.ports.is_snapshotting.set(false);
            self.shared.update(|current| match saved {
                Ok(None) => {}
                Ok(Some(snapshot)) => {
                    (current.status.snapshot, current.status.snapshot_problem) = (Some(snapshot), None);
                    current.status.snapshots += 1;
                }
                Err(failure) => current.status.snapshot_problem = Some(failure.reason),
            });
            self.handle.ports.signals.supervisor.wake();
        }
    }

    /// Waits for every stage's part. Returns the snapshot and the longest time that any stage paused, or
    /// `None` if the run ends first.
    fn collect(
        &self,
        parts: &Receiver<Part>,
        cursor: Cursor,
        inboxes: Inboxes,
    ) -> Option<Result<(Snapshot, Duration), Failure>> {
        let ports = &self.handle.ports;
        let mut unfinished = None;
        let mut states = vec![Ok(Vec::new()); ports.workers.len()];
        let (mut collected, mut longest) = ((Replies::default(), Produced::NONE, None), Duration::ZERO);
        let (mut encoded_clients, mut encoded_sessions) = (Ok(Vec::new()), Vec::new());
        let mut saved_outboxes = Outboxes::new();
        for _ in 0..ports.workers.len() + ports.effects.len() + 1 {
            match parts.recv().ok()? {
                Part::State { worker, frozen, pause } => {
                    (states[worker], longest) = (frozen(), longest.max(pause))
                }
                Part::Collector { replies, clients, sessions, outboxes, produced, receipt } => {
                    saved_outboxes = outboxes;
                    encoded_sessions = sessions.encode();
                    (collected, encoded_clients) = ((replies, produced, receipt), clients())
                }
                Part::Effect { effect, is_in_batch } => {
                    unfinished = unfinished.or(is_in_batch.then_some(effect))
                }
                Part::Begin { .. } | Part::End => return None,
            }
        }
        let (replies, produced, receipt) = collected;
        // A recovery from this snapshot won't run the effects for earlier calls, so their work must be
        // complete.
        let is_pending = |port: &EffectPort| {
            let is_behind = ports.has_side_run.get() && port.next() < cursor.next;
            is_behind || lock(&port.outbox).calls.front().is_some_and(|it| it.cause.0 < cursor.next)
        };
        while ports.effects.iter().any(is_pending) {
            if ports.is_stopping.get() || ports.side_run.is_aside() {
                return None;
            }
            self.shared.wait(Some(Instant::now() + FOLLOW_UP_POLL_INTERVAL), || None::<()>);
        }
        let manifest = lock(&self.handle.watch).planned.clone();
        let finish = || {
            if let Some(effect) = unfinished {
                let name = D::STAGES[ports.effects[effect].stage].name;
                let reason =
                    format!("the effect `{name}` hasn't finished its batch; the next call finishes it");
                return Err(Failure::storage(reason));
            }
            // Wait for the earlier outputs, because a recovery from this snapshot won't produce them again.
            if let Some(receipt) = receipt {
                self.outputs_hold.advance(receipt.wait_unless_broken().map_err(outputs::unavailable)?);
                self.outputs_hold.store().map_err(outputs::unavailable)?;
            }
            self.release_last_output(produced)?;
            let states = ports.workers.iter().zip(states).map(|(port, bytes)| {
                Ok(Saved {
                    stage: manifest.stage(D::STAGES[port.stage].name).id.clone(),
                    bytes: bytes.map_err(Failure::storage)?,
                })
            });
            let snapshot =
                Snapshot::new(cursor, (produced, replies), states.collect::<Result<_, _>>()?, &manifest);
            let clients = encoded_clients.map_err(Failure::storage)?;
            let channels = SavedChannels::new(inboxes, saved_outboxes);
            Ok((Snapshot { clients, sessions: encoded_sessions, channels, ..snapshot }, longest))
        };
        Some(finish())
    }

    /// Lets a retention by age remove the last output, too. A recovery then takes the stream's first sequence for the
    /// number of outputs, which is right as long as the stream has had no other events.
    fn release_last_output(&self, produced: Produced) -> Result<(), Failure> {
        let count = produced.count as Sequence;
        let is_exact = self.outputs.committed() == count && self.outputs.next_sequence() == count;
        if is_exact && self.outputs.retention_age().is_some() && self.outputs_hold.get() < count {
            self.outputs_hold.advance(count);
            self.outputs_hold.store().map_err(outputs::unavailable)?;
        }
        Ok(())
    }

    /// The leader saves the snapshot, and writes its hash to the log. A standby only compares the hash,
    /// because it receives the leader's snapshot.
    fn save(
        &mut self,
        mut snapshot: Snapshot,
        pause: Duration,
        is_logged: bool,
        is_live: bool,
    ) -> Result<Option<SnapshotStatus>, Failure> {
        let next = snapshot.cursor.next;
        let hash = SnapshotHash { next, build: self.shared.config.version, hash: snapshot.hash() };
        if !is_live {
            lock(&self.snapshot_hashes)
                .verify(hash)
                .unwrap_or_else(|failure| self.handle.ports.fail(failure));
            return Ok(None);
        }
        // Store the effects' positions first, so that the effects aren't repeated even if a recovery falls
        // back to an older snapshot.
        for position in self.handle.ports.effects.iter().filter_map(|effect| effect.position.as_ref()) {
            position.store().map_err(Failure::storage)?;
        }
        if self.log.retention_age().is_some() {
            // Nothing of a call may outlive it in the log.
            snapshot.replies.forget_before(self.log.first_sequence().map_err(Failure::storage)?);
            self.samples.clear();
        }
        let manifest = snapshot.manifest.as_ref().expect("a new snapshot has a manifest");
        let inputs = recent_inputs::<D>(&self.log, (next, &self.skipped), &self.samples)?;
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
