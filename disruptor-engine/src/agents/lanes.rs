//! Priority lanes for publishers. While the ring is full, urgent messages get the next free slots.

use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::thread;
use std::time::Duration;

use crate::room::wait_for_room;

/// The number of urgent messages that may overtake a waiting normal message before that message has its turn.
pub(super) const MAX_URGENT_IN_A_ROW: u32 = 8;

/// Until this many attempts have failed, a publisher only yields between attempts.
const ATTEMPTS_BEFORE_SLEEP: u32 = 100;

/// The delay between the later attempts.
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
    are_required: AtomicBool,
    /// Set when the engine stops. Agents may still publish.
    is_closed: AtomicBool,
    waiting: [AtomicU32; 2],
    /// The number of consecutive urgent messages that were published while normal messages were waiting.
    urgent_in_a_row: AtomicU32,
}

impl Lanes {
    /// Whether publishers must go through the lanes, because the engine has an urgent publisher or is
    /// stopping.
    #[inline]
    pub(super) fn are_required(&self) -> bool {
        self.are_required.load(Ordering::Relaxed)
    }

    /// Notes that the engine has an urgent publisher, so that all publishers must use the lanes.
    pub(super) fn note_urgent_publisher(&self) {
        self.are_required.store(true, Ordering::Relaxed);
    }

    /// Marks the engine as stopping. Publishers outside the engine check `is_closed`, and then fail.
    pub(super) fn close(&self) {
        self.is_closed.store(true, Ordering::Relaxed);
        // A publisher that bypasses the lanes doesn't look at `is_closed`, so make all of them use the lanes.
        self.are_required.store(true, Ordering::Relaxed);
    }

    pub(super) fn is_closed(&self) -> bool {
        self.is_closed.load(Ordering::Relaxed)
    }

    /// Repeats `attempt`, which returns `None` while the ring is full, until it returns a value. Meanwhile,
    /// this publisher counts as waiting in `lane`, and makes no attempt while it is the other lane's turn.
    pub(super) fn retry_in_turn<T>(&self, lane: Lane, mut attempt: impl FnMut() -> Option<T>) -> T {
        let waiting_guard = WaitingGuard::begin(&self.waiting[lane as usize]);
        let mut attempts: u32 = 0;
        loop {
            if self.is_turn_of(lane)
                && let Some(result) = attempt()
            {
                drop(waiting_guard);
                self.record_turn(lane);
                return result;
            }
            attempts += 1;
            if attempts < ATTEMPTS_BEFORE_SLEEP { thread::yield_now() } else { thread::sleep(PAUSE) }
        }
    }

    /// The async version of `retry_in_turn`. Repeats `attempt`, which returns `None` while the ring is full,
    /// until it returns a value. It makes no attempt while it is the other lane's turn.
    pub(super) async fn retry_in_turn_async<T>(
        &self,
        lane: Lane,
        mut attempt: impl FnMut() -> Option<T>,
    ) -> T {
        // If `are_required` is false, the engine has no urgent publisher. There are no turns to take then, so
        // the bookkeeping is skipped.
        let attempt_in_turn = || {
            // A task counts as waiting only during an attempt, and not in the pauses between attempts.
            // Otherwise, a task that is never polled again would block the other lane forever.
            let waiting_count = &self.waiting[lane as usize];
            let _waiting_guard = self.are_required().then(|| WaitingGuard::begin(waiting_count));
            if self.is_turn_of(lane) { attempt() } else { None }
        };
        let result = wait_for_room(attempt_in_turn).await;
        if self.are_required() {
            self.record_turn(lane);
        }
        result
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
        self.urgent_in_a_row.load(Ordering::Relaxed) >= MAX_URGENT_IN_A_ROW && self.has_waiting(Lane::Normal)
    }

    #[inline]
    fn has_waiting(&self, lane: Lane) -> bool {
        self.waiting[lane as usize].load(Ordering::Relaxed) > 0
    }

    /// Records that a message was published in `lane`.
    fn record_turn(&self, lane: Lane) {
        if lane == Lane::Normal {
            self.urgent_in_a_row.store(0, Ordering::Relaxed);
        } else if self.has_waiting(Lane::Normal) {
            // This urgent message has overtaken a normal one.
            self.urgent_in_a_row.fetch_add(1, Ordering::Relaxed);
        }
    }
}

/// A guard that counts a publisher as waiting. Dropping it decrements the count, even if the attempt panics.
struct WaitingGuard<'a>(&'a AtomicU32);

impl<'a> WaitingGuard<'a> {
    fn begin(waiting: &'a AtomicU32) -> Self {
        waiting.fetch_add(1, Ordering::Relaxed);
        Self(waiting)
    }
}

impl Drop for WaitingGuard<'_> {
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
        let _normal = WaitingGuard::begin(&lanes.waiting[0]);
        let _urgent = WaitingGuard::begin(&lanes.waiting[1]);
        let order: Vec<_> = (0..18)
            .map(|_| {
                let lane = if lanes.is_turn_of(Lane::Urgent) { Lane::Urgent } else { Lane::Normal };
                assert!(lanes.is_turn_of(lane), "one of them can always go on");
                lanes.record_turn(lane);
                lane
            })
            .collect();
        let round = [vec![Lane::Urgent; 8], vec![Lane::Normal]].concat();
        assert_eq!(order, [round.clone(), round].concat());
    }
}
