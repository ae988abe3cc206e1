//! Decides which messages an agent or worker gets.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};

use disruptor_journal::BoxError;
use disruptor_runtime::Sequence;

use super::MessageType;
use super::settings::{Settings, Share};

/// The messages of one agent or worker.
pub(super) struct Route<M: MessageType> {
    settings: Arc<Settings<M>>,
    worker_index: u64,
    worker_count: u64,
    /// For [`Share::ByLoad`]: the sequences that this worker has claimed, in order. After a failure, the
    /// worker sees these messages again. `first_unclaimed` says only that some worker has them, and this list
    /// says which are its own.
    own_claims: Vec<Sequence>,
    first_unclaimed: Arc<FirstUnclaimed>,
}

/// The first sequence that none of an agent's workers has claimed yet. The workers share this counter.
#[derive(Debug, Default)]
pub(super) struct FirstUnclaimed(AtomicI64);

impl FirstUnclaimed {
    pub(super) fn from(first: Sequence) -> Self {
        Self(first.into())
    }

    /// Claims a message for the calling worker. Returns false if it is already claimed. Every worker sees all
    /// messages in order, so the worker that moves this counter past a message owns that message.
    fn try_claim(&self, sequence: Sequence) -> bool {
        // Relaxed: the message itself is passed through the ring or the stream.
        // The old value from `fetch_max` shows whether another worker has been faster since the load.
        self.0.load(Ordering::Relaxed) <= sequence
            && self.0.fetch_max(sequence + 1, Ordering::Relaxed) <= sequence
    }
}

impl<M: MessageType> Route<M> {
    pub(super) fn new(
        settings: Arc<Settings<M>>,
        worker_index: usize,
        worker_count: usize,
        first_unclaimed: Arc<FirstUnclaimed>,
    ) -> Self {
        let (worker_index, worker_count) = (worker_index as u64, worker_count as u64);
        Self { settings, worker_index, worker_count, own_claims: Vec::new(), first_unclaimed }
    }

    /// Rejects stateful agents that share messages by load, because a replay could send a message to a
    /// different worker.
    pub(super) fn refuse_state_if_by_load(&self) -> Result<(), BoxError> {
        if self.settings.share.is_by_load() {
            return Err("an agent with state needs `workers_by_key` instead of `workers_by_load`".into());
        }
        Ok(())
    }

    /// Whether the agent has no other worker.
    pub(super) fn is_alone(&self) -> bool {
        self.worker_count == 1
    }

    /// Whether this worker takes every message: it is the only worker, and the agent has no filter.
    pub(super) fn takes_all(&self) -> bool {
        self.is_alone() && self.settings.accepts.is_none()
    }

    /// Whether a message is for this worker. With [`Share::ByLoad`], this call also claims the message.
    #[inline]
    pub(super) fn takes(&mut self, sequence: Sequence, message: &M) -> bool {
        if let Some(accepts) = &self.settings.accepts
            && !accepts(message)
        {
            return false;
        }
        self.worker_count == 1 || self.takes_share(sequence, message)
    }

    /// Whether a message belongs to this worker rather than to another worker of the agent.
    fn takes_share(&mut self, sequence: Sequence, message: &M) -> bool {
        let number = match &self.settings.share {
            Share::InTurns => sequence as u64,
            Share::ByKey(key) => spread(key(message)),
            Share::ByLoad => return self.takes_by_load(sequence),
        };
        number % self.worker_count == self.worker_index
    }

    /// Claims a message for this worker, if no worker has it yet. Returns whether this worker owns it.
    fn takes_by_load(&mut self, sequence: Sequence) -> bool {
        if self.first_unclaimed.try_claim(sequence) {
            self.own_claims.push(sequence);
            return true;
        }
        // The message is already claimed, but perhaps by this worker, which sees it again after a failure.
        self.own_claims.binary_search(&sequence).is_ok()
    }

    /// Forgets which messages this worker has claimed. Call this once none of them can be redelivered, as at
    /// the end of an in-memory agent's batch.
    pub(super) fn forget_claims(&mut self) {
        self.own_claims.clear();
    }

    /// Forgets that this worker has claimed the messages before `position`, the stored position, because they
    /// won't be redelivered. Later claims must stay: this worker may have to retry those messages, and no
    /// other worker will take them.
    pub(super) fn forget_claims_before(&mut self, position: Sequence) {
        self.own_claims.retain(|sequence| *sequence >= position);
    }
}

/// Hashes a key with the last steps of SplitMix64, so that keys that differ in only a few bits are spread
/// evenly. The hash must never change, because it decides which worker's saved state has a key.
fn spread(key: u64) -> u64 {
    let key = (key ^ (key >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let key = (key ^ (key >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    key ^ (key >> 31)
}
