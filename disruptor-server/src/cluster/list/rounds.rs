//! The rounds in which a thread reconciles this server with the list, and the problem that they report.

use std::time::Instant;

use crate::cluster::{Cluster, INTERVAL, describe};
use crate::pipelines::Refusal;
use crate::util::{lock, log};

impl Cluster {
    /// Runs one round: reconciles this server with the list, declares the configured and the restored
    /// pipelines, and waits for the next round. Until `alone_until`, a server that is alone declares nothing.
    pub(in crate::cluster) fn keep_up(&self, alone_until: Instant) {
        let mut result = self.reconcile();
        let is_reconciled = result.is_ok();
        self.look_for_warnings(is_reconciled);
        if self.may_declare(alone_until, is_reconciled) {
            let declared = self.declare_wanted();
            let restored = self.finish_restores();
            result = result.and(declared).and(restored);
        }
        self.report_round(result);
        self.wait_for_next_round();
    }

    /// Whether this round may declare pipelines: the server waits for no others, and can read the list.
    fn may_declare(&self, alone_until: Instant, is_reconciled: bool) -> bool {
        // The servers that this one is trying to join may already have the pipelines.
        let is_alone = self.count_servers() <= 1;
        if is_alone && Instant::now() < alone_until {
            return false;
        }
        // `reconcile` may have failed for only one pipeline, so check the list itself before giving up.
        is_reconciled || self.backend().list(None).is_ok()
    }

    /// Makes the round's first error this server's problem, and notes that a round has run.
    fn report_round(&self, result: Result<(), Refusal>) {
        let problem = result.err().map(|refusal| self.describe_round_error(refusal));
        if self.ensure_running().is_ok() && self.problem() != problem {
            self.log_and_set_problem(problem);
        }
        lock(&self.state).has_reconciled = true;
    }

    /// Returns the text of a round's error, with a hint if the operator may not have meant to use NATS.
    fn describe_round_error(&self, refusal: Refusal) -> String {
        let mut text = describe(&refusal.problems());
        let uses_default_nats_address = !self.is_raft() && self.settings.nats.is_empty();
        if uses_default_nats_address && !self.has_ever_read_list() {
            text.push_str("; to replicate without NATS, use `--node` and `--peers` instead of `--cluster`");
        }
        text
    }

    fn has_ever_read_list(&self) -> bool {
        // Each round that has read the list sets `unsettled`.
        lock(&self.state).unsettled.is_some()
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

    fn wait_for_next_round(&self) {
        // On Raft, a change of the list ends the wait at once. So the pause can be long, unless a failure
        // needs a retry.
        let is_settled = self.is_raft() && self.problem().is_none() && self.pipelines.failures().is_empty();
        let pause = if is_settled { self.settled_rest() } else { INTERVAL };
        let until = Instant::now() + pause;
        loop {
            let has_changed = self.backend().wait_for_declarations(INTERVAL);
            if has_changed || Instant::now() >= until || self.ensure_running().is_err() {
                return;
            }
        }
    }
}
