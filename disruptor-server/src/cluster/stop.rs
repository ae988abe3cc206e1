//! Stops this server's part in the cluster, for a restart or for good.
//!
//! The *list* is the cluster's list of pipelines. It is replicated like a pipeline, and has voters
//! of its own. To *give up a vote* is to stop being a voter of a pipeline or of the list.

use std::thread;
use std::time::Duration;

use disruptor_api::Problem;
use disruptor_cluster::replication::Replication;

use super::{Cluster, State};
use crate::pipelines::{Refusal, Result};
use crate::util::lock;

const LEFT: &str = "this server has left the cluster";
const LEAVING: &str = "this server is leaving the cluster";
const LEFT_HELP: &str = "ask another one, or restart this one to join again";
const STOPPING: &str = "the server is stopping";
const STOPPING_HELP: &str = "ask another one, or try again after this one has restarted";

impl Cluster {
    /// Whether this server has left the cluster, or has begun to and can't turn back.
    pub(crate) fn has_begun_leaving(&self) -> bool {
        lock(&self.state).has_begun_leaving
    }

    /// Fails once this server has begun to stop or to leave the cluster.
    pub(crate) fn ensure_running(&self) -> Result {
        let state = lock(&self.state);
        if state.is_stopping {
            return Err(Refusal::Later(why_not_running(&state)));
        }
        Ok(())
    }

    /// Hands over all pipelines that this server leads, stops replicating the remaining pipelines, and leaves
    /// the gossip. Returns the names of the pipelines whose replication didn't stop within `limit`.
    pub(crate) fn stop(&self, limit: Duration) -> Vec<String> {
        lock(&self.state).is_stopping = true;
        // A record learns from the open stream that it has events. It is saved only after the handover,
        // because saving takes the change lock, which a client's request can hold for seconds.
        self.replica_names().iter().for_each(|name| drop(self.replica_record(name)));
        let late = self.end_replications(limit, Replication::stop);
        self.save_changed_records();
        self.membership.leave();
        late
    }

    /// Leaves the cluster: stops this server's replicas, and gives up their votes, so that the other servers
    /// no longer rely on them. Returns the names of the pipelines on which this server may still have a vote.
    pub(crate) fn leave(&self, limit: Duration) -> Result<Vec<String>> {
        // The lock is held to the end, so a concurrent call waits for this one's outcome.
        let mut outcome = lock(&self.leave_outcome);
        // If this server has left already, its replicas have stopped, so the first outcome is final.
        if let Some(still_voting) = &*outcome {
            return Ok(still_voting.clone());
        }
        // This fails if the other servers couldn't continue without this one. It is the last step
        // that can refuse the leave.
        self.raft.begin_leave()?;
        self.mark_as_leaving();
        let still_voting = self.give_up_votes(limit);
        self.membership.leave();
        self.mark_as_left();
        *outcome = Some(still_voting.clone());
        Ok(still_voting)
    }

    /// Gives up this server's votes on the pipelines, and then its vote on the cluster's list of pipelines.
    /// Returns the names of whatever it may still have a vote on.
    fn give_up_votes(&self, limit: Duration) -> Vec<String> {
        self.save_changed_records();
        // A replica that doesn't run loses its vote once this server has left the list.
        let mut still_voting = self.end_replications(limit, Replication::leave);
        let has_left_list = self.raft.leave(limit);
        if !has_left_list {
            still_voting.push("the pipeline list".to_owned());
        }
        still_voting
    }

    /// Records that this server has begun to leave, and can't turn back.
    fn mark_as_leaving(&self) {
        let mut state = lock(&self.state);
        state.is_stopping = true;
        state.has_begun_leaving = true;
        // Setting `problem` makes the server unhealthy. Do that at once: the server no longer checks its disk
        // from here on, and a fault can delay the rest of the leave for a long time.
        state.problem = Some(format!("{LEAVING}; {LEFT_HELP}"));
    }

    /// Records that this server has left the cluster.
    fn mark_as_left(&self) {
        for name in self.replica_names() {
            let is_closed = self.pipelines.get(&name).is_none();
            if is_closed {
                // Requests to the closed replica get this error.
                self.pipelines.record_failure(&name, vec![Problem::new(LEFT).help(LEFT_HELP)]);
            }
        }
        lock(&self.state).problem = Some(format!("{LEFT}; {LEFT_HELP}"));
    }

    /// Calls `end` on all running replications in parallel. `end` is `Replication::stop` or
    /// `Replication::leave`, and returns whether it has finished within `limit`. Returns the names of the
    /// pipelines for which it hasn't. The caller has set `is_stopping`, so that none starts again.
    fn end_replications(&self, limit: Duration, end: fn(Replication, Duration) -> bool) -> Vec<String> {
        let mut late = Vec::new();
        let mut threads = Vec::new();
        for (name, replica) in lock(&self.replicas).iter_mut() {
            if let Some(replication) = replica.replication.take() {
                threads.push((name.clone(), thread::spawn(move || end(replication, limit))));
            }
        }
        for (name, thread) in threads {
            // If the thread has panicked, `end` may not have finished, and the replica may still be a voter.
            // So count it as late too.
            let has_ended = thread.join().unwrap_or(false);
            if !has_ended {
                late.push(name);
            }
        }
        late
    }
}

/// Returns what clients are told once `state.is_stopping` is set, which both a stop and a leave do.
fn why_not_running(state: &State) -> Problem {
    if state.has_begun_leaving {
        return Problem::new(LEFT).help(LEFT_HELP);
    }
    Problem::new(STOPPING).help(STOPPING_HELP)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_server_that_has_left_says_so() {
        let stopping = State { is_stopping: true, ..State::default() };
        assert_eq!(why_not_running(&stopping).text, "the server is stopping");
        let left = State { is_stopping: true, has_begun_leaving: true, ..State::default() };
        assert_eq!(why_not_running(&left).text, "this server has left the cluster");
    }
}
