//! Tests that a stage pauses after small batches of a dense stream, if its wait strategy allows pauses. A
//! simulated clock sets how dense the stream is.

use std::time::Duration;

use super::costs::{Counted, handled};
use crate::Sequence;
use crate::barrier::{Barrier, Visit};
use crate::memory::Memory;
use crate::progress::END;
use crate::sync::PRETENDED_TURN;
use crate::wait::restless::Restless;
use crate::wait::{BusySpin, PhasedBackoff, Wait};

/// The number of turns, each of 32 batches. The first turn isn't timed. The second turn starts a trial of six
/// turns, which alternate between running without and with pauses.
const TURNS: i64 = 8;
const BATCHES: i64 = 32 * TURNS;
const RESTS: u64 = 32 * 3;

/// A barrier that lets `BATCHES` batches of this size through, and then ends the stream. If `at_once` is
/// true, the stage finds each batch on its first poll, and otherwise on its second. With `FIRST`, the barrier
/// simulates the producers' stamps.
#[derive(Clone)]
struct Batches<const FIRST: bool> {
    size: i64,
    at_once: bool,
}

impl<const FIRST: bool> Batches<FIRST> {
    fn more(&self, next: Sequence) -> i64 {
        if next < self.size * BATCHES { next + self.size } else { next | END }
    }
}

impl<const FIRST: bool> Barrier<Counted> for Batches<FIRST> {
    const FIRST: bool = FIRST;

    fn poll(&mut self, _: &Counted, next: Sequence, _: usize) -> i64 {
        if self.at_once { self.more(next) } else { next }
    }

    fn poll_slow(&mut self, _: &Counted, next: Sequence, _: usize, _: bool) -> i64 {
        self.more(next)
    }

    fn signals(&self, _: &Counted, _: Sequence, _: &mut Visit<'_>) {}
}

/// Returns how many times a stage with this wait strategy pauses while it handles these batches. `turn` is
/// the simulated duration of each turn.
fn rests<const FIRST: bool>(turn: Duration, wait: impl Wait, batches: &Batches<FIRST>) -> u64 {
    let memory = Counted::new();
    PRETENDED_TURN.set(Some(turn));
    let handled = handled(&memory, 0, wait, batches.clone());
    PRETENDED_TURN.set(None);
    assert_eq!(handled, batches.size * BATCHES);
    memory.stages()[0].counters.read().rests
}

/// For batches of four: 128 M events/s.
const DENSE: Duration = Duration::from_micros(1);

#[test]
fn stage_rests_after_small_batches_of_a_dense_stream_and_counts_it() {
    let batches = Batches::<false> { size: 4, at_once: true };
    assert_eq!(rests(DENSE, BusySpin, &batches), RESTS);
    assert_eq!(rests(DENSE, PhasedBackoff::default(), &batches), RESTS);
    // 12.8 M events/s.
    assert_eq!(rests(DENSE * 10, BusySpin, &batches), 0);
}

#[test]
fn stage_never_rests_if_its_wait_forbids_it() {
    assert_eq!(rests(DENSE, Restless, &Batches::<false> { size: 4, at_once: true }), 0);
}

#[test]
fn stage_does_not_rest_after_a_batch_that_it_waited_for_or_that_fills_the_ring() {
    assert_eq!(rests(DENSE, BusySpin, &Batches::<false> { size: 4, at_once: false }), 0);
    // If a batch is as large as the ring or as the stage's batch limit, more events may be waiting, so the
    // stage doesn't pause.
    assert_eq!(rests(DENSE, BusySpin, &Batches::<false> { size: 8, at_once: true }), 0);
}

#[test]
fn stage_after_several_producers_rests_even_after_single_events_that_it_waited_for() {
    // 2 M events/s, which is the rate of a producer that has to fetch cache lines back from the stage for
    // every event.
    let turn = Duration::from_micros(16);
    assert_eq!(rests(turn, BusySpin, &Batches::<true> { size: 1, at_once: false }), RESTS);
    assert_eq!(rests(turn, BusySpin, &Batches::<false> { size: 1, at_once: false }), 0);
    // At 0.8 M events/s, the threads don't slow each other down.
    assert_eq!(rests(turn * 5 / 2, BusySpin, &Batches::<true> { size: 1, at_once: false }), 0);
}
