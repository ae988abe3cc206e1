//! Which process has which part of a ring, and whether it lives.

use std::collections::BTreeMap;
use std::fs;
use std::process;
use std::sync::atomic::Ordering;
use std::sync::{MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use super::{HAND_OVER, Segment, point};
use crate::error::{Error, Owner, Status};
use crate::front::{Seat, SeatState};
use crate::locks;

/// How long another process may have locked the seat of a dead one before it says so in the seat's state.
const LOOK_AT_A_DEATH: Duration = Duration::from_millis(50);

/// What a seat said before this process took it. A start that fails puts it back, so that it hides no death.
#[derive(Clone, Copy)]
pub(super) struct Before {
    state: SeatState,
    pid: u32,
}

impl Segment {
    pub(crate) fn seat(&self, seat: usize) -> &Seat {
        &self.front.seats()[seat]
    }

    /// Takes a seat for this process. Fails if another living process has it.
    pub(crate) fn take(&self, seat: usize) -> Result<(), Error> {
        let begun = Instant::now();
        while !self.try_take(seat, SeatState::Taken)? {
            let held = self.seat(seat);
            // Another process may just be leaving, or looking at a death, or skips events for the dead one.
            let is_kept = held.state() != SeatState::Taken || has_ended(held.pid.load(Ordering::Relaxed));
            if begun.elapsed() > if is_kept { HAND_OVER } else { LOOK_AT_A_DEATH } {
                return Err(Error::Owned { ring: self.name.clone(), owner: self.owner(seat) });
            }
            if is_kept {
                held.wanted.store(1, Ordering::Relaxed);
            }
            std::thread::sleep(Duration::from_millis(1));
        }
        self.seat(seat).wanted.store(0, Ordering::Relaxed);
        self.front.header().news.raise();
        Ok(())
    }

    /// Takes a seat that no living process has. Returns false if one has it.
    pub(crate) fn try_take(&self, seat: usize, state: SeatState) -> Result<bool, Error> {
        let locked = locks::lock(&self.file, seat).map_err(|source| self.refused("lock it", source))?;
        if locked {
            point("seat.locked");
            // Relaxed: only the process with the lock writes it.
            let pid = self.seat(seat).pid.load(Ordering::Relaxed);
            self.mine().insert(seat, Some(Before { state: self.seat(seat).state(), pid }));
            if state == SeatState::Taken {
                // Relaxed: `set` publishes it.
                self.seat(seat).pid.store(process::id(), Ordering::Relaxed);
            }
            self.seat(seat).set(state);
        }
        Ok(locked)
    }

    /// Call this once the process uses the seats that it has taken.
    pub(crate) fn keep_seats(&self) {
        self.mine().values_mut().for_each(|before| *before = None);
    }

    /// True if this process has the seat.
    pub(crate) fn has(&self, seat: usize) -> bool {
        self.mine().contains_key(&seat)
    }

    /// Calls `work` while no process has the seat or can take it. Returns `None` if one has it.
    pub(crate) fn while_free<T>(&self, seat: usize, work: impl FnOnce() -> T) -> Option<T> {
        if self.has(seat)
            || self.seat(seat).state() == SeatState::Taken
            || !locks::lock(&self.file, seat).ok()?
        {
            return None;
        }
        let done = work();
        locks::release(&self.file, seat);
        Some(done)
    }

    /// Gives back a seat.
    pub(crate) fn give_back(&self, seat: usize, state: SeatState) {
        self.seat(seat).set(state);
        self.mine().remove(&seat);
        locks::release(&self.file, seat);
    }

    /// True if the process that had this seat has died.
    pub(crate) fn is_dead(&self, seat: usize) -> bool {
        let is_taken = || matches!(self.seat(seat).state(), SeatState::Taken | SeatState::Skipped);
        // The state is read again, as the process may have left between the first two looks.
        is_taken()
            && !self.has(seat)
            && locks::is_locked(&self.file, seat).is_ok_and(|locked| !locked)
            && is_taken()
    }

    /// Returns the process that has a seat, or had it last.
    pub(crate) fn owner(&self, seat: usize) -> Owner {
        let words = self.seat(seat);
        let (state, pid) = (words.state(), words.pid.load(Ordering::Relaxed));
        let status = match state {
            SeatState::Absent => Status::Absent,
            SeatState::Left => Status::Left,
            SeatState::Dead => Status::Dead,
            _ if self.is_dead(seat) => Status::Dead,
            SeatState::Skipped => Status::Skipped,
            SeatState::Taken if is_stopped(pid) => Status::Stopped,
            SeatState::Taken => Status::Alive,
        };
        let stage = seat.checked_sub(1).map(|word| self.label(word));
        Owner { stage, pid, status }
    }

    fn mine(&self) -> MutexGuard<'_, BTreeMap<usize, Option<Before>>> {
        self.mine.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for Segment {
    fn drop(&mut self) {
        for (seat, before) in std::mem::take(&mut *self.mine()) {
            let seat = self.seat(seat);
            match (seat.state(), before) {
                (SeatState::Taken, Some(Before { state, pid })) => {
                    // Relaxed: `set` publishes it.
                    seat.pid.store(pid, Ordering::Relaxed);
                    seat.set(state);
                }
                (SeatState::Taken, None) => seat.set(SeatState::Left),
                // This process has kept it for a dead one. Another goes on with that.
                _ => {}
            }
        }
        // Closing the file releases the locks.
        self.front.header().news.raise();
    }
}

/// True if a signal has stopped the process.
pub(crate) fn is_stopped(pid: u32) -> bool {
    matches!(state(pid), Some('T' | 't'))
}

/// True if the process has ended, even if its parent hasn't taken note of that.
fn has_ended(pid: u32) -> bool {
    matches!(state(pid), None | Some('Z' | 'X'))
}

/// Returns the letter for a process's state, from `proc_pid_stat(5)`.
fn state(pid: u32) -> Option<char> {
    let about = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    // It follows the program's name, which is in brackets and may contain any character.
    about.rsplit_once(") ")?.1.chars().next()
}
