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
        // Earlier releases never called the method, and their part of a log must replay as it ran.
        if context.has_exact_timers() {
            on_timer(state, id, context)
        } else {
            context.report_unhandled_timer()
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
