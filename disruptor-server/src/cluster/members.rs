//! An operator's changes of the set of servers, and what gossip displays of it.

use std::collections::BTreeSet;
use std::time::Duration;

use disruptor_api::Problem;
use disruptor_cluster::membership::{self, Pipeline, State};
use disruptor_cluster::replication::Role;

use super::Cluster;
use crate::pipelines::{Refusal, Result};

impl Cluster {
    /// Fails if joining the server at `seed` could connect two clusters, which would then refuse events.
    pub(crate) fn check_join(&self, seed: &str) -> Result {
        self.replicas.ensure_running()?;
        if !self.raft.is_stranger(seed) {
            return Ok(());
        }
        let text = format!(
            "this server already has a cluster, and none of its running servers is at {}",
            seed.escape_debug()
        );
        let help = "to add a server, run `disruptor cluster join` against the new one, whose directory must be empty";
        Err(Refusal::Conflict(Problem::new(text).help(help)))
    }

    pub(crate) fn join(&self, seed: &str, timeout: Duration) -> Result<(), membership::Error> {
        self.membership.join(seed, timeout)?;
        self.raft.add_seed(seed);
        Ok(())
    }

    /// Removes a lost server from the voters and from gossip. Returns false if neither knows it.
    pub(crate) fn remove_server(&self, node: &str) -> Result<bool> {
        self.replicas.ensure_running()?;
        // Gossip may still show the former name of a renamed server.
        let is_shown = self.membership.members().named(node).is_some_and(|it| it.state != State::Alive);
        let is_known = self.raft.remove_voter(node)? || is_shown && !self.raft.is_connected(node);
        if is_known {
            self.membership.dismiss(node);
        }
        Ok(is_known)
    }

    /// Tells gossip of this server's roles, and of the servers that only Raft has found. `shown` has the
    /// pipelines of the last call.
    pub(super) fn gossip(&self, shown: &mut BTreeSet<String>) {
        let members = self.membership.members();
        let unknown =
            self.raft.connected_addresses().into_iter().filter(|(name, _)| members.named(name).is_none());
        let addresses: Vec<_> = unknown.map(|(_, address)| address).collect();
        if !addresses.is_empty() {
            self.membership.introduce(addresses);
        }
        for name in shown.extract_if(.., |name| !self.replicas.has(name)) {
            self.membership.unregister(&name);
        }
        for (name, status) in self.replicas.statuses() {
            let role = match status.role {
                Role::Leader => membership::Role::Leader,
                Role::Standby => membership::Role::Standby,
            };
            // This fails only for a name that is too long to be declared.
            let _ = self.membership.register(Pipeline::new(&name, role).epoch(status.epoch).lag(status.lag));
            shown.insert(name);
        }
    }
}
