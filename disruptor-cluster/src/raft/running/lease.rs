//! Tells a leader's stages whether they may act.
//!
//! Raft keeps a former leader from committing, but not from writing a file or calling a webhook. So a stage
//! acts only within a short time after a majority has confirmed its leader. This rests on clocks, and
//! protects no event.

use std::io;

use disruptor_engine::lock;
use openraft::ReadPolicy;
use tokio::time::{Instant, timeout};

use super::replica::{LEADER_TIMEOUT, Replica};

impl Replica {
    /// Extends the time in which this leader's stages may cause outside effects, and returns its end. A
    /// majority must have accepted a message that this leader sent at the time `sent`.
    ///
    /// Followers wait for a whole `lease` of silence before they elect another leader. The extension is only
    /// half of that, which leaves a stage time to finish its next step.
    pub(crate) fn renew_lease(&self, sent: Instant) -> Instant {
        let mut end = lock(&self.lease_end);
        *end = (*end).max(sent + self.endpoint.settings.lease / 2);
        *end
    }

    /// Ends the time in which this leader's stages may act, so that the next
    /// [`confirm_lead`](Self::confirm_lead) asks a majority.
    ///
    /// Each follower keeps a long-lived request open to its leader, and this is called when such a request
    /// ends. The connection may have broken, and followers then elect another leader without waiting for the
    /// `lease`.
    pub(super) fn give_up_lease(&self) {
        *lock(&self.lease_end) = Instant::now();
    }

    /// Returns the time until which this replica may act as the leader. If that time has passed, it first
    /// asks a majority to confirm its leadership, and fails if none does. Each commit of events extends the
    /// time, so only an idle or a former leader has to ask.
    pub(crate) async fn confirm_lead(&self) -> io::Result<Instant> {
        let mut lease_end = *lock(&self.lease_end);
        // Ask at most twice. If the process is paused right after the majority's reply, the renewed lease
        // can be over already, and the second iteration then asks again. The second renewal is returned
        // without that check.
        for _ in 0..2 {
            if self.leading().is_none() {
                return Err(io::Error::other("this server no longer leads the pipeline"));
            }
            let now = Instant::now();
            if now < lease_end {
                break;
            }
            self.ask_majority().await?;
            // Count from before the request. The followers heard from this leader no earlier than that.
            lease_end = self.renew_lease(now);
        }
        Ok(lease_end)
    }

    /// Fails unless a majority confirms within `LEADER_TIMEOUT` that this replica leads.
    async fn ask_majority(&self) -> io::Result<()> {
        // Nothing is read here. With `ReadIndex`, openraft confirms the leadership by sending heartbeats to
        // the voters.
        let confirming = Box::pin(self.raft.ensure_linearizable(ReadPolicy::ReadIndex));
        if !matches!(timeout(LEADER_TIMEOUT, confirming).await, Ok(Ok(_))) {
            return Err(io::Error::other("no majority confirms that this server leads the pipeline"));
        }
        Ok(())
    }
}
