//! Publishing from async tasks: futures that wait for room. They need only wakers from the executor.

use std::ops::Range;
use std::pin::Pin;
use std::task::{Context, Poll};

use super::{Batch, Producer, ProducerTypes};
use crate::Sequence;
use crate::barrier::Barrier;
use crate::error::{BatchError, Closed};
use crate::memory::Memory;
use crate::publication::{Publication, Refused};
use crate::signal::WaiterId;
use crate::wait::{self, Blocks, Wait};

impl<Types: ProducerTypes> Producer<Types> {
    /// Like [`publish`](Self::publish), for async tasks. While the ring is full, the task sleeps until a
    /// stage frees a slot and wakes it.
    ///
    /// While the ring has room, this method is as fast as `publish`. Stages only wake producers that have a
    /// blocking wait strategy, so the pipeline must declare `producer_wait: Blocking;` (see [`Blocks`]). The
    /// method works with any executor, and requires the `async` feature.
    ///
    /// The future is cancel-safe: if it is dropped before it is ready, it has published nothing and holds no
    /// claim. This is because it claims slots only when there is room, and writes them immediately. With
    /// several producers, a waiting future therefore has no place in line. Producers that wait in
    /// [`publish`](Self::publish), or that find room first, get the free slots before it.
    ///
    /// A handler must not block its stage's thread on this future. If the ring is full because of the
    /// handler's own stage, the handler deadlocks until the pipeline is halted, or closed by another thread.
    /// `publish` detects this deadlock and fails. This method can't detect it, because it doesn't know on
    /// which thread the task will be awaited. Use [`try_publish`](Self::try_publish) in handlers.
    ///
    /// # Errors
    /// [`Closed`], as for `publish`. A sleeping task is woken when the pipeline closes.
    ///
    /// # Panics
    /// Like `publish`, when the future is polled.
    pub fn publish_async<Write>(&mut self, write: Write) -> Publishing<'_, Types, Write>
    where
        Types::Wait: Blocks,
        Write: FnOnce(&mut Types::Event),
    {
        Publishing { room: self.room(1), write: Some(write) }
    }

    /// Like [`publish_batch`](Self::publish_batch), for async tasks; see
    /// [`publish_async`](Self::publish_async).
    ///
    /// # Errors
    /// [`BatchError`], as from `publish_batch`.
    ///
    /// # Panics
    /// Like `publish_batch`, when the future is polled.
    pub fn publish_batch_async<Write>(
        &mut self,
        count: usize,
        write: Write,
    ) -> PublishingBatch<'_, Types, Write>
    where
        Types::Wait: Blocks,
        Write: FnOnce(Batch<'_, Types::Event>),
    {
        PublishingBatch { room: self.room(count), write: Some(write) }
    }

    fn room(&mut self, count: usize) -> Room<'_, Types> {
        const {
            assert!(
                <Types::Wait as Wait>::BLOCKS,
                "a wait that implements `Blocks` must have `BLOCKS: bool = true`"
            )
        };
        Room { producer: self, count, waiter: None, ticket: None }
    }
}

/// The future of [`Producer::publish_async`].
// This is a hand-written future, not an `async fn`, to get better compile errors. With an `async fn`, the
// compiler reports an unmet trait bound three times.
#[must_use = "the future publishes nothing unless it is awaited"]
pub struct Publishing<'p, Types: ProducerTypes, X> {
    room: Room<'p, Types>,
    write: Option<X>,
}

/// The future of [`Producer::publish_batch_async`].
#[must_use = "the future publishes nothing unless it is awaited"]
pub struct PublishingBatch<'p, Types: ProducerTypes, X> {
    room: Room<'p, Types>,
    write: Option<X>,
}

/// The future never pins its fields, and may move them when it is polled.
impl<Types: ProducerTypes, X> Unpin for Publishing<'_, Types, X> {}

/// As above.
impl<Types: ProducerTypes, X> Unpin for PublishingBatch<'_, Types, X> {}

const POLLED_AGAIN: &str = "a future is not polled again after it was ready";

impl<Types: ProducerTypes, X> Future for Publishing<'_, Types, X>
where
    X: FnOnce(&mut Types::Event),
{
    type Output = Result<Sequence, Closed>;

    #[inline]
    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        assert!(self.write.is_some(), "{POLLED_AGAIN}");
        let Poll::Ready(claim) = self.room.poll(context) else { return Poll::Pending };
        let write = self.write.take().expect(POLLED_AGAIN);
        // SAFETY: the claim was just granted.
        Poll::Ready(unsafe { self.room.producer.write_one(claim?, write) })
    }
}

impl<Types: ProducerTypes, X> Future for PublishingBatch<'_, Types, X>
where
    X: FnOnce(Batch<'_, Types::Event>),
{
    type Output = Result<Range<Sequence>, BatchError>;

    #[inline]
    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        assert!(self.write.is_some(), "{POLLED_AGAIN}");
        let count = self.room.count;
        if count == 0 {
            let write = self.write.take().expect(POLLED_AGAIN);
            return Poll::Ready(Ok(self.room.producer.write_empty(write)?));
        }
        self.room.producer.check_size(count)?;
        let Poll::Ready(claim) = self.room.poll(context) else { return Poll::Pending };
        let write = self.write.take().expect(POLLED_AGAIN);
        // SAFETY: the claim was just granted.
        Poll::Ready(Ok(unsafe { self.room.producer.write_batch(claim?, count, write) }?))
    }
}

/// Claims the next slots as soon as there is room for them.
struct Room<'p, Types: ProducerTypes> {
    producer: &'p mut Producer<Types>,
    count: usize,
    /// The id under which the future's wakers are registered. Set when the future first waits.
    waiter: Option<WaiterId>,
    /// Set while other producers leave room for this future.
    ticket: Option<u64>,
}

impl<Types: ProducerTypes> Room<'_, Types> {
    /// Claims the slots, or registers the task's waker. The caller must write claimed slots at once.
    fn poll(&mut self, context: &mut Context<'_>) -> Poll<Result<Sequence, Closed>> {
        let claim = self.claim(context);
        self.set_turn(claim.is_pending());
        claim
    }

    fn set_turn(&mut self, has_turn: bool) {
        let turns = &self.producer.memory.cold().control.turns;
        if has_turn {
            turns.renew(*self.ticket.get_or_insert_with(|| turns.begin(self.count)));
        } else if let Some(ticket) = self.ticket.take() {
            turns.end(ticket, self.count);
        }
    }

    fn claim(&mut self, context: &mut Context<'_>) -> Poll<Result<Sequence, Closed>> {
        let Self { producer, count, waiter, .. } = self;
        loop {
            match producer.on_slow_path(|slow| slow.try_claim(*count)) {
                Ok(claim) => return Poll::Ready(Ok(claim)),
                Err(Refused::Closed) => return Poll::Ready(Err(producer.on_slow_path(|slow| slow.closed()))),
                Err(Refused::Full) => {}
            }
            if wait::may_be_missed::<Types::Wait>() {
                // Stages can't be relied on to wake this task, so it must not sleep. It wakes itself instead,
                // and is polled again after the executor's other tasks.
                context.waker().wake_by_ref();
                return Poll::Pending;
            }
            let waiter = *waiter.get_or_insert_with(WaiterId::new);
            let must_pass = producer.on_slow_path(|slow| slow.must_pass(slow.claimant.next, *count));
            let head = producer.memory.head();
            let over = || wait::must_not_park::<Types::Wait>() || head.is_closed();
            // If no waker was registered, the stages have advanced or the pipeline was closed, so retry the
            // claim.
            if producer.cold.gates.register(&**producer.memory, must_pass, (waiter, context.waker()), &over) {
                return Poll::Pending;
            }
        }
    }
}

impl<Types: ProducerTypes> Drop for Room<'_, Types> {
    fn drop(&mut self) {
        self.set_turn(false);
        if let Some(waiter) = self.waiter {
            let producer = &mut *self.producer;
            producer.cold.gates.unregister(&**producer.memory, waiter);
        }
    }
}
