//! Decides whether this server may create a pipeline that is missing from the list.
//!
//! After NATS has lost its data, a server with an empty disk can't tell a lost pipeline from a new one. If it
//! created the pipeline, it would start a second history. So it first waits for the other servers, which
//! announce their replicas by gossip. On Raft, founding the list has waited for them already.
//!
//! A server also asks its peers whether one has a local pipeline of that name, as after a restore. A pipeline
//! from the configuration waits for every voter, because nobody has decided that a silent one has nothing. An
//! operator's request passes over a server that is known to be down.
//!
//! A request is [`wire::HAS_PIPELINE`] and the name. The response is one byte, which is 1 if the server has
//! the pipeline's data.

use std::collections::BTreeSet;
use std::net::ToSocketAddrs;
use std::time::Duration;

use disruptor_api::{Definition, Problem};
use disruptor_cluster::membership::Member;

use crate::cluster::disk::Record;
use crate::cluster::{Cluster, wire};
use crate::pipelines::Refusal;
use crate::util::lock;

/// How long a server that has joined needs to announce all its replicas.
const ANNOUNCEMENT_DELAY: Duration = Duration::from_secs(1);

const PEER_TIMEOUT: Duration = Duration::from_secs(3);

/// Who wants a pipeline.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Creator {
    Configuration,
    Operator,
}

#[derive(Clone, Copy, Default)]
pub(in crate::cluster) struct Bootstrap {
    /// The highest number of servers that this server has heard from at the same time, including itself.
    heard: usize,
    /// A majority of the servers that the seeds name, including this server. `None` until the seeds have been
    /// resolved.
    majority: Option<usize>,
}

impl Cluster {
    /// Counts this server and the others that have announced their replicas by gossip, and returns the
    /// highest count so far. While a configured service waits to be created on NATS, this also stores how
    /// many servers are a majority, which may block on DNS.
    pub(super) fn count_servers(&self) -> usize {
        let has_announced = |it: &&Member| {
            // A member's version arrives with the first chunk of its pipeline list.
            let has_begun = !it.version.is_empty();
            let may_send_more = it.since.elapsed().is_ok_and(|elapsed| elapsed < ANNOUNCEMENT_DELAY);
            it.name != self.node() && it.is_active() && has_begun && !may_send_more
        };
        let heard = 1 + self.membership.members().iter().filter(has_announced).count();
        let wants_service = !self.is_raft() && lock(&self.state).wanted.iter().any(|it| it.service.is_some());
        // Resolve the seeds before taking the lock.
        let majority = if wants_service { Some(self.majority_of_seeds()) } else { None };
        let bootstrap = &mut lock(&self.state).bootstrap;
        bootstrap.majority = majority.or(bootstrap.majority);
        bootstrap.heard = bootstrap.heard.max(heard);
        bootstrap.heard
    }

    /// Returns how many servers are a majority of this one and its seeds. The seeds may include this server.
    fn majority_of_seeds(&self) -> usize {
        let own = self.membership.address();
        let is_other = |seed: &&String| !seed.to_socket_addrs().is_ok_and(|mut all| all.any(|it| it == own));
        let servers = 1 + self.settings.seeds.iter().filter(is_other).collect::<BTreeSet<_>>().len();
        servers / 2 + 1
    }

    /// Fails if another server may already have the pipeline's data, because creating the pipeline would then
    /// start a second history. On Raft, this asks the peers. On NATS, this server must have heard from enough
    /// servers, and then asks them about a service or a pipeline from the configuration.
    pub(super) fn ensure_bootstrapped(
        &self,
        definition: &Definition,
        creator: Creator,
    ) -> Result<(), Refusal> {
        // Without the lock, this server could get a pipeline with the name while it asks the others.
        self.pipelines.assert_changes_locked();
        if self.is_raft() {
            return self.ask_raft_peers(definition, creator);
        }
        let Bootstrap { heard, majority, .. } = lock(&self.state).bootstrap;
        let is_service = definition.service.is_some();
        let all_servers = self.settings.seeds.len() + 1;
        // Released versions let the first server create ordinary pipelines alone, and deployments rely on it.
        let expected_by_default = if is_service { majority.unwrap_or(all_servers) } else { 1 };
        let expected = self.options.bootstrap_expect.unwrap_or(expected_by_default);
        tracing::debug!(pipeline = definition.name, heard, expected, "counted the servers before a creation");
        // This server counts even before the first round has counted it.
        if heard.max(1) < expected {
            let text = format!(
                "this server creates the pipeline only after {expected} servers have joined the cluster, \
                 because another server may already have the pipeline"
            );
            let help =
                "start the other servers, or lower `server.cluster.bootstrap_expect` if no server has data";
            return Err(Refusal::Later(Problem::new(text).help(help)));
        }
        // Released versions let an operator create an ordinary pipeline beside a local one.
        let must_ask = is_service || creator == Creator::Configuration;
        if must_ask { self.ask_members(definition) } else { Ok(()) }
    }

    /// Fails if a peer has the pipeline's data, or if a peer that may have it doesn't respond. A pipeline
    /// from the configuration needs an answer from every voter and every connected server. An operator's
    /// needs one only from the connected servers that aren't known to be down.
    fn ask_raft_peers(&self, definition: &Definition, creator: Creator) -> Result<(), Refusal> {
        let voters = self.backend().list_details().map(|it| it.voters).unwrap_or_default();
        let mut peers = BTreeSet::from_iter(self.backend().connected_nodes());
        if creator == Creator::Configuration {
            if voters.is_empty() {
                return Err(Refusal::Later(Problem::new("this server is still joining the cluster")));
            }
            peers.extend(voters);
        }
        for peer in peers.iter().filter(|peer| *peer != self.node()) {
            let has_answered = self.ask_peer(peer, definition)?;
            tracing::debug!(pipeline = definition.name, peer, has_answered, "asked a peer before a creation");
            let may_pass_over = || creator == Creator::Operator && self.has_lost(peer);
            if !has_answered && !may_pass_over() {
                let text = format!("`{peer}` doesn't respond, and may have this pipeline's data");
                let help = "start that server; if it is down and has none, create the pipeline with `disruptor \
                            pipeline apply`";
                return Err(Refusal::Later(Problem::new(text).help(help)));
            }
        }
        Ok(())
    }

    /// On NATS, asks each active server that gossip knows, and fails if one has the pipeline's data. Silence
    /// is no error, because servers of the first release don't respond.
    fn ask_members(&self, definition: &Definition) -> Result<(), Refusal> {
        let members = self.membership.members();
        for member in members.iter().filter(|member| member.is_active() && member.name != self.node()) {
            self.ask_peer(&member.name, definition)?;
        }
        Ok(())
    }

    /// Asks `peer` whether it has a pipeline with this name that is local or still being converted, and fails
    /// if it has. Otherwise returns true if the peer has answered, and false if it hasn't.
    fn ask_peer(&self, peer: &str, definition: &Definition) -> Result<bool, Refusal> {
        let name = &definition.name;
        let request = [&[wire::HAS_PIPELINE], name.as_bytes()].concat();
        match self.backend().request(peer, request, PEER_TIMEOUT).ok().flatten().as_deref() {
            Some([1]) if definition.service.is_some() => {
                let text = format!("`{peer}` has the service's data, and is about to replicate it");
                Err(Refusal::Later(Problem::new(text)))
            }
            Some([1]) => {
                let help = format!(
                    "run `disruptor cluster replicate {name}` against that server, or delete it there"
                );
                Err(Refusal::Conflict(
                    Problem::new(format!("`{peer}` has a local pipeline `{name}`")).help(help),
                ))
            }
            None | Some([]) => Ok(false),
            Some(_) => Ok(true),
        }
    }

    /// Tells another server whether this one has a pipeline with this name that is local, or is still being
    /// converted.
    pub(in crate::cluster) fn share_has_pipeline(&self, name: &[u8]) -> Vec<u8> {
        // The name becomes a path, which must not leave the data directory.
        let Some(name) = str::from_utf8(name).ok().filter(|name| !name.contains(['/', '.'])) else {
            return vec![0];
        };
        // A conversion registers the replica, and then marks the directory. One that fails undoes both, and
        // may do that between two of these checks, so `has_local` is checked again at the end.
        let is_converting = |record: Option<Record>| record.is_some_and(|it| it.is_converting);
        let has_data = self.has_local(name)
            || is_converting(self.record(name))
            || is_converting(Record::stored(&self.pipelines.directory().join(name)))
            || self.has_local(name);
        vec![has_data.into()]
    }
}
