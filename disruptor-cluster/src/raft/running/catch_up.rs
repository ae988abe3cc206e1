//! Finishes a catch-up that a crash or a change of leader has interrupted.
//!
//! In a *catch-up*, a replica that is far behind copies the leader's stream. A snapshot from the leader
//! starts it. Until the copy is complete, the replica is *partial*, and accepts no entries of Raft's log.
//! After an interruption, the leader usually sends another snapshot. But a new leader may still have the
//! entries that follow this replica's log, and then sends no snapshot.

use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use super::replica::{Order, Replica};
use crate::raft::storage::machine::Shared;
use crate::raft::storage::store::Repair;
use crate::raft::transport::origin::Origin;

/// How long a leader gets to send its snapshot again.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(1);

impl Replica {
    /// Finishes an interrupted catch-up by copying the leader's stream, unless the leader sends a snapshot
    /// first. Returns once the replica is complete, or has been ordered to start again with an empty stream.
    pub(crate) async fn finish_catch_up(self: Arc<Self>) {
        while self.machine.state().is_partial {
            tokio::time::sleep(SNAPSHOT_TIMEOUT).await;
            // Whatever fails here, the next turn tries again.
            let Ok(leader) = self.leader() else { continue };
            // Connect to the leader's replica, from which the stream is copied. `history` is the id of this
            // replica's Raft log, which each request for the copy must name.
            let Ok(origin) = self.origin(leader.member.disk, self.history()).await else { continue };
            // A snapshot may have arrived during the waits above, so check only now. The loop ends once that
            // snapshot has completed the replica.
            if self.has_got_snapshot() {
                continue;
            }
            if self.install_copy(&origin).await.is_break() {
                return;
            }
        }
    }

    /// Tries once to complete the replica with a copy of the leader's stream. Returns `Break` if it has
    /// instead ordered the replica to start again with an empty stream.
    async fn install_copy(&self, origin: &Origin) -> ControlFlow<()> {
        tracing::debug!(group = self.key.name, "finishing a catch-up without a snapshot");
        // Set `installing`, so that the replica refuses snapshots during the copy. The sequence in it is for
        // reporting the lag. It starts as this stream's end, and `copy_to` replaces it with the leader's end.
        self.machine.state().installing = Some(self.machine.stream.committed());
        let is_copied = origin.copy_to(&self.machine).await.is_ok();
        if is_copied {
            // Sync the copy and clear `is_partial`, on a thread that may wait for the disk. If this fails,
            // the replica stays partial, and the caller tries again.
            let _ = self.machine.unblock(Shared::end_catch_up).await;
        }
        let mut state = self.machine.state();
        state.installing = None;
        // The copy has set `restart_at` if the leader's events begin after the end of this stream. That gap
        // can't be filled, so this stream is moved aside, and an empty one begins at `first`.
        let Some(first) = state.restart_at else { return ControlFlow::Continue(()) };
        self.order(Order::Reopen(Repair::Restart(first)));
        ControlFlow::Break(())
    }

    /// Whether a snapshot from the leader is being installed, or has completed the replica.
    fn has_got_snapshot(&self) -> bool {
        let state = self.machine.state();
        state.installing.is_some() || !state.is_partial
    }
}
