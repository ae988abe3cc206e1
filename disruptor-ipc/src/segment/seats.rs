//! Tracks which process runs the producer and each stage of a ring, and whether that process is alive.
//!
//! A process takes a seat by locking the seat's byte exclusively. Once it actually runs the producer or
//! stage, it downgrades to a shared lock, which still keeps other processes from taking the seat. A shared
//! lock therefore indicates a live owner. An exclusive lock indicates a process that is starting, or is only
//! cleaning up after a dead owner.

use std::collections::BTreeMap;
use std::fs;
use std::process;
use std::sync::atomic::Ordering;
use std::sync::{MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use super::{HANDOVER_TIMEOUT, Segment};
use crate::error::{Error, Owner, Status};
use crate::front::{Seat, SeatState};
use crate::locks::{self, Lock};
use crate::options::OnDeath;
use crate::point;

/// The maximum time that another process may take to update the seat of a dead process, after it has locked
/// that seat.
const DEATH_HANDLING_GRACE: Duration = Duration::from_millis(50);

/// A seat's contents before this process took the seat. A failed start restores them, so that the previous
/// owner's death can still be detected.
#[derive(Clone, Copy)]
pub(super) struct Before {
    state: SeatState,
    pid: u32,
}

impl Segment {
    pub(crate) fn seat(&self, seat: usize) -> &Seat {
        &self.front.seats()[seat]
    }

    /// Takes a seat for this process. Fails if another live process has it.
    pub(crate) fn take(&self, seat: usize) -> Result<(), Error> {
        let begun = Instant::now();
        // Relaxed: these values only decide how long to wait, and the other process polls them.
        while !self.try_take(seat, SeatState::Taken)? {
            let held = self.seat(seat);
            // Wait longer if the lock is held only temporarily: by a process that is leaving, cleaning up
            // after a dead owner, or skipping events on a dead owner's behalf.
            let is_kept = held.state() != SeatState::Taken || has_ended(held.pid.load(Ordering::Relaxed));
            if begun.elapsed() > if is_kept { HANDOVER_TIMEOUT } else { DEATH_HANDLING_GRACE } {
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

    /// Tries to take a seat. Returns false if a live process holds it.
    pub(crate) fn try_take(&self, seat: usize, state: SeatState) -> Result<bool, Error> {
        let locked = locks::lock(&self.file, seat).map_err(|source| self.refused("lock it", source))?;
        if locked {
            point("seat.locked");
            // Relaxed: only the process that holds the lock writes the process id.
            let pid = self.seat(seat).pid.load(Ordering::Relaxed);
            self.mine().insert(seat, Some(Before { state: self.seat(seat).state(), pid }));
            if state == SeatState::Taken {
                self.occupy(seat);
                // Relaxed: `set` publishes it.
                self.seat(seat).pid.store(process::id(), Ordering::Relaxed);
            }
            self.seat(seat).set(state);
        }
        Ok(locked)
    }

    /// Signals to other processes that this process is running the seat's part, or is skipping events for it.
    pub(crate) fn occupy(&self, seat: usize) {
        // The downgrade can't conflict, because no other process holds a lock on this byte. If it fails
        // anyway, the only effect is that this process appears dead to the others.
        let _ = locks::share(&self.file, seat);
    }

    /// Call this once the process uses the seats that it has taken.
    pub(crate) fn keep_seats(&self) {
        self.mine().values_mut().for_each(|before| *before = None);
    }

    /// True if this process has the seat.
    pub(crate) fn has(&self, seat: usize) -> bool {
        self.mine().contains_key(&seat)
    }

    /// Calls `work` while preventing any process from taking the seat. Returns `None` if the seat is already
    /// taken.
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

    /// Releases a seat.
    pub(crate) fn give_back(&self, seat: usize, state: SeatState) {
        self.seat(seat).set(state);
        self.mine().remove(&seat);
        locks::release(&self.file, seat);
    }

    /// True if the process that had this seat has died.
    pub(crate) fn is_dead(&self, seat: usize) -> bool {
        let is_taken = || matches!(self.seat(seat).state(), SeatState::Taken | SeatState::Skipped);
        // An exclusive lock normally means that another process is cleaning up after the dead owner. In a
        // ring of an older format, however, live owners hold exclusive locks too.
        let is_free = |lock: Option<Lock>| {
            lock != Some(Lock::Shared) && (lock.is_none() || self.front.has_shared_locks())
        };
        // Read the state again after checking the lock, because the owner may have left cleanly between the
        // two checks.
        is_taken() && !self.has(seat) && locks::held(&self.file, seat).is_ok_and(is_free) && is_taken()
    }

    /// True if another process is taking a seat, or is dealing with a death.
    #[cfg(feature = "testing")]
    pub(crate) fn is_any_seat_changing_hands(&self) -> bool {
        (0..self.front.seats().len())
            .any(|seat| matches!(locks::held(&self.file, seat), Ok(Some(Lock::Alone))))
    }

    /// Returns the policy to apply now that this seat's process has died. One process may run several stages.
    /// If one of them has the policy `End` and the pipeline has failed, `Hold` is treated as `End` for the
    /// others.
    pub(crate) fn on_death(&self, seat: usize) -> OnDeath {
        // Relaxed: the caller has already loaded the seat's state with Acquire ordering.
        let pid = |seat: &Seat| seat.pid.load(Ordering::Relaxed);
        let seat = self.seat(seat);
        let ends = |other: &Seat| other.on_death() == OnDeath::End && pid(other) == pid(seat);
        match seat.on_death() {
            OnDeath::Hold if self.front.seats().iter().any(ends) && self.front.failure().is_some() => {
                OnDeath::End
            }
            declared => declared,
        }
    }

    /// Unlinks the ring's name, unless a process has a seat. No process can take a seat before this segment
    /// is dropped.
    pub(crate) fn unlink_if_unused(&self) -> Result<(), Error> {
        let begun = Instant::now();
        for seat in 0..self.front.seats().len() {
            while !locks::lock(&self.file, seat).map_err(|source| self.refused("lock it", source))? {
                let owner = self.owner(seat);
                // A process keeps its lock for a moment after it has left.
                if owner.status.is_alive()
                    || owner.status == Status::Skipped
                    || begun.elapsed() > HANDOVER_TIMEOUT
                {
                    return Err(Error::Owned { ring: self.name.clone(), owner });
                }
                std::thread::sleep(Duration::from_millis(1));
            }
        }
        self.unlink();
        Ok(())
    }

    /// Returns the process that has a seat, or had it last.
    pub(crate) fn owner(&self, seat: usize) -> Owner {
        // Read the state after the lock, because another process may record the death while the lock is being
        // checked.
        let (is_dead, words) = (self.is_dead(seat), self.seat(seat));
        // Relaxed: it follows the Acquire load in `Seat::state`.
        let (state, pid) = (words.state(), words.pid.load(Ordering::Relaxed));
        let status = match state {
            SeatState::Absent => Status::Absent,
            SeatState::Left => Status::Left,
            SeatState::Dead => Status::Dead,
            _ if is_dead => Status::Dead,
            SeatState::Skipped => Status::Skipped,
            SeatState::Taken if is_stopped(pid) => Status::Stopped,
            SeatState::Taken => Status::Alive,
        };
        let stage = seat.checked_sub(1).map(|word| self.label(word));
        Owner { stage, pid, status, is_cut_off: !status.is_alive() && !self.has_name() }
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
                // This process only held the seat on behalf of a dead owner. Leave the state unchanged, so
                // that another process takes over that job.
                _ => {}
            }
        }
        if self.opener == process::id() {
            locks::release_all(&self.file);
        }
        self.front.header().news.raise();
    }
}

/// True if a signal has stopped the process.
pub(crate) fn is_stopped(pid: u32) -> bool {
    matches!(state(pid), Some('T' | 't'))
}

/// True if the process has exited, even if its parent hasn't reaped it.
fn has_ended(pid: u32) -> bool {
    matches!(state(pid), None | Some('Z' | 'X'))
}

/// Returns the letter for a process's state, from `proc_pid_stat(5)`.
fn state(pid: u32) -> Option<char> {
    let about = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    // The state follows the program's name, which is in parentheses and may contain any character.
    about.rsplit_once(") ")?.1.chars().next()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Options;
    use crate::front::{Kind, Parts};

    #[test]
    fn dead_process_stays_dead_while_another_one_locks_its_seat() {
        let folder = tempfile::tempdir_in("/dev/shm").expect("a folder in memory");
        let looks = Segment::create(&Options::new("seats").folder(folder.path()), &Parts::tap("", 1, 2, 8));
        let looks = looks.expect("there is room");
        looks.link(None).expect("the name is free");
        let other = Segment::open(folder.path(), "seats", Kind::Tap).expect("it opens").expect("it is there");
        // This is the state that a dead process leaves behind.
        looks.seat(0).set(SeatState::Taken);
        assert!(locks::lock(&other.file, 0).expect("a lock"));
        assert_eq!(looks.owner(0).status, Status::Dead);
        let refused = looks.take(0).expect_err("the other keeps the lock").to_string();
        assert!(refused.contains("which has died; another process is temporarily holding"), "{refused}");
        other.take(0).expect("it has the lock");
        assert_eq!(looks.owner(0).status, Status::Alive);
    }

    #[test]
    fn child_that_is_being_spawned_keeps_no_lock_of_a_dropped_segment() {
        let folder = tempfile::tempdir_in("/dev/shm").expect("a folder in memory");
        let options = Options::new("seats").folder(folder.path());
        let first = Segment::create(&options, &Parts::tap("", 1, 2, 8)).expect("there is room");
        first.link(None).expect("the name is free");
        first.take(0).expect("the seat is free");
        assert!(first.is_alone());
        let _descriptor_of_the_child = first.file.try_clone().expect("a copy");
        drop(first);
        let next = Segment::open(folder.path(), "seats", Kind::Tap).expect("it joins").expect("it is there");
        next.take(0).expect("the seat is free");
    }
}
