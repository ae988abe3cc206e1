//! Polling from async tasks: a future that waits for events. It needs only wakers from the executor.

use std::fmt;
use std::marker::PhantomData;
use std::pin::Pin;
use std::task::{self, Context};

use super::{Poll, PollError, Polled, Poller, View};
use crate::Sequence;
use crate::barrier::Barrier;
use crate::memory::Memory;
use crate::signal::WaiterId;
use crate::wait::{Wait, may_be_missed, must_not_park};

impl<M: Memory, B: Barrier<M>, W: Wait, V: View<M::Event>> Poller<M, B, W, V> {
    /// Like [`poll`](Self::poll), for async tasks. The task sleeps while there are no events, and is woken
    /// when events are published or released by upstream stages. This works with any executor, and requires
    /// the `async` feature.
    ///
    /// A declared poller gets wake-ups if its wait strategy blocks (`wait: Blocking`). A builder's poller
    /// gets wake-ups if the poller, any stage or the producer has a blocking wait strategy (see
    /// [`Stage::wait`](crate::dynamic::Stage::wait)). It also gets them if you have called
    /// [`Builder::wake_ups`](crate::Builder::wake_ups).
    ///
    /// The future is cancel-safe: the events that its closure has handled count as handled, and the rest is
    /// redelivered.
    ///
    /// # Errors
    /// The same as [`poll`](Self::poll); these errors also wake a sleeping task. [`PollError::NoWakeUps`] if
    /// the poller gets no wake-ups.
    ///
    /// # Panics
    /// The same as [`poll`](Self::poll), when the future is polled.
    pub fn poll_async<R, F>(&mut self, handle: F) -> Polling<'_, M, B, W, V, R, F>
    where
        R: Polled,
        F: FnMut(&V::Part, Sequence, bool) -> R,
    {
        Polling { poller: self, handle, waiter: None, returned: PhantomData }
    }
}

/// The future of [`Poller::poll_async`].
#[must_use = "the future handles no events unless it is awaited"]
pub struct Polling<'p, M: Memory, B: Barrier<M>, W, V, R, F> {
    poller: &'p mut Poller<M, B, W, V>,
    handle: F,
    /// The id under which the future's wakers are registered. Set when the future first waits.
    waiter: Option<WaiterId>,
    returned: PhantomData<fn() -> R>,
}

/// Never pins any of its fields.
impl<M: Memory, B: Barrier<M>, W, V, R, F> Unpin for Polling<'_, M, B, W, V, R, F> {}

impl<M, B, W, V, R, F> Future for Polling<'_, M, B, W, V, R, F>
where
    M: Memory,
    B: Barrier<M>,
    W: Wait,
    V: View<M::Event>,
    R: Polled,
    F: FnMut(&V::Part, Sequence, bool) -> R,
{
    type Output = Result<Poll, PollError>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> task::Poll<Self::Output> {
        let Self { poller, handle, waiter, .. } = &mut *self;
        if !W::BLOCKS || !poller.memory.wakes() {
            return task::Poll::Ready(Err(PollError::NoWakeUps { poller: poller.name() }));
        }
        loop {
            match poller.poll(&mut *handle) {
                // All of these slots were aborted claims.
                Ok(Poll::Handled(0)) => continue,
                Ok(Poll::Gated | Poll::Idle) => {}
                handled_or_failed => return task::Poll::Ready(handled_or_failed),
            }
            if may_be_missed::<W>() {
                // Publishers can't be relied on to wake this task, so it must not sleep. It wakes itself
                // instead, and is polled again after the executor's other tasks.
                context.waker().wake_by_ref();
                return task::Poll::Pending;
            }
            let waiter = *waiter.get_or_insert_with(WaiterId::new);
            let next = poller.place.next;
            // If events have arrived since the last poll, `register` returns false, and the loop polls again.
            let over = &must_not_park::<W>;
            if poller.barrier.register(&*poller.memory, next, (waiter, context.waker()), over) {
                return task::Poll::Pending;
            }
        }
    }
}

impl<M: Memory, B: Barrier<M>, W, V, R, F> Drop for Polling<'_, M, B, W, V, R, F> {
    fn drop(&mut self) {
        if let Some(waiter) = self.waiter {
            self.poller.barrier.unregister(&*self.poller.memory, waiter);
        }
    }
}

impl<M: Memory, B: Barrier<M>, W, V, R, F> fmt::Debug for Polling<'_, M, B, W, V, R, F> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Polling")
            .field("poller", &self.poller)
            .field("ring", &self.poller.memory.ring())
            .finish()
    }
}
