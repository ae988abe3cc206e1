//! Counts the answers to queries against the memory budget, as soon as their size is known.
//!
//! Only running a query shows how large its answer is. So queries run in rounds: a round turns each answer
//! into JSON before it computes the next, and ends once it is large. If the budget has no room for an answer,
//! the answer is dropped. Queries change nothing, so the caller waits for the memory and asks again.

use std::sync::atomic::{AtomicBool, Ordering};

use disruptor_engine::memory::{Account, Reservation, Use};
use tokio::sync::{Semaphore, SemaphorePermit};

use super::reply::{Replied, RequestError};

/// The reservations of a connection and of its queries cover this much for a round, and for each answer.
const FREE_ROUND_BYTES: usize = 7 << 10;
const FREE_ANSWER_BYTES: usize = 1 << 10;

const MAX_ROUND_BYTES: usize = 256 << 10;

/// Reservations grow in steps of this size, so that most answers don't take the budget's lock.
const STEP_BYTES: usize = 32 << 10;

/// How many results of one query the workers of a shard may hold that aren't measured yet.
const MAX_UNMEASURED: usize = 32;

/// Who pays for the answers of a round.
#[derive(Clone, Copy)]
pub(crate) struct Payer<'a> {
    pub(crate) account: &'a Account,
    /// True if the caller holds the memory for the first answer, which is then never dropped.
    pub(crate) has_reserved: bool,
}

/// The answers to the first queries of a batch.
pub(crate) struct Answers {
    pub(crate) list: Vec<Result<Replied, RequestError>>,
    pub(crate) memory: Reservation,
    /// The size of the answer that was dropped. It isn't 0 if `list` is empty.
    pub(crate) lacking_bytes: usize,
    bytes: usize,
    has_reserved: bool,
}

impl Answers {
    pub(super) fn new(Payer { account, has_reserved }: Payer<'_>) -> Self {
        let memory = account.empty(Use::Requests);
        Self { list: Vec::new(), memory, lacking_bytes: 0, bytes: 0, has_reserved }
    }

    /// Takes answers until the round is over.
    pub(super) fn fill(mut self, answers: impl Iterator<Item = Result<Replied, RequestError>>) -> Self {
        self.list.reserve(answers.size_hint().0);
        for answer in answers {
            let bytes = answer.as_ref().map_or(0, |replied| replied.text.len());
            if !self.reserve(bytes) {
                self.lacking_bytes = bytes;
                break;
            }
            self.list.push(answer);
            self.bytes += bytes;
            if self.bytes >= MAX_ROUND_BYTES {
                break;
            }
        }
        self
    }

    #[inline]
    fn reserve(&mut self, answer_bytes: usize) -> bool {
        let free = FREE_ROUND_BYTES + FREE_ANSWER_BYTES * (self.list.len() + 1);
        let needed = (self.bytes + answer_bytes).saturating_sub(free).next_multiple_of(STEP_BYTES);
        if self.has_reserved && self.list.is_empty() {
            self.memory.resize(needed);
        }
        self.memory.try_resize(needed)
    }
}

/// Limits the rounds of a query on a shard. Its workers' results can be measured only once all have run.
pub(super) struct Turns {
    permits: Semaphore,
    /// While this is set, one query runs at a time.
    expects_large: AtomicBool,
}

impl Turns {
    pub(super) fn new() -> Self {
        Self { permits: Semaphore::new(MAX_UNMEASURED), expects_large: AtomicBool::new(true) }
    }

    /// Waits until some of the `wanted` queries may run, and returns how many.
    pub(super) async fn take(&self, wanted: usize) -> (usize, SemaphorePermit<'_>) {
        // Relaxed: the flag guards no other data.
        let expects_large = self.expects_large.load(Ordering::Relaxed);
        let count = if expects_large { 1 } else { wanted.min(MAX_UNMEASURED) };
        let permits = if expects_large { MAX_UNMEASURED } else { count };
        (count, self.permits.acquire_many(permits as u32).await.expect("it is never closed"))
    }

    pub(super) fn note(&self, answers: &Answers) {
        let is_large = answers.bytes + answers.lacking_bytes >= MAX_ROUND_BYTES;
        // Relaxed: the flag guards no other data.
        self.expects_large.store(is_large, Ordering::Relaxed);
    }
}
