//! Stops this server's part in the cluster, for a restart or for good.
//!
//! The *list* is the cluster's list of pipelines. On Raft, it is replicated like a pipeline, and has voters
//! of its own. To *give up a vote* is to stop being a voter of a pipeline or of the list.

use std::thread;
use std::time::Duration;

use disruptor_api::Problem;
use disruptor_cluster::replication::Replication;

use super::{Cluster, State};
use crate::pipelines::Refusal;
use crate::util::lock;

const LEFT: &str = "this server has left the cluster";
const LEAVING: &str = "this server is leaving the cluster";
const LEFT_HELP: &str = "ask another one, or restart this one to join again";
const STOPPING: &str = "the server is stopping";
const STOPPING_HELP: &str = "ask another one, or try again after this one has restarted";

/// The pipelines whose replicas haven't ended as they were told to.
#[derive(Default)]
struct Unfinished {
    /// These didn't finish in time.
    late: Vec<String>,
    /// These had no running replication to tell.
    not_running: Vec<String>,
}

impl Cluster {
    /// Whether this server has left the cluster, or has begun to and can't turn back.
    pub(crate) fn has_left(&self) -> bool {
        lock(&self.state).has_left
    }

    /// Fails once this server has begun to stop or to leave the cluster.
    pub(crate) fn ensure_running(&self) -> Result<(), Refusal> {
        let state = lock(&self.state);
        if state.is_stopping {
            return Err(Refusal::Later(why_not_running(&state)));
        }
        Ok(())
    }

    /// Hands over all pipelines that this server leads, stops replicating the remaining pipelines, and leaves
    /// the gossip. Returns the names of the pipelines that didn't finish in time.
    pub(crate) fn stop(&self, limit: Duration) -> Vec<String> {
        let unfinished = self.end_replications(limit, Replication::stop);
        self.membership.leave();
        unfinished.late
    }

    /// Like [`stop`](Self::stop), but the other servers also stop relying on this server's replicas. Returns
    /// the names of the pipelines whose replicas may still be voters.
    pub(crate) fn leave(&self, limit: Duration) -> Result<Vec<String>, Refusal> {
        // The lock is held to the end, so a concurrent call waits for this one's outcome.
        let mut outcome = lock(&self.leave_outcome);
        // After an earlier leave, the replicas have stopped, so its outcome is final.
        if let Some(still_voting) = &*outcome {
            return Ok(still_voting.clone());
        }
        self.ensure_replicas_started()?;
        // On Raft, this fails if the other servers couldn't continue without this one. It is the last step
        // that can refuse the leave.
        self.backend().begin_leave()?;
        self.show_as_leaving();
        let still_voting = self.give_up_votes(limit);
        self.membership.leave();
        self.show_as_left();
        *outcome = Some(still_voting.clone());
        Ok(still_voting)
    }

    /// Gives up this server's votes on the pipelines, and then on the list of pipelines. Returns the names of
    /// those on which it may still have a vote.
    fn give_up_votes(&self, limit: Duration) -> Vec<String> {
        let Unfinished { late, not_running } = self.end_replications(limit, Replication::leave);
        let mut still_voting = late;
        // A replica that wasn't running couldn't give up its vote. On NATS, it remains a voter. On Raft, its
        // pipeline drops it without being asked, once this server is no longer a voter of the list.
        if !self.is_raft() {
            still_voting.extend(not_running);
        }
        let has_left_list = self.backend().leave(limit);
        if !has_left_list {
            still_voting.push("the pipeline list".to_owned());
        }
        still_voting
    }

    /// On NATS, starts the replicas that this server lacks, because only a replica can give up a vote. A
    /// server with an emptied disk has none until it has read the list of pipelines.
    fn ensure_replicas_started(&self) -> Result<(), Refusal> {
        if self.is_raft() || !self.may_lack_replica() {
            return Ok(());
        }
        // `reconcile` reads the list, and starts a replica of each pipeline in it.
        let result = self.reconcile();
        if self.may_lack_replica() {
            return result;
        }
        // All replicas exist, so ignore `result`. An error in a pipeline that has its replica must not keep
        // this server from leaving.
        Ok(())
    }

    /// Whether the list of pipelines may name a pipeline of which this server has no replica.
    fn may_lack_replica(&self) -> bool {
        // `unsettled` names the pipelines that the last `reconcile` failed to bring in line with the list.
        let failed_to_reconcile = lock(&self.state).unsettled.clone();
        match failed_to_reconcile {
            // The list hasn't been read yet, so it may name any pipeline.
            None => true,
            Some(names) => names.iter().any(|name| !self.has(name)),
        }
    }

    /// Records that this server has begun to leave, and can't turn back.
    fn show_as_leaving(&self) {
        let mut state = lock(&self.state);
        state.is_stopping = true;
        state.has_left = true;
        // Make the server unhealthy right away. Its disk is no longer probed from here on, and a fault can
        // hold up the rest of the leave for long.
        state.problem = Some(format!("{LEAVING}; {LEFT_HELP}"));
    }

    /// Records that this server has left the cluster. Its status then says so, and so does the error for each
    /// request to a replica that is closed.
    fn show_as_left(&self) {
        for name in self.replica_names() {
            let is_closed = self.pipelines.get(&name).is_none();
            if is_closed {
                // `fail` stores the error with which requests for this pipeline are answered.
                self.pipelines.fail(&name, vec![Problem::new(LEFT).help(LEFT_HELP)]);
            }
        }
        lock(&self.state).problem = Some(format!("{LEFT}; {LEFT_HELP}"));
    }

    /// Marks this server as stopping, and calls `end` on all running replications in parallel. `end` is
    /// `Replication::stop` or `Replication::leave`, and returns whether it has finished within `limit`.
    fn end_replications(&self, limit: Duration, end: fn(Replication, Duration) -> bool) -> Unfinished {
        lock(&self.state).is_stopping = true;
        // This server keeps a record of each replica in the pipeline's directory. Write the changed ones.
        self.save_records();
        let mut unfinished = Unfinished::default();
        let mut threads = Vec::new();
        for (name, replica) in lock(&self.replicas).iter_mut() {
            if let Some(replication) = replica.replication.take() {
                threads.push((name.clone(), thread::spawn(move || end(replication, limit))));
            } else {
                unfinished.not_running.push(name.clone());
            }
        }
        for (name, thread) in threads {
            // A thread that panicked counts as late, because its replica may still have its vote.
            let has_ended = thread.join().unwrap_or(false);
            if !has_ended {
                unfinished.late.push(name);
            }
        }
        unfinished
    }
}

/// Returns what clients are told once `state.is_stopping` is set, which both a stop and a leave do.
fn why_not_running(state: &State) -> Problem {
    if state.has_left {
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
        let left = State { is_stopping: true, has_left: true, ..State::default() };
        assert_eq!(why_not_running(&left).text, "this server has left the cluster");
    }
}
