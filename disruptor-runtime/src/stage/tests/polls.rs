//! What a waiting stage polls, and how often.

use std::time::Duration;

use super::costs::{Counted, handled};
use crate::Sequence;
use crate::barrier::{Barrier, Visit};
use crate::control::State;
use crate::memory::Memory;
use crate::progress::END;
use crate::wait::{BusySpin, Idle, Wait};

/// A barrier with one event. Only the last of `full_polls` full polls finds the event, and then the stream
/// ends.
#[derive(Clone)]
struct Unseen {
    full_polls: usize,
}

impl Barrier<Counted> for Unseen {
    fn poll(&mut self, _: &Counted, next: Sequence, _: usize) -> i64 {
        if next == 0 { next } else { next | END }
    }

    fn poll_slow(&mut self, memory: &Counted, next: Sequence, most: usize, _: bool) -> i64 {
        self.full_polls = self.full_polls.saturating_sub(1);
        if self.full_polls == 0 && next == 0 { 1 } else { self.poll(memory, next, most) }
    }

    fn signals(&self, _: &Counted, _: Sequence, _: &mut Visit<'_>) {}
}

struct Answers(Idle);

impl Wait for Answers {
    const BLOCKS: bool = false;

    fn idle(&mut self, _: u32) -> Idle {
        self.0
    }
}

/// Uses a wait strategy that always returns `answer`. Returns how often the strategy was called before the
/// last of `full_polls` full polls.
fn calls(full_polls: usize, answer: Idle) -> u64 {
    let memory = Counted::new();
    assert_eq!(handled(&memory, 0, Answers(answer), Unseen { full_polls }), 1);
    memory.stages()[0].counters.read().looks
}

#[test]
fn waiting_stage_polls_fully_before_every_fourth_call() {
    assert_eq!([1, 2, 10].map(|full_polls| calls(full_polls, Idle::Look)), [3, 7, 39]);
}

#[test]
fn waiting_stage_polls_fully_after_parking_and_after_a_timeout() {
    assert_eq!(calls(10, Idle::Timeout), 10);
    assert_eq!(calls(10, Idle::Park(Some(Duration::ZERO))), 10);
}

/// A barrier that halts the pipeline while the stage is waiting, and reports an event at the same time.
#[derive(Clone)]
struct Halted {
    polled: bool,
}

impl Barrier<Counted> for Halted {
    fn poll(&mut self, memory: &Counted, next: Sequence, _: usize) -> i64 {
        if next > 0 {
            return next | END;
        }
        if std::mem::replace(&mut self.polled, true) {
            memory.cold().control.advance(State::Halted);
            return next + 1;
        }
        next
    }

    fn poll_slow(&mut self, _: &Counted, next: Sequence, _: usize, _: bool) -> i64 {
        next
    }

    fn signals(&self, _: &Counted, _: Sequence, _: &mut Visit<'_>) {}
}

#[test]
fn waiting_stage_handles_nothing_after_a_halt() {
    assert_eq!(handled(&Counted::new(), 0, BusySpin, Halted { polled: false }), 0);
}
