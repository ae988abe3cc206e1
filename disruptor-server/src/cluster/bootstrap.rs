//! Decides whether this server may create a pipeline that is missing from the list in NATS.
//!
//! After NATS has lost its data, a server with an empty disk can't tell a lost pipeline from a new one. If it
//! created the pipeline, it would start a second history. So it first waits for the other servers, which
//! announce their replicas by gossip. On Raft, founding the list has waited for them already. There, a
//! server only asks whether a peer is about to replicate a service that it has run alone.

use std::collections::BTreeSet;
use std::net::ToSocketAddrs;
use std::time::{Duration, Instant};

use disruptor_api::{Definition, Problem};
use disruptor_cluster::membership::Member;

use super::Cluster;
use crate::pipelines::Refusal;
use crate::util::lock;

/// How long a server that has joined needs to announce all its replicas.
const ANNOUNCEMENT_DELAY: Duration = Duration::from_secs(1);

/// The first byte of a request that asks whether a server has a pipeline. The name follows. The response is one
/// byte, which is 1 if it has.
pub(super) const FORMAT: u8 = 3;

/// How long the silence of a peer delays a new service.
const PEER_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Clone, Copy, Default)]
pub(super) struct Bootstrap {
    /// The highest number of servers that this server has heard from at the same time, including itself.
    heard: usize,
    /// A majority of the servers that the seeds name, including this server. `None` until the seeds have been
    /// resolved.
    majority: Option<usize>,
    /// When this server first asked its peers.
    asked: Option<Instant>,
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
        let wants_service = !self.is_raft() && lock(&self.state).wanted.iter().any(|it| it.service.is_some());
        let majority = wants_service.then(|| self.majority_of_seeds());
        let bootstrap = &mut lock(&self.state).bootstrap;
        bootstrap.majority = majority.or(bootstrap.majority);
        bootstrap.heard = bootstrap.heard.max(heard);
        bootstrap.heard
    }

    fn majority_of_seeds(&self) -> usize {
        let own = self.membership.address();
        let is_other = |seed: &&String| !seed.to_socket_addrs().is_ok_and(|mut all| all.any(|it| it == own));
        let servers = 1 + self.settings.seeds.iter().filter(is_other).collect::<BTreeSet<_>>().len();
        servers / 2 + 1
    }

    /// Refuses to create a pipeline until this server has heard from enough servers.
    pub(super) fn ensure_bootstrapped(&self, definition: &Definition) -> Result<(), Refusal> {
        if self.is_raft() {
            return if definition.service.is_some() { self.ask_peers(&definition.name) } else { Ok(()) };
        }
        let Bootstrap { heard, majority, .. } = lock(&self.state).bootstrap;
        // Released versions let the first server create ordinary pipelines alone, and deployments rely on it.
        let default =
            if definition.service.is_some() { majority.unwrap_or(self.settings.seeds.len() + 1) } else { 1 };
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

    fn ask_peers(&self, name: &str) -> Result<(), Refusal> {
        let since = *lock(&self.state).bootstrap.asked.get_or_insert_with(Instant::now);
        let members = self.membership.members();
        let members = members.iter().filter(|it| it.is_active()).map(|it| it.name.clone());
        let peers: BTreeSet<_> =
            self.options.peers.iter().flatten().map(|it| it.0.clone()).chain(members).collect();
        for peer in peers.iter().filter(|peer| *peer != self.node()) {
            let request = [&[FORMAT], name.as_bytes()].concat();
            let text = match self.backend().request(peer, request, PEER_TIMEOUT).ok().flatten().as_deref() {
                Some([1]) => format!("`{peer}` has the service's data, and is about to replicate it"),
                None if since.elapsed() < PEER_TIMEOUT => format!("`{peer}` may have the service's data"),
                _ => continue,
            };
            return Err(Refusal::Later(Problem::new(text)));
        }
        Ok(())
    }

    pub(super) fn tell_peer(&self, name: &[u8]) -> Vec<u8> {
        let name = str::from_utf8(name).ok().filter(|name| self.has_service(name));
        vec![name.is_some_and(|name| self.has_local(name) || self.has(name)).into()]
    }
}
