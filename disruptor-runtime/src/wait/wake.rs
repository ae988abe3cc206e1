//! How publishers wake their waiters.

use super::Wait;
use crate::signal::Waiting;

/// What a publisher must do to wake the waiters at a signal. The variants are ordered from cheapest to most
/// expensive, and each variant also works for waiters that need a cheaper one.
#[doc(hidden)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum Wake {
    /// No waiter parks.
    Never,
    /// Some waiters doze: see [`Waiting::has_dozing_waiters`].
    Dozing,
    /// Some waiters issue a heavy fence before they park: see
    /// [`Waiting::has_lite_waiters`].
    Lite,
    /// Some waiters park, and rely on a fence of the publisher.
    Fenced,
}

impl Wake {
    const fn max(self, other: Self) -> Self {
        if self as u8 > other as u8 { self } else { other }
    }

    /// Calls `wake` if waiters may be parked at the signal that `waiting` belongs to. Usually no waiter is
    /// parked, and the rest of the signal isn't accessed.
    #[inline(always)]
    pub(crate) fn call(self, waiting: &Waiting, wake: impl FnOnce()) {
        let has_waiters = match self {
            Self::Never => false,
            Self::Dozing => waiting.has_dozing_waiters(),
            Self::Lite => waiting.has_lite_waiters(),
            Self::Fenced => waiting.has_waiters(),
        };
        if has_waiters {
            wake();
        }
    }
}

/// The wait strategies of all waiters at one signal, as a type: one strategy, or nested pairs of them.
#[doc(hidden)]
pub trait Waiters: 'static {
    /// How to wake all of them.
    const WAKE: Wake;
}

impl<W: Wait> Waiters for W {
    const WAKE: Wake = match (W::BLOCKS, W::LITE, W::DOZES) {
        (true, false, _) => Wake::Fenced,
        (true, true, _) => Wake::Lite,
        (false, _, true) => Wake::Dozing,
        (false, _, false) => Wake::Never,
    };
}

/// No waiters.
impl Waiters for () {
    const WAKE: Wake = Wake::Never;
}

impl<A: Waiters, B: Waiters> Waiters for (A, B) {
    const WAKE: Wake = A::WAKE.max(B::WAKE);
}

/// True if some of the waiters `F` block rather than merely doze.
pub(crate) const fn some_block<F: Waiters>() -> bool {
    matches!(F::WAKE, Wake::Lite | Wake::Fenced)
}

/// Calls `wake` if a waiter is parked at the signal that `waiting` belongs to. `F` lists the wait strategies
/// of the possible waiters. If `wakes` is false, the pipeline has no blocking waiters, and only the cheap
/// check for dozing waiters is made.
#[inline(always)]
pub(crate) fn wake<F: Waiters>(waiting: &Waiting, wakes: bool, wake: impl FnOnce()) {
    let kind = match F::WAKE {
        Wake::Never => Wake::Never,
        _ if !wakes => Wake::Dozing,
        wake => wake,
    };
    kind.call(waiting, wake);
}

#[cfg(test)]
mod tests {
    use super::super::{
        Blocking, BusySpin, LiteBlocking, PhasedBackoff, Sleeping, TimeoutBlocking, Yielding,
    };
    use super::*;

    #[test]
    fn wake_of_a_backoff_is_that_of_its_last_phase() {
        let wakes = [
            <PhasedBackoff<Yielding> as Waiters>::WAKE,
            <PhasedBackoff<Sleeping> as Waiters>::WAKE,
            <PhasedBackoff<LiteBlocking> as Waiters>::WAKE,
            <PhasedBackoff<Blocking> as Waiters>::WAKE,
            <PhasedBackoff<TimeoutBlocking> as Waiters>::WAKE,
        ];
        assert_eq!(wakes, [Wake::Never, Wake::Dozing, Wake::Lite, Wake::Fenced, Wake::Fenced]);
        assert_eq!(<Sleeping as Waiters>::WAKE, Wake::Never, "publishers pay nothing");
    }

    #[test]
    fn wake_of_several_waiters_is_the_most_demanding() {
        type Backoff = PhasedBackoff;
        let wakes = [
            <(BusySpin, (Yielding, ())) as Waiters>::WAKE,
            <(BusySpin, (Backoff, BusySpin)) as Waiters>::WAKE,
            <(LiteBlocking, (BusySpin, Backoff)) as Waiters>::WAKE,
            <(LiteBlocking, (BusySpin, Blocking)) as Waiters>::WAKE,
        ];
        assert_eq!(wakes, [Wake::Never, Wake::Dozing, Wake::Lite, Wake::Fenced]);
    }
}
