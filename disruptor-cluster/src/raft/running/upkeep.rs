//! Keeps a group's log short: it stores checkpoints, purges what they cover, and suspends a quiet log.
//!
//! Only a checkpoint makes an entry durable in the stream's files, so a purge never passes one. It stays one
//! more checkpoint behind, so that the followers of the next leader need no snapshot. A leader also keeps
//! what a present follower lacks, unless that takes too much memory.
//!
//! The retention of events isn't decided here. The leader's stream saves it as a note, which is an entry like
//! any other. Only a follower whose disk is too full for a checkpoint asks the leader where its events begin.
//!
//! The *log* is Raft's log of entries. A *checkpoint* syncs the stream's files, and records the last entry
//! that they include. To *purge* is to remove old entries from the log.

use std::sync::Arc;
use std::time::Duration;

use disruptor_engine::Sequence;
use disruptor_engine::memory::{Reservation, Use};
use tokio::time::{Instant, sleep_until};

use super::replica::Replica;
use crate::raft::formats::types::next_index;
use crate::raft::storage::machine::Shared;
use crate::raft::storage::site::Site;

const TURN_INTERVAL: Duration = Duration::from_millis(100);

/// A checkpoint is due after this time, or this many bytes of entries.
const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(1);
const CHECKPOINT_BYTES: u64 = 8 << 20;

/// Up to this size, a leader keeps the entries that a follower lacks. Beyond it, that follower gets a
/// snapshot.
const MAX_LAG_BYTES: u64 = 64 << 20;

/// A log is suspended once it has had no entry for this long.
const QUIET_TIME: Duration = Duration::from_secs(3);

/// Measures the time and the log's growth until the next checkpoint is due.
struct CheckpointTimer {
    started_at: Instant,
    /// The size of all entries that had been appended by then.
    total_bytes: u64,
}

impl CheckpointTimer {
    fn start(total_bytes: u64) -> Self {
        Self { started_at: Instant::now(), total_bytes }
    }

    fn is_due(&self, total_bytes: u64) -> bool {
        self.started_at.elapsed() >= CHECKPOINT_INTERVAL || total_bytes - self.total_bytes >= CHECKPOINT_BYTES
    }
}

/// Measures for how long nothing has been written to the log.
struct QuietTimer {
    started_at: Instant,
    /// The end of the log's files since then.
    wal_end: Sequence,
}

impl QuietTimer {
    fn start(wal_end: Sequence) -> Self {
        Self { started_at: Instant::now(), wal_end }
    }

    fn restart_if_written(&mut self, wal_end: Sequence) {
        if wal_end != self.wal_end {
            *self = Self::start(wal_end);
        }
    }

    fn is_quiet(&self) -> bool {
        self.started_at.elapsed() >= QUIET_TIME
    }
}

/// Whether the log's entries, for which `memory` is reserved, take too much of it: by themselves, or because
/// replication exceeds its share of the account.
fn takes_too_much(memory: &Reservation) -> bool {
    let account = memory.account();
    memory.bytes() as u64 > MAX_LAG_BYTES || account.used(Use::Replication) > account.share(Use::Replication)
}

impl Replica {
    /// Compacts the log while it is busy, and suspends it while it is quiet. Runs for as long as the replica
    /// does.
    pub(crate) async fn keep_up(self: Arc<Self>, site: Arc<Site>, mut memory: Reservation) {
        // A replica that takes a new id begins a new log, and leaves the old one on the disk. Assume that
        // there are such logs until they have been removed once.
        let mut has_old_logs = true;
        loop {
            self.compact_until_quiet(&mut memory).await;
            // Until the replica votes again, a recovery may need the events in its former logs.
            let removes_old_logs = has_old_logs && self.members().is_voter(self.id);
            self.suspend(Arc::clone(&site), removes_old_logs).await;
            if removes_old_logs {
                has_old_logs = false;
            }
            // Resize the reservation to the entries that are still in memory, and sleep until the log is used
            // again.
            self.machine.log.charge(&mut memory);
            self.machine.log.activity().upkeep.notified().await;
        }
    }

    /// Stores checkpoints and purges, until all applied entries are purged, and no new one has come for a
    /// while. Meanwhile, it keeps `memory` as large as the log's entries.
    async fn compact_until_quiet(&self, memory: &mut Reservation) {
        let machine = &self.machine;
        let mut checkpoint_timer =
            CheckpointTimer { started_at: Instant::now(), total_bytes: machine.log.state().total_bytes };
        let mut quiet_timer = QuietTimer::start(0);
        let mut last_purgeable = machine.state().checkpointed;
        loop {
            // Sleep until the next multiple of the interval, so that the node's groups share a wake-up.
            sleep_until(self.turns.next(TURN_INTERVAL)).await;
            let (total_bytes, wal_end) = {
                let log = machine.log.state();
                (log.total_bytes, log.end)
            };
            quiet_timer.restart_if_written(wal_end);

            // A new checkpoint would cover the entries up to `last_settled`. That is the last applied entry,
            // unless a value that spans several entries has arrived only in part.
            let (last_settled, last_checkpointed) = {
                let state = machine.state();
                (state.settled().last, state.checkpointed)
            };
            if checkpoint_timer.is_due(total_bytes) {
                checkpoint_timer = CheckpointTimer::start(total_bytes);
                // Purge only up to the previous checkpoint. If this replica becomes the leader, it then still
                // has entries for followers that lag a little, so they need no snapshot.
                last_purgeable = last_checkpointed;
                if last_settled != last_checkpointed {
                    self.store_checkpoint().await;
                }
            }

            machine.log.charge(memory);
            let is_large = takes_too_much(memory);
            self.purge(next_index(last_purgeable), is_large).await;

            let is_all_purged = machine.log.state().purged == last_settled;
            if is_all_purged && quiet_timer.is_quiet() {
                return;
            }
        }
    }

    /// Frees the log's thread, buffers and open files until its next write. With `removes_old_logs`, it also
    /// deletes the logs that the replica wrote under its former ids.
    async fn suspend(&self, site: Arc<Site>, removes_old_logs: bool) {
        tracing::debug!(group = self.key.name, removes_old_logs, "suspending the quiet log");
        let id = self.id;
        let suspend = move |machine: &Shared| {
            if removes_old_logs {
                site.remove_old_logs(id);
            }
            // After a failure, the next write reports that the log is closed.
            let _ = machine.log.wal().suspend();
        };
        self.machine.unblock(suspend).await;
    }

    /// Stores a checkpoint. If that fails, it logs the error and tries to make room on the disk.
    async fn store_checkpoint(&self) {
        let Err(error) = self.machine.unblock(Shared::checkpoint).await else { return };
        // The log keeps the entries, and a later turn tries again.
        let node = &self.endpoint.settings.node;
        tracing::warn!(node, group = self.key.name, %error, "cannot store a checkpoint");
        // The disk may be full. A follower can then be unable to store the entry that would let its retention
        // remove events. So ask the leader directly which events may go.
        self.release_what_leader_has_removed().await;
    }

    /// On a follower, asks the leader for its oldest event, and lets retention remove the earlier ones. Does
    /// nothing if no leader answers.
    async fn release_what_leader_has_removed(&self) {
        let Ok(leader) = self.leader() else { return };
        // `origin` connects to the leader's replica. `history` is the id of the group's log, which the
        // request must name.
        let ask_for_first = async {
            self.origin(leader.member.disk, self.history()).await?.first_sequence(&self.machine).await
        };
        if let Ok(first) = Box::pin(ask_for_first).await {
            tracing::debug!(group = self.key.name, first, "retention may remove what the leader has removed");
            self.machine.unblock(move |machine| machine.stream.release_before(first)).await;
        }
    }

    /// Purges the entries below the index `end`. A leader keeps the entries that a follower still lacks, if
    /// that follower is in contact with it. It purges those too if the log takes too much memory
    /// (`is_large`).
    async fn purge(&self, mut end: u64, is_large: bool) {
        // `matched` is empty unless this replica leads.
        for (follower, first_lacking) in self.matched() {
            if !is_large && self.watchers.borrow().get(&follower).is_some_and(|it| it.is_present()) {
                end = end.min(first_lacking);
            }
        }
        if end > next_index(self.machine.log.state().purged) {
            tracing::debug!(group = self.key.name, end, is_large, "purging the log");
            // openraft purges only what its last snapshot covers, so ask for a snapshot first. If that comes
            // too late, the next turn repeats the purge. An error means that openraft has stopped, which ends
            // the replica's run anyway.
            let _ = self.raft.trigger().snapshot().await;
            let _ = self.raft.trigger().purge_log(end - 1).await;
        }
    }
}
