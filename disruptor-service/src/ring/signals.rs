//! What all runs of a service share with their stages.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};

use super::lease::Lease;
use crate::base::relaxed::{Flag, Number};
use crate::base::sync::{ThreadWaker, lock};
use crate::handler::isolation::{Guard, Isolation};

/// The values that exist once for each service, rather than once for each run.
#[derive(Debug, Default)]
pub(crate) struct Signals {
    /// Wakes the supervisor.
    pub(crate) supervisor: ThreadWaker,
    pub(crate) leads: Flag,
    /// Set if another replica can take over without this one's knowledge.
    lease: Mutex<Option<Arc<Lease>>>,
    /// True once the server accepts no more connections, so that no session may expire.
    pub(crate) are_grace_periods_paused: Flag,
    /// True while a server is about to start the service for the first time.
    pub(crate) is_about_to_start: Flag,
    /// The average size of the recent replies plus one, or 0 before the first reply.
    reply_bytes: Number,
    /// The fingerprint that each worker's initial state had in the first run, by the stage and the worker.
    pub(crate) initial_states: Mutex<HashMap<(usize, usize), u64>>,
    pub(crate) isolation: Mutex<Option<Arc<dyn Isolation>>>,
}

/// The average size of the replies covers about this many calls, or the last batch if that is larger.
const AVERAGED_REPLIES: usize = 16;

impl Signals {
    /// Returns the likely size of the next encoded replies, or `None` before the first reply.
    #[inline]
    pub(crate) fn expected_reply_bytes(&self) -> Option<usize> {
        usize::try_from(self.reply_bytes.get() - 1).ok()
    }

    /// Records the total size of a batch's replies. The estimate rises at once, and falls gradually.
    #[inline]
    pub(crate) fn note_replies(&self, count: usize, bytes: usize) {
        let Some(of_batch) = bytes.checked_div(count) else { return };
        let earlier = self.expected_reply_bytes();
        let faded = earlier.unwrap_or(0) * AVERAGED_REPLIES / (AVERAGED_REPLIES + count);
        let expected = of_batch.max(faded);
        if earlier != Some(expected) {
            self.reply_bytes.set(expected as i64 + 1);
        }
    }

    pub(crate) fn lease(&self) -> Option<Arc<Lease>> {
        lock(&self.lease).clone()
    }

    /// Sets the lease that the effects of later runs need.
    pub(crate) fn set_lease(&self, lease: Option<Arc<Lease>>) {
        *lock(&self.lease) = lease;
    }

    /// Returns the guard through which a stage runs the user's code.
    ///
    /// `stage` is empty for code that belongs to no single stage, such as decoding the inputs.
    pub(crate) fn guard(&self, stage: &str) -> Guard {
        Guard::new(lock(&self.isolation).clone(), stage)
    }

    pub(crate) fn with_isolation<T>(&self, call: impl FnOnce(&dyn Isolation) -> T) -> Option<T> {
        let isolation = lock(&self.isolation).clone();
        isolation.map(|isolation| call(&*isolation))
    }
}
