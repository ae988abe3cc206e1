//! Moves replicas: `docs/operating/scaling.md`.

use crate::cluster::finding::check;
use crate::cluster::placement::{check_even_leaders, check_even_replicas};
use crate::cluster::server::Server;
use crate::cluster::{Cluster, Skipped};

impl Cluster {
    /// A whole cluster stays whole, unless the command fails. Returns whether it has succeeded.
    pub(super) async fn rebalance(&self, server: &Server, without: &[&Server]) -> Result<bool, Skipped> {
        self.check_replicated()?;
        let voters = self.voters();
        let eligible: Vec<_> =
            voters.iter().filter(|it| !without.contains(it)).map(|it| it.to_string()).collect();
        let are_voters = eligible.len() + without.len() == voters.len();
        if !are_voters || !without.is_empty() && self.replicas().is_none_or(|it| it > eligible.len()) {
            return Err("the other voters can't take their replicas");
        }
        let options: String = without.iter().map(|server| format!(" --without {server}")).collect();
        let is_ok = self.routine_command(server, &format!("cluster rebalance{options}")).await.is_ok();
        if !is_ok || !self.is_whole.get() {
            self.update_unsettled(|it| it.moves = true);
            return Ok(is_ok);
        }
        let placement = self.placement().await;
        // A leadership may be on its way to another server.
        if self.is_whole.get() && placement.len() == self.replicated().len() {
            self.note(check_even_replicas(&placement, &eligible));
            if !self.setup.no_balance && !self.has_promoted.get() {
                self.note(check_even_leaders(&placement));
            }
        }
        self.leader.set(self.leader_of(self.main_pipeline()).await);
        Ok(true)
    }

    /// Moves the replicas away from voters that are about to leave. Returns false if that has failed.
    pub(super) async fn empty_for_leave(&self, leaving: &[&Server]) -> Result<bool, Skipped> {
        if leaving.is_empty() || self.replicas().is_none_or(|it| it >= self.voters().len()) {
            return Ok(true);
        }
        let server = leaving[0];
        if self.is_whole.get() && self.replicated().iter().any(|it| !self.is_elsewhere(server, it)) {
            let ran = self.command(server, "cluster leave").await;
            self.note(check!(
                !ran.is_ok(),
                FalseExit,
                "{server} has replicas, but `cluster leave` has {ran}"
            ));
        }
        self.rebalance(self.any_member(), leaving).await
    }
}
