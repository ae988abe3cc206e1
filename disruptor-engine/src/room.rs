//! Waits in an async task for room in a ring of in-memory agents, or in a priority lane of any engine. The
//! lanes decide which waiting publisher gets the next free slot.
//!
//! Most wait strategies don't wake producers, and lanes never do, so the task retries on a timer. The timer
//! needs no support from the executor, and costs nothing while the ring has free slots.

use std::time::Duration;

use futures_timer::Delay;

use crate::PublishError;

const MIN_DELAY: Duration = Duration::from_micros(50);
const MAX_DELAY: Duration = Duration::from_millis(1);

/// Repeats `attempt` until it returns a value. The pauses grow with the time already waited.
pub(crate) async fn wait_for_room<T>(mut attempt: impl FnMut() -> Option<T>) -> T {
    let mut waited = Duration::ZERO;
    loop {
        if let Some(done) = attempt() {
            return done;
        }
        let pause = (waited / 4).clamp(MIN_DELAY, MAX_DELAY);
        Delay::new(pause).await;
        waited += pause;
    }
}

/// Returns the result of an attempt, or `None` if the ring was full.
pub(crate) fn unless_full<T>(result: Result<T, PublishError>) -> Option<Result<T, PublishError>> {
    match result {
        Err(PublishError::Full) => None,
        result => Some(result),
    }
}
