//! A placeholder for a handler that the macro couldn't read. It occurs only in expansions that have errors
//! and never run.

use super::apply::Bound;
use super::outcome::Verdict;
use super::{Apply, Failed, Ready, Stage};
use crate::Sequence;

/// The type of a missing handler. It is `Copy`, so that a shard accepts it.
#[derive(Clone, Copy)]
pub enum Unknown {}

/// Takes the place of a stage's handler.
///
/// # Panics
/// Always panics. Only a macro expansion that already has a compile error calls this function.
pub fn unknown() -> Stage<Unknown> {
    panic!("this declaration has errors")
}

impl Bound for Unknown {
    type HandlerSlot = Ready<Self>;

    fn handler_slot(&mut self) -> &mut Ready<Self> {
        match *self {}
    }

    fn into_handler_slot(self) -> Ready<Self> {
        match self {}
    }
}

// SAFETY: the type has no value, so nothing can be called.
unsafe impl<E> Apply<E> for Unknown {
    const ATOMIC_BATCHES: bool = false;

    unsafe fn apply(
        &mut self,
        _: *mut [E],
        _: Sequence,
        _: bool,
        _: &mut Sequence,
    ) -> Result<Verdict, Failed> {
        match *self {}
    }
}
