//! Starts this server's Raft node, and does what concerns the whole node.

use std::collections::BTreeMap;
use std::net::TcpListener;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};
use std::{io, thread};

use disruptor_api::Problem;
use disruptor_cluster::Turn;
use disruptor_cluster::membership::{self, Member, State};
use disruptor_cluster::replication::{Replication, Role};
use disruptor_cluster::{Cluster as Node, Error, Recovered, RecoveryPlan};
use disruptor_engine::{Sequence, files};

use super::{Cluster, INTERVAL};
use crate::pipeline::BoxError;
use crate::pipelines::{Refusal, Result};
use crate::settings::ClusterSettings;
use crate::util::{lock, log};

/// The Raft node's directory. No pipeline's name has a dot.
const DIRECTORY: &str = "cluster.raft";

/// The peers, as a JSON object. `cluster migrate` of dd7a798a and c84ff104 wrote it.
const PEERS_FILE: &str = "peers.json";

/// One round recovers the list, and the next one the pipelines that this server then learns of.
const MAX_RECOVERY_ROUNDS: usize = 3;
const RECOVERY_ROUND_TIMEOUT: Duration = Duration::from_secs(5);

/// How long a starting server waits for its own name. Name servers remember a missing or an old address for
/// up to half of that.
const OWN_NAME_TIMEOUT: Duration = Duration::from_secs(60);

/// Returns the peers that are stored in the Raft node's directory, if any are.
fn stored_peers(directory: &Path) -> io::Result<Option<BTreeMap<String, String>>> {
    let path = directory.join(PEERS_FILE);
    match files::read_sealed(&path).and_then(|text| Ok(serde_json::from_slice(&text)?)) {
        Ok(peers) => Ok(Some(peers)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(io::Error::other(format!(
            "cannot read {}: {error}; start the server with `--node` and `--peers`",
            path.display()
        ))),
    }
}

/// Waits until this server's own host name resolves, and then starts its Raft node. Also changes `settings`,
/// so that gossip uses the same addresses as Raft.
pub(super) fn start(settings: &mut ClusterSettings, url: &str, data: &Path) -> Result<Arc<Node>, BoxError> {
    let directory = data.join(DIRECTORY);
    if settings.peers.is_none() {
        settings.peers = stored_peers(&directory)?;
    }
    if settings.peers.is_none()
        && let Some(any_port) = settings.bind.filter(|address| address.port() == 0)
    {
        // Raft and gossip share one port, which both must know before they start.
        settings.bind = Some(TcpListener::bind(any_port)?.local_addr()?);
    }
    let mut raft = settings.for_raft(url, &directory)?;
    if raft.seeds.is_some() {
        // Raft would blame a wrong address on `peers`, which this server doesn't have.
        settings.for_gossip(url)?.check()?;
    }
    let mut is_logged = false;
    let own = raft.wait_for_address(OWN_NAME_TIMEOUT, |reason| {
        if !is_logged {
            is_logged = true;
            log(format_args!("cluster: waiting up to {OWN_NAME_TIMEOUT:?} for this server's name: {reason}"));
        }
    })?;
    settings.gossip_with_peers(&raft, own);
    // Unless another address is configured, listen on the one that this server's name has resolved to.
    raft.bind.get_or_insert(own);
    Ok(Node::start(raft)?)
}

fn log_recovery(recovered: &Recovered) {
    let Recovered { name, node, .. } = recovered;
    // The pipeline list is replicated like a pipeline, under the empty name.
    let what = if name.is_empty() { "the pipeline list".to_owned() } else { format!("pipeline `{name}`") };
    log(format_args!("{what}: recovered from the replica on `{node}`"));
}

impl Cluster {
    /// Whether this server has no Raft connection to that server.
    pub(crate) fn is_disconnected_from(&self, node: &str) -> bool {
        !self.raft.is_connected(node)
    }

    /// Sends a request to all servers that are connected, at the same time. Returns the responses that
    /// arrive within `timeout`, by the servers' names.
    pub(super) fn ask_connected(&self, request: &[u8], timeout: Duration) -> BTreeMap<String, Vec<u8>> {
        let raft = &self.raft;
        thread::scope(|scope| {
            let mut askers = Vec::new();
            for peer in raft.connected_nodes() {
                let ask = move || {
                    let response = raft.request(&peer, request.to_vec(), timeout).ok().flatten()?;
                    Some((peer, response))
                };
                // If the thread can't be started, the peer counts as silent.
                askers.extend(thread::Builder::new().name("ask".to_owned()).spawn_scoped(scope, ask));
            }
            askers.into_iter().filter_map(|asker| asker.join().expect("a request doesn't panic")).collect()
        })
    }

    /// Fails if joining the server at `seed` could connect two clusters, which would then refuse events.
    pub(crate) fn check_join(&self, seed: &str) -> Result {
        self.ensure_running()?;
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

    /// Tells gossip of the servers that only Raft has found. Raft stores their addresses, but gossip has only
    /// its seeds, which may all be gone.
    pub(super) fn introduce_peers(&self) {
        let members = self.membership.members();
        let unknown =
            self.raft.connected_addresses().into_iter().filter(|(name, _)| members.named(name).is_none());
        let addresses: Vec<_> = unknown.map(|(_, address)| address).collect();
        if !addresses.is_empty() {
            self.membership.introduce(addresses);
        }
    }

    /// Lets the other servers display this server's role in each pipeline.
    pub(super) fn gossip_roles(&self) {
        // The lock keeps a removed replica from being registered again.
        for (name, replica) in lock(&self.replicas).iter() {
            let Some(status) = replica.replication.as_ref().map(Replication::status) else { continue };
            let role = match status.role {
                Role::Leader => membership::Role::Leader,
                Role::Standby => membership::Role::Standby,
            };
            // This fails only for a name that is too long to be declared.
            let _ = self
                .membership
                .register(membership::Pipeline::new(name, role).epoch(status.epoch).lag(status.lag));
        }
    }

    /// Joins the cluster of the server at `seed`.
    pub(crate) fn join(&self, seed: &str, timeout: Duration) -> Result<(), membership::Error> {
        self.membership.join(seed, timeout)?;
        self.raft.add_seed(seed);
        Ok(())
    }

    /// Removes a lost server from the voters and from gossip. Returns false if the cluster knows no such
    /// server.
    pub(crate) fn remove_server(&self, node: &str) -> Result<bool> {
        self.ensure_running()?;
        // Gossip keeps a silent server `Suspected` for a while before it declares the server down. During
        // that time, go by the Raft connection.
        let is_gone = |member: &Member| match member.state {
            State::Suspected => self.is_disconnected_from(node),
            _ => !member.is_active(),
        };
        let is_down = self.membership.members().named(node).is_some_and(is_gone);
        let had_vote = self.raft.remove_voter(node)?;
        // If another server has replaced `node`, then `node` has no vote left, but is still down in gossip.
        let is_known = had_vote || is_down;
        if is_known {
            self.membership.dismiss(node);
        }
        Ok(is_known)
    }

    pub(crate) fn plan_recovery(&self, lost: Option<&[String]>) -> Result<RecoveryPlan> {
        self.ensure_running()?;
        Ok(self.raft.plan_recovery(lost)?)
    }

    /// Recovers from the loss of a majority of the servers, and returns what was recovered.
    ///
    /// Each pipeline without a leader continues from its most complete surviving replica. `lost` names the
    /// lost servers. With `None`, all servers that don't respond count as lost.
    pub(crate) fn recover(&self, lost: Option<&[String]>) -> Result<Vec<Recovered>> {
        // Decide before the loop which servers are lost. Otherwise a survivor that falls silent between two
        // rounds would count as lost too.
        let lost = self.plan_recovery(lost)?.lost;
        let mut all = Vec::new();
        // A round also recovers the cluster's list of pipelines. The recovered list may name pipelines that
        // this server didn't know, and those need another round.
        for _ in 0..MAX_RECOVERY_ROUNDS {
            self.ensure_running()?;
            let recovered = self.raft.recover_without(&lost)?;
            if recovered.is_empty() {
                break;
            }
            recovered.iter().for_each(log_recovery);
            all.extend(recovered);
            self.reconcile_after_recovery();
            thread::sleep(INTERVAL);
        }
        Ok(all)
    }

    /// Brings this server's replicas in line with the cluster's list of pipelines, which may have new entries
    /// after a recovery. Retries until that succeeds, for at most `RECOVERY_ROUND_TIMEOUT`.
    fn reconcile_after_recovery(&self) {
        let deadline = Instant::now() + RECOVERY_ROUND_TIMEOUT;
        while self.reconcile().is_err() && Instant::now() < deadline {
            thread::sleep(INTERVAL);
        }
    }

    /// Confirms that this server leads a pipeline, and returns until when it may rely on that. This may wait
    /// for the other servers. Returns `None`, without any check, if the pipeline has no replica here.
    pub(crate) fn confirm_lead(&self, name: &str) -> Result<Option<Instant>, Error> {
        let Some(id) = self.id_of(name) else { return Ok(None) };
        self.raft.confirm_lead(name, id).map(Some)
    }

    /// Returns the last sequence that a linearizable read of a service must wait for. Returns -1 if there is
    /// nothing to wait for, because the service is local and isn't meant to be replicated.
    pub(crate) async fn read_index(&self, name: &str) -> Result<(Sequence, Option<Turn>), Error> {
        if let Some(id) = self.id_of(name) {
            // Let this thread first take the other requests that are ready, so that they share the round.
            tokio::task::yield_now().await;
            let (committed, turn) = self.raft.read_index(name, id).await?;
            // `committed` is the sequence after the last committed entry.
            return Ok((committed - 1, Some(turn)));
        }
        // This server has no replica, so the service's log is local. The cluster might have a newer log, as
        // after a restore. Refuse the read as long as a replica may yet appear: the service is still to be
        // declared in the cluster, or this server hasn't yet tried to open its replicas.
        let awaits_replication = lock(&self.state).awaits_declaration(name);
        if awaits_replication || !self.has_tried_to_reconcile() {
            let reason =
                self.problem().unwrap_or_else(|| "this server has no replica of the service yet".to_owned());
            return Err(Error::Unavailable { action: "read linearizably", reason });
        }
        Ok((-1, None))
    }
}
