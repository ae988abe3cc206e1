//! The background thread that evaluates the alerts, records the history and measures disk use, and the one
//! that scrubs.

use std::sync::Arc;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant, SystemTime};

use disruptor_api::AlertOverrides;
use disruptor_cluster::replication::Role;
use disruptor_engine::system::LimitUse;

use super::disk::{self, Began, DiskUse};
use super::history::MetricsHistory;
use super::{HISTORY_FILE, Observer, Outages};
use crate::util::{lock, log};

/// The time between two evaluations of the alerts. With very many pipelines it is longer: see [`IDLE_RATIO`].
const ALERT_INTERVAL: Duration = Duration::from_secs(1);

/// After an evaluation, the thread sleeps for at least this multiple of the evaluation's duration. It wakes
/// earlier if the next history point is due.
const IDLE_RATIO: u32 = 300;

/// How often a clustered server checks for outages, so that it knows when each began. With very many
/// pipelines, it checks less often.
const OUTAGE_INTERVAL: Duration = Duration::from_millis(500);

const SAVE_INTERVAL: Duration = Duration::from_secs(300);

/// How often the disk use of idle pipelines is measured. While a pipeline is idle, only its stages can change
/// its files.
const IDLE_DISK_INTERVAL: Duration = Duration::from_secs(300);

/// The background threads. Dropping this value stops them.
#[derive(Debug, Default)]
pub(crate) struct MonitoringThreads {
    stops: Vec<Sender<()>>,
    threads: Vec<JoinHandle<()>>,
}

impl MonitoringThreads {
    pub(crate) fn start(observer: Arc<Observer>) -> std::io::Result<Self> {
        // Measure now, so that even the first scrape has all metrics.
        observer.measure_disk();
        observer.refresh_last_alerts();
        let mut watch = Self::default();
        watch.spawn("watch", Arc::clone(&observer), Observer::watch_until_stopped)?;
        watch.spawn("scrub", observer, Observer::scrub_until_stopped)?;
        Ok(watch)
    }

    /// Starts a thread that calls `run`. Nothing is ever sent to the receiver that `run` gets. Dropping
    /// `self` disconnects the channel, which tells `run` to return.
    fn spawn(
        &mut self,
        name: &str,
        observer: Arc<Observer>,
        run: fn(&Observer, &Receiver<()>),
    ) -> std::io::Result<()> {
        let (stop, stopped) = mpsc::channel();
        self.stops.push(stop);
        let thread = thread::Builder::new().name(name.to_owned()).spawn(move || run(&observer, &stopped))?;
        self.threads.push(thread);
        Ok(())
    }
}

impl Drop for MonitoringThreads {
    fn drop(&mut self) {
        self.stops.clear();
        for thread in self.threads.drain(..) {
            // A thread that panicked has already printed its message.
            let _ = thread.join();
        }
    }
}

/// When the periodic jobs are due.
struct Timetable {
    /// When the history got its last point.
    recorded_at: Instant,
    /// When the history was last saved.
    saved_at: Instant,
    /// When the history gets its next point.
    next_point: Instant,
    /// When the alerts are evaluated next.
    next_alerts: Instant,
    /// How long a clustered server sleeps at most before it looks for outages again.
    outage_interval: Duration,
}

impl Observer {
    /// Runs the periodic jobs until the server stops.
    fn watch_until_stopped(&self, stopped: &Receiver<()>) {
        let now = Instant::now();
        let mut timetable = Timetable {
            recorded_at: now,
            saved_at: now,
            next_point: now,
            next_alerts: now,
            outage_interval: OUTAGE_INTERVAL,
        };
        loop {
            self.run_due_jobs(&mut timetable);
            let until_due =
                timetable.next_point.min(timetable.next_alerts).saturating_duration_since(Instant::now());
            // Only a clustered server wakes to look for outages.
            let pause =
                if self.cluster.is_some() { until_due.min(timetable.outage_interval) } else { until_due };
            if stopped.recv_timeout(pause) != Err(RecvTimeoutError::Timeout) {
                return;
            }
        }
    }

    /// Runs the jobs that are due. Whenever it records metrics in the history, it evaluates the alerts too.
    fn run_due_jobs(&self, timetable: &mut Timetable) {
        let now = Instant::now();
        if now >= timetable.next_point {
            // Record nothing while the server is starting. The history would drop the pipelines that aren't
            // open yet, as if they had been deleted.
            if !self.pipelines.is_opening() {
                let samples = self.samples(&Outages::default(), |_| true);
                lock(&self.history).record(SystemTime::now(), now - timetable.recorded_at, &samples);
            }
            timetable.recorded_at = now;
            timetable.next_point = Instant::now() + MetricsHistory::until_next_point(SystemTime::now());

            self.measure_disk();
            *lock(&self.limits) = LimitUse::measure();
            self.replicate_old_settlements();
            self.update_alerts(timetable);
        } else if now >= timetable.next_alerts {
            self.update_alerts(timetable);
        } else {
            // A replica's problem becomes an outage only after a grace period, which starts when a check
            // first sees the problem. So checks must be frequent, although this result isn't needed.
            self.outages();
            // With many pipelines a check takes longer, so check less often to save processor time.
            let interval = now.elapsed() * IDLE_RATIO;
            timetable.outage_interval = interval.clamp(OUTAGE_INTERVAL, 4 * OUTAGE_INTERVAL);
        }
        if now - timetable.saved_at >= SAVE_INTERVAL {
            self.save_history();
            timetable.saved_at = now;
        }
    }

    /// Adjusts the disk's reserve, evaluates the alerts, and schedules the next evaluation.
    fn update_alerts(&self, timetable: &mut Timetable) {
        crate::pipelines::adjust_reserve(self.pipelines.directory());
        let begun = Instant::now();
        self.refresh_last_alerts();
        timetable.next_alerts = Instant::now() + ALERT_INTERVAL.max(begun.elapsed() * IDLE_RATIO);
    }

    /// Evaluates the alerts only to store them for health probes and scrapes.
    fn refresh_last_alerts(&self) {
        self.evaluate(&AlertOverrides::default());
    }

    /// Measures the free disk space, and the size of the files of each monitored source, such as a pipeline.
    /// An idle source keeps its previous size, and is measured again only every `IDLE_DISK_INTERVAL`.
    fn measure_disk(&self) {
        let now = Instant::now();
        // The sizes of idle sources are reused until they are `IDLE_DISK_INTERVAL` old.
        let mut previous = lock(&self.disk).clone();
        if previous.began.is_none_or(|began| now - began.last_with_idle >= IDLE_DISK_INTERVAL) {
            previous = DiskUse::default();
        }
        // `files` holds no reference to a source, so a deleted pipeline can close while the disk is read.
        let mut files = Vec::new();
        for (name, source) in self.sources() {
            // A size is still right if its source has been idle since before that measurement began.
            let has_stayed_idle =
                source.idle_since().zip(previous.began).is_some_and(|(since, began)| since < began.last);
            let known_bytes = previous.bytes_by_source.get(&name).copied().filter(|_| has_stayed_idle);
            if let Some(directory) = source.directory() {
                files.push((name, directory, known_bytes));
            }
        }
        // The idle sources keep their sizes, so keep the time at which those sizes were measured.
        let idle_sources_measured_at = previous.began.map_or(now, |began| began.last_with_idle);
        let measured = DiskUse {
            space: disk::space(self.pipelines.directory()),
            bytes_by_source: files
                .into_iter()
                .map(|(name, directory, known_bytes)| {
                    (name, known_bytes.unwrap_or_else(|| disk::used_bytes(&directory)))
                })
                .collect(),
            began: Some(Began { last: now, last_with_idle: idle_sources_measured_at }),
        };
        *lock(&self.disk) = measured;
    }

    /// Saves the history, so that a restart doesn't lose it.
    pub(crate) fn save_history(&self) {
        let path = self.pipelines.directory().join(HISTORY_FILE);
        let bytes = lock(&self.history).encode();
        if let Err(error) = disruptor_engine::files::replace(&path, &bytes) {
            log(format_args!("can't save the history in {}: {error}", path.display()));
        }
    }

    /// Copies the settlements that releases up to 63fbeac kept in a local file into each stream's notes.
    fn replicate_old_settlements(&self) {
        let Some(cluster) = &self.cluster else { return };
        for (name, status) in cluster.replicas.statuses() {
            // Only a leader can write notes.
            if status.role == Role::Leader
                && let Some(hosted) = self.pipelines.get(&name)
            {
                // On failure the file is kept, and the next call retries.
                let _ = hosted.settlements.copy_old_file_to_notes();
            }
        }
    }
}
