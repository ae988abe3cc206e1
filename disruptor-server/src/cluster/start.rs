//! Joins the cluster, opens this server's replicas, and starts the threads that look after them.
//!
//! To *declare* a pipeline is to add it to
//! the cluster's list of pipelines. A replica's *record* is this server's copy of the pipeline's entry in
//! that list, and a *tombstone* says that a pipeline was deleted. The *change lock* lets only one thread at a
//! time create, change or delete pipelines.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::path::Path;
use std::sync::{Arc, Mutex, OnceLock};
use std::{io, thread};

use disruptor_api::Problem;
use disruptor_cluster::membership::Membership;

use super::balance::Balancer;
use super::disk::{Record, Tombstones};
use super::service::{self, Keeper};
use super::{Cluster, INTERVAL, Replica, dispatch, one_line, raft};
use crate::pipelines::{Pipelines, is_replica};
use crate::settings::ClusterSettings;
use crate::util::lock;
use crate::{Error, Result};

impl Cluster {
    /// Joins the cluster, and starts replicating the pipelines for which this server has a replica. `url` is
    /// where clients reach this server.
    pub(crate) fn start(
        mut settings: ClusterSettings,
        url: &str,
        pipelines: Arc<Pipelines>,
    ) -> Result<Arc<Self>> {
        let data = pipelines.directory();
        let records = Record::read_all(data).map_err(|error| unreadable(data, error))?;
        let tombstones = Tombstones::read(data).map_err(|error| unreadable(data, error))?;
        let raft = raft::start(&mut settings, url, data).map_err(failed)?;
        let clocks = Arc::new(super::clocks::Clocks::new(&raft));
        let cluster = Arc::new(Self {
            url: url.to_owned(),
            raft,
            membership: settings.for_gossip(url).and_then(Membership::start).map_err(failed)?,
            pipelines,
            settings,
            disk: Arc::default(),
            clocks,
            own_alerts: OnceLock::new(),
            replicas: Mutex::default(),
            tombstones: Mutex::new(tombstones),
            origins: Mutex::default(),
            leave_outcome: Mutex::default(),
            state: Mutex::default(),
        });
        cluster.connect_pipelines();

        // Once `serve` is called, other servers can tell this one that a pipeline has changed. The lock makes
        // those requests wait until `open_replicas` has finished. Otherwise a request could start a replica
        // on this server's disk a second time, or start another pipeline in that replica's directory.
        let one_at_a_time = cluster.pipelines.lock_changes();
        dispatch::serve(&cluster);
        cluster.open_replicas(records)?;
        drop(one_at_a_time);

        cluster.start_threads()?;
        Ok(cluster)
    }

    /// Lets pipelines, services and stages reach the other servers.
    fn connect_pipelines(self: &Arc<Self>) {
        // For creating and changing replicated pipelines.
        self.pipelines.set_cluster(Arc::<Self>::downgrade(self));
        // For messages to services that other servers lead.
        let connected = self.pipelines.kinds().services.connect_channels(Some(service::relay(self)));
        connected.expect("the server has checked its services");
        // For stages that publish to pipelines that other servers lead.
        self.pipelines.kinds().relay_through(Box::new(Arc::downgrade(self)));
    }

    /// Starts the replicas on this server's disk, without waiting for the cluster's list of pipelines. Each
    /// of the `records` is this server's stored copy of one pipeline's entry in that list. The caller holds
    /// the lock from `lock_changes`.
    fn open_replicas(&self, records: BTreeMap<String, Record>) -> Result {
        self.explain_unopened_replicas(&records);
        for (name, record) in records {
            if lock(&self.tombstones).has(&name, record.listing.id) {
                // The pipeline was deleted. Register the replica without starting it, so that the first
                // `reconcile` finds and removes it.
                lock(&self.replicas).insert(name, Replica::new(record));
            } else {
                self.run_replica(&name, record).map_err(|refusal| failed(one_line(&refusal.problems())))?;
            }
        }
        Ok(())
    }

    /// Updates the error that clients get for each replica that isn't open yet. The old error was recorded
    /// before the cluster started, and says that the server has no cluster.
    fn explain_unopened_replicas(&self, records: &BTreeMap<String, Record>) {
        for name in self.pipelines.failures().into_keys() {
            if is_replica(&self.pipelines.directory().join(&name)) {
                // A replica can be opened only with the pipeline's id in the cluster, and that id is stored
                // in the replica's `Record`.
                let has_id = records.contains_key(&name);
                self.pipelines.record_failure(&name, vec![why_unopened(has_id)]);
            }
        }
    }

    /// Starts the cluster's threads:
    ///
    /// - `cluster-gossip` gossips this server's roles, and spreads the leaders over the servers.
    /// - `cluster-disk` probes the disk.
    /// - `cluster-clocks` reads the other servers' clocks.
    /// - `cluster-service` checks a service's outputs. Each service has such a thread.
    /// - `cluster-pipelines` follows the cluster's list of pipelines, and adds this server's pipelines to it.
    fn start_threads(self: &Arc<Self>) -> Result {
        let mut balancer = Balancer::new();
        self.repeat("cluster-gossip", move |cluster| {
            cluster.introduce_peers();
            cluster.gossip_roles();
            balancer.turn(cluster);
            thread::sleep(cluster.idle_pause().min(3 * INTERVAL));
        })?;
        let mut probe = Arc::clone(&self.disk).prober(self.pipelines.directory());
        self.repeat("cluster-disk", move |_| {
            probe();
            thread::sleep(INTERVAL);
        })?;
        self.repeat("cluster-clocks", |cluster| {
            cluster.clocks.read();
            thread::sleep(INTERVAL);
        })?;
        for host in self.pipelines.kinds().services.all() {
            let mut keeper = Keeper::new(Arc::clone(host));
            self.repeat("cluster-service", move |cluster| keeper.turn(cluster))?;
        }
        self.repeat("cluster-pipelines", Self::run_round)
    }

    /// Calls `turn` in a loop, on a new thread called `name`, until this server stops.
    fn repeat(self: &Arc<Self>, name: &str, mut turn: impl FnMut(&Self) + Send + 'static) -> Result {
        let cluster = Arc::downgrade(self);
        let run = move || {
            while let Some(cluster) = cluster.upgrade()
                && cluster.ensure_running().is_ok()
            {
                turn(&cluster);
            }
        };
        thread::Builder::new().name(name.to_owned()).spawn(run).map(drop).map_err(Error::Start)
    }
}

fn failed(error: impl Display) -> Error {
    Error::Cluster(error.to_string())
}

fn unreadable(data: &Path, error: io::Error) -> Error {
    Error::Data { path: data.to_owned(), error }
}

/// Explains why a replica that was found at startup isn't open.
fn why_unopened(has_id: bool) -> Problem {
    if has_id {
        Problem::new("its replica isn't open yet").help("try again")
    } else {
        Problem::new("the pipeline's cluster id is missing from its directory")
            .help("create the pipeline again, with the same definition")
    }
}
