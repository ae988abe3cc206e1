//! The background thread that evaluates the alerts, records the history and measures disk use, and the one
//! that scrubs.
//!
//! A *source* is anything that the server monitors: a served pipeline, a declared pipeline or an engine with
//! agents. The *history* holds the sources' metrics of the last day, and gets a *point* every 10 s. A
//! pipeline has an *outage* while it takes no events.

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
        // Measure now, so that even the first scrape has all metrics. Both calls store their results in the
        // observer, where a scrape reads them.
        observer.measure_disk();
        observer.evaluate(&AlertOverrides::default());
        let mut watch = Self::default();
        watch.spawn("watch", Arc::clone(&observer), Observer::watch)?;
        watch.spawn("scrub", observer, Observer::scrub)?;
        Ok(watch)
    }

    /// Starts a thread that calls `run`. Nothing is ever sent to the receiver that `run` gets. Dropping the
    /// `Watch` disconnects the channel, which tells `run` to return.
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
        // Dropping the senders tells the threads to return.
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

impl Files {
    /// Returns the source's name and the size of its files. Reads the disk only if the size isn't known.
    fn measure(self) -> (String, u64) {
        let bytes = self.known_bytes.unwrap_or_else(|| disk::used_bytes(&self.directory));
        (self.source, bytes)
    }
}

/// Returns the size that a source had in the `previous` measurement, if it has been idle since before that
/// measurement began. Returns `None` if the source must be measured again. `idle_since` is `None` for a
/// source that isn't idle.
fn unchanged_bytes(previous: &DiskUse, source: &str, idle_since: Option<Instant>) -> Option<u64> {
    let measured_at = previous.began?.last;
    if idle_since? < measured_at { previous.bytes_by_source.get(source).copied() } else { None }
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

impl Timetable {
    /// Returns a timetable in which the first point and the alerts are due at once.
    fn new() -> Self {
        let now = Instant::now();
        Self {
            recorded_at: now,
            saved_at: now,
            next_point: now,
            next_alerts: now,
            outage_interval: OUTAGE_INTERVAL,
        }
    }

    /// Returns how long to sleep until the next job. Only a clustered server wakes to look for outages.
    fn pause(&self, is_clustered: bool) -> Duration {
        let until_due = self.next_point.min(self.next_alerts).saturating_duration_since(Instant::now());
        if is_clustered { until_due.min(self.outage_interval) } else { until_due }
    }
}

impl Observer {
    /// Runs the periodic jobs until the server stops.
    fn watch(&self, stopped: &Receiver<()>) {
        let mut timetable = Timetable::new();
        loop {
            self.run_due_jobs(&mut timetable);
            let pause = timetable.pause(self.cluster.is_some());
            let must_stop = stopped.recv_timeout(pause) != Err(RecvTimeoutError::Timeout);
            if must_stop {
                return;
            }
        }
    }

    /// Runs the jobs that are due. The alerts are also evaluated after each point of the history.
    fn run_due_jobs(&self, timetable: &mut Timetable) {
        let now = Instant::now();
        if now >= timetable.next_point {
            self.record_and_measure(now, timetable);
            self.update_alerts(timetable);
        } else if now >= timetable.next_alerts {
            self.update_alerts(timetable);
        } else {
            // The thread has woken early, which it does on a clustered server: see `Timetable::pause`.
            self.look_for_outages(now, timetable);
        }
        if now - timetable.saved_at >= SAVE_INTERVAL {
            self.save_history();
            timetable.saved_at = now;
        }
    }

    /// Adds a point to the history, schedules the next one, and runs the other jobs that have this interval.
    fn record_and_measure(&self, now: Instant, timetable: &mut Timetable) {
        self.record(now - timetable.recorded_at);
        timetable.recorded_at = now;
        timetable.next_point = Instant::now() + History::until_next_point(SystemTime::now());

        self.measure_disk();
        // Measure how near the process is to the system's limits.
        *lock(&self.limits) = LimitUse::measure();
        self.share_settled();
    }

    /// Evaluates the alerts, and schedules the next evaluation. It first adjusts the reserve, a file that
    /// only occupies disk space. That file is removed when the disk is nearly full, so that stages can still
    /// store their positions, and is created again when there is plenty of room.
    fn update_alerts(&self, timetable: &mut Timetable) {
        crate::pipelines::adjust_reserve(self.pipelines.directory());
        let begun = Instant::now();
        // This stores the alerts for health probes and scrapes, so its result isn't needed.
        self.evaluate(&AlertOverrides::default());
        // After a slow evaluation, rest for `IDLE_RATIO` times its duration, to save processor time.
        timetable.next_alerts = Instant::now() + ALERT_INTERVAL.max(begun.elapsed() * IDLE_RATIO);
    }

    /// Notes when each new outage began, and sets when to look again. A replicated pipeline's outage is
    /// reported only after a grace period, which starts at the first look that sees it.
    fn look_for_outages(&self, begun: Instant, timetable: &mut Timetable) {
        // The call itself notes the new outages, so its result isn't needed.
        self.outages();
        // With many pipelines a look takes longer, so look less often to save processor time.
        let rest = begun.elapsed() * IDLE_RATIO;
        timetable.outage_interval = rest.clamp(OUTAGE_INTERVAL, 4 * OUTAGE_INTERVAL);
    }

    /// Adds a point to the history of each source. `elapsed` is the time since the previous point.
    fn record(&self, elapsed: Duration) {
        // Record nothing while the server is starting. The history would drop the pipelines that aren't open
        // yet, as if they had been deleted.
        if self.pipelines.is_opening() {
            return;
        }
        let samples = self.samples(&Outages::default(), |_| true);
        lock(&self.history).record(SystemTime::now(), elapsed, &samples);
    }

    /// Measures the free space and the size of each source. An idle source usually keeps its previous size.
    fn measure_disk(&self) {
        let now = Instant::now();
        let previous = self.reusable_disk_use(now);
        let files = self.files_of_sources(&previous);
        // A measurement is *complete* if it reuses no sizes. Record when the last complete one began, because
        // `reusable_disk_use` forces another one `IDLE_DISK_INTERVAL` later.
        let complete = match previous.began {
            Some(began) => began.complete,
            // `previous` is empty, so this measurement is complete.
            None => now,
        };
        let measured = DiskUse {
            space: disk::space(self.pipelines.directory()),
            bytes_by_source: files.into_iter().map(Files::measure).collect(),
            began: Some(Began { last: now, complete }),
        };
        *lock(&self.disk) = measured;
    }

    /// Returns the previous measurement, whose sizes are reused for idle sources. Returns an empty one if
    /// those sources haven't been measured for `IDLE_DISK_INTERVAL`.
    fn reusable_disk_use(&self, now: Instant) -> DiskUse {
        let previous = lock(&self.disk).clone();
        let is_recent = previous.began.is_some_and(|began| now - began.complete < IDLE_DISK_INTERVAL);
        if is_recent { previous } else { DiskUse::default() }
    }

    /// Returns the directory of each source that has one, with its size if `previous` still has the right
    /// one. The result keeps no reference to a source, so a pipeline that is deleted while the caller reads
    /// the disk can still close.
    fn files_of_sources(&self, previous: &DiskUse) -> Vec<Files> {
        let mut files = Vec::new();
        for (name, source) in self.sources() {
            let known_bytes = unchanged_bytes(previous, &name, source.idle_since());
            if let Some(directory) = source.directory() {
                files.push(Files { source: name, directory, known_bytes });
            }
        }
        files
    }

    /// Saves the history, so that a restart doesn't lose it.
    pub(crate) fn save_history(&self) {
        let path = self.pipelines.directory().join(HISTORY_FILE);
        let bytes = lock(&self.history).encode();
        if let Err(error) = disruptor_engine::files::replace(&path, &bytes) {
            log(format_args!("can't save the history in {}: {error}", path.display()));
        }
    }

    /// Tells the standbys which dead letters are *settled*, which means resent or dismissed. Earlier releases
    /// recorded that only in a local file. This copies each pipeline's file into its stream's notes, which
    /// are replicated.
    fn share_settled(&self) {
        let Some(cluster) = &self.cluster else { return };
        for (name, status) in cluster.statuses() {
            // Only a leader can write notes.
            if status.role == Role::Leader
                && let Some(hosted) = self.pipelines.get(&name)
            {
                // On failure the file is kept, and the next round retries.
                let _ = hosted.settled.share_file();
            }
        }
    }
}
