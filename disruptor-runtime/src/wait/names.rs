//! Constants with the names of the wait strategies, used only for error messages. In `wait: Yielding`, the
//! macro replaces the name with the strategy's default value. If the name is misspelt, the macro imports the
//! closest of these constants, so that rustc suggests it.
#![allow(non_upper_case_globals)]

/// [`Yielding`](super::Yielding)
pub const Yielding: () = ();
/// [`Sleeping`](super::Sleeping)
pub const Sleeping: () = ();
/// [`Blocking`](super::Blocking)
pub const Blocking: () = ();
/// [`PhasedBackoff`](super::PhasedBackoff)
pub const PhasedBackoff: () = ();
/// [`LiteBlocking`](super::LiteBlocking)
pub const LiteBlocking: () = ();
/// [`TimeoutBlocking`](super::TimeoutBlocking)
pub const TimeoutBlocking: () = ();
