//! Ends this server's part in the cluster, for a restart or for good.

use std::time::Duration;

use disruptor_cluster::replication::Replication;

use super::Cluster;
use super::replicas::Ending;
use crate::pipelines::Result;
use crate::util::lock;

impl Cluster {
    /// Hands over all leaderships, and stops replicating. Returns the pipelines that haven't stopped in time.
    pub(crate) fn stop(&self, limit: Duration) -> Vec<String> {
        self.replicas.set_ending(Ending::Stopping);
        let late = self.replicas.stop_all(limit, Replication::stop);
        // Only after the handover, because a client's request can hold the change lock for seconds.
        self.replicas.save_all();
        self.membership.leave();
        late
    }

    /// Gives up this server's votes, first in the pipelines, and then in the list. Returns the names of those
    /// in which it may still have one.
    pub(crate) fn leave(&self, limit: Duration) -> Result<Vec<String>> {
        let mut outcome = lock(&self.leave_outcome);
        if let Some(still_voting) = &*outcome {
            return Ok(still_voting.clone());
        }
        self.check_nothing_is_placed_here()?;
        // This is the last step that can refuse the leave.
        self.raft.begin_leave()?;
        self.replicas.set_ending(Ending::Leaving);
        // If this fails, an alert asks for `cluster remove`.
        if self.raft.is_remote_standby() {
            drop(self.raft.set_remote_standby(self.node(), false));
        }
        // A replica that doesn't run loses its vote once this server has left the list.
        let mut still_voting = self.replicas.stop_all(limit, Replication::leave);
        if !self.raft.leave(limit) {
            still_voting.push("the pipeline list".to_owned());
        }
        self.membership.leave();
        self.replicas.set_ending(Ending::Left);
        let problems = self.replicas.ensure_running().expect_err("it has left").problems();
        for name in self.replicas.names().iter().filter(|name| self.pipelines.get(name).is_none()) {
            self.pipelines.record_failure(name, problems.clone());
        }
        Ok(outcome.insert(still_voting).clone())
    }
}
