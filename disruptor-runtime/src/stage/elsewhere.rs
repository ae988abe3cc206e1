//! The handler of a stage that runs in another process.

use super::{Handler, HandlerMut, HandlerResult, Outcome, Release};
use crate::Sequence;
use crate::failure::BoxError;

/// Marks a stage as running in another process. Pass it as the stage's handler.
///
/// This works for every stage of a named pipeline that gets its handler as a field. Only the crate
/// `disruptor-ipc` can start such a pipeline.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Elsewhere;

impl<E> Handler<E> for Elsewhere {
    /// Never called.
    fn on_event(&mut self, _: &E, _: Sequence, _: bool) -> HandlerResult {
        Ok(())
    }

    fn is_elsewhere(&self) -> bool {
        true
    }
}

impl<E> HandlerMut<E> for Elsewhere {
    /// Never called.
    fn on_event(&mut self, _: &mut E, _: Sequence, _: bool) -> HandlerResult {
        Ok(())
    }

    fn is_elsewhere(&self) -> bool {
        true
    }
}

/// Lets `Elsewhere` be a handler function's return type, which marks the stage as running in another process.
/// Such a function is never called.
impl Outcome for Elsewhere {
    fn into_result(self) -> Result<Release, BoxError> {
        Ok(Release::AtEnd)
    }

    fn is_elsewhere() -> bool {
        true
    }
}
