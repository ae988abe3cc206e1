//! What the feeder and the stages send to the thread that writes snapshots.

use std::time::Duration;

use disruptor_engine::Receipt;

use crate::base::identity::Identity;
use crate::channels::{Inboxes, Outboxes};
use crate::sessions::Sessions;
use crate::stored::cursor::Cursor;
use crate::stored::hashes::Digest;
use crate::stored::outputs::Produced;
use crate::stored::replies::Replies;

/// Encodes a frozen copy of a state.
pub(crate) type Frozen = Box<dyn FnOnce() -> Result<Vec<u8>, String> + Send>;

/// A worker's copy of its state.
pub(crate) struct FrozenState {
    /// The index in [`Ports::workers`](super::ports::Ports::workers).
    pub(crate) worker: usize,
    pub(crate) encode: Frozen,
    /// How long the copy took.
    pub(crate) pause: Duration,
}

/// A message to the thread that writes snapshots. Only one snapshot is in progress at a time.
pub(crate) enum Part {
    /// A snapshot starts. If `is_logged`, the other replicas take a snapshot at the same sequence.
    Begin { cursor: Cursor, inherited: Identity, inboxes: Inboxes, is_logged: bool },
    /// If the snapshot [is replayed](super::ports::Ports::is_snapshot_by_replay), it only checks
    /// that the worker allows that.
    State(FrozenState),
    /// The effect with this index in the ports' effects has seen every call before the snapshot.
    Effect { effect: usize, has_unfinished_batch: bool },
    /// The collector's state, and the receipt of the last output before the snapshot.
    Collector(CollectorPart),
    /// The run is over, or has become a side run, so the thread that receives the parts exits.
    StopThread,
}

/// What the collector adds to a snapshot.
pub(crate) struct CollectorPart {
    pub(crate) replies: Replies,
    pub(crate) encode_clients: Frozen,
    pub(crate) sessions: Box<Sessions>,
    pub(crate) outboxes: Outboxes,
    pub(crate) produced: Produced,
    pub(crate) receipt: Option<Receipt>,
    pub(crate) digest: Digest,
}
