//! Keeps a group's log short: it stores checkpoints, purges what they cover, and suspends a quiet log.
//!
//! Only a checkpoint makes an entry durable in the stream's files, so a purge never passes one. It stays one
//! more checkpoint behind, so that the followers of the next leader need no snapshot. A leader also keeps
//! what a present follower lacks, unless that takes too much memory.

use std::sync::Arc;
use std::time::Duration;

use disruptor_engine::memory::{Reservation, Use};
use tokio::time::{Instant, sleep_until};

use super::replica::Replica;
use crate::raft::formats::types::next_index;
use crate::raft::storage::machine::Shared;
use crate::raft::storage::replica_directory::ReplicaDirectory;

const TURN_INTERVAL: Duration = Duration::from_millis(100);

/// A checkpoint is due after this time, or this many bytes of entries.
const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(1);
const CHECKPOINT_BYTES: u64 = 8 << 20;

/// Up to this size, a leader keeps the entries that a follower lacks. Beyond it, that follower gets a
/// snapshot.
const MAX_LAG_BYTES: usize = 64 << 20;

/// A log is suspended once it has had no entry for this long.
const QUIET_TIME: Duration = Duration::from_secs(3);

impl Replica {
    /// `memory` accounts for the log's entries.
    pub(crate) async fn keep_log_short(
        self: Arc<Self>,
        replica_directory: Arc<ReplicaDirectory>,
        mut memory: Reservation,
    ) {
        let id = self.id;
        let mut replica_directory = Some(replica_directory);
        loop {
            self.compact_until_quiet(&mut memory).await;
            // A recovery may need the events in the logs of former ids, until the replica votes again.
            let directory_to_clean = replica_directory.take_if(|_| self.members().is_voter(id));
            let suspend = move |machine: &Shared| {
                directory_to_clean.inspect(|replica_directory| replica_directory.remove_old_logs(id));
                // An error leaves the log closed, which the next write reports.
                let _ = machine.log.wal().suspend();
            };
            self.machine.unblock(suspend).await;
            self.machine.log.resize_reservation(&mut memory);
            self.machine.log.activity().upkeep.notified().await;
        }
    }

    /// Returns once all applied entries are purged, and the log hasn't been written for a while.
    async fn compact_until_quiet(&self, memory: &mut Reservation) {
        let machine = &self.machine;
        let log = &self.machine.log;
        let mut checkpoint_at = Instant::now();
        let mut checkpoint_bytes = log.state().total_bytes;
        let mut written_at = Instant::now();
        let mut written_end = 0;
        let mut purgeable = machine.state().checkpointed;
        loop {
            sleep_until(self.turns.next_turn_at(TURN_INTERVAL)).await;
            let end = log.state().end;
            if end != written_end {
                written_at = Instant::now();
                written_end = end;
            }
            let bytes = log.state().total_bytes;
            let settled = machine.state().applied_for_checkpoint().last;
            if checkpoint_at.elapsed() >= CHECKPOINT_INTERVAL || bytes - checkpoint_bytes >= CHECKPOINT_BYTES
            {
                checkpoint_at = Instant::now();
                checkpoint_bytes = bytes;
                purgeable = machine.state().checkpointed;
                if settled != purgeable {
                    self.store_checkpoint().await;
                }
            }
            log.resize_reservation(memory);
            self.purge(next_index(purgeable), memory).await;
            if log.state().purged == settled && written_at.elapsed() >= QUIET_TIME {
                return;
            }
        }
    }

    /// After a failure, the log keeps its entries, and a later turn tries again.
    async fn store_checkpoint(&self) {
        let Err(error) = self.machine.unblock(Shared::store_checkpoint).await else { return };
        tracing::warn!(node = self.endpoint.settings.node, group = self.key.name, %error, "cannot store a checkpoint");
        // A follower learns from an entry which events it may remove. A full disk may have no room for that.
        if let Ok(first) =
            Box::pin(async { self.connect_to_leader().await?.first_sequence(&self.machine).await }).await
        {
            self.machine.unblock(move |machine| machine.stream.release_before(first)).await;
        }
    }

    /// Removes the entries below the index `end`, except those that a present follower lacks.
    async fn purge(&self, mut end: u64, memory: &Reservation) {
        let account = memory.account();
        if memory.bytes() <= MAX_LAG_BYTES
            && account.used(Use::Replication) <= account.share(Use::Replication)
        {
            for (id, follower_end) in self.known_log_ends() {
                if self.watchers.borrow().get(&id).is_some_and(|it| it.is_present()) {
                    end = end.min(follower_end);
                }
            }
        }
        if end > next_index(self.machine.log.state().purged) {
            // openraft purges only what its last snapshot covers. If that isn't ready, the next turn purges.
            let _ = self.raft.trigger().snapshot().await;
            let _ = self.raft.trigger().purge_log(end - 1).await;
        }
    }
}
