//! Decides whether this server may create a pipeline that is missing from the cluster's list of pipelines.
//!
//! After NATS has lost its data, a server with an empty disk can't tell a lost pipeline from a new one. If it
//! created the pipeline, it would start a second *history*: other events under the same name. So it first
//! waits for the other servers, which announce their replicas by gossip. On Raft, this wait isn't needed,
//! because the list is created only after a wait for the other servers.
//!
//! A server also asks its peers whether one has a local (unreplicated) pipeline of that name, as after a
//! restore. On Raft, a pipeline from the configuration needs an answer from every voter, because a silent one
//! may have the data. An operator's request needs none from a server that is known to be down.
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

/// The two responses to [`wire::HAS_PIPELINE`].
const HAS_DATA: u8 = 1;
const HAS_NO_DATA: u8 = 0;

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
    seed_majority: Option<usize>,
}

/// Whether a member has begun to announce its replicas, and has had the time to finish.
fn has_announced_replicas(member: &Member) -> bool {
    // A member gossips its software version along with the first chunk of its pipeline list, so an empty
    // version means that no chunk has arrived.
    let has_begun = !member.version.is_empty();
    // `since` is when this server first saw the member in its current state.
    let may_send_more = member.since.elapsed().is_ok_and(|elapsed| elapsed < ANNOUNCEMENT_DELAY);
    has_begun && !may_send_more
}

/// Returns the refusal to create a pipeline whose data `peer` has.
fn refusal_for_data_on(peer: &str, definition: &Definition) -> Refusal {
    // The peer replicates a service's data by itself, so the caller only has to retry. Any other pipeline
    // needs an operator's decision.
    if definition.service.is_some() {
        let text = format!("`{peer}` has the service's data, and is about to replicate it");
        return Refusal::Later(Problem::new(text));
    }
    let name = &definition.name;
    let help = format!("run `disruptor cluster replicate {name}` against that server, or delete it there");
    Refusal::Conflict(Problem::new(format!("`{peer}` has a local pipeline `{name}`")).help(help))
}

impl Cluster {
    /// Updates and returns the highest number of servers that this server has heard from so far, including
    /// itself. Also stores the size of a majority of the seeds, if that is needed. This may block on DNS.
    pub(super) fn update_servers_heard(&self) -> usize {
        let heard = self.servers_heard_now();
        // Only the creation of a service on NATS needs the majority. Computing it resolves the seeds' host
        // names, so do that before taking the lock.
        let majority = if self.wants_service_on_nats() { Some(self.majority_of_seeds()) } else { None };
        let bootstrap = &mut lock(&self.state).bootstrap;
        if majority.is_some() {
            bootstrap.seed_majority = majority;
        }
        bootstrap.heard = bootstrap.heard.max(heard);
        bootstrap.heard
    }

    /// Counts this server, and the other active ones that have announced their replicas by gossip.
    fn servers_heard_now(&self) -> usize {
        let members = self.membership.members();
        let others = members.iter().filter(|member| member.name != self.node() && member.is_active());
        1 + others.filter(|member| has_announced_replicas(member)).count()
    }

    /// Whether a service from the configuration waits to be created on NATS.
    fn wants_service_on_nats(&self) -> bool {
        !self.is_raft() && lock(&self.state).pending_declarations.iter().any(|it| it.service.is_some())
    }

    /// Returns how many servers are a majority of this one and its seeds, which are the configured addresses
    /// through which it joins the cluster. A seed that is this server's own address isn't counted again.
    fn majority_of_seeds(&self) -> usize {
        let own = self.membership.address();
        let is_own = |seed: &str| {
            let Ok(mut addresses) = seed.to_socket_addrs() else { return false };
            addresses.any(|address| address == own)
        };
        let other_seeds: BTreeSet<_> = self.settings.seeds.iter().filter(|seed| !is_own(seed)).collect();
        let servers = 1 + other_seeds.len();
        servers / 2 + 1
    }

    /// Fails if another server may already have the pipeline's data. Creating the pipeline would then give
    /// the cluster two different sets of events under one name.
    pub(super) fn ensure_no_peer_has_data(
        &self,
        definition: &Definition,
        creator: Creator,
    ) -> Result<(), Refusal> {
        // The caller must hold the lock on pipeline changes. Otherwise this server could get a pipeline with
        // the name while it asks the others.
        self.pipelines.assert_changes_locked();
        if self.is_raft() {
            return self.ask_raft_peers(definition, creator);
        }
        self.ensure_enough_servers_heard(definition)?;
        // An operator may create an ordinary pipeline (not a service) without asking the peers. Released
        // versions allow that even if a peer has a local pipeline with the same name.
        if creator == Creator::Operator && definition.service.is_none() {
            return Ok(());
        }
        self.ask_members(definition)
    }

    /// On NATS, fails until this server has heard from enough servers to create the pipeline.
    fn ensure_enough_servers_heard(&self, definition: &Definition) -> Result<(), Refusal> {
        let Bootstrap { heard, seed_majority } = lock(&self.state).bootstrap;
        // The seeds are the configured addresses of the cluster's servers. If this server is a seed itself,
        // `all_servers` counts it twice.
        let all_servers = self.settings.seeds.len() + 1;
        let expected = match self.options.bootstrap_expect {
            Some(configured) => configured,
            // A service waits for a majority of the servers. `seed_majority` is `None` until the seeds'
            // addresses are resolved, and until then the service waits for all servers.
            None if definition.service.is_some() => seed_majority.unwrap_or(all_servers),
            // A pipeline that isn't a service needs no other server. Released versions behave that way, and
            // deployments rely on it.
            None => 1,
        };
        tracing::debug!(pipeline = definition.name, heard, expected, "counted the servers before a creation");
        // `heard` is 0 until `update_servers_heard` has run, but this server always counts.
        if heard.max(1) >= expected {
            return Ok(());
        }
        let text = format!(
            "this server creates the pipeline only after {expected} servers have joined the cluster, \
             because another server may already have the pipeline"
        );
        let help =
            "start the other servers, or lower `server.cluster.bootstrap_expect` if no server has data";
        Err(Refusal::Later(Problem::new(text).help(help)))
    }

    /// Asks the peers on Raft, and fails if one has the pipeline's data, or if a required answer is missing.
    fn ask_raft_peers(&self, definition: &Definition, creator: Creator) -> Result<(), Refusal> {
        let peers = self.raft_peers_to_ask(creator)?;
        for peer in peers.iter().filter(|peer| *peer != self.node()) {
            let has_answered = self.ask_peer(peer, definition)?;
            tracing::debug!(pipeline = definition.name, peer, has_answered, "asked a peer before a creation");
            if has_answered {
                continue;
            }
            // An operator may create the pipeline without an answer from a peer that is disconnected.
            let may_skip_peer = creator == Creator::Operator && self.is_disconnected_from(peer);
            if may_skip_peer {
                continue;
            }
            let text = format!("`{peer}` doesn't respond, and may have this pipeline's data");
            let help = "start that server; if it is down and has none, create the pipeline with `disruptor \
                        pipeline apply`";
            return Err(Refusal::Later(Problem::new(text).help(help)));
        }
        Ok(())
    }

    /// Returns the connected servers. For a pipeline from the configuration, this adds every voter, and fails
    /// if the voters aren't known yet.
    fn raft_peers_to_ask(&self, creator: Creator) -> Result<BTreeSet<String>, Refusal> {
        let voters = self.backend().list_details().map(|it| it.voters).unwrap_or_default();
        let mut peers = BTreeSet::from_iter(self.backend().connected_nodes());
        if creator == Creator::Configuration {
            if voters.is_empty() {
                return Err(Refusal::Later(Problem::new("this server is still joining the cluster")));
            }
            peers.extend(voters);
        }
        Ok(peers)
    }

    /// On NATS, asks each active server that gossip knows, and fails if one has the pipeline's data. Silence
    /// is no error, because servers that run the first release don't answer this request.
    fn ask_members(&self, definition: &Definition) -> Result<(), Refusal> {
        let members = self.membership.members();
        for member in members.iter().filter(|member| member.is_active() && member.name != self.node()) {
            self.ask_peer(&member.name, definition)?;
        }
        Ok(())
    }

    /// Asks `peer` whether it has the pipeline's data, and fails if it does. Otherwise returns whether the
    /// peer has answered.
    fn ask_peer(&self, peer: &str, definition: &Definition) -> Result<bool, Refusal> {
        let request = [&[wire::HAS_PIPELINE], definition.name.as_bytes()].concat();
        let response = self.backend().request(peer, request, PEER_TIMEOUT).ok().flatten();
        // A peer responds with `HAS_DATA` if it has a pipeline of this name that is local, or is still being
        // converted to a replicated one. An empty response counts as no answer.
        match response.as_deref() {
            Some([HAS_DATA]) => Err(refusal_for_data_on(peer, definition)),
            None | Some([]) => Ok(false),
            Some(_) => Ok(true),
        }
    }

    /// Tells another server whether this one has the data of the pipeline `name`.
    pub(in crate::cluster) fn respond_to_has_pipeline(&self, name: &[u8]) -> Vec<u8> {
        let Ok(name) = str::from_utf8(name) else { return vec![HAS_NO_DATA] };
        // The name becomes a path, which must not leave the data directory.
        if name.contains(['/', '.']) {
            return vec![HAS_NO_DATA];
        }
        if self.has_local_or_converting(name) { vec![HAS_DATA] } else { vec![HAS_NO_DATA] }
    }

    /// Whether this server has a pipeline with this name that is local, or is still being converted to a
    /// replicated one.
    fn has_local_or_converting(&self, name: &str) -> bool {
        if self.has_local(name) {
            return true;
        }
        // A conversion registers the replica's record in memory, and then writes it to the pipeline's
        // directory. Check both places.
        if self.replica_record(name).is_some_and(|it| it.is_converting) {
            return true;
        }
        if Record::read_file(&self.pipelines.directory().join(name)).is_some_and(|it| it.is_converting) {
            return true;
        }
        // Check again, because a conversion may have failed since the first check. It has then removed both
        // records, and the pipeline is local again.
        self.has_local(name)
    }
}
