//! Finishes a catch-up that a crash or a change of leader has interrupted.
//!
//! Until its copy of the leader's stream is complete, a replica accepts no entries. The leader usually sends
//! another snapshot. But a new leader may still have the entries that follow this replica's log, and sends none.

use std::sync::Arc;
use std::time::Duration;

use super::replica::{Order, Replica};
use crate::raft::storage::machine::Shared;
use crate::raft::storage::store::Repair;

/// How long a leader gets to send its snapshot again.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(1);

impl Replica {
    pub(crate) async fn finish_catch_up(self: Arc<Self>) {
        let machine = &self.machine;
        while machine.state().is_mid_catch_up {
            tokio::time::sleep(SNAPSHOT_TIMEOUT).await;
            let Ok(origin) = self.connect_to_leader().await else { continue };
            if machine.state().copying_up_to.is_some() || !machine.state().is_mid_catch_up {
                continue;
            }
            // This makes the replica refuse snapshots. The copy corrects the value.
            machine.state().copying_up_to = Some(machine.stream.committed());
            if origin.copy_to(machine).await.is_ok() {
                let _ = machine.unblock(Shared::end_catch_up).await;
            }
            let mut state = machine.state();
            state.copying_up_to = None;
            if let Some(first) = state.must_replace_stream_at {
                return self.order(Order::Reopen(Repair::ReplaceStream(first)));
            }
        }
    }
}
