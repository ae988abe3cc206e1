//! Decides whether this server may create a pipeline that is missing from the list in NATS.
//!
//! After NATS has lost its data, a server with an empty disk can't tell a lost pipeline from a new one. If it
//! created the pipeline, it would start a second history. So it first waits for the other servers, which
//! announce their replicas by gossip.

use std::collections::BTreeSet;
use std::net::ToSocketAddrs;
use std::time::Duration;

use disruptor_api::{Definition, Problem};
use disruptor_cluster::membership::Member;

use super::Cluster;
use crate::pipelines::Refusal;
use crate::util::lock;

/// How long a server that has joined needs to announce all its replicas.
const ANNOUNCEMENT_DELAY: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(super) struct Bootstrap {
    /// The highest number of servers that this server has heard from at the same time, including itself.
    heard: usize,
    /// A majority of the servers that the seeds name, including this server. `None` until the seeds have been
    /// resolved.
    majority: Option<usize>,
}

impl Cluster {
    /// Counts the servers that have announced their replicas, and returns the highest count so far. This may
    /// block on DNS.
    pub(super) fn count_servers(&self) -> usize {
        // A member's version arrives with the first chunk of its pipeline list.
        let has_announced = |it: &&Member| {
            let is_settled = !it.since.elapsed().is_ok_and(|known| known < ANNOUNCEMENT_DELAY);
            it.name != self.node() && it.is_active() && !it.version.is_empty() && is_settled
        };
        let heard = 1 + self.membership.members().iter().filter(has_announced).count();
        let wants_service = lock(&self.state).wanted.iter().any(|it| it.service.is_some());
        let majority = wants_service.then(|| self.majority_of_seeds());
        let bootstrap = &mut lock(&self.state).bootstrap;
        bootstrap.majority = majority.or(bootstrap.majority);
        bootstrap.heard = bootstrap.heard.max(heard);
        bootstrap.heard
    }

    fn majority_of_seeds(&self) -> usize {
        let own = self.membership.address();
        let is_other = |seed: &&String| !seed.to_socket_addrs().is_ok_and(|mut all| all.any(|it| it == own));
        let servers = 1 + self.seeds.iter().filter(is_other).collect::<BTreeSet<_>>().len();
        servers / 2 + 1
    }

    /// Refuses to create a pipeline until this server has heard from enough servers.
    pub(super) fn ensure_bootstrapped(&self, definition: &Definition) -> Result<(), Refusal> {
        let Bootstrap { heard, majority } = lock(&self.state).bootstrap;
        // Released versions let the first server create ordinary pipelines alone, and deployments rely on it.
        let default = if definition.service.is_some() { majority.unwrap_or(self.seeds.len() + 1) } else { 1 };
        let expected = self.options.bootstrap_expect.unwrap_or(default);
        if heard.max(1) >= expected {
            return Ok(());
        }
        let text = format!(
            "this server creates the pipeline only after {expected} servers have joined the cluster, because \
             another server may already have the pipeline"
        );
        let help =
            "start the other servers, or lower `server.cluster.bootstrap_expect` if no server has data";
        Err(Refusal::Later(Problem::new(text).help(help)))
    }
}
