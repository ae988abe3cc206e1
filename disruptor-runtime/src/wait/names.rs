//! The names of the wait strategies as values. In `wait: Yielding` the name stands for a default value, which
//! the macro creates. If the name is misspelt, rustc suggests the right one from here.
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
