//! The records and markers that the stages of a running server share.
//!
//! A marker says what a stage is doing, in case the process is killed. A suspect takes a *turn*, during which
//! no other stage sets a marker, so that another crash can have only one cause.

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

    /// Marks the server's stop as clean. Only the first call has an effect.
    pub(super) fn close(&self) {
        let was_closed = std::mem::replace(&mut lock(&self.state).is_closed, true);
        if !was_closed {
            log::remove(&self.directory);
        }
    }

    /// Writes the records to the file `.crashes`, unless the server has stopped. The directory may then
    /// belong to another server.
    fn store(&self, state: &State) {
        if !state.is_closed {
            records::store(&self.directory, &state.records);
        }
    }

    pub(super) fn forget_if(&self, pipeline: u64, is_obsolete: impl Fn(&Record) -> bool) {
        let mut state = lock(&self.state);
        let count = state.records.len();
        state.records.retain(|it| it.place.id.pipeline != pipeline || !is_obsolete(it));
        if state.records.len() < count {
            self.store(&state);
        }
    }

    /// Writes a marker for `place`, after waiting until no suspect is running. A suspect is a stage that
    /// retries the place of its last crash. With `is_suspect`, this also waits until the other stages have
    /// cleared their markers, so that another crash can have only one cause. Each wait has a time limit.
    pub(super) fn mark(&self, place: Place, is_suspect: bool, stopper: &Stopper) -> Marker<'_> {
        let is_recent = |began: Instant| began.elapsed() < ISOLATION_TIMEOUT;
        let is_turn_taken = |state: &State| state.turn.is_some_and(|turn| is_recent(turn.began));
        let mut state = self.wait(stopper, is_turn_taken);
        if is_suspect {
            let claimed_at = Instant::now();
            // Claim the turn now. Postdate its start, so that the turn can't expire during the wait below.
            state.turn = Some(Turn { suspect: place.id, began: claimed_at + ISOLATION_TIMEOUT });
            drop(state);
            let has_markers = |state: &State| state.slots.contains(&true);
            state = self.wait(stopper, |state| has_markers(state) && is_recent(claimed_at));
            state.turn = Some(Turn { suspect: place.id, began: Instant::now() });
        }
        Marker { open: self, place, slot: self.set_marker(&mut state, place), is_suspect }
    }

    /// Writes a marker to a free slot, and returns the slot.
    pub(super) fn set_marker(&self, state: &mut State, place: Place) -> usize {
        let slot = state.slots.iter().position(|is_used| !is_used).unwrap_or(state.slots.len());
        let length = state.slots.len().max(slot + 1);
        state.slots.resize(length, false);
        state.slots[slot] = true;
        // A stopped server's file is already unlinked, so this write can't affect another server.
        log::mark(&self.log, slot, Some(place));
        slot
    }

    pub(super) fn clear_marker(&self, state: &mut State, slot: usize) {
        log::mark(&self.log, slot, None);
        state.slots[slot] = false;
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
            // The process has survived the retry, so the suspect's turn ends, and it is cleared.
            state.turn.take_if(|turn| turn.suspect == self.place.id);
            if let Some(record) = state.pending(self.place.id) {
                record.verdict = Verdict::Cleared;
            }
            self.open.store(&state);
        }
    }
}
