//! The clock. `quanta` reads the CPU's cycle counter if that is reliable.

use quanta::Clock;

/// Returns the nanoseconds since some fixed moment.
#[inline(always)]
pub(super) fn now(clock: &Clock) -> i64 {
    clock.delta_as_nanos(0, clock.raw()) as i64
}

/// Returns how long it takes to read the clock, in nanoseconds. This is the best of ten runs, each averaged
/// over 10,000 reads.
#[must_use]
pub fn cost() -> f64 {
    const READS: i64 = 10_000;
    let clock = Clock::new();
    let mean = || {
        let begun = now(&clock);
        let last = (0..READS).fold(0, |_, _| now(&clock));
        (last - begun) as f64 / READS as f64
    };
    (0..10).map(|_| mean()).fold(f64::INFINITY, f64::min)
}
