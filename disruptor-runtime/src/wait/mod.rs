//! Wait strategies: what a stage or a producer does while it has nothing to do.
//!
//! | strategy | uses a core while idle | wakes up after | costs publishers |
//! |---|---|---|---|
//! | [`BusySpin`] | yes | a cache miss | nothing |
//! | [`SpinHint`] | yes, but spares the sibling hyper-thread | a cache miss and a hint | nothing |
//! | [`Yielding`] | yes, but yields it | a cache miss, or a scheduler time slice | nothing |
//! | [`Sleeping`] | no | up to one sleep interval | nothing |
//! | [`Blocking`] | no | a wake-up by the kernel | a fence per publication |
//! | [`LiteBlocking`] | no | a wake-up by the kernel | hardly anything: the parking thread pays |
//! | [`TimeoutBlocking`] | no | a wake-up by the kernel | a fence per publication |
//! | [`PhasedBackoff`] | no, after a while | what its current phase takes | what its last phase costs |
//!
//! The default is a [`PhasedBackoff`] whose last phase is [`Sleeping`]. A stage with this strategy reacts to
//! a new event within one 50 µs sleep plus the kernel's timer slack. After 10 ms without events, the stage
//! parks. A single producer then has to wake it, but pays nothing at other times. With several producers,
//! each producer also loads one word per publication, to check for parked stages.
//!
//! `docs/reference/performance.md` has the measurements and the program that produces them.

mod adaptive_yield;
mod blocking;
mod blocks;
pub(crate) mod brief;
mod busy_spin;
mod lite_blocking;
#[doc(hidden)]
pub mod names;
mod parking;
mod phased_backoff;
#[cfg(test)]
pub(crate) mod restless;
mod sleeping;
mod spin_hint;
mod timeout_blocking;
mod wake;
mod yielding;

use std::time::Duration;

use crate::run_plan::short_name;

pub use blocking::Blocking;
pub use blocks::Blocks;
pub use busy_spin::BusySpin;
pub use lite_blocking::LiteBlocking;
pub use phased_backoff::PhasedBackoff;
pub use sleeping::Sleeping;
pub use spin_hint::SpinHint;
pub use timeout_blocking::TimeoutBlocking;
pub use wake::{Waiters, Wake};
pub use yielding::Yielding;

pub(crate) use parking::{UNDECLARED_PARK, park, prepare};
#[cfg(feature = "async")]
pub(crate) use parking::{may_be_missed, must_not_park};
pub(crate) use wake::{some_block, wake};

/// What a waiting thread does next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Idle {
    /// Poll again.
    Look,
    /// Park until a wake-up arrives, or until the given time has passed; then poll again.
    ///
    /// Wake-ups are sent only if [`Wait::BLOCKS`] is true. Otherwise this is a short sleep.
    Park(Option<Duration>),
    /// Call the handler's [`on_timeout`](crate::Handler::on_timeout), because no event has arrived within the
    /// strategy's timeout; then poll again. A producer treats this as [`Look`](Self::Look).
    Timeout,
}

/// Decides how a stage, a producer or a poller waits.
///
/// An implementation doesn't have to handle shutdown, but [`idle`](Self::idle) must return. Between
/// consecutive calls, the caller reads the progress words, which also signal the end of the stream, failures
/// and halts. At least once every four calls, a stage also checks whether another thread has drained the
/// pipeline.
///
/// If `idle` panics in a multi-producer pipeline, the waiting producer can't simply drop its claim, because
/// the stages must get past it to reach later events. The panic therefore propagates only once the claimed
/// slots are free, or once the pipeline has ended.
///
/// ```
/// use std::thread;
/// use std::time::Duration;
///
/// use disruptor_runtime::wait::{Idle, Wait};
///
/// /// Yields for a while, then polls every millisecond and whenever it is woken.
/// #[derive(Clone)]
/// struct Patient {
///     yields: u32,
/// }
///
/// impl Wait for Patient {
///     const BLOCKS: bool = true;
///
///     fn idle(&mut self, polls: u32) -> Idle {
///         if polls < self.yields {
///             thread::yield_now();
///             Idle::Look
///         } else {
///             Idle::Park(Some(Duration::from_millis(1)))
///         }
///     }
/// }
/// # assert_eq!(Patient { yields: 2 }.idle(2), Idle::Park(Some(Duration::from_millis(1))));
/// ```
#[diagnostic::on_unimplemented(
    message = "`{Self}` does not implement `Wait`",
    label = "not a wait strategy",
    note = "write `BusySpin`, `SpinHint`, `Yielding`, `Sleeping`, `Blocking`, `LiteBlocking`, \
            `TimeoutBlocking` or `PhasedBackoff`, or a value whose type implements `Wait`"
)]
pub trait Wait: Send + 'static {
    /// True if [`idle`](Self::idle) may return [`Idle::Park`]. Publishers then send wake-ups to this waiter.
    const BLOCKS: bool;

    /// True if the waiter, rather than the publishers, executes the fence that wake-ups need: see
    /// [`LiteBlocking`].
    const LITE: bool = false;

    /// True if [`timeout_limit`](Self::timeout_limit) may return a limit.
    const TIMES_OUT: bool = false;

    /// True if the waiter dozes, which is a cheap form of parking. A dozing waiter parks only after a long
    /// idle time, and always with a timeout. Publishers then need no fence, and only load one word to check
    /// for parked waiters.
    #[doc(hidden)]
    const DOZES: bool = false;

    /// True only for [`Sleeping`]. `PhasedBackoff` uses this to detect that its last phase is `Sleeping`, in
    /// which case it dozes after a long idle time.
    #[doc(hidden)]
    const ONLY_SLEEPS: bool = false;

    /// True if a stage with this strategy may run on a host's thread instead of its own. The code for that
    /// is compiled only for such stages.
    #[doc(hidden)]
    const MAY_BE_GUEST: bool = false;

    /// Returns [`DOZES`](Self::DOZES). A type-erased strategy, which can't know this from its type, delegates
    /// to the inner strategy.
    #[doc(hidden)]
    fn dozes(&self) -> bool {
        Self::DOZES
    }

    /// Called each time a poll has found nothing. `polls` counts these calls from 0 and restarts after each
    /// success. After `u32::MAX` it continues from 2³¹.
    fn idle(&mut self, polls: u32) -> Idle;

    /// Returns the limit of a strategy that reports [`Idle::Timeout`]. The stage then times each of its
    /// handlers itself, so that events for others don't postpone a timeout: those that an upstream stage
    /// withholds, and those of other workers. The stage calls this method once, when it starts, and only
    /// if [`TIMES_OUT`](Self::TIMES_OUT) is true.
    fn timeout_limit(&self) -> Option<Duration> {
        None
    }

    /// Returns false if the stage must never pause to let events accumulate.
    ///
    /// A stage that handles events about as fast as they arrive polls after every few events. Each poll takes
    /// the polled word's cache line away from the writing thread. Both threads then run in lockstep, limited
    /// by the transfers of that cache line. In a dense stream, a stage therefore tests whether throughput
    /// rises if it pauses for 2 µs after small batches. A stream is dense above 20 M events/s, or above 5 M
    /// events/s for events of 32 bytes or more. A batch is small if it has 4 to 511 events, was found by the
    /// first poll, and left no events waiting. The stage keeps pausing as long as the pauses make the stream
    /// at least 1.5 times as fast.
    ///
    /// With several producers, each producer has to fetch cache lines back from the stage for every event. A
    /// stage that reads directly from those producers therefore tests pauses at rates from 1 M events/s
    /// upwards, and after any batch of up to 511 events.
    ///
    /// A trial takes about 0.2 ms. The stage repeats the trial every 10 ms while pauses pay off. Otherwise
    /// the interval between trials grows to a maximum of one second. A pause doesn't call
    /// [`idle`](Self::idle). The stage calls this method once, when it starts.
    fn gathers(&self) -> bool {
        true
    }

    /// Returns true if this waiter yields its core to other threads before it sleeps or parks.
    ///
    /// If this returns true, the stage yields at the start of each pause that lets events accumulate. The
    /// stage also yields once when a batch of up to 511 events follows a larger batch, a pattern that occurs
    /// when threads share a core. The stage calls this method once, when it starts.
    fn gives_way(&self) -> bool {
        false
    }

    /// The name shown in a plan.
    #[doc(hidden)]
    fn name(&self) -> String
    where
        Self: Sized,
    {
        short_name::<Self>()
    }
}

/// Returns the number of the next poll. After `u32::MAX` it continues at 2³¹ instead of 0, so that a strategy
/// doesn't restart its first phase. A strategy that acts on every 2ⁿth poll keeps its interval.
#[inline]
pub(crate) fn next_poll(polls: u32) -> u32 {
    polls.checked_add(1).unwrap_or(1 << 31)
}

#[cfg(test)]
mod tests {
    use super::restless::Restless;
    use super::*;

    /// Returns a wait strategy's results for its first polls, with runs of equal results collapsed.
    fn answers<W: Wait>(mut wait: W, polls: u32) -> Vec<Idle> {
        let mut all: Vec<_> = (0..polls).map(|poll| wait.idle(poll)).collect();
        all.dedup();
        all
    }

    #[test]
    fn idle_parks_only_for_blocking_waits() {
        // Miri would take half an hour for 300,000 polls.
        let long = if cfg!(miri) { 300 } else { 300_000 };
        assert_eq!(answers(BusySpin, long), [Idle::Look]);
        assert_eq!(answers(SpinHint, long), [Idle::Look]);
        assert_eq!(answers(Yielding::default(), 1_000), [Idle::Look]);
        assert_eq!(answers(Sleeping::default(), 250), [Idle::Look]);
        assert_eq!(answers(PhasedBackoff::default(), 350), [Idle::Look]);
        assert_eq!(answers(Blocking::default(), 1_000), [Idle::Look, Idle::Park(None)]);
        assert_eq!(answers(LiteBlocking::default(), 2_000), [Idle::Look, Idle::Park(None)]);
        let ages = TimeoutBlocking::with_limit(Duration::MAX);
        assert_eq!(answers(ages, 2_000), [Idle::Look, Idle::Park(None)]);
        let blocks = [
            BusySpin::BLOCKS,
            SpinHint::BLOCKS,
            Yielding::BLOCKS,
            Sleeping::BLOCKS,
            Blocking::BLOCKS,
            LiteBlocking::BLOCKS,
            TimeoutBlocking::BLOCKS,
        ];
        assert_eq!(blocks, [false, false, false, false, true, true, true]);
    }

    #[test]
    fn idle_of_a_backoff_ends_as_its_last_phase_does() {
        let polls = [Idle::Look].as_slice();
        let parks = [Idle::Look, Idle::Park(None)].as_slice();
        assert_eq!(answers(PhasedBackoff::before(Sleeping::default()), 350), polls);
        assert_eq!(answers(PhasedBackoff::before(Yielding::default()), 2_000), polls);
        assert_eq!(answers(PhasedBackoff::before(Blocking::default()), 4_000), parks);
        assert_eq!(answers(PhasedBackoff::before(LiteBlocking::default()), 4_000), parks);
        let timeout = PhasedBackoff::before(TimeoutBlocking::with_limit(Duration::MAX));
        assert_eq!(answers(timeout, 4_000), parks);
    }

    #[test]
    fn gathers_of_a_backoff_is_that_of_its_last_phase() {
        assert!(!Restless.gathers() && BusySpin.gathers());
        assert!(!PhasedBackoff::before(Restless).gathers() && PhasedBackoff::default().gathers());
    }
}
