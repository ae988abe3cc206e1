//! The rounds in which a thread reconciles this server with the list, and the problem that they report.
//!
//! The *list* is the cluster's shared list of replicated pipelines. To *reconcile* is to make this server's
//! replicas and the list agree, and to *declare* a pipeline is to add it to the list. The server's *problem*
//! is the text of its current cluster error, if it has one.

use std::time::Instant;

use crate::cluster::{Cluster, INTERVAL, one_line};
use crate::pipelines::Result;
use crate::util::{lock, log};

impl Cluster {
    /// Runs one round: reconciles this server with the list, declares the configured pipelines, and waits for
    /// the next round.
    pub(in crate::cluster) fn run_round(&self) {
        let mut result = self.reconcile();
        self.look_for_warnings();
        // Declaring needs a readable list. `reconcile` can also fail because of a single pipeline.
        if result.is_ok() || self.raft.list(None).is_ok() {
            let declared = self.declare_pending();
            result = result.and(declared);
        }
        self.report_round(result);
        self.wait_for_next_round();
    }

    /// Reports the `result` of a round. An error becomes this server's problem, and a success clears the
    /// problem.
    fn report_round(&self, result: Result) {
        let problem = result.err().map(|refusal| one_line(&refusal.problems()));
        // Log only a change, so that a lasting problem isn't logged in every round. `ensure_running` fails
        // while the server is stopping or leaving the cluster. The problem then stays as it is.
        if self.ensure_running().is_ok() && self.problem() != problem {
            self.log_and_set_problem(problem);
        }
        lock(&self.state).has_tried_to_reconcile = true;
    }

    /// Logs this server's new problem, or the end of its problem, and stores it.
    fn log_and_set_problem(&self, problem: Option<String>) {
        let text = problem.as_deref().unwrap_or("the pipeline list is available again");
        log(format_args!("cluster: {text}"));
        let mut state = lock(&self.state);
        // The server may have begun to leave the cluster meanwhile. Leaving sets a problem of its own, which
        // must stay, so that the server is reported as unhealthy.
        if !state.is_stopping {
            state.problem = problem;
        }
    }

    /// Waits until the list changes, the pause between two rounds is over, or the server begins to stop.
    fn wait_for_next_round(&self) {
        // A change of the list ends the wait at once, so the pause can be long. It must stay short
        // if the last round or a pipeline has failed, because the next round is the retry.
        let is_idle = self.problem().is_none() && self.pipelines.failures().is_empty();
        let pause = if is_idle { self.idle_pause() } else { INTERVAL };
        let until = Instant::now() + pause;
        loop {
            // Wait for only one `INTERVAL` at a time, so that a stop is noticed during a long pause.
            let has_changed = self.raft.wait_for_list(INTERVAL);
            if has_changed || Instant::now() >= until || self.ensure_running().is_err() {
                return;
            }
        }
    }
}
