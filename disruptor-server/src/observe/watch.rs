//! Looks at all pipelines every ten seconds: for their history, and for the alerts.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::mpsc::{self, RecvTimeoutError, Sender};
use std::sync::{Arc, Mutex};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant, SystemTime};

use disruptor_api::{Alert, StageDefinition};
use disruptor_cluster::membership;
use disruptor_cluster::replication::Role;

use super::Engines;
use super::outages::{Detector, Outages};
use crate::cluster::Cluster;
use crate::observe::alerts::{Alerts, Observed, Space};
use crate::observe::history::History;
use crate::pipelines::Pipelines;
use crate::util::{lock, log};

/// The file with the history, in the directory of the server's data. No pipeline can have this name.
const FILE: &str = "history.json";

/// The number of looks after which the history is saved: five minutes.
const SAVE: u32 = 30;

/// How often a server of a cluster looks for outages, so that it knows when each began.
const OUTAGE_INTERVAL: Duration = Duration::from_millis(500);

/// Knows how the server's pipelines are doing, and how they did.
pub(crate) struct Observer {
    pipelines: Arc<Pipelines>,
    cluster: Option<Arc<Cluster>>,
    pub(crate) engines: Engines,
    detector: Detector,
    path: PathBuf,
    pub(crate) history: Mutex<History>,
    alerts: Alerts,
}

impl Observer {
    /// Reads what an earlier run has saved.
    pub(crate) fn open(pipelines: Arc<Pipelines>, cluster: Option<Arc<Cluster>>, engines: Engines) -> Self {
        let path = pipelines.directory().join(FILE);
        // Without its history, the server works as well.
        let history = History::open(&path).unwrap_or_default();
        Self {
            pipelines,
            cluster,
            engines,
            detector: Detector::default(),
            path,
            history: Mutex::new(history),
            alerts: Alerts::default(),
        }
    }

    /// Returns the pipelines that take no events.
    pub(crate) fn outages(&self) -> Outages {
        self.detector.look(&self.pipelines, self.cluster.as_deref())
    }

    /// Adds a point for each pipeline.
    fn look(&self, since: Instant) {
        let list = self.pipelines.list();
        let statuses: Vec<_> =
            list.iter().map(|hosted| (hosted.pipeline.report(), hosted.pipeline.take_latencies())).collect();
        let failures = self.pipelines.failures();
        let mut history = lock(&self.history);
        history.look(SystemTime::now(), since.elapsed(), &statuses);
        let is_open = |name: &str| statuses.iter().any(|(status, _)| status.name == name);
        history.retain(|name| is_open(name) || failures.contains_key(name));
    }

    /// Returns what is wrong, the worst first. This reads from the disk.
    pub(crate) fn alerts(&self) -> Vec<Alert> {
        let mut observed = Observed { outages: self.outages(), ..Observed::default() };
        let standbys = self.cluster.as_ref().map(|cluster| look_at_cluster(cluster, &mut observed));
        for hosted in self.pipelines.list() {
            let mut status = hosted.pipeline.report();
            if let Some(letters) = hosted.settled.open_letters() {
                observed.letters.insert(status.name.clone(), letters);
            }
            if standbys.as_ref().is_some_and(|standbys| standbys.contains(&status.name)) {
                // Stages run on the server that leads the pipeline, which has their alerts.
                status.stages.clear();
            }
            for (name, stage) in &hosted.pipeline.spec().stages {
                if let StageDefinition::Http(stage) = stage {
                    // A query may have a secret.
                    let target = stage.url.split('?').next().unwrap_or_default().to_owned();
                    observed.targets.insert((status.name.clone(), name.clone()), target);
                }
            }
            observed.pipelines.push(status);
        }
        observed.space = self.space();
        {
            let history = lock(&self.history);
            for status in &observed.pipelines {
                for stage in status.stages.iter().filter(|stage| stage.waiting > 0) {
                    if let Some(trend) = history.trend(&status.name, &stage.name, stage.waiting) {
                        observed.trends.insert((status.name.clone(), stage.name.clone()), trend);
                    }
                }
            }
        }
        self.alerts.find(&observed, SystemTime::now())
    }

    /// Returns the room on the disk, if the system tells it.
    fn space(&self) -> Option<Space> {
        let system = rustix::fs::statvfs(self.path.parent()?).ok()?;
        let bytes = |blocks: u64| blocks.saturating_mul(system.f_frsize);
        Some(Space { free: bytes(system.f_bavail), size: bytes(system.f_blocks) })
    }

    /// Saves the history, so that a restart doesn't lose it.
    pub(crate) fn save(&self) {
        if let Err(error) = lock(&self.history).save(&self.path) {
            log(format_args!("can't save the history in {}: {error}", self.path.display()));
        }
    }
}

/// Notes what is wrong with the cluster, and returns the names of the pipelines that another server leads.
fn look_at_cluster(cluster: &Cluster, observed: &mut Observed) -> BTreeSet<String> {
    let members = cluster.membership.members();
    let down = members.iter().filter(|member| member.state == membership::State::Down);
    observed.down = down.map(|member| (member.name.clone(), member.since)).collect();
    observed.cluster = cluster.problem().or_else(|| Some(cluster.membership.problem()?.to_string()));
    observed.warnings = cluster.warnings().into_iter().map(|text| (None, text)).collect();
    observed.moved_aside = cluster.moved_aside();
    let mut standbys = BTreeSet::new();
    for (name, status) in cluster.statuses() {
        if let Some(text) = cluster.details(&name).and_then(|details| details.warning) {
            observed.warnings.push((Some(name.clone()), text));
        }
        if status.role != Role::Leader {
            standbys.insert(name);
        }
    }
    standbys
}

/// Lets the standbys know which dead letters an earlier version has settled here.
fn share_settled(Observer { pipelines, cluster, .. }: &Observer) {
    let Some(cluster) = cluster else { return };
    let led = cluster.statuses().into_iter().filter(|(_, status)| status.role == Role::Leader);
    for hosted in led.filter_map(|(name, _)| pipelines.get(&name)) {
        // The file stays, and the next look tries again.
        let _ = hosted.settled.share_file();
    }
}

/// The thread that looks. It ends when this is dropped.
#[derive(Debug)]
pub(crate) struct Watch {
    stop: Option<Sender<()>>,
    thread: Option<JoinHandle<()>>,
}

impl Watch {
    pub(crate) fn start(observer: Arc<Observer>) -> std::io::Result<Self> {
        let (stop, stopped) = mpsc::channel::<()>();
        let run = move || {
            let (mut looks, mut last) = (0, Instant::now());
            loop {
                observer.look(last);
                last = Instant::now();
                // This notices when a stage stops getting on, although nobody asks.
                observer.alerts();
                share_settled(&observer);
                let next = Instant::now() + History::pause(SystemTime::now());
                while let Some(left) = next.checked_duration_since(Instant::now()) {
                    let pause = if observer.cluster.is_some() { left.min(OUTAGE_INTERVAL) } else { left };
                    if stopped.recv_timeout(pause) != Err(RecvTimeoutError::Timeout) {
                        return;
                    }
                    observer.outages();
                }
                looks += 1;
                if looks % SAVE == 0 {
                    observer.save();
                }
            }
        };
        let thread = thread::Builder::new().name("watch".to_owned()).spawn(run)?;
        Ok(Self { stop: Some(stop), thread: Some(thread) })
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        drop(self.stop.take());
        if let Some(thread) = self.thread.take() {
            // A thread that panicked has already printed its message.
            let _ = thread.join();
        }
    }
}
