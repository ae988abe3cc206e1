//! Chooses between Raft and NATS, and moves a server from NATS to Raft.

use std::collections::{BTreeMap, BTreeSet};
use std::net::TcpListener;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};
use std::{io, thread};

use disruptor_api::Problem;
use disruptor_cluster::membership::{Member, State};
use disruptor_cluster::replication::{Role, stored_voters};
use disruptor_cluster::{Cluster as Backend, Error, RaftSettings, Recovered, RecoveryPlan};
use disruptor_engine::{Sequence, files};

use super::{Cluster, INTERVAL, dispatch};
use crate::pipelines::Refusal;
use crate::settings::{ClusterOptions, ClusterSettings};
use crate::util::{lock, log};

/// The Raft node's directory. No pipeline's name has a dot.
pub(super) const DIRECTORY: &str = "cluster.raft";

/// The peers of a server that has migrated, as a JSON object.
const PEERS_FILE: &str = "peers.json";

/// One round recovers the list, and the next one the pipelines that this server then learns of.
const MAX_RECOVERY_ROUNDS: usize = 3;
const RECOVERY_ROUND_TIMEOUT: Duration = Duration::from_secs(5);

/// How long a starting server waits for its own name. Name servers remember a missing or an old address for
/// up to half of that.
const OWN_NAME_TIMEOUT: Duration = Duration::from_secs(60);

pub(super) type Peers = BTreeMap<String, String>;

/// Returns this server's Raft peers. They come from `options`, or else from the file that the server wrote
/// when it migrated from NATS to Raft. Returns `None` if the server is on NATS.
pub(super) fn find_peers(options: &ClusterOptions, data: &Path) -> io::Result<Option<Peers>> {
    if options.peers.is_some() {
        return Ok(options.peers.clone());
    }
    let directory = data.join(DIRECTORY);
    // `read_sealed` returns `InvalidData` if the file's checksum is wrong.
    match files::read_sealed(&directory.join(PEERS_FILE)) {
        Ok(text) => parse_peers(&text).map(Some),
        Err(error) => match error.kind() {
            io::ErrorKind::NotFound if has_run_on_raft(&directory) => Err(peers_unknown("it has no peers")),
            io::ErrorKind::NotFound => Ok(None),
            io::ErrorKind::InvalidData => {
                Err(peers_unknown(format_args!("{DIRECTORY}/{PEERS_FILE} is damaged")))
            }
            _ => Err(error),
        },
    }
}

fn parse_peers(text: &[u8]) -> io::Result<Peers> {
    serde_json::from_slice(text)
        .map_err(|error| peers_unknown(format_args!("{DIRECTORY}/{PEERS_FILE} is damaged: {error}")))
}

/// Whether the Raft node's directory has a replica of the pipeline list, which only running on Raft creates.
fn has_run_on_raft(directory: &Path) -> bool {
    directory.join("list").exists()
}

/// Returns the error for a server on Raft that can't tell its peers.
fn peers_unknown(cause: impl std::fmt::Display) -> io::Error {
    io::Error::other(format!("this server runs on Raft, but {cause}; start it with `--node` and `--peers`"))
}

/// Writes `PEERS_FILE` with a checksum. From then on, the server starts on Raft.
fn write_peers(directory: &Path, peers: &Peers) -> io::Result<()> {
    files::create_directories(directory)?;
    let sealed = files::seal(&serde_json::to_vec_pretty(peers)?);
    files::replace_with_mode(&directory.join(PEERS_FILE), &sealed, 0o600)
}

/// Waits until this server's own host name resolves, and then starts its Raft node. Also changes `settings`,
/// so that gossip uses the same addresses as Raft.
pub(super) fn start_raft(
    mut raft: RaftSettings,
    settings: &mut ClusterSettings,
) -> Result<Arc<Backend>, Error> {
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
    Backend::start(raft)
}

fn log_recovery(recovered: &Recovered) {
    let Recovered { name, node, .. } = recovered;
    // The pipeline list is replicated like a pipeline, under the empty name.
    let what = if name.is_empty() { "the pipeline list".to_owned() } else { format!("pipeline `{name}`") };
    log(format_args!("{what}: recovered from the replica on `{node}`"));
}

impl Cluster {
    pub(super) fn backend(&self) -> Arc<Backend> {
        Arc::clone(&lock(&self.backend))
    }

    pub(crate) fn is_raft(&self) -> bool {
        self.backend().is_raft()
    }

    /// Whether this server has no Raft connection to that server. On NATS, this is always false.
    pub(crate) fn is_disconnected_from(&self, node: &str) -> bool {
        self.backend().has_lost(node)
    }

    /// Moves this server from NATS to Raft. Once all `peers` have moved, each pipeline resumes from its most
    /// up-to-date replica. Repeating this is harmless.
    pub(crate) fn migrate(self: &Arc<Self>, peers: &Peers, is_dry_run: bool) -> Result<(), Refusal> {
        let _one_at_a_time = self.pipelines.lock_changes();
        self.ensure_running()?;
        if self.is_raft() {
            return Ok(());
        }
        let names = self.replica_names();
        self.ensure_voters_are_peers(&names, peers)?;
        let directory = self.pipelines.directory().join(DIRECTORY);
        let raft = self.check_raft_settings(peers, &directory)?;
        if is_dry_run {
            return Ok(());
        }
        // `write_peers` commits the migration. Once its file exists, this server starts on Raft, even after a
        // crash before the switch below.
        write_peers(&directory, peers).map_err(|error| Refusal::cannot_write_to(&directory, &error))?;
        self.switch_to_raft(raft, &names)
    }

    /// Replaces the NATS backend by a new Raft node, and reopens the replicas of these pipelines on it.
    fn switch_to_raft(self: &Arc<Self>, raft: RaftSettings, names: &[String]) -> Result<(), Refusal> {
        let backend = Backend::start(raft)?;
        // Halt all replicas first, because none may run on NATS once one runs on Raft. If a step below
        // fails, the next round of `reconcile` reopens the halted replicas.
        self.halt_together(names)?;
        let nats = std::mem::replace(&mut *lock(&self.backend), backend);
        drop(nats);
        // Respond to the other servers' requests, which arrive through the new backend from now on.
        dispatch::serve(self)?;
        // These warnings were about NATS.
        lock(&self.state).findings.backend_warnings.clear();
        log(format_args!("cluster: this server has moved from NATS to Raft"));
        // Start each halted replica again, now on Raft.
        for name in names {
            if let Some(record) = self.replica_record(name) {
                self.run_replica(name, record)?;
            }
        }
        Ok(())
    }

    /// Refuses a migration that would leave a voter of one of these pipelines behind.
    fn ensure_voters_are_peers(&self, names: &[String], peers: &Peers) -> Result<(), Refusal> {
        let voters: BTreeSet<_> = names.iter().flat_map(|name| self.known_voters(name)).collect();
        let Some(voter) = voters.iter().find(|voter| !peers.contains_key(*voter)) else { return Ok(()) };
        let text = format!("`{voter}` may have the only copy of some events, but isn't among the servers");
        let help = "start it, and check that `disruptor cluster members` shows it as alive";
        Err(Refusal::Conflict(Problem::new(text).help(help)))
    }

    /// Returns a pipeline's voters on NATS.
    fn known_voters(&self, name: &str) -> Vec<String> {
        let reported = self.details(name).map(|details| details.voters).unwrap_or_default();
        // A replica reports no voters until it has connected to NATS. Until then, read them from its disk.
        if reported.is_empty() { stored_voters(&self.pipelines.stream_directory(name)) } else { reported }
    }

    /// Returns the settings for Raft, if they are valid and the port is free.
    fn check_raft_settings(&self, peers: &Peers, directory: &Path) -> Result<RaftSettings, Refusal> {
        let invalid = |error: &dyn std::fmt::Display| Refusal::Conflict(Problem::new(error.to_string()));
        let configured = self.settings.for_raft(&self.options, peers, &self.url, directory);
        let raft = configured.map_err(|error| invalid(&error))?;
        let own_address = raft.address().map_err(|error| invalid(&error))?;
        let address = raft.bind.unwrap_or(own_address);
        // This only tests the port. The listener is dropped at once, and Raft binds the port when it starts.
        if let Err(error) = TcpListener::bind(address) {
            let problem = Problem::new(format!("cannot listen on {address}: {error}"));
            return Err(Refusal::Conflict(problem.help("Raft needs the gossip port for TCP, too")));
        }
        Ok(raft)
    }

    /// Stops the replication of these pipelines, all at the same time and without waiting for a handover.
    /// Returns the first error once all have been tried.
    fn halt_together(&self, names: &[String]) -> Result<(), Refusal> {
        let results: Vec<_> = thread::scope(|scope| {
            let spawn_halt = |name| scope.spawn(move || self.halt(name));
            // Collect the threads, so that all have started before the first is joined.
            let threads: Vec<_> = names.iter().map(String::as_str).map(spawn_halt).collect();
            threads.into_iter().map(|thread| thread.join().expect("a halt doesn't panic")).collect()
        });
        results.into_iter().collect()
    }

    /// Sends a request to all servers that are connected on Raft, at the same time. Returns the responses that
    /// arrive within `timeout`, by the servers' names.
    pub(super) fn ask_connected(&self, request: &[u8], timeout: Duration) -> BTreeMap<String, Vec<u8>> {
        let backend = &self.backend();
        thread::scope(|scope| {
            let mut askers = Vec::new();
            for peer in backend.connected_nodes() {
                let ask = move || {
                    let response = backend.request(&peer, request.to_vec(), timeout).ok().flatten()?;
                    Some((peer, response))
                };
                // If the thread can't be started, the peer counts as silent.
                askers.extend(thread::Builder::new().name("ask".to_owned()).spawn_scoped(scope, ask));
            }
            askers.into_iter().filter_map(|asker| asker.join().expect("a request doesn't panic")).collect()
        })
    }

    /// Removes a lost server from the voters and from gossip. Returns false if the cluster knows no such
    /// server.
    pub(crate) fn remove_server(&self, node: &str) -> Result<bool, Refusal> {
        self.ensure_running()?;
        // Gossip keeps a silent server `Suspected` for a while before it declares the server down. During
        // that time, go by the Raft connection.
        let is_gone = |member: &Member| match member.state {
            State::Suspected => self.is_disconnected_from(node),
            _ => !member.is_active(),
        };
        let is_down = self.membership.members().named(node).is_some_and(is_gone);
        let had_vote = self.backend().remove_voter(node)?;
        // If another server has replaced `node`, then `node` has no vote left, but is still down in gossip.
        let is_known = had_vote || is_down;
        if is_known {
            self.membership.dismiss(node);
        }
        Ok(is_known)
    }

    pub(crate) fn plan_recovery(&self, lost: Option<&[String]>) -> Result<RecoveryPlan, Refusal> {
        self.ensure_running()?;
        let plan = self.backend().plan_recovery(lost)?;
        self.ensure_none_is_on_nats(&plan.lost)?;
        Ok(plan)
    }

    /// Fails if one of the `lost` servers may in fact still run on NATS, because a migration to Raft was
    /// interrupted. To Raft, a server on NATS looks lost, although it may still be acknowledging events.
    fn ensure_none_is_on_nats(&self, lost: &[String]) -> Result<(), Refusal> {
        // The cluster on Raft begins only once all servers have moved. So if this server has joined that
        // cluster, no server can still be on NATS.
        if self.backend().has_joined_raft() {
            return Ok(());
        }
        // Gossip runs with both backends. So a server that is active in gossip, but has no Raft connection to
        // this one, may be on NATS.
        let members = self.membership.members();
        let is_in_gossip = |name: &str| members.named(name).is_some_and(Member::is_active);
        let Some(name) = lost.iter().find(|name| is_in_gossip(name) && self.is_disconnected_from(name))
        else {
            return Ok(());
        };
        let text =
            format!("`{name}` doesn't respond on Raft, but gossip has heard from it, so it may run on NATS");
        let help = "repeat `disruptor cluster migrate`, or stop that server, and repeat this once `disruptor \
                    cluster members` shows it as down";
        Err(Refusal::Conflict(Problem::new(text).help(help)))
    }

    /// Recovers from the loss of a majority of the servers, and returns what was recovered.
    ///
    /// Each pipeline without a leader continues from its most complete surviving replica. `lost` names the
    /// lost servers. With `None`, all servers that don't respond count as lost.
    pub(crate) fn recover(&self, lost: Option<&[String]>) -> Result<Vec<Recovered>, Refusal> {
        // Decide before the loop which servers are lost. Otherwise a survivor that falls silent between two
        // rounds would count as lost too.
        let lost = self.plan_recovery(lost)?.lost;
        let mut all = Vec::new();
        // A round also recovers the cluster's list of pipelines. The recovered list may name pipelines that
        // this server didn't know, and those need another round.
        for _ in 0..MAX_RECOVERY_ROUNDS {
            self.ensure_running()?;
            let recovered = self.backend().recover_without(&lost)?;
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
        self.backend().confirm_lead(name, id).map(Some)
    }

    /// Whether this server leads a pipeline on NATS, and the log there shows no later leader. This waits for
    /// JetStream.
    pub(crate) fn leads_log(&self, name: &str) -> Result<bool, Error> {
        let Some(id) = self.id_of(name) else { return Ok(false) };
        let Some(last_epoch) = self.backend().last_epoch(name, id)? else { return Ok(false) };
        // Each new leader begins a higher epoch. `status` must be read after `last_epoch`. In the other
        // order, this server could begin an epoch in between, and mistake that epoch for another leader's.
        Ok(self.status(name).is_some_and(|status| status.role == Role::Leader && status.epoch >= last_epoch))
    }

    /// Returns the last sequence that a linearizable read of a service must wait for. Returns -1 if there is
    /// nothing to wait for, because the service is local and isn't meant to be replicated.
    pub(crate) async fn read_index(&self, name: &str) -> Result<Sequence, Error> {
        if let Some(id) = self.id_of(name) {
            let committed = self.backend().read_index(name, id).await?;
            // `committed` is the sequence after the last committed entry.
            return Ok(committed - 1);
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
        Ok(-1)
    }
}
