//! Lets the service's own thread send a batch's replies, which saves the hand-over to the connection's task.
//! The task still does everything else, so a stuck handler or disk silences no heartbeat.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Waker};

use tokio::runtime::Handle;

use super::exchange::Exchange;
use super::socket::End;
use crate::util::lock;

/// An exchange and its task. It is poisoned if the encoder of a reply has panicked.
type Slot = Mutex<Option<(Exchange, Waker)>>;

/// The task's handle of an exchange.
pub(super) struct SharedExchange(Arc<Slot>);

impl SharedExchange {
    pub(super) fn new(exchange: Exchange) -> Self {
        let (slot, runtime) = (Arc::<Slot>::default(), Handle::current());
        let weak = Arc::downgrade(&slot);
        let mut locked = lock(&slot);
        locked.insert((exchange, Waker::noop().clone())).0.let_service_send(Box::new(move || {
            // The socket may start timers.
            let _runtime = runtime.enter();
            let send = || weak.upgrade().is_some_and(|slot| try_send_replies(&slot));
            catch_unwind(AssertUnwindSafe(send)).unwrap_or(false)
        }));
        drop(locked);
        Self(slot)
    }

    /// Serves the connection, and completes with the reason why it ends.
    pub(super) fn poll(&self, context: &mut Context<'_>) -> Poll<End> {
        let Ok(mut slot) = self.0.lock() else { return Poll::Ready(End::Gone) };
        let (exchange, waker) = slot.as_mut().expect("only the task takes it");
        waker.clone_from(context.waker());
        exchange.poll(context)
    }

    pub(super) fn into_inner(self) -> Exchange {
        lock(&self.0).take().expect("only the task takes it").0
    }
}

/// Closing a connection takes the service's locks, so the service's thread must not be the one to drop it.
impl Drop for SharedExchange {
    fn drop(&mut self) {
        let exchange = lock(&self.0).take();
        drop(exchange);
    }
}

/// Returns false if the task has to run. This never waits for it.
fn try_send_replies(slot: &Slot) -> bool {
    let Ok(mut slot) = slot.try_lock() else { return false };
    slot.as_mut().is_some_and(|(exchange, task)| exchange.send_replies(&mut Context::from_waker(task)))
}
