//! Monitoring. Every view of the server's health is derived from the same samples and the same alerts.
//!
//! A *source* is something that is monitored: a served pipeline, or an *embedded* source, which belongs to
//! the program that embeds the server. A *sample* is the state of one source at one moment.
//!
//! | module | purpose |
//! |---|---|
//! | `source` | the trait for what is observed, and served pipelines as sources |
//! | `embedded` | agents and `disruptor!` pipelines of the embedding program as sources |
//! | `outages` | which served pipelines take no events |
//! | `alerts` | what is wrong; the engine's `health` decides about stages |
//! | `history`, `disk`, `metrics` | the last day, disk use, and the text for Prometheus |
//! | `scrub` | reads the pipelines' files in the background, to find damage |
//! | `watch` | the thread that keeps all of this current while nobody asks |

mod alerts;
mod disk;
mod embedded;
mod history;
mod metrics;
mod outages;
mod scrub;
mod source;
mod watch;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::{Arc, LazyLock, Mutex};
use std::time::{Instant, SystemTime};

use disruptor_api::{Alert, AlertOverrides, HealthStatus, Overview, PipelineState, PipelineStatus, build};
use disruptor_cluster::membership;
use disruptor_cluster::replication::Role;
use disruptor_engine::config::ConfigError;
use disruptor_engine::system::LimitUse;
use disruptor_runtime::Monitor;

use crate::cluster::Cluster;
use crate::letters::OpenLetters;
use crate::pipelines::Pipelines;
use crate::services::outputs_name;
use crate::util::lock;
use alerts::{Alerts, Observed};
use disk::DiskUse;
pub(crate) use embedded::Embedded;
use history::History;
pub(crate) use metrics::HttpMetrics;
use outages::Detector;
pub(crate) use outages::{CLUSTER, Outages};
use scrub::{Record, Scrubs};
use source::{Sample, Source};
pub(crate) use watch::Watch;

/// The file with the history, in the data directory. No pipeline can have this name.
const HISTORY_FILE: &str = "history.json";

/// Tracks the current state and the history of all sources.
pub(crate) struct Observer {
    pipelines: Arc<Pipelines>,
    cluster: Option<Arc<Cluster>>,
    embedded: Mutex<Embedded>,
    /// Loaded on first use, because reading a large server's history file would delay startup.
    pub(crate) history: LazyLock<Mutex<History>, Box<dyn FnOnce() -> Mutex<History> + Send>>,
    detector: Detector,
    pub(crate) scrubs: Scrubs,
    /// Held while sources are sampled and judged, so that the rules get their readings in order.
    alerts: Mutex<Alerts>,
    /// The result of the last evaluation. Probes and scrapes use it, so that they never wait for a disk.
    last_alerts: Mutex<Vec<Alert>>,
    disk: Mutex<DiskUse>,
    /// The last measurement of how close the process is to the limits of the OS.
    limits: Mutex<Vec<LimitUse>>,
}

/// The part of [`Observed`] about dead letters, by pipeline.
#[derive(Default)]
struct ObservedLetters {
    open: BTreeMap<String, OpenLetters>,
    unreadable: BTreeMap<String, String>,
}

/// The part of [`Observed`] that the cluster knows. It is empty on a single server.
#[derive(Default)]
struct ObservedCluster {
    standbys: BTreeSet<String>,
    warnings: Vec<(Option<String>, String)>,
    moved_aside: Vec<(String, PathBuf)>,
    down: Vec<(String, SystemTime)>,
    problem: Option<String>,
}

impl Observer {
    /// Creates an observer that continues the history of an earlier run.
    pub(crate) fn open(pipelines: Arc<Pipelines>, cluster: Option<Arc<Cluster>>, embedded: Embedded) -> Self {
        let path = pipelines.directory().join(HISTORY_FILE);
        Self {
            pipelines,
            cluster,
            embedded: Mutex::new(embedded),
            // If the history file can't be read, start with an empty history.
            history: LazyLock::new(Box::new(move || Mutex::new(History::open(&path).unwrap_or_default()))),
            detector: Detector::default(),
            scrubs: Scrubs::default(),
            alerts: Mutex::default(),
            last_alerts: Mutex::default(),
            disk: Mutex::default(),
            limits: Mutex::default(),
        }
    }

    /// Returns the served pipelines that take no events.
    pub(crate) fn outages(&self) -> Outages {
        self.detector.look(&self.pipelines, self.cluster.as_deref())
    }

    pub(crate) fn embedded(&self) -> Embedded {
        lock(&self.embedded).clone()
    }

    /// Adds the monitor of a declared pipeline, replacing any monitor with the same name. Fails, and changes
    /// nothing, if the name is invalid or belongs to an engine of agents.
    pub(crate) fn replace_monitor(&self, name: String, monitor: Monitor) -> Result<(), ConfigError> {
        let mut embedded = lock(&self.embedded);
        let mut changed = embedded.clone();
        changed.remove_monitor(&name);
        changed.add_monitor(name, monitor);
        changed.check()?;
        // Release the lock before dropping the old monitor, so that no code of the embedding program runs
        // under the lock. The monitor may be the last owner of its ring, and dropping the ring runs the
        // destructors of its events.
        let old = std::mem::replace(&mut *embedded, changed);
        drop(embedded);
        drop(old);
        Ok(())
    }

    /// Returns all sources with their unique names, the served pipelines first.
    fn sources(&self) -> Vec<(String, Arc<dyn Source>)> {
        let served = self.pipelines.list().into_iter();
        let mut sources: Vec<(_, Arc<dyn Source>)> =
            served.map(|hosted| (hosted.pipeline.spec().name.clone(), hosted as _)).collect();
        sources.extend(self.embedded_sources());
        sources
    }

    /// Returns the embedded sources with their names. A name gets a suffix if a served pipeline has it too,
    /// even one that couldn't be opened.
    fn embedded_sources(&self) -> Vec<(String, Arc<dyn Source>)> {
        let is_served =
            |name: &str| self.pipelines.get(name).is_some() || self.pipelines.failure(name).is_some();
        self.embedded().sources(is_served)
    }

    /// Returns the state of the embedded source with this name.
    pub(crate) fn embedded_status(&self, name: &str) -> Option<PipelineStatus> {
        let (_, source) = self.embedded_sources().into_iter().find(|(known, _)| known == name)?;
        Some(source.sample(name).status)
    }

    /// Returns a sample of each source whose name passes `is_wanted`. Pipelines that can't be opened get a
    /// sample too. A pipeline that has one of the `outages` is shown as unavailable.
    fn samples(&self, outages: &Outages, is_wanted: impl Fn(&str) -> bool) -> Vec<Sample> {
        let sources = self.sources().into_iter().filter(|(name, _)| is_wanted(name));
        let mut samples: Vec<_> = sources.map(|(name, source)| source.sample(&name)).collect();
        for name in self.pipelines.failures().into_keys().filter(|name| is_wanted(name)) {
            let is_sampled = samples.iter().any(|sample| sample.status.name == name);
            if !is_sampled {
                samples.push(Sample { is_closed: true, ..Sample::new(closed_status(name)) });
            }
        }
        for sample in &mut samples {
            sample.status = outages.apply(std::mem::take(&mut sample.status));
        }
        samples
    }

    /// Samples all sources, applies the alert rules, and returns the server's overview. This reads from the
    /// disk.
    ///
    /// This also stores the alerts in `last_alerts`, for health probes and metric scrapes. The stored alerts
    /// use the default limits: `overrides` changes the limits only for the returned overview.
    pub(crate) fn evaluate(&self, overrides: &AlertOverrides) -> Overview {
        // Lock before sampling, so that concurrent evaluations give the rules their readings in order.
        let mut rules = lock(&self.alerts);
        let observed = self.observe();
        let now = SystemTime::now();
        let mut alerts = rules.update(&observed, Instant::now(), now);
        lock(&self.last_alerts).clone_from(&alerts);
        if *overrides != AlertOverrides::default() {
            alerts = rules.judge(&observed, overrides, now);
        }
        self.overview(observed, alerts)
    }

    /// Gathers everything that the alert rules judge.
    fn observe(&self) -> Observed {
        let outages = self.outages();
        let samples = self.samples(&outages, |_| true);
        let space = disk::space(self.pipelines.directory());
        let limits = lock(&self.limits).clone();
        let letters = self.observe_letters();
        let cluster = self.cluster.as_deref().map(observe_cluster).unwrap_or_default();
        // This updates `self.scrubs` with the damage that streams and replicas have found, so it must come
        // before `scrubs.records()` below.
        self.collect_damage();
        Observed {
            samples,
            outages,
            letters: letters.open,
            unreadable_letters: letters.unreadable,
            space,
            limits,
            standbys: cluster.standbys,
            warnings: cluster.warnings,
            moved_aside: cluster.moved_aside,
            down: cluster.down,
            cluster: cluster.problem,
            scrubs: self.scrubs.records(),
        }
    }

    /// Returns a summary of each pipeline's open dead letters, which are those that nobody has settled yet,
    /// or why they can't be read.
    fn observe_letters(&self) -> ObservedLetters {
        let mut observed = ObservedLetters::default();
        for hosted in self.pipelines.list() {
            let name = hosted.pipeline.spec().name.clone();
            match hosted.settled.open_letters() {
                Ok(Some(letters)) => {
                    observed.open.insert(name, letters);
                }
                Ok(None) => {}
                Err(error) => {
                    // Reading also fails if the pipeline has just been closed. So report the error only if
                    // this same pipeline is still open.
                    let is_open = self.pipelines.get(&name).is_some_and(|it| Arc::ptr_eq(&it, &hosted));
                    if is_open {
                        observed.unreadable.insert(name, error.to_string());
                    }
                }
            }
        }
        observed
    }

    /// Combines an observation and its alerts with the last measurement of the disk.
    fn overview(&self, mut observed: Observed, alerts: Vec<Alert>) -> Overview {
        // A closed pipeline without an outage is a replica that is closed only for a handover. Omit it,
        // because it has no status to show.
        observed.samples.retain(|it| !it.is_closed || it.status.state == PipelineState::Unavailable);
        let mut pipelines: Vec<_> = observed.samples.into_iter().map(|sample| sample.status).collect();
        for pipeline in &mut pipelines {
            pipeline.scrub = observed.scrubs.get(&pipeline.name).map(Record::status);
        }
        let scrub = Some(Record::total(&observed.scrubs).status());
        let mut overview = build!(Overview { status: HealthStatus::of(&alerts), alerts, pipelines, scrub });
        lock(&self.disk).add_to(&mut overview);
        overview
    }

    /// Returns the level of the most severe alert at the last evaluation. If `pipeline` is given, only that
    /// pipeline's alerts count.
    pub(crate) fn status(&self, pipeline: Option<&str>) -> HealthStatus {
        HealthStatus::of(&self.last_alerts(pipeline))
    }

    fn last_alerts(&self, pipeline: Option<&str>) -> Vec<Alert> {
        let is_wanted = |alert: &&Alert| pipeline.is_none() || alert.pipeline.as_deref() == pipeline;
        lock(&self.last_alerts).iter().filter(is_wanted).cloned().collect()
    }
}

/// Returns a placeholder status for a pipeline that isn't open. Its state is `Running`, which
/// `Outages::apply` changes to `Unavailable` if the pipeline has an outage. A closed pipeline without an
/// outage is just a replica that is closed for a handover.
pub(crate) fn closed_status(name: String) -> PipelineStatus {
    build!(PipelineStatus { name, state: PipelineState::Running })
}

/// Returns what the cluster knows: its problems, and which pipelines other servers lead.
fn observe_cluster(cluster: &Cluster) -> ObservedCluster {
    let members = cluster.membership.members();
    let down = members.iter().filter(|member| member.state == membership::State::Down);
    let mut observed = ObservedCluster {
        down: down.map(|member| (member.name.clone(), member.since)).collect(),
        problem: cluster.problem().or_else(|| Some(cluster.membership.problem()?.to_string())),
        warnings: cluster.warnings().into_iter().map(|text| (None, text)).collect(),
        moved_aside: cluster.moved_aside(),
        standbys: BTreeSet::new(),
    };
    for (name, status) in cluster.statuses() {
        if let Some(text) = cluster.details(&name).and_then(|details| details.warning) {
            observed.warnings.push((Some(name.clone()), text));
        }
        if status.role != Role::Leader {
            // A service is two pipelines, `NAME` and `NAME-outputs`, and is a standby for both.
            if cluster.has_service(&name) {
                observed.standbys.insert(outputs_name(&name));
            }
            observed.standbys.insert(name);
        }
    }
    observed
}
