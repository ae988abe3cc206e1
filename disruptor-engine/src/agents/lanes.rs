//! Priority lanes for publishers. While the ring is full, urgent messages get the next free slots.

use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::thread;
use std::time::Duration;

use crate::room::wait_for_room;

/// The number of urgent messages that may overtake a waiting normal message before that message has its turn.
pub(super) const URGENT_IN_A_ROW: u32 = 8;

/// The delay between attempts. The first few attempts only yield.
const PAUSE: Duration = Duration::from_micros(50);

/// The lane in which a publisher waits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Lane {
    Normal,
    Urgent,
}

/// The publishers that wait for a free slot.
///
/// All orderings are Relaxed: the counters only decide who tries first, and guard no other data.
#[derive(Debug, Default)]
pub(super) struct Lanes {
    /// Set once the engine has an urgent publisher, or is stopping. Until then, publishers bypass the lanes.
    are_used: AtomicBool,
    /// Set when the engine stops. Agents may still publish.
    is_closed: AtomicBool,
    waiting: [AtomicU32; 2],
    /// The number of consecutive urgent messages that were published while normal messages were waiting.
    in_a_row: AtomicU32,
}

impl Lanes {
    /// Whether publishers must go through the lanes, because the engine has an urgent publisher or is
    /// stopping.
    #[inline]
    pub(super) fn are_used(&self) -> bool {
        self.are_used.load(Ordering::Relaxed)
    }

    /// Notes that the engine has an urgent publisher, so that all publishers must use the lanes.
    pub(super) fn add_urgent(&self) {
        self.are_used.store(true, Ordering::Relaxed);
    }

    /// Marks the engine as stopping. Publishers outside the engine check `is_closed`, and then fail.
    pub(super) fn close(&self) {
        self.is_closed.store(true, Ordering::Relaxed);
        // A publisher that bypasses the lanes doesn't look at `is_closed`, so make all of them use the lanes.
        self.are_used.store(true, Ordering::Relaxed);
    }

    pub(super) fn is_closed(&self) -> bool {
        self.is_closed.load(Ordering::Relaxed)
    }

    /// Repeats `attempt`, which returns `None` while the ring is full, until it returns a value. Meanwhile,
    /// this publisher counts as waiting in `lane`, and makes no attempt while it is the other lane's turn.
    pub(super) fn publish<T>(&self, lane: Lane, mut attempt: impl FnMut() -> Option<T>) -> T {
        let waits = Waits::begin(&self.waiting[lane as usize]);
        let mut attempts: u32 = 0;
        loop {
            if self.is_turn_of(lane)
                && let Some(done) = attempt()
            {
                drop(waits);
                self.count(lane);
                return done;
            }
            attempts += 1;
            if attempts < 100 { thread::yield_now() } else { thread::sleep(PAUSE) }
        }
    }

    /// Repeats `attempt`, which returns `None` while the ring is full, until it returns a value. It makes no
    /// attempt while it is the other lane's turn. This is the async version of `publish`.
    ///
    /// The counters are updated only if the lanes are in use. Until then, there is no urgent publisher to
    /// take turns with.
    pub(super) async fn publish_async<T>(&self, lane: Lane, mut attempt: impl FnMut() -> Option<T>) -> T {
        let attempts = wait_for_room(|| {
            // A task counts as waiting only during an attempt, and not in the pauses between attempts.
            // Otherwise, a task that is never polled again would block the other lane forever.
            let _waits =
                if self.are_used() { Some(Waits::begin(&self.waiting[lane as usize])) } else { None };
            if self.is_turn_of(lane) { attempt() } else { None }
        });
        let done = attempts.await;
        if self.are_used() {
            self.count(lane);
        }
        done
    }

    /// Whether a publisher of this lane may try now. Urgent publishers go first, until a normal one has been
    /// overtaken too often.
    fn is_turn_of(&self, lane: Lane) -> bool {
        match lane {
            Lane::Urgent => !self.is_normal_overdue(),
            Lane::Normal => self.is_normal_overdue() || !self.has_waiting(Lane::Urgent),
        }
    }

    /// Whether a normal publisher waits, and has been overtaken too often.
    #[inline]
    fn is_normal_overdue(&self) -> bool {
        self.in_a_row.load(Ordering::Relaxed) >= URGENT_IN_A_ROW && self.has_waiting(Lane::Normal)
    }

    #[inline]
    fn has_waiting(&self, lane: Lane) -> bool {
        self.waiting[lane as usize].load(Ordering::Relaxed) > 0
    }

    /// Updates `in_a_row` after a message was published. A normal message resets the count. An urgent message
    /// adds to it only if it has overtaken a waiting normal one.
    fn count(&self, lane: Lane) {
        if lane == Lane::Normal {
            self.in_a_row.store(0, Ordering::Relaxed);
        } else if self.waiting[Lane::Normal as usize].load(Ordering::Relaxed) > 0 {
            self.in_a_row.fetch_add(1, Ordering::Relaxed);
        }
    }
}

/// A guard that counts a publisher as waiting. Dropping it decrements the count, even if the attempt panics.
struct Waits<'a>(&'a AtomicU32);

impl<'a> Waits<'a> {
    fn begin(waiting: &'a AtomicU32) -> Self {
        waiting.fetch_add(1, Ordering::Relaxed);
        Self(waiting)
    }
}

impl Drop for Waits<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn urgent_messages_go_first_and_every_ninth_place_is_for_a_normal_one() {
        let lanes = Lanes::default();
        // Both lanes have a waiting publisher all the time.
        let _normal = Waits::begin(&lanes.waiting[0]);
        let _urgent = Waits::begin(&lanes.waiting[1]);
        let order: Vec<_> = (0..18)
            .map(|_| {
                let lane = if lanes.is_turn_of(Lane::Urgent) { Lane::Urgent } else { Lane::Normal };
                assert!(lanes.is_turn_of(lane), "one of them can always go on");
                lanes.count(lane);
                lane
            })
            .collect();
        let round = [vec![Lane::Urgent; 8], vec![Lane::Normal]].concat();
        assert_eq!(order, [round.clone(), round].concat());
    }
}
