//! Several pollers on one thread.

use std::ops::ControlFlow;
use std::time::{Duration, Instant};

use super::{Poll, PollError, Polled, Poller, View};
use crate::Sequence;
use crate::barrier::Barrier;
use crate::error::{Closed, Why};
use crate::memory::Memory;
use crate::sync::thread;
use crate::wait::{Idle, UNDECLARED_PARK, Wait, next_poll};

impl<M: Memory, B: Barrier<M>, W: Wait, V: View<M::Event>> Poller<M, B, W, V> {
    /// Polls each of these pollers in turn, and returns their total number of events. If there are no events,
    /// waits for up to `limit`, using the first poller's wait strategy.
    ///
    /// If each producer has its own pipeline and one thread polls all pipelines, the producers don't contend
    /// for claims. Each producer's events arrive in order, but there is no order between producers. `handle`
    /// is called as in each poller's [`poll`](Self::poll), so `end_of_batch` marks the last event of one
    /// poller. If `handle` needs to know an event's producer, the event must carry that information. This
    /// thread receives no wake-ups, so it sleeps instead of parking. Each sleep lasts one sixteenth of the
    /// time since the last event, with a minimum of 50 µs and a maximum of 2 ms.
    ///
    /// The pollers are polled in the same order each time. If `handle` stops or fails, the remaining pollers
    /// are skipped. If that happens often, call `pollers.rotate_left(1)` between the calls, so that no poller
    /// is starved.
    ///
    /// ```
    /// use std::time::Duration;
    ///
    /// use disruptor_runtime::dynamic::{Builder, OnDrop, Poller, Stage};
    ///
    /// let (mut producers, mut runnings, mut pollers) = (Vec::new(), Vec::new(), Vec::new());
    /// for _ in 0..3 {
    ///     let mut builder = Builder::single(64, u64::default);
    ///     builder.handle_events_with([Stage::poller("sum", OnDrop::Release)]);
    ///     let (producer, running, mut polled) = builder.build()?.spawn_with_pollers()?;
    ///     producers.push(producer);
    ///     runnings.push(running);
    ///     pollers.extend(polled.take("sum"));
    /// }
    /// std::thread::scope(|scope| {
    ///     for (mut producer, value) in producers.into_iter().zip(1..) {
    ///         scope.spawn(move || producer.publish(|event| *event = value));
    ///     }
    ///     let (mut sum, limit) = (0, Duration::from_secs(9));
    ///     while Poller::poll_all_within(&mut pollers, limit, |event, _, _| sum += *event).is_ok() {}
    ///     assert_eq!(sum, 1 + 2 + 3);
    /// });
    /// # runnings.into_iter().try_for_each(|running| running.join().map(drop))?;
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// # Errors
    /// [`PollError::Failed`] as soon as `handle` fails. [`PollError::Closed`] once all pollers are closed, or
    /// if the list is empty. Until then, the pollers that are still open continue. The `Closed` error reports
    /// the first pipeline failure. If no pipeline has failed, it reports why a pipeline ended before the end
    /// of its stream. A timeout is not an error: the result is [`Poll::Idle`] or [`Poll::Gated`].
    ///
    /// # Panics
    /// The same as [`poll`](Self::poll).
    pub fn poll_all_within<R: Polled>(
        pollers: &mut [Self],
        limit: Duration,
        mut handle: impl FnMut(&V::Part, Sequence, bool) -> R,
    ) -> Result<Poll, PollError> {
        let mut since = None;
        let mut polls: u32 = 0;
        loop {
            // Read the clock before polling, so that the call times out only if a poll after the deadline
            // found nothing.
            let left = since.map_or(limit, |since: Instant| limit.saturating_sub(since.elapsed()));
            match Self::poll_all(pollers, &mut handle)? {
                handled @ Poll::Handled(_) => return Ok(handled),
                nothing if left.is_zero() => return Ok(nothing),
                _ => {}
            }
            let idle = since.get_or_insert_with(Instant::now).elapsed();
            // There is a first poller: with an empty list, `poll_all` would have returned an error.
            if let Some(Idle::Park(park)) = pollers.first_mut().map(|first| first.wait.idle(polls)) {
                let pause = (idle / 16).clamp(UNDECLARED_PARK, MAX_SLEEP);
                thread::sleep(park.into_iter().fold(left.min(pause), Duration::min));
            }
            polls = next_poll(polls);
        }
    }

    fn poll_all<R: Polled>(
        pollers: &mut [Self],
        handle: &mut impl FnMut(&V::Part, Sequence, bool) -> R,
    ) -> Result<Poll, PollError> {
        let (mut found, mut closed, mut stops) = (None, None::<Closed>, false);
        for poller in pollers {
            let polled = poller.poll(|part, sequence, end_of_batch| {
                let flow = handle(part, sequence, end_of_batch).into_flow();
                stops |= matches!(flow, Ok(ControlFlow::Break(())));
                flow
            });
            match polled {
                Ok(polled) => found = Some(found.map_or(polled, |found| combine(found, polled))),
                Err(PollError::Closed(why)) => {
                    if closed.as_ref().is_none_or(|closed| closed.rank() < why.rank()) {
                        closed = Some(why);
                    }
                }
                Err(error) => return Err(error),
            }
            if stops {
                break;
            }
        }
        found.ok_or_else(|| closed.unwrap_or_else(|| Closed::new(Why::Drained)).into())
    }
}

/// The maximum sleep between two polls while idle. Polling then uses at most a fraction of a percent of a
/// core.
const MAX_SLEEP: Duration = Duration::from_millis(2);

/// Combines the results of two polls.
fn combine(one: Poll, other: Poll) -> Poll {
    match (one, other) {
        (Poll::Handled(one), Poll::Handled(other)) => Poll::Handled(one + other),
        (handled @ Poll::Handled(_), _) | (_, handled @ Poll::Handled(_)) => handled,
        (Poll::Gated, _) | (_, Poll::Gated) => Poll::Gated,
        (Poll::Idle, Poll::Idle) => Poll::Idle,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn combine_prefers_handled_to_gated_to_idle() {
        assert_eq!(combine(Poll::Handled(2), Poll::Handled(3)), Poll::Handled(5));
        for (one, other) in [(Poll::Gated, Poll::Handled(1)), (Poll::Idle, Poll::Handled(1))] {
            assert_eq!((combine(one, other), combine(other, one)), (other, other));
        }
        assert_eq!(combine(Poll::Gated, Poll::Idle), Poll::Gated);
        assert_eq!(combine(Poll::Idle, Poll::Gated), Poll::Gated);
        assert_eq!(combine(Poll::Idle, Poll::Idle), Poll::Idle);
    }
}
