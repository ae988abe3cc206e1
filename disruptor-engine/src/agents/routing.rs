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
    /// The index of this worker, and the total number of workers.
    index: u64,
    count: u64,
    /// For [`Share::ByLoad`]: the sequences that this worker has claimed, in order. After a failure, the
    /// worker sees these messages again. `taken` says only that some worker has them, and this list says
    /// which are its own.
    own: Vec<Sequence>,
    taken: Arc<Taken>,
}

/// The first sequence that none of an agent's workers has taken yet. The workers share this counter.
#[derive(Debug, Default)]
pub(super) struct Taken(AtomicI64);

impl Taken {
    pub(super) fn from(first: Sequence) -> Self {
        Self(first.into())
    }

    /// Takes a message for the calling worker. Returns false if it is already taken.
    ///
    /// The counter is the first sequence that isn't taken. Every worker sees all messages in order, so the
    /// worker that moves the counter past a message owns that message.
    fn take(&self, sequence: Sequence) -> bool {
        // Relaxed: the message itself is passed through the ring or the stream.
        let is_taken = self.0.load(Ordering::Relaxed) > sequence;
        if is_taken {
            return false;
        }
        // Relaxed: as above. The old value shows whether another worker has been faster since the load.
        let first_untaken = self.0.fetch_max(sequence + 1, Ordering::Relaxed);
        first_untaken <= sequence
    }
}

impl<M: MessageType> Route<M> {
    pub(super) fn new(settings: Arc<Settings<M>>, index: usize, count: usize, taken: Arc<Taken>) -> Self {
        Self { settings, index: index as u64, count: count as u64, own: Vec::new(), taken }
    }

    /// Rejects stateful agents that share messages by load, because a replay could send a message to a
    /// different worker.
    pub(super) fn check(&self, has_state: bool) -> Result<(), BoxError> {
        if has_state && self.settings.share.is_by_load() {
            return Err("an agent with state needs `workers_by_key` instead of `workers_by_load`".into());
        }
        Ok(())
    }

    /// Whether the agent has no other worker.
    pub(super) fn is_alone(&self) -> bool {
        self.count == 1
    }

    /// Whether this worker takes every message: it is the only worker, and the agent has no filter.
    pub(super) fn takes_all(&self) -> bool {
        self.count == 1 && self.settings.accepts.is_none()
    }

    /// Whether a message is for this worker. With [`Share::ByLoad`], this call also claims the message.
    #[inline]
    pub(super) fn takes(&mut self, sequence: Sequence, message: &M) -> bool {
        if let Some(accepts) = &self.settings.accepts
            && !accepts(message)
        {
            return false;
        }
        self.count == 1 || self.takes_share(sequence, message)
    }

    /// Whether a message belongs to this worker rather than to another worker of the agent.
    fn takes_share(&mut self, sequence: Sequence, message: &M) -> bool {
        let number = match &self.settings.share {
            Share::InTurns => sequence as u64,
            Share::ByKey(key) => spread(key(message)),
            Share::ByLoad => return self.takes_by_load(sequence),
        };
        number % self.count == self.index
    }

    /// Claims a message, unless a worker has done so. Returns whether it is this worker's.
    fn takes_by_load(&mut self, sequence: Sequence) -> bool {
        if self.taken.take(sequence) {
            self.own.push(sequence);
            return true;
        }
        // The message is already taken, but perhaps by this worker, which sees it again after a failure.
        self.own.binary_search(&sequence).is_ok()
    }

    /// Forgets which messages this worker has claimed. Call this once none of them can be redelivered, as at
    /// the end of an in-memory agent's batch.
    pub(super) fn settle(&mut self) {
        self.own.clear();
    }

    /// Forgets this worker's claims below `position`, the stored position, because those messages won't be
    /// redelivered. Later claims stay in `own`: their messages may be retried, and no other worker will take
    /// them.
    pub(super) fn settle_before(&mut self, position: Sequence) {
        self.own.retain(|sequence| *sequence >= position);
    }
}

/// Hashes a key with the last steps of SplitMix64, so that keys that differ in only a few bits are spread
/// evenly. The hash must never change, because it decides which worker's saved state has a key.
fn spread(key: u64) -> u64 {
    let key = (key ^ (key >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let key = (key ^ (key >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    key ^ (key >> 31)
}
