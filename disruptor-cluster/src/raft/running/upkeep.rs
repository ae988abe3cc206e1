//! Keeps a group's log short: it stores checkpoints, purges what they cover, and suspends a quiet log.

use std::sync::Arc;
use std::time::Duration;

use disruptor_engine::memory::{Reservation, Use};
use tokio::time::{Instant, sleep_until};

use super::replica::Replica;
use crate::raft::storage::log::next_index;
use crate::raft::storage::machine::Shared;
use crate::raft::storage::store::Site;

const TURN_INTERVAL: Duration = Duration::from_millis(100);

/// A checkpoint is due after this time, or this many bytes of entries.
const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(1);
const CHECKPOINT_BYTES: u64 = 8 << 20;

/// Up to this size, a leader keeps the entries that a follower lacks. Beyond it, that follower gets a snapshot.
const MAX_LAG_BYTES: u64 = 64 << 20;

/// A log is suspended once it has had no entry for this long.
const QUIET_TIME: Duration = Duration::from_secs(3);

impl Replica {
    /// Runs for as long as the replica does.
    pub(crate) async fn keep_up(self: Arc<Self>, site: Arc<Site>, mut memory: Reservation) {
        let (machine, mut has_old_logs) = (&self.machine, true);
        loop {
            // The times and sizes of the log at the last checkpoint, and at its last change.
            let (mut stored, mut changed) =
                ((Instant::now(), machine.log.state().total_bytes), (Instant::now(), 0));
            let mut purgeable = machine.state().checkpointed;
            loop {
                sleep_until(self.next_turn(TURN_INTERVAL)).await;
                let (bytes, end) =
                    Some(machine.log.state()).map(|log| (log.total_bytes, log.end)).unwrap_or_default();
                if end != changed.1 {
                    changed = (Instant::now(), end);
                }
                let (settled, checkpointed) =
                    Some(machine.state()).map(|it| (it.settled().last, it.checkpointed)).unwrap_or_default();
                if stored.0.elapsed() >= CHECKPOINT_INTERVAL || bytes - stored.1 >= CHECKPOINT_BYTES {
                    // The entries of one more checkpoint stay, for the followers of the next leader.
                    (purgeable, stored) = (checkpointed, (Instant::now(), bytes));
                    if settled != checkpointed {
                        self.store_checkpoint().await;
                    }
                }
                machine.log.charge(&mut memory);
                let account = memory.account();
                let is_large = memory.bytes() as u64 > MAX_LAG_BYTES
                    || account.used(Use::Replication) > account.share(Use::Replication);
                self.purge(next_index(purgeable), is_large).await;
                let purged = machine.log.state().purged;
                if purged == settled && changed.0.elapsed() >= QUIET_TIME {
                    break;
                }
            }
            has_old_logs &= !{
                let (site, id, is_voter) = (Arc::clone(&site), self.id, self.members().is_voter(self.id));
                let removes = has_old_logs && is_voter;
                let suspend = move |machine: &Shared| {
                    removes.then(|| site.remove_old_logs(id));
                    // After a failure, the next write reports that the log is closed.
                    let _ = machine.log.wal().suspend();
                };
                machine.unblock(suspend).await;
                removes
            };
            machine.log.charge(&mut memory);
            machine.log.activity()[1].notified().await;
        }
    }

    async fn store_checkpoint(&self) {
        let Err(error) = self.machine.unblock(Shared::checkpoint).await else { return };
        // The log keeps the entries, and the next turn tries again.
        tracing::warn!(node = self.node.settings.node, group = self.key.name, %error, "cannot store a checkpoint");
        // A follower with a full disk may never get the progress that lets its retention remove events.
        let Ok(leader) = self.leader() else { return };
        let first = async {
            self.origin(leader.member.disk, self.history()).await?.first_sequence(&self.machine).await
        };
        if let Ok(first) = Box::pin(first).await {
            self.machine.unblock(move |machine| machine.stream.release_before(first)).await;
        }
    }

    /// Purges the entries below this index, apart from those that a present follower lacks.
    async fn purge(&self, end: u64, is_large: bool) {
        let is_present = |id| !is_large && self.watchers.borrow().get(&id).is_some_and(|it| it.is_present());
        let end = self
            .matched()
            .into_iter()
            .filter(|(id, _)| is_present(*id))
            .map(|(_, next)| next)
            .fold(end, u64::min);
        if end > next_index(self.machine.log.state().purged) {
            // openraft purges only what its last snapshot covers, so the next turn may have to repeat this. An
            // error means that it has stopped, which ends the run.
            let _ = self.raft.trigger().snapshot().await;
            let _ = self.raft.trigger().purge_log(end - 1).await;
        }
    }
}
