//! The rounds in which a thread reconciles this server with the list, and the problem that they report.

use std::time::Instant;

use crate::cluster::{Cluster, INTERVAL, describe};
use crate::pipelines::Refusal;
use crate::util::{lock, log};

impl Cluster {
    /// Runs one round: reconciles this server with the list, declares the configured and the restored
    /// pipelines, and waits for the next round.
    ///
    /// A server that has heard from no other server declares nothing before `alone_until`, because the
    /// servers that it is trying to join may already have those pipelines.
    pub(in crate::cluster) fn keep_up(&self, alone_until: Instant) {
        let mut result = self.reconcile();
        self.look_for_warnings(result.is_ok());
        let has_joined = self.count_servers() > 1;
        let may_declare = has_joined || Instant::now() >= alone_until;
        // `reconcile` may have failed for only one pipeline, so check the list itself before giving up.
        let is_list_readable = || result.is_ok() || self.backend().list(None).is_ok();
        if may_declare && is_list_readable() {
            let declared = self.declare_wanted();
            let restored = self.finish_restores();
            result = result.and(declared).and(restored);
        }
        self.report_round(result);
        self.wait_for_next_round();
    }

    /// Makes the round's first error this server's problem, and logs each change of the problem.
    fn report_round(&self, result: Result<(), Refusal>) {
        let mut problem = result.err().map(|refusal| describe(&refusal.problems()));
        let has_default_nats = !self.is_raft() && self.settings.nats.is_empty();
        let was_list_never_read = || lock(&self.state).unsettled.is_none();
        // If the list has never been read from the default address, the operator may not have meant NATS.
        if let Some(problem) = &mut problem
            && has_default_nats
            && was_list_never_read()
        {
            problem
                .push_str("; to replicate without NATS, use `--node` and `--peers` instead of `--cluster`");
        }
        if self.ensure_running().is_ok() && self.problem() != problem {
            let text = problem.as_deref().unwrap_or("the pipeline list is available again");
            log(format_args!("cluster: {text}"));
            let mut state = lock(&self.state);
            // The server may have begun to leave the cluster meanwhile. Leaving sets a problem of its own,
            // which must stay, so that the server is reported as unhealthy.
            if !state.is_stopping {
                state.problem = problem;
            }
        }
        lock(&self.state).has_reconciled = true;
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
