//! Monitoring. Every view of the server's health is derived from the same samples and the same alerts.
//!
//! | module | purpose |
//! |---|---|
//! | `source` | the trait for what is observed, and served pipelines as sources |
//! | `embedded` | agents and `disruptor!` pipelines of the embedding program as sources |
//! | `outages` | which served pipelines take no events |
//! | `readiness` | whether clients should be sent to this server |
//! | `alerts` | what is wrong; the engine's `health` decides about stages |
//! | `history`, `disk`, `metrics` | the last day, disk use, and the text for Prometheus |
//! | `scrub` | reads the pipelines' files in the background, to find damage |
//! | `unerased` | what has outlived a retention by age |
//! | `watch` | the thread that keeps all of this current while nobody asks |

mod alerts;
mod disk;
mod embedded;
mod history;
mod metrics;
mod outages;
mod readiness;
mod scrub;
mod source;
mod unerased;
mod watch;

use std::sync::atomic::AtomicBool;
use std::sync::{Arc, LazyLock, Mutex};
use std::time::{Instant, SystemTime};

use disruptor_api::{Alert, AlertOverrides, HealthStatus, Overview, PipelineState, PipelineStatus, build};
use disruptor_cluster::membership;
use disruptor_cluster::replication::Role;
use disruptor_engine::config::ConfigError;
use disruptor_engine::memory::Budget;
use disruptor_engine::system::LimitUse;
use disruptor_runtime::Monitor;

use crate::cluster::Cluster;
use crate::pipelines::Pipelines;
use crate::services::outputs_name;
use crate::status::closed_status;
use crate::util::lock;
use alerts::{Alerts, Observed};
use disk::DiskUse;
pub(crate) use embedded::Embedded;
use history::MetricsHistory;
pub(crate) use metrics::HttpMetrics;
use outages::Detector;
pub(crate) use outages::{CLUSTER, Outages};
use scrub::{ScrubState, Scrubs};
use source::{Sample, Source};
pub(crate) use watch::MonitoringThreads;

/// The file with the history, in the data directory. No pipeline can have this name.
const HISTORY_FILE: &str = "history.json";

/// Tracks the current state and the history of all sources.
pub(crate) struct Observer {
    pipelines: Arc<Pipelines>,
    cluster: Option<Arc<Cluster>>,
    memory: Budget,
    embedded: Mutex<Embedded>,
    /// Loaded on first use, because reading a large server's history file would delay startup.
    pub(crate) history: LazyLock<Mutex<MetricsHistory>, Box<dyn FnOnce() -> Mutex<MetricsHistory> + Send>>,
    detector: Detector,
    has_been_ready: AtomicBool,
    pub(crate) scrubs: Scrubs,
    /// Held while sources are sampled and judged, so that the rules get their readings in order.
    alert_rules: Mutex<Alerts>,
    /// The result of the last evaluation. Probes and scrapes use it, so that they never wait for a disk.
    last_alerts: Mutex<Vec<Alert>>,
    disk: Mutex<DiskUse>,
    /// The last measurement of how close the process is to the limits of the OS.
    limits: Mutex<Vec<LimitUse>>,
    has_failed_reload: Mutex<bool>,
}

impl Observer {
    /// Creates an observer that continues the history of an earlier run.
    pub(crate) fn open(pipelines: Arc<Pipelines>, cluster: Option<Arc<Cluster>>, embedded: Embedded) -> Self {
        let path = pipelines.directory().join(HISTORY_FILE);
        Self {
            memory: pipelines.kinds().memory().clone(),
            pipelines,
            cluster,
            embedded: Mutex::new(embedded),
            history: LazyLock::new(Box::new(move || {
                Mutex::new(MetricsHistory::open(&path).unwrap_or_default())
            })),
            detector: Detector::default(),
            has_been_ready: AtomicBool::new(false),
            scrubs: Scrubs::default(),
            alert_rules: Mutex::default(),
            last_alerts: Mutex::default(),
            disk: Mutex::default(),
            limits: Mutex::default(),
            has_failed_reload: Mutex::default(),
        }
    }

    pub(crate) fn report_reload(&self, has_succeeded: bool) {
        *lock(&self.has_failed_reload) = !has_succeeded;
    }

    /// Returns the served pipelines that take no events.
    pub(crate) fn outages(&self) -> Outages {
        self.detector.check(&self.pipelines, self.cluster.as_deref())
    }

    pub(crate) fn embedded(&self) -> Embedded {
        lock(&self.embedded).clone()
    }

    /// Registers the monitor of a declared pipeline, in place of any with the same name. Fails, and changes
    /// nothing, if `name` is invalid or is already an engine's name.
    pub(crate) fn replace_monitor(&self, name: String, monitor: Monitor) -> Result<(), ConfigError> {
        let mut embedded = lock(&self.embedded);
        let mut changed = embedded.clone();
        changed.remove_monitor(&name);
        changed.add_monitor(name, monitor);
        changed.check_names()?;
        // The old monitor may be the last owner of its pipeline's ring buffer. Dropping the monitor then runs
        // the events' destructors, which are code of the embedding program. So release the lock first.
        let old = std::mem::replace(&mut *embedded, changed);
        drop(embedded);
        drop(old);
        Ok(())
    }

    /// Returns all sources with their unique names, the served pipelines first.
    fn sources(&self) -> Vec<(String, Arc<dyn Source>)> {
        let served = self.pipelines.list().into_iter();
        let named = served.map(|hosted| (hosted.pipeline.spec().name.clone(), hosted as Arc<dyn Source>));
        let mut sources: Vec<_> = named.collect();
        sources.extend(self.embedded_sources());
        sources
    }

    /// Returns the embedding program's engines and `disruptor!` pipelines, with their names. A name gets a
    /// suffix if the server has a pipeline of the same name, even one that couldn't be opened.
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
            if !samples.iter().any(|sample| sample.status.name == name) {
                samples.push(Sample { is_closed: true, ..Sample::new(closed_status(name)) });
            }
        }
        for sample in &mut samples {
            outages.mark_if_unavailable(&mut sample.status);
        }
        samples
    }

    /// Samples all sources, applies the alert rules, and returns the server's overview. This reads from the
    /// disk. `overrides` changes the rules' limits for the returned overview only.
    pub(crate) fn evaluate(&self, overrides: &AlertOverrides) -> Overview {
        // Lock before sampling, so that concurrent evaluations give the rules their readings in order.
        let mut rules = lock(&self.alert_rules);
        let mut observed = self.observe();
        let now = SystemTime::now();
        let mut alerts = rules.update(&observed, Instant::now(), now);
        lock(&self.last_alerts).clone_from(&alerts);
        if *overrides != AlertOverrides::default() {
            alerts = rules.alerts_for_client(&observed, overrides, now);
        }
        // If a pipeline is closed but has no outage, its leader is changing. Omit such a pipeline, because it
        // has no status to show.
        observed
            .samples
            .retain(|sample| !sample.is_closed || sample.status.state == PipelineState::Unavailable);
        let mut pipelines: Vec<_> = observed.samples.into_iter().map(|sample| sample.status).collect();
        for pipeline in &mut pipelines {
            pipeline.scrub = observed.scrubs.get(&pipeline.name).map(ScrubState::status);
        }
        let scrub = Some(ScrubState::total(&observed.scrubs).status());
        let mut overview = build!(Overview { status: HealthStatus::of(&alerts), alerts, pipelines, scrub });
        lock(&self.disk).add_to(&mut overview);
        overview
    }

    /// Gathers everything that the alert rules judge.
    fn observe(&self) -> Observed {
        let outages = self.outages();
        let samples = self.samples(&outages, |_| true);
        let space = disk::space(self.pipelines.directory());
        let limits = lock(&self.limits).clone();
        let mut observed = Observed { samples, outages, space, limits, ..Observed::default() };
        for hosted in self.pipelines.list() {
            let name = hosted.pipeline.spec().name.clone();
            match hosted.settlements.open_letters() {
                Ok(Some(letters)) => {
                    observed.letters.insert(name, letters);
                }
                Ok(None) => {}
                Err(error) => {
                    // Reading also fails if the pipeline has just been closed. So report the error only if
                    // this same pipeline is still hosted.
                    if self.pipelines.get(&name).is_some_and(|now| Arc::ptr_eq(&now, &hosted)) {
                        observed.unreadable_letters.insert(name, error.to_string());
                    }
                }
            }
        }
        if let Some(cluster) = &self.cluster {
            observe_cluster(cluster, &mut observed);
        }
        observed.configuration = self.pipelines.configuration_problems();
        for hosted in self.pipelines.list() {
            let (name, stream) = (&hosted.pipeline.spec().name, hosted.pipeline.stream());
            if self.cluster.is_some() {
                let parts = unerased::parts_moved_aside(stream);
                observed.moved_aside.extend(parts.into_iter().map(|path| (name.clone(), path)));
            }
            // Open letters have an alert of their own.
            if !observed.letters.contains_key(name) {
                observed
                    .configuration
                    .extend(unerased::expired_letters(stream).map(|problem| (name.clone(), problem)));
            }
        }
        // This updates `self.scrubs` with the damage that streams and replicas have found, so it must come
        // before `scrubs.records()` below.
        self.collect_damage();
        observed.shortages = self.memory.usage().shortages;
        observed.has_failed_reload = *lock(&self.has_failed_reload);
        observed.scrubs = self.scrubs.records();
        observed
    }

    /// Returns the level of the most severe alert at the last evaluation.
    pub(crate) fn worst_alert_level(&self) -> HealthStatus {
        HealthStatus::of(&self.last_alerts())
    }

    /// Returns the level of one pipeline's most severe alert at the last evaluation.
    pub(crate) fn worst_alert_level_of(&self, pipeline: &str) -> HealthStatus {
        let is_about_pipeline = |alert: &&Alert| alert.pipeline.as_deref() == Some(pipeline);
        let alerts: Vec<_> = lock(&self.last_alerts).iter().filter(is_about_pipeline).cloned().collect();
        HealthStatus::of(&alerts)
    }

    /// Returns the alerts of the last evaluation.
    fn last_alerts(&self) -> Vec<Alert> {
        lock(&self.last_alerts).clone()
    }
}

/// Adds the cluster's problems, and the `standbys`: the pipelines that this server doesn't lead.
fn observe_cluster(cluster: &Cluster, observed: &mut Observed) {
    let members = cluster.membership.members();
    let down = members.iter().filter(|member| member.state == membership::State::Down);
    let membership_problem = || cluster.membership.problem().map(|error| error.to_string());
    observed.down = down.map(|member| (member.name.clone(), member.since)).collect();
    observed.cluster_problem = cluster.problem().or_else(membership_problem);
    observed.warnings = cluster.warnings().into_iter().map(|text| (None, text)).collect();
    observed.moved_aside = cluster.moved_aside();
    observed.lost =
        cluster.elsewhere.names().into_iter().filter(|name| cluster.elsewhere.is_lost(name)).collect();
    for (name, status) in cluster.replicas.statuses() {
        if let Some(text) = cluster.replicas.details(&name).and_then(|details| details.warning) {
            observed.warnings.push((Some(name.clone()), text));
        }
        if status.role != Role::Leader {
            // A service has a second pipeline, `NAME-outputs`, which is on standby whenever `NAME` is.
            if cluster.has_service(&name) {
                observed.standbys.insert(outputs_name(&name));
            }
            observed.standbys.insert(name);
        }
    }
}
