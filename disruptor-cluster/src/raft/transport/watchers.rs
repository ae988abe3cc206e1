//! The followers of a leader. Each keeps a call open to it, so the leader notices when one is gone.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;

use crate::raft::formats::message::Report;
use crate::raft::formats::types::{Member, ReplicaId};

/// A follower counts as present for this long after a call, because its next one may be on the way.
const WATCH_GAP: Duration = Duration::from_millis(100);

/// A follower, as its leader knows it.
#[derive(Clone, Debug)]
pub(crate) struct Watcher {
    pub(crate) member: Member,
    pub(crate) report: Report,
    /// A random number that tells its latest call from its other ones.
    pub(crate) call_id: u64,
    /// When that call ended, or `None` while it is open.
    pub(crate) call_ended_at: Option<Instant>,
}

impl Watcher {
    /// Whether the follower has a call open, or had one within the last `WATCH_GAP`.
    pub(crate) fn is_present(&self) -> bool {
        self.call_ended_at.is_none_or(|ended_at| ended_at.elapsed() < WATCH_GAP)
    }
}

pub(crate) type Watchers = watch::Sender<BTreeMap<ReplicaId, Watcher>>;
