//! Joins the cluster, opens this server's replicas, and starts the threads that look after them.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::net::TcpListener;
use std::path::Path;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;
use std::{io, thread};

use disruptor_api::Problem;
use disruptor_cluster::membership::Membership;
use disruptor_engine::files;

use super::record::{DELETED, Record};
use super::service::Keeper;
use super::{Cluster, Elsewhere, INTERVAL, Leaders, ListClient, Outputs, Raft, Replicas, Warnings, relay};
use crate::pipeline::BoxError;
use crate::pipelines::{Pipelines, is_replica};
use crate::settings::ClusterSettings;
use crate::util::log;
use crate::{Error, Result};

/// How long a starting server waits for its own name. Name servers remember a missing or an old address for
/// up to half of that.
const OWN_NAME_TIMEOUT: Duration = Duration::from_secs(60);

impl Cluster {
    /// `url` is where clients reach this server.
    pub(crate) fn start(
        mut settings: ClusterSettings,
        url: &str,
        pipelines: Arc<Pipelines>,
    ) -> Result<Arc<Self>> {
        let data = pipelines.directory();
        let records = Record::read_all(data).map_err(|error| Error::Data { path: data.to_owned(), error })?;
        let raft = start_raft(&mut settings, url, data).map_err(failed)?;
        let replicas = Arc::new(Replicas::new(&raft, &pipelines));
        let elsewhere = Arc::new(Elsewhere::new(&raft, &replicas));
        let cluster = Arc::new(Self {
            membership: settings.for_gossip(url).and_then(Membership::start).map_err(failed)?,
            list: Arc::new(ListClient::new(&raft, &pipelines, &replicas, &elsewhere)),
            leaders: Leaders::new(&raft, &pipelines, &replicas, settings.balance.unwrap_or(true)),
            outputs: Outputs::new(&raft, &pipelines, &replicas),
            warnings: Warnings::default(),
            url: url.to_owned(),
            own_alerts: OnceLock::new(),
            leave_outcome: Mutex::default(),
            raft,
            elsewhere,
            replicas,
            pipelines,
            settings,
        });
        // The cluster owns all of these, so they must not keep it alive.
        let [for_stages, for_channels, for_requests] = [(); 3].map(|()| Arc::downgrade(&cluster));
        let Self { pipelines, replicas, .. } = &*cluster;
        pipelines.set_cluster(Arc::<ListClient>::downgrade(&cluster.list));
        pipelines.kinds().relay_through(Box::new(for_stages));
        let send =
            move |service: &str, messages: &[u8]| relay::send_messages(&for_channels, service, messages);
        pipelines.services().connect_channels(Some(Arc::new(send))).expect("the services are checked");

        // Another server's request must not start a replica before those on the disk are known.
        let one_at_a_time = pipelines.lock_changes();
        for name in
            pipelines.failures().into_keys().filter(|name| is_replica(&pipelines.directory().join(name)))
        {
            // So far, its failure says that the server has no cluster.
            let problem = if records.contains_key(&name) {
                Problem::new("its replica isn't open yet").help("try again")
            } else {
                Problem::new("the pipeline's cluster id is missing from its directory")
                    .help("create the pipeline again, with the same definition")
            };
            pipelines.record_failure(&name, vec![problem]);
        }
        records.iter().for_each(|(name, record)| replicas.add(name, record.clone()));
        cluster.raft.serve(move |request| {
            for_requests.upgrade().and_then(|it| it.respond(request)).unwrap_or_default()
        });
        let data = pipelines.directory();
        for (name, record) in records.iter().filter(|(name, _)| !data.join(name).join(DELETED).exists()) {
            replicas.run(name, &record.listing).map_err(|refusal| failed(refusal.line()))?;
        }
        drop(one_at_a_time);
        cluster.start_threads()?;
        Ok(cluster)
    }

    fn start_threads(self: &Arc<Self>) -> Result {
        let mut shown = BTreeSet::new();
        self.repeat("cluster-gossip", move |cluster| {
            cluster.gossip(&mut shown);
            cluster.leaders.balance(&cluster.all_statuses());
            thread::sleep(cluster.replicas.idle_pause().min(3 * INTERVAL));
        })?;
        self.repeat("cluster-reports", |cluster| {
            cluster.replicas.note_lags();
            // A cluster without placement and remote standbys sends nothing for this.
            let list = cluster.elsewhere.list();
            if !list.remote_standbys().is_empty() || list.iter().any(|(_, it)| !it.servers.is_empty()) {
                cluster.elsewhere.survey();
            }
            thread::sleep(cluster.replicas.idle_pause() / 2);
        })?;
        self.repeat("cluster-clocks", |cluster| {
            cluster.replicas.fitness.clocks.read();
            thread::sleep(INTERVAL);
        })?;
        for host in self.pipelines.services().all() {
            let mut keeper = Keeper::new(Arc::clone(host));
            self.repeat("cluster-service", move |cluster| keeper.turn(cluster))?;
        }
        let mut seen_edits = 0;
        self.repeat("cluster-pipelines", move |cluster| {
            cluster.list.run_round();
            cluster.warnings.update(cluster);
            seen_edits = cluster.list.wait_for_round(seen_edits);
        })
    }

    /// Calls `turn` in a loop, on a new thread, until this server stops.
    fn repeat(self: &Arc<Self>, name: &str, mut turn: impl FnMut(&Self) + Send + 'static) -> Result {
        let cluster = Arc::downgrade(self);
        let run = move || {
            while let Some(cluster) = cluster.upgrade()
                && cluster.replicas.ensure_running().is_ok()
            {
                turn(&cluster);
            }
        };
        thread::Builder::new().name(name.to_owned()).spawn(run).map(drop).map_err(Error::Start)
    }
}

/// Waits until this server's own host name resolves, and then starts its Raft node. Also changes `settings`,
/// so that gossip uses the same addresses as Raft.
fn start_raft(settings: &mut ClusterSettings, url: &str, data: &Path) -> Result<Arc<Raft>, BoxError> {
    // No pipeline's name has a dot.
    let directory = data.join("cluster.raft");
    if settings.peers.is_none() {
        // `cluster migrate` of dd7a798a and c84ff104 wrote this file.
        let path = directory.join("peers.json");
        match files::read_sealed(&path).and_then(|text| Ok(serde_json::from_slice(&text)?)) {
            Ok(peers) => settings.peers = Some(peers),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => Err(format!(
                "cannot read {}: {error}; start the server with `--node` and `--peers`",
                path.display()
            ))?,
        }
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
        if !std::mem::replace(&mut is_logged, true) {
            log(format_args!("cluster: waiting up to {OWN_NAME_TIMEOUT:?} for this server's name: {reason}"));
        }
    })?;
    settings.gossip_with_peers(&raft, own);
    raft.bind.get_or_insert(own);
    Ok(Raft::start(raft)?)
}

fn failed(error: impl Display) -> Error {
    Error::Cluster(error.to_string())
}
