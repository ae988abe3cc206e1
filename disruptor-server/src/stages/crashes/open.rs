//! The records and markers that the stages of a running server share.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use disruptor_engine::Stopper;

use super::log::{self, Place, StageId};
use super::records;
use super::verdict::{CrashRecord, Verdict};
use crate::stages::view::STOP_CHECK_INTERVAL;
use crate::util::lock;

/// A suspect event is retried while no other stage runs. This is the longest that the suspect waits for the
/// other stages to finish, and the longest that they wait for the suspect.
const ISOLATION_TIMEOUT: Duration = Duration::from_secs(5);

/// Keeps the crash records and the markers of a running server.
#[derive(Debug)]
pub(super) struct Recorder {
    directory: PathBuf,
    pub(super) running_file: File,
    pub(super) server_started: Instant,
    /// The number of consecutive crashes before this process started. Suspects that haven't been retried yet
    /// count as one crash.
    pub(super) consecutive_crashes: u64,
    pub(super) state: Mutex<State>,
    /// Signals that a marker was cleared.
    changed: Condvar,
}

#[derive(Debug, Default)]
pub(super) struct State {
    pub(super) records: Vec<CrashRecord>,
    /// Which slots of `.running` hold a marker.
    is_slot_used: Vec<bool>,
    turn: Option<Turn>,
    /// Once the server has stopped, the directory may belong to another server.
    is_closed: bool,
}

/// The time in which a suspect retries alone, so that another crash can have only one cause. Other stages
/// wait in [`Recorder::mark`] meanwhile.
#[derive(Clone, Copy, Debug)]
struct Turn {
    suspect: StageId,
    expires: Instant,
}

impl State {
    /// Returns the record of a stage's last crash. Returns `None` if there is no record, or if the stage has
    /// since got past the event or activity at which it crashed.
    pub(super) fn uncleared_record(&mut self, id: StageId) -> Option<&mut CrashRecord> {
        self.records.iter_mut().find(|record| record.place.id == id && record.verdict != Verdict::Cleared)
    }

    /// Whether a stage that retries its crash has the right to run alone now. That right expires.
    fn is_turn_taken(&self) -> bool {
        self.turn.is_some_and(|turn| Instant::now() < turn.expires)
    }

    /// Marks the first free slot as used, and returns it. Adds a slot if none is free.
    fn take_slot(&mut self) -> usize {
        if let Some(free) = self.is_slot_used.iter().position(|is_used| !is_used) {
            self.is_slot_used[free] = true;
            return free;
        }
        self.is_slot_used.push(true);
        self.is_slot_used.len() - 1
    }
}

impl Recorder {
    pub(super) fn new(directory: &Path, running_file: File, crashes: u64, records: Vec<CrashRecord>) -> Self {
        Self {
            directory: directory.to_owned(),
            running_file,
            server_started: Instant::now(),
            consecutive_crashes: crashes,
            state: Mutex::new(State { records, ..State::default() }),
            changed: Condvar::new(),
        }
    }

    /// Marks the server's stop as clean, by removing the file `.running`. Only the first call has an effect,
    /// because the file may later be another server's.
    pub(super) fn mark_clean_stop(&self) {
        let was_closed = std::mem::replace(&mut lock(&self.state).is_closed, true);
        if !was_closed {
            log::remove_running_file(&self.directory);
        }
    }

    /// Writes the records to the file `.crashes`. Does nothing once the server has stopped, because the
    /// directory may then belong to another server.
    fn store(&self, state: &State) {
        if !state.is_closed {
            records::store(&self.directory, &state.records);
        }
    }

    /// Removes a pipeline's obsolete records, from the file too. `pipeline` is the hash of its name.
    pub(super) fn forget_if(&self, pipeline: u64, is_obsolete: impl Fn(&CrashRecord) -> bool) {
        let mut state = lock(&self.state);
        let count_before = state.records.len();
        state.records.retain(|record| record.place.id.pipeline != pipeline || !is_obsolete(record));
        if state.records.len() < count_before {
            self.store(&state);
        }
    }

    /// Writes a marker that a stage is at `place`, once no suspect has the turn.
    pub(super) fn mark(&self, place: Place, stopper: &Stopper) -> Marker<'_> {
        let mut state = self.wait_while(stopper, State::is_turn_taken);
        let slot = self.set_marker(&mut state, place);
        Marker { recorder: self, place, slot, is_suspect: false }
    }

    /// Like `mark`, for a stage that retries `place`, where it last crashed. The stage first waits for a
    /// limited time until it can run alone.
    pub(super) fn wait_to_run_alone_and_mark(&self, place: Place, stopper: &Stopper) -> Marker<'_> {
        let claimed_at = self.claim_turn(place.id, stopper);
        // Any other stage that has a marker is still busy, so let it finish.
        let mut state = self.wait_while(stopper, |state| {
            state.is_slot_used.contains(&true) && claimed_at.elapsed() < ISOLATION_TIMEOUT
        });
        // Renew the turn, so that this stage may run alone for `ISOLATION_TIMEOUT`, however long it has
        // waited.
        state.turn = Some(Turn { suspect: place.id, expires: Instant::now() + ISOLATION_TIMEOUT });
        let slot = self.set_marker(&mut state, place);
        Marker { recorder: self, place, slot, is_suspect: true }
    }

    /// Gives the stage `suspect` the turn to run alone, and returns the time at which that turn begins. If
    /// another stage has the turn, this first waits until its turn ends or expires.
    fn claim_turn(&self, suspect: StageId, stopper: &Stopper) -> Instant {
        let mut state = self.wait_while(stopper, State::is_turn_taken);
        let now = Instant::now();
        // One timeout is for waiting until the busy stages finish, and one is for running alone.
        state.turn = Some(Turn { suspect, expires: now + 2 * ISOLATION_TIMEOUT });
        now
    }

    /// Writes `place` to a free slot of the file `.running`, and returns the slot's index.
    pub(super) fn set_marker(&self, state: &mut State, place: Place) -> usize {
        let slot = state.take_slot();
        // This write is harmless even after the server has stopped. The file is then unlinked, so a later
        // server never sees the marker.
        log::write_marker(&self.running_file, slot, Some(place));
        slot
    }

    /// Erases the marker in this slot of the file `.running`, and frees the slot.
    pub(super) fn clear_marker(&self, state: &mut State, slot: usize) {
        log::write_marker(&self.running_file, slot, None);
        state.is_slot_used[slot] = false;
        // Nobody waits unless a stage has the turn to run alone. That stage may be waiting for this marker to
        // go, or the other stages for the turn to end.
        if state.turn.is_some() {
            self.changed.notify_all();
        }
    }

    /// Waits while `must_wait` returns true, unless the stage is told to stop. Returns the locked state.
    fn wait_while(&self, stopper: &Stopper, must_wait: impl Fn(&State) -> bool) -> MutexGuard<'_, State> {
        let mut state = lock(&self.state);
        while must_wait(&state) && !stopper.is_stopped() {
            let waited = self.changed.wait_timeout(state, STOP_CHECK_INTERVAL);
            state = waited.unwrap_or_else(PoisonError::into_inner).0;
        }
        state
    }
}

/// A marker names a stage's place in a slot of the file `.running`, where the next process finds it even
/// after a kill.
///
/// Dropping this guard clears the marker. This also happens after a panic, because a caught panic doesn't
/// crash the process.
pub(super) struct Marker<'a> {
    recorder: &'a Recorder,
    place: Place,
    slot: usize,
    is_suspect: bool,
}

impl Drop for Marker<'_> {
    fn drop(&mut self) {
        let mut state = lock(&self.recorder.state);
        self.recorder.clear_marker(&mut state, self.slot);
        if self.is_suspect {
            // The stage has retried the place of its last crash, and the process has survived.
            let id = self.place.id;
            // A turn expires, so if this stage was slow, another stage may have it by now.
            state.turn.take_if(|turn| turn.suspect == id);
            if let Some(record) = state.uncleared_record(id) {
                record.verdict = Verdict::Cleared;
            }
            self.recorder.store(&state);
        }
    }
}
