//! Reservations, and how they wait for memory.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};
use std::thread::{self, Thread};
use std::time::{Duration, Instant};

use super::accounting::Resize;
use super::{Account, Use};

/// Bytes that count against a budget until this value is dropped.
#[derive(Debug)]
#[must_use = "the memory is released when the reservation is dropped"]
pub struct Reservation {
    account: Account,
    purpose: Use,
    bytes: usize,
}

impl Reservation {
    pub(super) fn new(account: Account, purpose: Use) -> Self {
        Self { account, purpose, bytes: 0 }
    }

    /// Returns the size of the reservation.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns the account that the reservation counts against.
    #[must_use]
    pub fn account(&self) -> &Account {
        &self.account
    }

    /// Describes the change from the current size to `bytes`, without applying it.
    fn change_to(&self, bytes: usize) -> Resize {
        Resize { owners: self.account.owners, purpose: self.purpose, from: self.bytes, to: bytes }
    }

    /// Changes the size, even if the budget has no room. Use this for memory that is already allocated.
    pub fn resize(&mut self, bytes: usize) {
        if bytes != self.bytes {
            self.account.budget.change_if_limited(|accounting| accounting.apply(self.change_to(bytes)));
            self.bytes = bytes;
        }
    }

    /// Changes the size if the budget has room now. Returns whether the size was changed. Shrinking always
    /// succeeds.
    #[must_use]
    pub fn try_resize(&mut self, bytes: usize) -> bool {
        if bytes <= self.bytes {
            self.resize(bytes);
            return true;
        }
        let resize = self.change_to(bytes);
        let granted = self.account.budget.change_if_limited(|accounting| {
            let has_room = accounting.has_room(resize);
            if has_room {
                accounting.apply(resize);
            }
            has_room
        });
        // An unlimited budget grants everything.
        let is_granted = granted.unwrap_or(true);
        if is_granted {
            self.bytes = bytes;
        }
        is_granted
    }

    /// Blocks for at most `timeout` until the budget has room, and then changes the size. Returns whether the
    /// size was changed.
    #[must_use]
    pub fn resize_within(&mut self, bytes: usize, timeout: Duration) -> bool {
        if self.try_resize(bytes) {
            return true;
        }
        let started = Instant::now();
        // Polling `growth` queues the request, and the waker unparks this thread when the budget grants it.
        let waker = Waker::from(Arc::new(Unpark(thread::current())));
        let mut growth = Growth { reservation: self, new_bytes: bytes, ticket: None };
        while Pin::new(&mut growth).poll(&mut Context::from_waker(&waker)).is_pending() {
            let Some(left) = timeout.checked_sub(started.elapsed()) else { break };
            thread::park_timeout(left);
        }
        // If the request is still queued, dropping `growth` cancels it. If the request was granted after the
        // last poll, the drop sets `self.bytes` to the new size.
        drop(growth);
        self.bytes == bytes
    }

    /// Waits asynchronously until the budget has room, and then changes the size.
    ///
    /// Apply your own timeout. A reservation keeps its memory while it waits for more, so two reservations
    /// can wait for each other forever.
    pub fn resize_async(&mut self, bytes: usize) -> impl Future<Output = ()> + Send + '_ {
        Growth { reservation: self, new_bytes: bytes, ticket: None }
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.resize(0);
    }
}

/// A future that waits in the accounting's queue. The new size counts against the budget as soon as the
/// accounting grants the ticket.
struct Growth<'a> {
    reservation: &'a mut Reservation,
    new_bytes: usize,
    ticket: Option<u64>,
}

impl Future for Growth<'_> {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        let new_bytes = self.new_bytes;
        // Shrinking never waits.
        if new_bytes <= self.reservation.bytes {
            self.reservation.resize(new_bytes);
            return Poll::Ready(());
        }
        // A ticket is the request's place in the budget's queue, while the request has to wait.
        // An unlimited budget grants everything.
        let resize = self.reservation.change_to(new_bytes);
        self.ticket = self
            .reservation
            .account
            .budget
            .change_if_limited(|accounting| match self.ticket {
                None => accounting.grant_or_queue(resize, context.waker()),
                Some(ticket) => {
                    accounting.update_waker(resize.purpose, ticket, context.waker()).then_some(ticket)
                }
            })
            .flatten();
        if self.ticket.is_some() {
            return Poll::Pending;
        }
        // No ticket means that the request is granted. The budget counts the new size already, so calling
        // `resize` would count it twice.
        self.reservation.bytes = new_bytes;
        Poll::Ready(())
    }
}

impl Drop for Growth<'_> {
    fn drop(&mut self) {
        // Only a request that was still waiting at its last poll has a ticket, and must leave the queue.
        let Some(ticket) = self.ticket else { return };
        let Reservation { account, purpose, .. } = &*self.reservation;
        let was_queued = account.budget.change_if_limited(|accounting| accounting.cancel(*purpose, ticket));
        // If `cancel` hasn't found the request in the queue, the budget must have granted it.
        if was_queued == Some(false) {
            // The budget granted the request after the last poll, and counts the new size. Record that size
            // in the reservation too, or dropping the reservation would release too little.
            self.reservation.bytes = self.new_bytes;
        }
    }
}

struct Unpark(Thread);

impl Wake for Unpark {
    fn wake(self: Arc<Self>) {
        self.0.unpark();
    }
}
