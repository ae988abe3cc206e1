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
use crate::raft::formats::types::{ReplicaId, next_index};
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

    /// Restarts the timer if the end of the log's files has moved, which means that the log was written.
    fn restart_if_written(&mut self, wal_end: Sequence) {
        if wal_end != self.wal_end {
            *self = Self::start(wal_end);
        }
    }

    fn is_quiet(&self) -> bool {
        self.started_at.elapsed() >= QUIET_TIME
    }
}

/// Whether the log's entries take too much memory. `memory` is the reservation for them.
fn takes_too_much_memory(memory: &Reservation) -> bool {
    let account = memory.account();
    if memory.bytes() as u64 > MAX_LAG_BYTES {
        return true;
    }
    // Even a small log is too large while replication as a whole exceeds its share of the memory.
    account.used(Use::Replication) > account.share(Use::Replication)
}

impl Replica {
    /// Compacts the log while it is busy, and suspends it while it is quiet. Runs for as long as the replica
    /// does.
    pub(crate) async fn keep_log_short(self: Arc<Self>, site: Arc<Site>, mut memory: Reservation) {
        // A replica that takes a new id begins a new log, and leaves the old one on the disk. This function
        // doesn't check for old logs, but assumes that there are some until it has removed them once.
        let mut has_old_logs = true;
        loop {
            self.compact_until_quiet(&mut memory).await;
            // Keep the old logs until the replica is a voter again, because a recovery may need their events.
            let removes_old_logs = has_old_logs && self.members().is_voter(self.id);
            self.suspend(Arc::clone(&site), removes_old_logs).await;
            if removes_old_logs {
                has_old_logs = false;
            }
            self.machine.log.resize_reservation(&mut memory);
            // Sleep until the log is used again.
            self.machine.log.activity().upkeep.notified().await;
        }
    }

    /// Repeatedly stores a checkpoint, and purges old entries from the log. Returns once all applied entries
    /// are purged, and the log hasn't been written for a while. `memory` accounts for the log's entries.
    async fn compact_until_quiet(&self, memory: &mut Reservation) {
        let machine = &self.machine;
        let mut checkpoint_timer =
            CheckpointTimer { started_at: Instant::now(), total_bytes: machine.log.state().total_bytes };
        // The 0 is a placeholder for the log's end, which the first `restart_if_written` fills in.
        let mut quiet_timer = QuietTimer::start(0);
        let mut last_purgeable = machine.state().checkpointed;
        loop {
            // Sleep until the next multiple of the interval, so that the node's groups share a wake-up.
            sleep_until(self.turns.next_turn_at(TURN_INTERVAL)).await;
            let (total_bytes, wal_end) = {
                let log = machine.log.state();
                (log.total_bytes, log.end)
            };
            quiet_timer.restart_if_written(wal_end);

            // The stored checkpoint ends at the entry `last_checkpointed`. A new checkpoint would end at
            // `last_settled`, which is usually the last applied entry.
            let (last_settled, last_checkpointed) = {
                let state = machine.state();
                (state.applied_for_checkpoint().last, state.checkpointed)
            };
            if checkpoint_timer.is_due(total_bytes) {
                checkpoint_timer = CheckpointTimer::start(total_bytes);
                // Purge only up to the old checkpoint, and not up to the one that is stored below. This
                // replica may become the leader, and can then still send entries to followers that lag a
                // little, instead of a snapshot.
                last_purgeable = last_checkpointed;
                if last_settled != last_checkpointed {
                    self.store_checkpoint().await;
                }
            }

            machine.log.resize_reservation(memory);
            let is_log_too_large = takes_too_much_memory(memory);
            self.purge(next_index(last_purgeable), is_log_too_large).await;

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
            // Ignore an error. It leaves the log closed, which the next write reports.
            let _ = machine.log.wal().suspend();
        };
        self.machine.unblock(suspend).await;
    }

    /// Stores a checkpoint. If that fails, it logs the error and tries to make room on the disk.
    async fn store_checkpoint(&self) {
        let Err(error) = self.machine.unblock(Shared::store_checkpoint).await else { return };
        // Nothing is lost: the log keeps its entries, and `compact_until_quiet` tries again later.
        let node = &self.endpoint.settings.node;
        tracing::warn!(node, group = self.key.name, %error, "cannot store a checkpoint");
        // The disk may be full, so let retention remove events. A follower normally learns from a log entry
        // which events it may remove. But a full disk may have no room for that entry, so ask the leader.
        self.release_what_leader_has_removed().await;
    }

    /// On a follower, asks the leader for the sequence of its oldest event, and lets the follower's retention
    /// remove all events before that sequence. Does nothing if no leader answers.
    async fn release_what_leader_has_removed(&self) {
        let Ok(leader) = self.leader() else { return };
        let ask_for_first = async {
            self.connect_for_copy(leader.member.disk, self.history())
                .await?
                .first_sequence(&self.machine)
                .await
        };
        if let Ok(first) = Box::pin(ask_for_first).await {
            tracing::debug!(group = self.key.name, first, "retention may remove what the leader has removed");
            self.machine.unblock(move |machine| machine.stream.release_before(first)).await;
        }
    }

    /// Removes the entries below the index `end` from Raft's log. Unless `is_log_too_large`, a leader keeps
    /// the entries that its current followers still lack.
    async fn purge(&self, mut end: u64, is_log_too_large: bool) {
        if !is_log_too_large && let Some(first_lacking) = self.first_index_that_followers_lack() {
            end = end.min(first_lacking);
        }
        let first_unpurged = next_index(self.machine.log.state().purged);
        if end <= first_unpurged {
            return;
        }
        tracing::debug!(group = self.key.name, end, is_large = is_log_too_large, "purging the log");
        // openraft purges only what its last snapshot covers, so ask for a snapshot first. If the snapshot
        // isn't ready in time, the next call repeats the purge.
        //
        // Ignore errors: they mean that openraft has stopped, and then the replica stops too.
        let _ = self.raft.trigger().snapshot().await;
        let last_to_purge = end - 1;
        let _ = self.raft.trigger().purge_log(last_to_purge).await;
    }

    /// Returns the index of the first entry that some follower may lack. Only the followers that are in
    /// contact with this leader (`is_present`) count. Returns `None` if no follower is in contact, or if this
    /// replica doesn't lead.
    fn first_index_that_followers_lack(&self) -> Option<u64> {
        let is_present =
            |id: &ReplicaId| self.watchers.borrow().get(id).is_some_and(|watcher| watcher.is_present());
        let present_followers = self.known_log_ends().into_iter().filter(|(id, _)| is_present(id));
        present_followers.map(|(_, first_lacking)| first_lacking).min()
    }
}
