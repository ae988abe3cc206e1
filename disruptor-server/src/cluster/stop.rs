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
    pub(crate) fn has_begun_leaving(&self) -> bool {
        lock(&self.state).has_begun_leaving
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
    /// the gossip. Returns the names of the pipelines whose replication didn't stop within `limit`.
    pub(crate) fn stop(&self, limit: Duration) -> Vec<String> {
        let unfinished = self.end_replications(limit, Replication::stop);
        self.membership.leave();
        unfinished.late
    }

    /// Leaves the cluster: stops this server's replicas, and gives up their votes, so that the other servers
    /// no longer rely on them. Returns the names of the pipelines on which this server may still have a vote.
    pub(crate) fn leave(&self, limit: Duration) -> Result<Vec<String>, Refusal> {
        // The lock is held to the end, so a concurrent call waits for this one's outcome.
        let mut outcome = lock(&self.leave_outcome);
        // If this server has left already, its replicas have stopped, so the first outcome is final.
        if let Some(still_voting) = &*outcome {
            return Ok(still_voting.clone());
        }
        self.ensure_replicas_started()?;
        // On Raft, this fails if the other servers couldn't continue without this one. It is the last step
        // that can refuse the leave.
        self.backend().begin_leave()?;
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
        let Unfinished { late, not_running } = self.end_replications(limit, Replication::leave);
        let mut still_voting = late;
        // The replicas in `not_running` couldn't give up their votes. On NATS, they remain voters. On Raft, a
        // pipeline drops this server automatically once the server has left the list of pipelines.
        if !self.is_raft() {
            still_voting.extend(not_running);
        }
        let has_left_list = self.backend().leave(limit);
        if !has_left_list {
            still_voting.push("the pipeline list".to_owned());
        }
        still_voting
    }

    /// On NATS, starts any replicas that this server lacks, so that the server can leave the cluster.
    ///
    /// Only a replica can give up the server's vote on a pipeline. A server whose disk was emptied still has
    /// its votes, but no replicas.
    fn ensure_replicas_started(&self) -> Result<(), Refusal> {
        if self.is_raft() || !self.may_lack_replica() {
            return Ok(());
        }
        // `reconcile` reads the cluster's list of pipelines, and starts a replica of each.
        let result = self.reconcile();
        // If all replicas exist now, ignore any error, so that it doesn't keep this server from leaving.
        if self.may_lack_replica() { result } else { Ok(()) }
    }

    /// Whether this server may lack a replica of some pipeline in the cluster's list of pipelines.
    fn may_lack_replica(&self) -> bool {
        // `reconcile` starts a replica of each listed pipeline. `unreconciled` names the pipelines for which
        // it failed last time, so only those can lack a replica.
        let unreconciled = lock(&self.state).unreconciled.clone();
        match unreconciled {
            // The list hasn't been read yet, so it may name any pipeline.
            None => true,
            Some(names) => names.iter().any(|name| !self.has_replica(name)),
        }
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

    /// Marks this server as stopping, and calls `end` on all running replications in parallel. `end` is
    /// `Replication::stop` or `Replication::leave`, and returns whether it has finished within `limit`.
    fn end_replications(&self, limit: Duration, end: fn(Replication, Duration) -> bool) -> Unfinished {
        lock(&self.state).is_stopping = true;
        self.save_changed_records();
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
            // If the thread has panicked, `end` may not have finished, and the replica may still be a voter.
            // So count it as late too.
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
