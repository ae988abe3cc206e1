//! Error policies: what happens when a handler returns an error.

use std::time::Duration;

use crate::failure::Fault;

/// What a stage does after an error.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Decision {
    /// Shut the pipeline down in an orderly way, with this failure.
    Stop,
    /// Continue with the next event, and count this one as skipped. Downstream stages still see it.
    ///
    /// The fields that the handler didn't write still hold the values of an older event. If downstream stages
    /// read them, [`Withhold`](Self::Withhold) the event.
    Skip,
    /// Handle the event again after this delay. A handler that sees batch boundaries gets the batch again,
    /// from its first event.
    Retry(Duration),
    /// Continue with the next event, and count this one as withheld. Downstream stages don't see it.
    Withhold,
}

/// Decides what happens when a handler returns an error: [`Stop`], [`Skip`], [`Withhold`], [`Retry`], or a
/// closure that takes a [`Fault`].
#[diagnostic::on_unimplemented(
    message = "`{Self}` is not an error policy",
    label = "expected an error policy",
    note = "write `stop`, `skip`, `withhold`, `retry(3)`, a closure `|fault| Decision::Skip`, or a value \
            whose type implements `OnError`"
)]
pub trait OnError {
    /// Decides what happens after this error.
    fn decide(&mut self, fault: &Fault<'_>) -> Decision;

    /// Returns false if the policy never withholds an event. If the result is a compile-time constant, the
    /// compiler removes the code for withheld events.
    #[doc(hidden)]
    #[inline(always)]
    fn may_withhold(&self) -> bool {
        true
    }
}

impl<F: FnMut(&Fault<'_>) -> Decision> OnError for F {
    fn decide(&mut self, fault: &Fault<'_>) -> Decision {
        self(fault)
    }
}

/// Shuts the pipeline down in an orderly way at the first error. This is the default.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Stop;

impl OnError for Stop {
    fn decide(&mut self, _: &Fault<'_>) -> Decision {
        Decision::Stop
    }

    #[inline(always)]
    fn may_withhold(&self) -> bool {
        false
    }
}

/// Skips and counts the events that a handler fails on. Downstream stages still see them, with stale values
/// in the fields that the handler didn't write. [`Withhold`] hides them instead.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Skip;

impl OnError for Skip {
    fn decide(&mut self, _: &Fault<'_>) -> Decision {
        Decision::Skip
    }

    #[inline(always)]
    fn may_withhold(&self) -> bool {
        false
    }
}

/// Counts the events that a handler fails on, and withholds them from downstream stages.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Withhold;

impl OnError for Withhold {
    fn decide(&mut self, _: &Fault<'_>) -> Decision {
        Decision::Withhold
    }
}

/// [Retries](Decision::Retry), a number of times or forever, immediately or after a delay. When the retries
/// are exhausted, the `after` policy decides.
///
/// The equivalents of LMAX's batch rewind strategies are `Retry::forever()`, `Retry::times(n)` and
/// `Retry::forever().with_pause(pause)`. In LMAX, the handler throws a `RewindableException` to rewind. Here,
/// a closure can check the error:
///
/// ```
/// use std::time::Duration;
///
/// use disruptor_runtime::{Decision, Fault};
///
/// let policy = |fault: &Fault<'_>| {
///     if fault.error.is::<std::io::Error>() { Decision::Retry(Duration::ZERO) } else { Decision::Stop }
/// };
/// # let busy = std::io::Error::other("busy");
/// # assert_eq!(policy(&fault(&busy)), Decision::Retry(Duration::ZERO));
/// # assert_eq!(policy(&fault(&std::fmt::Error)), Decision::Stop);
/// # fn fault<'a>(error: &'a (dyn std::error::Error + Send + Sync + 'static)) -> Fault<'a> {
/// #     Fault { stage: "", sequence: 0, error, tries: 1 }
/// # }
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Retry<After = Stop> {
    /// `None` means no limit.
    times: Option<u32>,
    pause: Duration,
    doubles: bool,
    after: After,
}

impl Retry {
    /// Retries up to `times` times, without a delay, and then stops the pipeline.
    #[must_use]
    pub const fn times(times: u32) -> Self {
        Self { times: Some(times), pause: Duration::ZERO, doubles: false, after: Stop }
    }

    /// Retries until the handler succeeds, without a delay. A halt ends the retries, and so does
    /// the removal of the stage.
    #[must_use]
    pub const fn forever() -> Self {
        Self { times: None, pause: Duration::ZERO, doubles: false, after: Stop }
    }
}

impl<After> Retry<After> {
    /// Adds exponential backoff. The stage waits for `pause` before the first retry, and doubles the delay
    /// before each further retry. The maximum delay is one second or `pause`, whichever is longer.
    #[must_use]
    pub fn with_backoff(self, pause: Duration) -> Self {
        Self { pause, doubles: true, ..self }
    }

    /// Waits `pause` before each retry. The kernel's timer slack adds to the delay (about 50 µs on Linux).
    #[must_use]
    pub fn with_pause(self, pause: Duration) -> Self {
        Self { pause, doubles: false, ..self }
    }

    /// Sets the policy that decides once the retries are exhausted.
    #[must_use]
    pub fn then<Next>(self, after: Next) -> Retry<Next> {
        Retry { times: self.times, pause: self.pause, doubles: self.doubles, after }
    }
}

impl<After: OnError> OnError for Retry<After> {
    fn decide(&mut self, fault: &Fault<'_>) -> Decision {
        if self.times.is_some_and(|times| fault.tries > times) {
            return self.after.decide(fault);
        }
        let doublings = if self.doubles { (fault.tries - 1).min(30) } else { 0 };
        let longest = self.pause.max(Duration::from_secs(1));
        Decision::Retry(self.pause.saturating_mul(1 << doublings).min(longest))
    }

    #[inline(always)]
    fn may_withhold(&self) -> bool {
        self.after.may_withhold()
    }
}

/// The argument of `retry(…)`: a number of retries, or a complete policy.
#[diagnostic::on_unimplemented(
    message = "`retry` does not take a `{Self}`",
    label = "neither a number of tries nor a `Retry`",
    note = "write `retry(3)`, or `retry(Retry::times(3).with_backoff(pause).then(Skip))`"
)]
pub trait IntoRetry<Policy> {
    /// Returns the policy.
    fn into_retry(self) -> Policy;
}

impl IntoRetry<Retry> for u32 {
    fn into_retry(self) -> Retry {
        Retry::times(self)
    }
}

impl<After: OnError> IntoRetry<Self> for Retry<After> {
    fn into_retry(self) -> Self {
        self
    }
}

/// Makes the policy that `retry(…)` declares.
pub fn retry<R: IntoRetry<Policy>, Policy>(policy: R) -> Policy {
    policy.into_retry()
}

/// Returns a closure as a policy. This function's signature lets the compiler infer the closure's parameter
/// type.
pub fn on_error<F: FnMut(&Fault<'_>) -> Decision>(decide: F) -> F {
    decide
}

#[cfg(test)]
mod tests {
    use std::error::Error;

    use super::*;

    fn fault<'a>(error: &'a (dyn Error + Send + Sync + 'static), tries: u32) -> Fault<'a> {
        Fault { stage: "risk", sequence: 3, error, tries }
    }

    #[test]
    fn retry_with_backoff_doubles_its_pause_and_then_asks_the_next_policy() {
        let error = std::io::Error::other("busy");
        let mut retry = Retry::times(3).with_backoff(Duration::from_millis(400)).then(Skip);
        let decisions: Vec<_> = (1..=4).map(|tries| retry.decide(&fault(&error, tries))).collect();
        let pause = |millis| Decision::Retry(Duration::from_millis(millis));
        assert_eq!(decisions, [pause(400), pause(800), pause(1000), Decision::Skip]);
    }

    #[test]
    fn retry_for_ever_pauses_as_long_each_time() {
        let error = std::io::Error::other("busy");
        let pause = Duration::from_nanos(100);
        let mut retry = Retry::forever().with_pause(pause);
        assert!(
            [1, 2, 40, u32::MAX]
                .iter()
                .all(|tries| retry.decide(&fault(&error, *tries)) == Decision::Retry(pause))
        );
    }

    #[test]
    fn closure_is_a_policy() {
        let error = std::io::Error::other("busy");
        let mut policy =
            |fault: &Fault<'_>| if fault.sequence == 3 { Decision::Skip } else { Decision::Stop };
        assert_eq!(policy.decide(&fault(&error, 1)), Decision::Skip);
    }
}
