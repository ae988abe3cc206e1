//! The wrappers in which the user's handlers run. The macro inlines them into the stages' loops.
//!
//! | module | contents |
//! |---|---|
//! | `stateful`, `effect` | the wrappers of those stages. That of a plain stage is in this file |
//! | `collector` | the last stage, which delivers replies and outputs |
//! | `memory` | keeps the collector's tables within the memory budget |
//! | `wiring` | creates the wrappers for one run |
//! | `threads`, `places` | in which threads and in which processes the stages run |
//! | `machine` | the same stages on the calling thread, for replays and simulations |

pub(crate) mod collector;
mod effect;
pub(crate) mod machine;
pub(crate) mod memory;
pub(crate) mod places;
mod stateful;
pub(crate) mod threads;
pub(crate) mod wiring;

use std::sync::Arc;

use disruptor_journal::BoxError;
use disruptor_pipeline::{Fatal, HandlerResult};

pub use effect::Effect;
pub(crate) use effect::first_slot_held_by_own_effect;
pub(crate) use stateful::MAX_DUE_CALLS;
pub use stateful::Stateful;

use crate::base::failure::{Failure, FailureKind};
use crate::base::slot::Header;
use crate::handler::isolation::Guard;
use crate::handler::stopwatch::Stopwatch;
use crate::ring::ports::Ports;

/// What a handler of a service can return.
#[diagnostic::on_unimplemented(
    message = "a handler of a service cannot return `{Self}`",
    label = "this handler returns `{Self}`",
    note = "return `()`, or `Result<(), E>` where `E` is an error, a `String` or a `&str`",
    note = "to store the value in the reply or another field, write `-> field` after the stage's list",
    note = "every call gets a reply, so a service has no filters: write the rejection into a field instead"
)]
pub trait Returns {
    /// Converts the value.
    fn into_result(self) -> HandlerResult;
}

impl Returns for () {
    #[inline(always)]
    fn into_result(self) -> HandlerResult {
        Ok(())
    }
}

impl<E: Into<BoxError>> Returns for Result<(), E> {
    #[inline(always)]
    fn into_result(self) -> HandlerResult {
        self.map_err(Into::into)
    }
}

/// Reports a failure to the service's supervisor, which then ends the current run. The stage must return the
/// resulting error. That error stops the ring, regardless of the stage's `on_error` policy.
#[cold]
pub(crate) fn stop(ports: &Ports, failure: Failure) -> BoxError {
    ports.fail(failure.clone());
    Fatal::new(failure).into()
}

/// Turns a handler's panic (the outer error) or the error that it has returned (the inner one) into a text.
#[inline(always)]
fn flatten_to_reason(outcome: Result<HandlerResult, String>) -> Result<(), String> {
    outcome?.map_err(|error| error.to_string())
}

/// Runs a plain stage: one that has no state and no effect, so that it is a function of its arguments.
#[derive(Clone)]
pub struct Plain {
    pub(crate) name: &'static str,
    pub(crate) guard: Guard,
    pub(crate) stopwatch: Stopwatch,
    pub(crate) ports: Arc<Ports>,
}

impl Plain {
    /// Calls the handler if the slot holds a call. An error or a panic stops the run.
    #[inline(always)]
    pub fn handle<R: Returns>(
        &mut self,
        header: &Header,
        _end_of_batch: bool,
        call: impl FnOnce() -> R,
    ) -> HandlerResult {
        if !header.is_call() {
            return Ok(());
        }
        // The stopwatch times only a sample of the calls.
        let timed_call = || self.stopwatch.time(header, call).into_result();
        // The guard catches a panic, and lets a crash of the process be traced to this call.
        let outcome = self.guard.run(header.sequence, FailureKind::Input, timed_call);
        flatten_to_reason(outcome).map_err(|reason| {
            let failure = Failure::new(FailureKind::Input, reason).at(header.sequence).in_stage(self.name);
            stop(&self.ports, failure)
        })
    }

    /// Ignores a call that belongs to another worker of the shard.
    #[inline(always)]
    pub fn pass(&mut self, _: &Header, _: bool) -> HandlerResult {
        Ok(())
    }
}
