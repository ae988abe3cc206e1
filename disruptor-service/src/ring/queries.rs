//! Runs queries on a worker's state between two of its batches. Queries take no slots of the ring, so they
//! continue while an effect holds the ring up.

use std::any::Any;
use std::sync::Mutex;

use disruptor_journal::Sequence;

use crate::base::sync::lock;

/// A query, which takes the state and the last sequence that the state includes.
pub(crate) type Query = Box<dyn FnOnce(&dyn Any, Sequence) + Send>;

type Parked = Option<(Box<dyn Any + Send>, Sequence)>;

/// Where a worker parks its state between two batches, and where queries wait for that state.
#[derive(Default)]
pub(crate) struct Desk {
    /// Locked while queries run. A worker that fails keeps its state, so no query sees half a call.
    parked: Mutex<Parked>,
    queries: Mutex<Vec<Query>>,
}

impl Desk {
    /// Queues a query. It runs when the worker parks its state, or when someone calls `run_if_parked`.
    pub(crate) fn push(&self, query: Query) {
        lock(&self.queries).push(query);
    }

    /// Runs the queued queries if the state is parked. Otherwise the worker runs them itself, after its
    /// batch.
    pub(crate) fn run_if_parked(&self) {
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

    /// Returns the state that the worker has left here with `park`, once the running queries have finished.
    /// Returns `None` if there is no state, as after `close`.
    pub(crate) fn unpark(&self) -> Option<Box<dyn Any + Send>> {
        lock(&self.parked).take().map(|(state, _)| state)
    }

    fn run(&self, parked: &Parked) {
        let Some((state, sequence)) = parked else { return };
        let queries = std::mem::take(&mut *lock(&self.queries));
        for query in queries {
            query(&**state, *sequence);
        }
    }

    /// Fails the queued queries, and drops the state that the worker has left in `parked`. If a query is
    /// still reading the state, the state isn't dropped.
    pub(crate) fn close(&self) {
        let queries = std::mem::take(&mut *lock(&self.queries));
        // A running query holds the lock. Don't wait for that query.
        let state = self.parked.try_lock().ok().and_then(|mut parked| parked.take());
        // Both locks are released by now. A query that is dropped without having run fails for its caller.
        drop(queries);
        drop(state);
    }
}
