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
    /// Updates the counts in `Bootstrap`, and returns the highest number of servers heard from so far. This
    /// may block on DNS.
    pub(super) fn count_servers(&self) -> usize {
        let heard = self.servers_heard_now();
        // Only the creation of a service on NATS needs the majority. Computing it resolves the seeds' host
        // names, so do that before taking the lock.
        let majority = if self.wants_service_on_nats() { Some(self.majority_of_seeds()) } else { None };
        let bootstrap = &mut lock(&self.state).bootstrap;
        if majority.is_some() {
            bootstrap.majority = majority;
        }
        bootstrap.heard = bootstrap.heard.max(heard);
        bootstrap.heard
    }

    /// Counts this server, and the other active ones that have announced their replicas by gossip.
    fn servers_heard_now(&self) -> usize {
        let members = self.membership.members();
        let others = members.iter().filter(|it| it.name != self.node() && it.is_active());
        1 + others.filter(|it| has_announced_replicas(it)).count()
    }

    /// Whether a service from the configuration waits to be created on NATS.
    fn wants_service_on_nats(&self) -> bool {
        !self.is_raft() && lock(&self.state).wanted.iter().any(|it| it.service.is_some())
    }

    /// Returns how many servers are a majority of this one and its seeds, which are the configured addresses
    /// through which it joins the cluster. A seed that is this server's own address isn't counted again.
    fn majority_of_seeds(&self) -> usize {
        let own = self.membership.address();
        let is_own = |seed: &str| seed.to_socket_addrs().is_ok_and(|mut all| all.any(|it| it == own));
        let other_seeds: BTreeSet<_> = self.settings.seeds.iter().filter(|seed| !is_own(seed)).collect();
        let servers = 1 + other_seeds.len();
        servers / 2 + 1
    }

    /// Fails if another server may already have the pipeline's data, because creating the pipeline would then
    /// start a second history.
    pub(super) fn ensure_bootstrapped(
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
        // Don't ask the peers if an operator creates a pipeline that isn't a service. Released versions allow
        // that even if a peer has a local pipeline of the name.
        if creator == Creator::Operator && definition.service.is_none() {
            return Ok(());
        }
        self.ask_members(definition)
    }

    /// On NATS, fails until this server has heard from enough servers to create the pipeline.
    fn ensure_enough_servers_heard(&self, definition: &Definition) -> Result<(), Refusal> {
        let Bootstrap { heard, majority, .. } = lock(&self.state).bootstrap;
        // `all_servers` stands in for the majority until the seeds are resolved. It may be too high, because
        // the seeds may include this server.
        let all_servers = self.settings.seeds.len() + 1;
        let expected = match self.options.bootstrap_expect {
            Some(configured) => configured,
            None if definition.service.is_some() => majority.unwrap_or(all_servers),
            // A pipeline that isn't a service needs no other server. Released versions behave that way, and
            // deployments rely on it.
            None => 1,
        };
        tracing::debug!(pipeline = definition.name, heard, expected, "counted the servers before a creation");
        // `heard` is 0 until `count_servers` has run, but this server always counts.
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

    /// Fails if a peer has the pipeline's data. Also fails if a peer doesn't respond, unless an operator
    /// creates the pipeline and this server has lost its connection to that peer.
    fn ask_raft_peers(&self, definition: &Definition, creator: Creator) -> Result<(), Refusal> {
        let peers = self.raft_peers_to_ask(creator)?;
        for peer in peers.iter().filter(|peer| *peer != self.node()) {
            let has_answered = self.ask_peer(peer, definition)?;
            tracing::debug!(pipeline = definition.name, peer, has_answered, "asked a peer before a creation");
            if has_answered || (creator == Creator::Operator && self.has_lost(peer)) {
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

    /// Fails if `peer` says that it has the pipeline's data, in a pipeline that is local or still being
    /// converted to a replicated one. Otherwise returns whether the peer has answered.
    fn ask_peer(&self, peer: &str, definition: &Definition) -> Result<bool, Refusal> {
        let request = [&[wire::HAS_PIPELINE], definition.name.as_bytes()].concat();
        let response = self.backend().request(peer, request, PEER_TIMEOUT).ok().flatten();
        // The response comes from the peer's `share_has_pipeline`, in which 1 means yes. A missing or empty
        // response is no answer, and any other means no.
        match response.as_deref() {
            Some([1]) => Err(refusal_for_data_on(peer, definition)),
            None | Some([]) => Ok(false),
            Some(_) => Ok(true),
        }
    }

    /// Returns the response to another server's `ask_peer`: 1 if this server has the pipeline's data, and
    /// otherwise 0.
    pub(in crate::cluster) fn share_has_pipeline(&self, name: &[u8]) -> Vec<u8> {
        let Ok(name) = str::from_utf8(name) else { return vec![0] };
        // The name becomes a path, which must not leave the data directory.
        if name.contains(['/', '.']) {
            return vec![0];
        }
        vec![u8::from(self.has_local_or_converting(name))]
    }

    /// Whether this server has a pipeline with this name that is local, or is still being converted to a
    /// replicated one.
    fn has_local_or_converting(&self, name: &str) -> bool {
        if self.has_local(name) {
            return true;
        }
        // A conversion registers the replica's record in memory, and then writes it to the pipeline's
        // directory. Check both places.
        if self.record(name).is_some_and(|it| it.is_converting) {
            return true;
        }
        if Record::stored(&self.pipelines.directory().join(name)).is_some_and(|it| it.is_converting) {
            return true;
        }
        // Check again, because a conversion may have failed since the first check. It has then removed both
        // records, and the pipeline is local again.
        self.has_local(name)
    }
}
