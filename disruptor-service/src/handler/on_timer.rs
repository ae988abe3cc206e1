//! Finds a state's own `on_timer` method, for the expansions of `state_as_json!` and `state_as_binary!`.
//!
//! `Method(state, State::on_timer).fire(…)` calls [`Forward`] if the method has the right signature.
//! Otherwise the compiler borrows the receiver, and finds [`Report`].

use super::context::Context;

/// Provides `on_timer` for a type that has no such method.
pub trait NoMethod {
    /// Unlike a method, it has a size, so that a constant can tell the two apart.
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
            // That release never called `on_timer`, and a replay must give the same results.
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
