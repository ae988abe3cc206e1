//! Finds a state's own `on_timer` method, for the expansions of `state_as_json!` and `state_as_binary!`.
//!
//! The expansions call `Method(state, State::on_timer).fire(…)`, and method resolution picks the trait.
//! [`Forward`] takes `Method` by value, so it wins if `on_timer` is a method with the right signature.
//! Otherwise the compiler borrows the receiver, and finds [`Report`], which is implemented for `&Method`.

use super::context::Context;

/// Provides `on_timer` for a type that has no such method.
pub trait NoMethod {
    /// Its size is 1, while a method's function item has the size 0. The macros tell the two apart by that.
    #[allow(non_upper_case_globals, reason = "it stands in for the method")]
    const on_timer: u8 = 0;
}

impl<S> NoMethod for S {}

/// A state and its `on_timer`.
#[doc(hidden)]
pub struct Method<'a, S, F>(pub &'a mut S, pub F);

/// Passes a timer to the state's method.
pub trait Forward {
    /// Handles a timer that is due.
    fn fire(self, id: u64, context: &mut Context);
}

impl<S, F: FnOnce(&mut S, u64, &mut Context)> Forward for Method<'_, S, F> {
    fn fire(self, id: u64, context: &mut Context) {
        let Method(state, on_timer) = self;
        let replays_earlier_release = !context.has_exact_timers();
        if replays_earlier_release {
            // The service is replaying a log entry from a release up to bfcde3e, which never called
            // `on_timer`. The replay must give the same results, so treat the timer as unhandled here too.
            context.report_unhandled_timer()
        } else {
            on_timer(state, id, context)
        }
    }
}

/// Reports a timer for which the state has no method.
pub trait Report {
    /// Handles a timer that is due.
    fn fire(self, id: u64, context: &mut Context);
}

impl<S, F> Report for &Method<'_, S, F> {
    fn fire(self, _: u64, context: &mut Context) {
        context.report_unhandled_timer();
    }
}
