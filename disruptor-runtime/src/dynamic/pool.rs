//! Pools: stages with several workers that share the events.

use super::erased::Boxed;
use crate::Sequence;
use crate::panics::drop_quietly;
use crate::stage::{Apply, Bound, spread};
use crate::sync::Arc;

/// How workers share the events.
pub(super) enum Share<E> {
    /// The workers get the events round-robin.
    Turns,
    /// Events with the same key go to the same worker. The function returns the key's hash.
    Key(Arc<dyn Fn(&E) -> u64 + Send + Sync>),
}

impl<E> Clone for Share<E> {
    fn clone(&self) -> Self {
        match self {
            Self::Turns => Self::Turns,
            Self::Key(key) => Self::Key(Arc::clone(key)),
        }
    }
}

/// A worker of a pool.
pub(super) struct Worker<E> {
    apply: Boxed<E>,
    share: Share<E>,
    index: usize,
    workers: usize,
}

impl<E> Worker<E> {
    /// Creates the worker with this index out of `workers`.
    ///
    /// # Safety
    /// If the workers share events by key, none of them may write. The user's key function may return
    /// different keys for the same event, and several workers would then handle that event at the same time.
    pub(super) unsafe fn new(apply: Boxed<E>, share: Share<E>, index: usize, workers: usize) -> Self {
        Self { apply, share, index, workers }
    }
}

impl<E> Bound for Worker<E> {
    type HandlerSlot = <Boxed<E> as Bound>::HandlerSlot;

    fn handler_slot(&mut self) -> &mut Self::HandlerSlot {
        self.apply.handler_slot()
    }

    fn into_handler_slot(self) -> Self::HandlerSlot {
        // The workers share the user's key function, and the last worker to end drops it. Its destructor may
        // panic.
        drop_quietly(self.share);
        self.apply.into_handler_slot()
    }
}

// SAFETY: this forwards to the inner handler, and the key function only reads. Round-robin workers select
// different events.
unsafe impl<E: Sync> Apply<E> for Worker<E> {
    const ATOMIC_BATCHES: bool = true;
    const FILTERS: bool = true;

    fn start(&mut self) {
        self.apply.start();
    }

    #[inline]
    unsafe fn picks(&self, event: *mut E, sequence: Sequence) -> bool {
        let worker = match &self.share {
            Share::Turns => sequence as usize % self.workers,
            // SAFETY: the event is valid, and no worker writes to it.
            Share::Key(key) => spread(key(unsafe { &*event }), self.workers),
        };
        worker == self.index
    }

    crate::stage::inside!(E);

    fn stop(&mut self) {
        self.apply.stop();
    }
}
