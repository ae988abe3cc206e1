//! Wakes a task at the deadline of its call.

use std::cell::RefCell;
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use futures_timer::Delay;
use futures_util::FutureExt;
use futures_util::future::Shared;

/// Starting a timer wakes the thread of the timers, which costs more than a query. So the calls of a thread
/// share a timer of this length, and a call starts its own only if its deadline is nearer.
const TICK: Duration = Duration::from_secs(1);

thread_local! {
    /// The shared timer, and when it ends.
    static SHARED: RefCell<Option<(Shared<Delay>, Instant)>> = const { RefCell::new(None) };
}

#[derive(Default)]
pub(super) struct Alarm(Option<Shared<Delay>>);

impl Alarm {
    pub(super) fn poll(&mut self, deadline: Instant, context: &mut Context<'_>) -> Poll<()> {
        loop {
            if let Some(timer) = &mut self.0 {
                ready!(timer.poll_unpin(context));
                self.0 = None;
            }
            let now = Instant::now();
            self.0 = Some(match deadline.saturating_duration_since(now) {
                Duration::ZERO => return Poll::Ready(()),
                left if left <= TICK => Delay::new(left).shared(),
                _ => SHARED.with_borrow_mut(|shared| {
                    shared.take_if(|(_, end)| *end <= now);
                    shared.get_or_insert_with(|| (Delay::new(TICK).shared(), now + TICK)).0.clone()
                }),
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::sync::block_on;

    #[test]
    fn an_alarm_outlasts_the_shared_timer() {
        let (deadline, mut alarm) = (Instant::now() + TICK + Duration::from_millis(20), Alarm::default());
        block_on(None, |context| alarm.poll(deadline, context));
        assert!(Instant::now() >= deadline);
    }
}
