//! The clock. `quanta` reads the CPU's cycle counter if that is reliable.

use quanta::Clock;

/// Returns the nanoseconds since some fixed moment.
#[inline(always)]
pub(super) fn now(clock: &Clock) -> i64 {
    clock.delta_as_nanos(0, clock.raw()) as i64
}
