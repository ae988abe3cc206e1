//! The measured work: the events, what each stage does with them, and the expected results. The comparison in
//! `benches/compare` also uses this file, so that every contender does the same work.

use std::ops::Range;
use std::sync::atomic::{AtomicI64, Ordering};
use std::thread;

use crate::numbers::{shares, sum_below};

/// The number of producers in the `sequencer` topologies.
pub(crate) const PRODUCERS: i64 = 3;

/// The number of events in each publication of the `-batch` topologies.
pub(crate) const BATCH: i64 = 10;

/// The second operand of the first event.
const START: i64 = 777;

/// An event with a number.
#[derive(Clone, Copy, Default)]
pub(crate) struct Value {
    pub(crate) value: i64,
}

/// An event on which each stage uses the result of the stage before.
#[derive(Clone, Copy, Default)]
pub(crate) struct Function {
    pub(crate) one: i64,
    pub(crate) two: i64,
    pub(crate) sum: i64,
    pub(crate) more: i64,
}

/// An event that two stages test. A third stage needs the results of both.
#[derive(Clone, Copy, Default)]
pub(crate) struct FizzBuzz {
    pub(crate) value: i64,
    pub(crate) fizz: bool,
    pub(crate) buzz: bool,
}

/// An accumulator that a handler owns, and that is written back on drop. A handler that captures a reference
/// must read and write memory for each event, because another thread might read the value. An owned value can
/// stay in a register.
pub(crate) struct Own<'a> {
    value: i64,
    into: &'a AtomicI64,
}

impl<'a> Own<'a> {
    /// Starts with the value in `into`.
    pub(crate) fn new(into: &'a AtomicI64) -> Self {
        Self { value: into.load(Ordering::Relaxed), into }
    }

    #[inline(always)]
    pub(crate) fn fold(&mut self, next: impl FnOnce(i64) -> i64) {
        self.value = next(self.value);
    }
}

impl Drop for Own<'_> {
    fn drop(&mut self) {
        // Relaxed: the value is read after the thread was joined.
        self.into.store(self.value, Ordering::Relaxed);
    }
}

/// Returns the second operand that the producer of the `pipeline` writes.
#[inline(always)]
pub(crate) const fn second_operand(value: i64) -> i64 {
    START - 2 * value
}

/// Does the work of the first stage of the `pipeline`.
#[inline(always)]
pub(crate) const fn add(one: i64, two: i64) -> i64 {
    one + two
}

/// Does the work of the second stage of the `pipeline`.
#[inline(always)]
pub(crate) const fn add_three(sum: i64) -> i64 {
    sum + 3
}

/// Returns the value that the third stage of `pipeline` adds to its sum. LMAX's stage only counts the nonzero
/// values. A sum also reveals whether a later event has overwritten an earlier event.
#[inline(always)]
pub(crate) const fn kept(more: i64) -> i64 {
    if more & 4 == 4 { more } else { 0 }
}

/// Does the work of the first stage of the `diamond`.
#[inline(always)]
pub(crate) const fn is_fizz(value: i64) -> bool {
    value % 3 == 0
}

/// Does the work of the second stage of the `diamond`.
#[inline(always)]
pub(crate) const fn is_buzz(value: i64) -> bool {
    value % 5 == 0
}

/// Returns the expected result of the `pipeline`.
pub(crate) fn kept_below(events: i64) -> i64 {
    (0..events).map(|value| kept(add_three(add(value, second_operand(value))))).fold(0, i64::wrapping_add)
}

/// Returns the expected result of the `diamond`: how many numbers below `events` pass both tests.
pub(crate) fn fizz_buzzes_below(events: i64) -> i64 {
    (events + 14) / 15
}

/// Returns the expected results of the `multicast`: the sum, the difference and the bitwise AND of all
/// numbers below `events`.
pub(crate) fn folded_below(events: i64) -> (i64, i64, i64) {
    (sum_below(events), sum_below(events).wrapping_neg(), if events > 0 { 0 } else { -1 })
}

/// Lets each producer publish its share of `0..events` on its own thread, and waits for all of them.
pub(crate) fn shared_out<E: Send, J: FnOnce() -> Result<(), E> + Send>(
    events: i64,
    mut job: impl FnMut(Range<i64>) -> J,
) -> Result<(), E> {
    thread::scope(|scope| {
        let threads: Vec<_> = shares(events, PRODUCERS).map(|share| scope.spawn(job(share))).collect();
        threads.into_iter().try_for_each(|thread| thread.join().expect("publishing does not panic"))
    })
}
