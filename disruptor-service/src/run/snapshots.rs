//! Collects the parts of a snapshot from the stages, and saves them.

use std::sync::mpsc::Receiver;
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};

use disruptor_engine::Position;

use crate::declaration::Declaration;
use crate::entry::{Entry, SnapshotHash};
use crate::failure::Failure;
use crate::hashes::SnapshotHashes;
use crate::outputs::{self, Produced};
use crate::ports::{Part, Ports};
use crate::replies::Replies;
use crate::sequencer::Cursor;
use crate::shared::Shared;
use crate::snapshot::{Saved, Snapshot, Store};
use crate::status::SnapshotStatus;
use crate::sync::{lock, time};

pub(super) struct SnapshotWriter<D: Declaration> {
    pub(super) shared: Arc<Shared<D>>,
    pub(super) ports: Arc<Ports>,
    pub(super) store: Store,
    /// Makes retention keep at least one output in the output stream. Recovery reads that output to determine
    /// where to resume.
    pub(super) outputs_hold: Position,
    pub(super) snapshot_hashes: Arc<Mutex<SnapshotHashes>>,
}

impl<D: Declaration> SnapshotWriter<D> {
    pub(super) fn run(mut self, parts: &Receiver<Part>) {
        while let Ok(Part::Begin { cursor, is_logged }) = parts.recv() {
            let is_live = self.ports.is_live.get();
            let Some(collected) = self.collect(parts, cursor) else { return };
            let saved =
                collected.and_then(|(snapshot, pause)| self.save(&snapshot, pause, is_logged, is_live));
            self.ports.is_snapshotting.set(false);
            self.shared.update(|current| match saved {
                Ok(None) => {}
                Ok(Some(snapshot)) => {
                    (current.status.snapshot, current.status.snapshot_problem) = (Some(snapshot), None);
                    current.status.snapshots += 1;
                }
                Err(failure) => current.status.snapshot_problem = Some(failure.reason),
            });
            self.ports.signals.supervisor.wake();
        }
    }

    /// Waits for every stage's part. Returns the snapshot and the longest time that any stage paused, or
    /// `None` if the run ends first.
    fn collect(
        &self,
        parts: &Receiver<Part>,
        cursor: Cursor,
    ) -> Option<Result<(Snapshot, Duration), Failure>> {
        let ports = &self.ports;
        let mut states = vec![Ok(Vec::new()); ports.workers.len()];
        let (mut collected, mut longest) = ((Replies::default(), Produced::NONE, None), Duration::ZERO);
        for _ in 0..ports.workers.len() + ports.effects.len() + 1 {
            match parts.recv().ok()? {
                Part::State { worker, frozen, pause } => {
                    (states[worker], longest) = (frozen(), longest.max(pause))
                }
                Part::Collector { replies, produced, receipt } => collected = (replies, produced, receipt),
                Part::Effect => {}
                Part::Begin { .. } | Part::End => return None,
            }
        }
        let (replies, produced, receipt) = collected;
        let finish = || {
            // Wait for the earlier outputs, because a recovery from this snapshot won't produce them again.
            if let Some(receipt) = receipt {
                self.outputs_hold.advance(receipt.wait().map_err(outputs::unavailable)?);
                self.outputs_hold.store().map_err(outputs::unavailable)?;
            }
            let states = ports.workers.iter().zip(states).map(|(port, bytes)| {
                Ok(Saved {
                    stage: D::STAGES[port.stage].name.to_owned(),
                    bytes: bytes.map_err(Failure::storage)?,
                })
            });
            Ok((Snapshot::new(cursor, produced, replies, states.collect::<Result<_, _>>()?), longest))
        };
        Some(finish())
    }

    /// The leader saves the snapshot, and writes its hash to the log. A standby only compares the hash,
    /// because it receives the leader's snapshot.
    fn save(
        &mut self,
        snapshot: &Snapshot,
        pause: Duration,
        is_logged: bool,
        is_live: bool,
    ) -> Result<Option<SnapshotStatus>, Failure> {
        let next = snapshot.cursor.next;
        let hash = SnapshotHash { next, build: self.shared.config.version, hash: snapshot.hash() };
        if !is_live {
            lock(&self.snapshot_hashes).verify(hash).unwrap_or_else(|failure| self.ports.fail(failure));
            return Ok(None);
        }
        // Store the effects' positions first, so that the effects aren't repeated even if a recovery falls
        // back to an older snapshot.
        for position in self.ports.effects.iter().filter_map(|effect| effect.position.as_ref()) {
            position.store().map_err(Failure::storage)?;
        }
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
