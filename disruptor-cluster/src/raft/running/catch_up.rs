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
    /// Finishes an interrupted catch-up, in which this replica copies the leader's stream.
    ///
    /// Returns once the catch-up has ended, or the replica has been ordered to reopen with an empty stream.
    pub(crate) async fn finish_catch_up(self: Arc<Self>) {
        while self.machine.state().is_mid_catch_up {
            // The leader usually restarts the catch-up by sending a snapshot, so give it time for that.
            tokio::time::sleep(SNAPSHOT_TIMEOUT).await;
            // After any failure, the next pass of the loop tries again.
            let Ok(leader) = self.leader() else { continue };
            let Ok(origin) = self.connect_for_copy(leader.member.disk, self.history()).await else {
                continue;
            };
            // Copy here only if no snapshot has arrived during the waits above. Otherwise keep looping until
            // the snapshot has ended the catch-up.
            if self.has_got_snapshot() {
                continue;
            }
            if self.install_copy(&origin).await.is_break() {
                return;
            }
        }
    }

    /// Tries once to finish the catch-up by copying the leader's stream, `origin`. Returns `Break` if this
    /// replica's stream can't be continued, and the replica has been ordered to reopen with an empty one.
    async fn install_copy(&self, origin: &Origin) -> ControlFlow<()> {
        tracing::debug!(group = self.key.name, "finishing a catch-up without a snapshot");
        // Set `copying_up_to`, so that the replica refuses snapshots during the copy. The value is a
        // placeholder: `copy_to` replaces it with the end of the leader's events.
        self.machine.state().copying_up_to = Some(self.machine.stream.committed());
        let is_copied = origin.copy_to(&self.machine).await.is_ok();
        if is_copied {
            // Sync the copy and end the catch-up, on a thread that may wait for the disk. If this fails, the
            // catch-up stays unfinished, and the caller tries again.
            let _ = self.machine.unblock(Shared::end_catch_up).await;
        }
        let mut state = self.machine.state();
        state.copying_up_to = None;
        // `copy_to` sets `must_replace_stream_at` if the leader's events begin after this replica's stream
        // ends. That gap can't be filled, so the replica needs an empty stream that begins there.
        let Some(first_sequence) = state.must_replace_stream_at else { return ControlFlow::Continue(()) };
        self.order(Order::Reopen(Repair::ReplaceStream(first_sequence)));
        ControlFlow::Break(())
    }

    /// Whether a snapshot from the leader is being installed, or has completed the replica.
    fn has_got_snapshot(&self) -> bool {
        let state = self.machine.state();
        state.copying_up_to.is_some() || !state.is_mid_catch_up
    }
}
