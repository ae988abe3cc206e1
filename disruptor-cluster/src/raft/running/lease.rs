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
    /// Extends `lease_end`, and returns it. Until that time, this leader's stages may cause outside effects,
    /// such as calling a webhook.
    ///
    /// `sent` is when this leader sent a message that a majority has since accepted.
    pub(crate) fn renew_lease(&self, sent: Instant) -> Instant {
        let mut end = lock(&self.lease_end);
        // Followers elect another leader after `settings.lease` of silence. Grant only half of that time, so
        // that a stage has the other half to finish its next step.
        *end = (*end).max(sent + self.endpoint.settings.lease / 2);
        *end
    }

    /// Returns `lease_end`, the time until which this replica may act as the leader.
    ///
    /// If that time has passed, this asks a majority to renew it, and fails if no majority confirms. Each
    /// commit of events renews it too, so only an idle or a former leader has to ask.
    pub(crate) async fn confirm_lead(&self) -> io::Result<Instant> {
        let mut lease_end = *lock(&self.lease_end);
        // Ask at most twice. If the process is paused after the first request, even the renewed `lease_end`
        // can be in the past. The second renewal is returned unchecked.
        for _ in 0..2 {
            if self.leading().is_none() {
                return Err(io::Error::other("this server no longer leads the pipeline"));
            }
            let now = Instant::now();
            if now < lease_end {
                break;
            }
            // Nothing is read here: openraft confirms the leadership with heartbeats.
            let confirming = Box::pin(self.raft.ensure_linearizable(ReadPolicy::ReadIndex));
            if !matches!(timeout(LEADER_TIMEOUT, confirming).await, Ok(Ok(_))) {
                return Err(io::Error::other("no majority confirms that this server leads the pipeline"));
            }
            // Count from before the request, because the followers can't have received it any earlier.
            lease_end = self.renew_lease(now);
        }
        Ok(lease_end)
    }
}
