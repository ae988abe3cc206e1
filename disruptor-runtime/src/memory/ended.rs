//! Tasks that wait for the end of a pipeline.

use std::fmt;
use std::pin::Pin;
use std::task::{Context, Poll};

use crate::memory::AnyMemory;
use crate::signal::WaiterId;
use crate::sync::Arc;

/// A future that is ready when the pipeline has ended, from [`Running::ended`](crate::Running::ended) and
/// [`Monitor::ended`](crate::Monitor::ended).
///
/// It borrows nothing, so it can be moved into a task. It keeps the pipeline's memory alive until it is
/// dropped.
#[must_use = "a future does nothing before it is awaited"]
pub struct Ended {
    memory: Arc<dyn AnyMemory>,
    waiter: Option<WaiterId>,
}

impl Ended {
    pub(crate) fn new(memory: Arc<dyn AnyMemory>) -> Self {
        Self { memory, waiter: None }
    }
}

impl Future for Ended {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        let Self { memory, waiter } = &mut *self;
        let end = &memory.control().end;
        let waiter = *waiter.get_or_insert_with(WaiterId::new);
        if end.reached.get().register(waiter, context.waker(), || end.is_reached()) {
            Poll::Ready(())
        } else {
            Poll::Pending
        }
    }
}

impl Drop for Ended {
    fn drop(&mut self) {
        if let Some(waiter) = self.waiter {
            self.memory.control().end.reached.get().unregister(waiter);
        }
    }
}

impl fmt::Debug for Ended {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Ended").field("pipeline", &self.memory.control().pipeline).finish_non_exhaustive()
    }
}
