//! The background thread that evaluates the alerts, records the history and measures disk use, and the one
//! that scrubs.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant, SystemTime};

use disruptor_api::AlertOverrides;
use disruptor_cluster::replication::Role;
use disruptor_engine::system::LimitUse;

use super::disk::{self, Began, DiskUse};
use super::history::History;
use super::{HISTORY_FILE, Observer, Outages};
use crate::util::{lock, log};

/// The time between two evaluations of the alerts. With very many pipelines it is longer: see [`IDLE_RATIO`].
const ALERT_INTERVAL: Duration = Duration::from_secs(1);

/// After an evaluation, the thread sleeps for at least this multiple of the evaluation's duration. It wakes
/// earlier if the next history point is due.
const IDLE_RATIO: u32 = 300;

/// How often a clustered server checks for outages, so that it knows when each began. With very many pipelines,
/// it checks less often.
const OUTAGE_INTERVAL: Duration = Duration::from_millis(500);

const SAVE_INTERVAL: Duration = Duration::from_secs(300);

/// How often the disk use of idle pipelines is measured. While a pipeline is idle, only its stages can change
/// its files.
const IDLE_DISK_INTERVAL: Duration = Duration::from_secs(300);

/// The background threads. Dropping this value stops them.
#[derive(Debug, Default)]
pub(crate) struct Watch {
    stops: Vec<Sender<()>>,
    threads: Vec<JoinHandle<()>>,
}

impl Watch {
    pub(crate) fn start(observer: Arc<Observer>) -> std::io::Result<Self> {
        // Measure now, so that even the first scrape has all metrics.
        observer.measure_disk();
        observer.evaluate(&AlertOverrides::default());
        let mut watch = Self::default();
        watch.spawn("watch", Arc::clone(&observer), Observer::watch)?;
        watch.spawn("scrub", observer, Observer::scrub)?;
        Ok(watch)
    }

    /// Starts a thread. Its receiver is disconnected when this value is dropped, which tells `run` to return.
    fn spawn(
        &mut self,
        name: &str,
        observer: Arc<Observer>,
        run: fn(&Observer, &Receiver<()>),
    ) -> std::io::Result<()> {
        let (stop, stopped) = mpsc::channel();
        self.stops.push(stop);
        self.threads
            .push(thread::Builder::new().name(name.to_owned()).spawn(move || run(&observer, &stopped))?);
        Ok(())
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        self.stops.clear();
        for thread in self.threads.drain(..) {
            // A thread that panicked has already printed its message.
            let _ = thread.join();
        }
    }
}

/// The files of a source.
struct Files {
    source: String,
    directory: PathBuf,
    /// Their size, if the source has been idle since it was last measured.
    known_bytes: Option<u64>,
}

impl Observer {
    /// Runs the periodic jobs until the server stops: it records and saves the history, measures the disk and
    /// the OS limits, and evaluates the alerts. In a cluster, it also looks for outages between evaluations.
    fn watch(&self, stopped: &Receiver<()>) {
        let start = Instant::now();
        let mut recorded_at = start;
        let mut saved_at = start;
        let mut next_point = start;
        let mut next_alerts = start;
        let mut outage_interval = OUTAGE_INTERVAL;
        loop {
            let now = Instant::now();
            let is_point_due = now >= next_point;
            if is_point_due {
                self.record(now - recorded_at);
                recorded_at = now;
                next_point = Instant::now() + History::until_next_point(SystemTime::now());
                self.measure_disk();
                *lock(&self.limits) = LimitUse::measure();
                self.share_settled();
            }
            if is_point_due || now >= next_alerts {
                crate::pipelines::adjust_reserve(self.pipelines.directory());
                let begun = Instant::now();
                self.evaluate(&AlertOverrides::default());
                next_alerts = Instant::now() + ALERT_INTERVAL.max(begun.elapsed() * IDLE_RATIO);
            } else {
                // Only the side effect is needed: the check starts the grace period of a new problem.
                self.outages();
                outage_interval = (now.elapsed() * IDLE_RATIO).clamp(OUTAGE_INTERVAL, 4 * OUTAGE_INTERVAL);
            }
            if now - saved_at >= SAVE_INTERVAL {
                self.save_history();
                saved_at = now;
            }
            let until_due = next_point.min(next_alerts).saturating_duration_since(Instant::now());
            let pause = if self.cluster.is_some() { until_due.min(outage_interval) } else { until_due };
            if stopped.recv_timeout(pause) != Err(RecvTimeoutError::Timeout) {
                return;
            }
        }
    }

    /// Adds a point to the history of each source.
    fn record(&self, elapsed: Duration) {
        // Record nothing while the server is starting. The history would drop the pipelines that aren't open
        // yet, as if they had been deleted.
        if self.pipelines.is_opening() {
            return;
        }
        let samples = self.samples(&Outages::default(), |_| true);
        lock(&self.history).record(SystemTime::now(), elapsed, &samples);
    }

    /// Measures the free space and the size of each source. A source that has been idle since the last
    /// measurement keeps its size, except that all sources are measured once in [`IDLE_DISK_INTERVAL`].
    fn measure_disk(&self) {
        let now = Instant::now();
        let before = lock(&self.disk).clone();
        // This is `None` if all sources must be measured.
        let recent = before.began.filter(|began| now - began.complete < IDLE_DISK_INTERVAL);
        // Drop the sources before reading the disk, so that a pipeline that is deleted in the meantime can
        // close.
        let mut files = Vec::new();
        for (name, source) in self.sources() {
            let known_bytes = match (source.idle_since(), recent) {
                (Some(idle_since), Some(Began { last, .. })) if idle_since < last => {
                    before.bytes_by_source.get(&name).copied()
                }
                _ => None,
            };
            if let Some(directory) = source.directory() {
                files.push(Files { source: name, directory, known_bytes });
            }
        }
        let measure = |Files { source, directory, known_bytes }| {
            (source, known_bytes.unwrap_or_else(|| disk::used_bytes(&directory)))
        };
        let measured = DiskUse {
            space: disk::space(self.pipelines.directory()),
            bytes_by_source: files.into_iter().map(measure).collect(),
            began: Some(Began { last: now, complete: recent.map_or(now, |began| began.complete) }),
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

    /// Copies dead letters' settlements from the local file of an earlier version into the stream's notes,
    /// which are replicated to the standbys. It does that only for the pipelines that this server leads.
    fn share_settled(&self) {
        let Some(cluster) = &self.cluster else { return };
        let led = cluster.statuses().into_iter().filter(|(_, status)| status.role == Role::Leader);
        for hosted in led.filter_map(|(name, _)| self.pipelines.get(&name)) {
            // On failure the file is kept, and the next round retries.
            let _ = hosted.settled.share_file();
        }
    }
}
