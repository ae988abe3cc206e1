//! Observers: programs that read a pipeline's events without being part of its declaration.
//!
//! A [`Tap`] is a stage that copies each event into a second ring, from which observers read. The second ring
//! is implemented and model-checked in the runtime's module `tap`. This module adds the ring's file, the
//! event type, and the handling of dead processes.

mod copy;
mod file;
mod memory;
mod observer;
mod tap;

pub use file::{Holder, TapFile};
pub use observer::{Observed, Observer, Watch};
pub use tap::Tap;
