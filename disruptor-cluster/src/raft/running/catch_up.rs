//! Finishes a catch-up that a crash or a change of leader has interrupted.
//!
//! A partial replica takes no entries. The leader usually sends another snapshot, but a new leader may still
//! have the entries that follow this replica's log, and then sends none.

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
            let Ok(origin) = self.origin(leader.member.disk, self.history()).await else { continue };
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
        // While `installing` is set, the replica refuses snapshots.
        self.machine.state().installing = Some(self.machine.stream.committed());
        let is_copied = origin.copy_to(&self.machine).await.is_ok();
        if is_copied {
            // If this fails, the replica stays partial, and the caller tries again.
            let _ = self.machine.unblock(Shared::end_catch_up).await;
        }
        let mut state = self.machine.state();
        state.installing = None;
        // The copy has set `restart_at` if the leader's events begin after the end of this stream.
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
