//! Runs queries on a worker's state between two of its batches. Queries take no slots of the ring, so they
//! continue while an effect holds the ring up.
//!
//! A worker *parks* its state by leaving it in its `Desk` after a batch, and takes it back for the next
//! batch.

use std::any::Any;
use std::sync::Mutex;

use disruptor_journal::Sequence;

use crate::base::sync::lock;

/// A query, which takes the state and the last sequence that the state includes.
pub(crate) type Query = Box<dyn FnOnce(&dyn Any, Sequence) + Send>;

type Parked = Option<(Box<dyn Any + Send>, Sequence)>;

/// Where a worker leaves its state after each batch, and where queries wait for that state.
#[derive(Default)]
pub(crate) struct Desk {
    /// Locked while queries run. A worker that fails keeps its state, so no query sees half a call.
    parked: Mutex<Parked>,
    queries: Mutex<Vec<Query>>,
}

impl Desk {
    /// Queues a query. It runs when the worker parks its state, or when someone calls [`serve`](Self::serve).
    pub(crate) fn push(&self, query: Query) {
        lock(&self.queries).push(query);
    }

    /// Runs the queued queries if the state is parked. During a batch it isn't, and the worker runs the
    /// queries when it parks the state again.
    pub(crate) fn serve(&self) {
        if !lock(&self.queries).is_empty() {
            self.run(&lock(&self.parked));
        }
    }

    /// Holds a worker's state between two batches, and runs the queued queries on it. `sequence` is the last
    /// entry that the state includes.
    pub(crate) fn park(&self, state: Box<dyn Any + Send>, sequence: Sequence) {
        let mut parked = lock(&self.parked);
        *parked = Some((state, sequence));
        self.run(&parked);
    }

    /// Gives the state back to its worker, once the running queries have finished. Returns `None` if no state
    /// is parked, as after `close`.
    pub(crate) fn unpark(&self) -> Option<Box<dyn Any + Send>> {
        lock(&self.parked).take().map(|(state, _)| state)
    }

    /// Runs the queued queries if the state is parked, and otherwise leaves them queued.
    fn run(&self, parked: &Parked) {
        let Some((state, sequence)) = parked else { return };
        let queries = std::mem::take(&mut *lock(&self.queries));
        for query in queries {
            query(&**state, *sequence);
        }
    }

    /// Fails the queued queries, and drops the parked state. If a query is still reading the state, the state
    /// stays in the desk.
    pub(crate) fn close(&self) {
        let queries = std::mem::take(&mut *lock(&self.queries));
        // A running query holds the lock of `parked`. With `try_lock`, closing doesn't wait for that query.
        let state = self.parked.try_lock().ok().and_then(|mut parked| parked.take());
        // Both locks are released by now. A query that is dropped without having run fails for its caller.
        drop(queries);
        drop(state);
    }
}
