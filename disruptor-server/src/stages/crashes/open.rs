//! The records and markers that the stages of a running server share.
//!
//! A *marker* says what a stage is doing, in case the process is killed. It is written to a *slot*, a
//! numbered entry of the file `.running` (`Open::log`). A *record* remembers at which event or activity a
//! stage has crashed.
//!
//! A *suspect* is a stage that retries that event or activity. It takes a *turn*, during which no other stage
//! sets a marker, so that another crash can have only one cause.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use disruptor_engine::Stopper;

use super::log::{self, Place, StageId};
use super::records;
use super::verdict::{Record, Verdict};
use crate::stages::view::STOP_CHECK_INTERVAL;
use crate::util::lock;

/// A suspect event is retried while no other stage runs. This is the longest that the suspect waits for the
/// other stages to finish, and the longest that they wait for the suspect.
const ISOLATION_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug)]
pub(super) struct Open {
    directory: PathBuf,
    pub(super) log: File,
    pub(super) opened: Instant,
    /// The number of consecutive crashes before this process started. Suspects that haven't been retried yet
    /// count as one crash.
    pub(super) crashes: u64,
    pub(super) state: Mutex<State>,
    /// Signals that a marker was cleared.
    changed: Condvar,
}

#[derive(Debug, Default)]
pub(super) struct State {
    pub(super) records: Vec<Record>,
    /// Which slots of the log hold a marker.
    slots: Vec<bool>,
    turn: Option<Turn>,
    /// Once the server has stopped, the directory may belong to another server.
    is_closed: bool,
}

/// The time in which a suspect runs alone.
#[derive(Clone, Copy, Debug)]
struct Turn {
    suspect: StageId,
    began: Instant,
}

impl State {
    /// Returns the record of a stage's last crash. Returns `None` if there is no record, or if the stage has
    /// since got past the event or activity at which it crashed.
    pub(super) fn pending(&mut self, id: StageId) -> Option<&mut Record> {
        self.records.iter_mut().find(|record| record.place.id == id && record.verdict != Verdict::Cleared)
    }

    /// Whether a stage that retries its crash has the right to run alone now. That right expires.
    fn is_turn_taken(&self) -> bool {
        self.turn.is_some_and(|turn| turn.began.elapsed() < ISOLATION_TIMEOUT)
    }

    fn has_markers(&self) -> bool {
        self.slots.contains(&true)
    }

    /// Marks the first free slot as used, and returns it. Adds a slot if none is free.
    fn take_slot(&mut self) -> usize {
        if let Some(free) = self.slots.iter().position(|is_used| !is_used) {
            self.slots[free] = true;
            return free;
        }
        self.slots.push(true);
        self.slots.len() - 1
    }

    /// Notes that a stage has got past the place of its last crash, and lets the other stages run again.
    fn clear_suspect(&mut self, id: StageId) {
        // If the stage was slow, another one may have the turn by now.
        self.turn.take_if(|turn| turn.suspect == id);
        if let Some(record) = self.pending(id) {
            record.verdict = Verdict::Cleared;
        }
    }
}

impl Open {
    pub(super) fn new(directory: &Path, log: File, crashes: u64, records: Vec<Record>) -> Self {
        Self {
            directory: directory.to_owned(),
            log,
            opened: Instant::now(),
            crashes,
            state: Mutex::new(State { records, ..State::default() }),
            changed: Condvar::new(),
        }
    }

    /// Marks the server's stop as clean, by removing the file `.running`. Only the first call has an effect,
    /// because the file may later be another server's.
    pub(super) fn close(&self) {
        let was_closed = std::mem::replace(&mut lock(&self.state).is_closed, true);
        if !was_closed {
            log::remove(&self.directory);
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
    pub(super) fn forget_if(&self, pipeline: u64, is_obsolete: impl Fn(&Record) -> bool) {
        let mut state = lock(&self.state);
        let count = state.records.len();
        state.records.retain(|it| it.place.id.pipeline != pipeline || !is_obsolete(it));
        if state.records.len() < count {
            self.store(&state);
        }
    }

    /// Writes a marker for `place`. If another stage is retrying its crash, this first waits for that stage,
    /// for a limited time.
    pub(super) fn mark(&self, place: Place, stopper: &Stopper) -> Marker<'_> {
        let mut state = self.wait(stopper, State::is_turn_taken);
        let slot = self.set_marker(&mut state, place);
        Marker { open: self, place, slot, is_suspect: false }
    }

    /// Writes a marker for a stage that retries the place of its last crash. It first waits, for a limited
    /// time, until the stage can run alone, so that another crash can have only one cause.
    pub(super) fn mark_suspect(&self, place: Place, stopper: &Stopper) -> Marker<'_> {
        let claimed_at = self.claim_turn(place.id, stopper);
        // Let the stages that are already running finish.
        let mut state =
            self.wait(stopper, |state| state.has_markers() && claimed_at.elapsed() < ISOLATION_TIMEOUT);
        // `claim_turn` has dated the turn ahead, so that it couldn't expire during the wait. Start it afresh,
        // so that the suspect runs alone for up to `ISOLATION_TIMEOUT` from now.
        state.turn = Some(Turn { suspect: place.id, began: Instant::now() });
        let slot = self.set_marker(&mut state, place);
        Marker { open: self, place, slot, is_suspect: true }
    }

    /// Waits for the turn to run alone, and claims it for `suspect`. Other stages then wait before they set a
    /// marker. Returns the time of the claim.
    fn claim_turn(&self, suspect: StageId, stopper: &Stopper) -> Instant {
        let mut state = self.wait(stopper, State::is_turn_taken);
        let now = Instant::now();
        // The caller may now wait up to `ISOLATION_TIMEOUT` for the running stages. The turn must not expire
        // meanwhile, so its start is put after that wait.
        state.turn = Some(Turn { suspect, began: now + ISOLATION_TIMEOUT });
        now
    }

    /// Writes a marker to a free slot, and returns the slot.
    pub(super) fn set_marker(&self, state: &mut State, place: Place) -> usize {
        let slot = state.take_slot();
        // This needs no check of `is_closed`. A stopped server's file is already unlinked, so the write can't
        // affect another server.
        log::mark(&self.log, slot, Some(place));
        slot
    }

    pub(super) fn clear_marker(&self, state: &mut State, slot: usize) {
        log::mark(&self.log, slot, None);
        state.slots[slot] = false;
        // Threads wait only if there is a turn: the suspect for the other markers to be cleared, and the
        // other stages for the turn to end.
        if state.turn.is_some() {
            self.changed.notify_all();
        }
    }

    /// Locks the state as soon as `must_wait` returns false, or the stage is told to stop.
    fn wait(&self, stopper: &Stopper, must_wait: impl Fn(&State) -> bool) -> MutexGuard<'_, State> {
        let mut state = lock(&self.state);
        while must_wait(&state) && !stopper.is_stopped() {
            let waited = self.changed.wait_timeout(state, STOP_CHECK_INTERVAL);
            state = waited.unwrap_or_else(PoisonError::into_inner).0;
        }
        state
    }
}

/// A guard that clears a marker when it is dropped. This also happens after a panic, because a caught panic
/// doesn't crash the process.
pub(super) struct Marker<'a> {
    open: &'a Open,
    place: Place,
    slot: usize,
    is_suspect: bool,
}

impl Drop for Marker<'_> {
    fn drop(&mut self) {
        let mut state = lock(&self.open.state);
        self.open.clear_marker(&mut state, self.slot);
        if self.is_suspect {
            // The stage has retried the place of its last crash, and the process has survived.
            state.clear_suspect(self.place.id);
            self.open.store(&state);
        }
    }
}
