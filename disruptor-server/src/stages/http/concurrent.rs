//! The `http` stage with several requests in flight. It retries each failed event separately, instead of
//! leaving that to the supervisor, so that events with other keys continue meanwhile.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use disruptor_engine::memory::{Reservation, Use};
use disruptor_engine::{Event, Sequence, system};

use super::endpoint::Endpoint;
use super::headers::EventHeaders;
use super::pool::{Pool, Request};
use super::schedule::Schedule;
use crate::stages::handler::{Failure, Handler, Link, NO_EVENT, Report, Taken};
use crate::stages::lease::Lease;
use crate::stages::view::STOP_CHECK_INTERVAL;

/// How far the stage runs ahead of its oldest unfinished event.
const MAX_WINDOW_EVENTS: usize = 10_000;

/// The stage takes no more events while its unfinished events use this much memory.
const MAX_WINDOW_BYTES: usize = 32 << 20;

/// Memory is reserved in steps of this size. The first step needs no reservation.
const STEP_BYTES: usize = 128 << 10;

/// The memory that the schedule needs for each event, besides its key.
const EVENT_OVERHEAD_BYTES: usize = 256;

/// How long a stopping stage keeps working, to avoid resending events when it resumes.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);

/// The delay after a request couldn't start.
const START_RETRY_DELAY: Duration = Duration::from_millis(200);

pub(super) struct Concurrent {
    endpoint: Arc<Endpoint>,
    link: Link,
    lease: Lease,
    schedule: Schedule,
    pool: Pool,
    unfinished: BTreeMap<Sequence, Unfinished>,
    /// The memory that all unfinished events use.
    unfinished_bytes: usize,
    memory: Reservation,
    /// The highest sequence that has finished, or `NO_EVENT`. Earlier events may still be unfinished.
    last_finished: Sequence,
    /// Whether the last request couldn't start, for lack of a thread or of the lease.
    has_start_failed: bool,
}

/// An event that is neither delivered nor a dead letter yet.
struct Unfinished {
    request: Arc<Request>,
    /// The memory that the event uses.
    bytes: usize,
}

impl Concurrent {
    pub(super) fn new(endpoint: Arc<Endpoint>, schedule: Schedule, link: Link, lease: Lease) -> Self {
        Self {
            pool: Pool::new(Arc::clone(&endpoint), &link),
            memory: link.account.empty(Use::Stages),
            endpoint,
            link,
            lease,
            schedule,
            unfinished: BTreeMap::new(),
            unfinished_bytes: 0,
            last_finished: NO_EVENT,
            has_start_failed: false,
        }
    }

    /// Reserves memory for another event, and returns whether that has succeeded. Only a stage without
    /// unfinished events waits for the memory.
    fn reserve_for_event(&mut self, event_bytes: usize) -> bool {
        let wanted = reservation_for(self.unfinished_bytes + event_bytes);
        if wanted <= self.memory.bytes() {
            return true;
        }
        if self.unfinished.is_empty() {
            // The stage has nothing else to do, so it can wait. The wait is short, so that the stage notices
            // if it must stop. After a timeout, the supervisor offers the event again.
            return self.memory.resize_within(wanted, STOP_CHECK_INTERVAL);
        }
        // Leave memory for this stage's threads, and for other stages. So stop at about a quarter of the
        // memory that all stages share, and reserve no more while any stage waits for memory.
        let account = &self.link.account;
        let quarter_of_share = account.share(Use::Stages) / 4;
        let is_at_limit = self.unfinished_bytes >= MAX_WINDOW_BYTES.min(quarter_of_share);
        if is_at_limit || account.is_contended(Use::Stages) {
            return false;
        }
        self.memory.try_resize(wanted)
    }

    /// Adds a report for each result that arrives within `timeout`, and forgets the events that have
    /// finished.
    fn collect_results(&mut self, timeout: Duration, reports: &mut Vec<Report>) {
        let results = self.pool.take_results(timeout);
        let now = Instant::now();
        for (sequence, result) in results {
            let report = self.schedule.record(sequence, result, now);
            if !matches!(report, Report::Failed(_)) {
                let Unfinished { request, bytes } =
                    self.unfinished.remove(&sequence).expect("it was in flight");
                self.unfinished_bytes -= bytes;
                self.last_finished = self.last_finished.max(sequence);
                if report == Report::Handled(sequence) {
                    let latency = request.published.elapsed().unwrap_or_default();
                    self.link.progress.measure(latency, 1);
                }
            }
            reports.push(report);
        }
    }

    /// Starts the requests that are due. Stops at the first one that can't start, or whose event has the
    /// sequence `end` or a later one.
    fn start_due_requests_before(&mut self, end: Sequence) {
        self.has_start_failed = false;
        self.schedule.dispatch(Instant::now(), |sequence| {
            if sequence >= end {
                return false;
            }
            let request = &self.unfinished[&sequence].request;
            let is_started = try_start(request, &mut self.lease, &self.pool, &self.link);
            self.has_start_failed = !is_started;
            is_started
        });
    }
}

/// Starts a request, and returns whether it has started. If this server may have lost the lead, or a thread
/// fails to start, this also sets an error in the stage's status.
fn try_start(request: &Arc<Request>, lease: &mut Lease, pool: &Pool, link: &Link) -> bool {
    // Requests start long after their events were taken, and another server may lead by now.
    if let Err(failure) = lease.check() {
        link.progress.set_error(failure.reason().to_owned());
        return false;
    }
    // False means that the memory budget has no room for another thread, which isn't an error.
    pool.start(request).unwrap_or_else(|error| {
        link.progress.set_error(system::explain(&format_args!("cannot start a thread: {error}")));
        false
    })
}

/// Returns the memory to reserve for events that use this many `bytes`. Up to `STEP_BYTES` need no
/// reservation. A larger size is rounded up to a multiple of `STEP_BYTES`.
fn reservation_for(bytes: usize) -> usize {
    if bytes <= STEP_BYTES { 0 } else { bytes.next_multiple_of(STEP_BYTES) }
}

impl Handler for Concurrent {
    fn window(&self) -> Option<usize> {
        Some(MAX_WINDOW_EVENTS)
    }

    /// Returns false, although this handler copies events. True would make the caller reserve memory for the
    /// copies, but only for one batch. These copies live longer, so the handler reserves their memory itself.
    fn copies_events(&self) -> bool {
        false
    }

    fn take(&mut self, event: &Event<'_>) -> Result<Taken, Failure> {
        let headers = EventHeaders::new(&self.endpoint.source, event);
        // The schedule keeps up to two copies of the key.
        let bytes = event.payload().len()
            + headers.bytes()
            + 2 * event.key().map_or(0, str::len)
            + EVENT_OVERHEAD_BYTES;
        if !self.reserve_for_event(bytes) {
            return Ok(Taken::Deferred);
        }
        let sequence = event.sequence;
        let body = event.payload().to_vec();
        let request = Arc::new(Request { sequence, published: event.time(), headers, body });
        self.unfinished.insert(sequence, Unfinished { request, bytes });
        self.unfinished_bytes += bytes;
        // Nothing is sent yet: `poll` starts the request, and later reports whether it has succeeded.
        self.schedule.add(sequence, event.key());
        Ok(Taken::Passed)
    }

    /// Collects the results that have arrived, starts all requests that are due, and gives back the memory of
    /// finished events. It doesn't wait for responses.
    fn poll(&mut self) -> Vec<Report> {
        let mut reports = Vec::new();
        self.collect_results(Duration::ZERO, &mut reports);
        self.start_due_requests_before(Sequence::MAX);
        let needed_bytes = reservation_for(self.unfinished_bytes);
        if needed_bytes < self.memory.bytes() {
            self.memory.resize(needed_bytes);
        }
        let has_just_finished_all = self.unfinished.is_empty() && !reports.is_empty();
        if has_just_finished_all {
            // This frees the schedule's memory.
            self.schedule.clear();
        }
        reports
    }

    fn has_reports(&self) -> bool {
        self.pool.has_results()
    }

    /// Returns how soon `poll` must run again, or `None` if only a response or a new event can bring work.
    fn wake_within(&self) -> Option<Duration> {
        if self.has_start_failed {
            // That request is still due, so the schedule would ask for a poll at once.
            return Some(START_RETRY_DELAY);
        }
        let now = Instant::now();
        self.schedule.next_due(now).map(|due| due - now)
    }

    /// Briefly keeps working before the stage stops, and then forgets the events that are still unfinished.
    fn drain(&mut self) -> Vec<Report> {
        let deadline = Instant::now() + DRAIN_TIMEOUT;
        let mut reports = Vec::new();
        while let Some(time_left) = deadline.checked_duration_since(Instant::now()) {
            // When the stage resumes, it resends everything from its first unfinished event on, even finished
            // events. So try to close the gaps below `last_finished`, the highest finished sequence.
            self.start_due_requests_before(self.last_finished);
            if self.schedule.in_flight() == 0 {
                break;
            }
            self.collect_results(time_left, &mut reports);
        }
        // Requests may still be in flight. Replace the pool, so that their late results never arrive.
        self.pool = Pool::new(Arc::clone(&self.endpoint), &self.link);
        self.schedule.clear();
        self.unfinished.clear();
        self.memory.resize(0);
        self.unfinished_bytes = 0;
        self.last_finished = NO_EVENT;
        reports
    }
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;
    use std::sync::Mutex;

    use disruptor_api::HttpStage;
    use disruptor_engine::supervise::{Backoff, Progress, Retry};
    use disruptor_engine::{Start, Stream};

    use super::*;
    use crate::stages::lease::fake::lease;
    use crate::util::lock;

    #[test]
    fn no_request_starts_without_the_lease() {
        let scratch = tempfile::tempdir().expect("a directory");
        let stream = Stream::open(scratch.path()).expect("opened");
        stream.publisher().publish("1").expect("published").wait().expect("committed");
        let mut consumer = stream.consumer(Start::First);
        let progress = Arc::new(Progress::new("notify"));
        let account = stream.memory().clone();
        let link = Link { stopper: consumer.stopper(), progress: Arc::clone(&progress), account };
        let target = TcpListener::bind("127.0.0.1:0").expect("a free port");
        let definition = HttpStage::new(format!("http://{}/", target.local_addr().expect("an address")));
        let endpoint =
            Endpoint::new(&definition, crate::stages::LivePermissions::default(), "orders/notify".to_owned());
        let backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(1));
        let schedule = Schedule::new(2, Retry::new(3, backoff.clone()), backoff);
        let leads = Arc::new(Mutex::new(false));
        let mut stage = Concurrent::new(Arc::new(endpoint), schedule, link, lease(&leads));

        let event = consumer.next().expect("readable").expect("an event");
        assert_eq!(stage.take(&event), Ok(Taken::Passed));
        assert!(stage.poll().is_empty());
        assert_eq!(stage.schedule.in_flight(), 0);
        assert_eq!(stage.wake_within(), Some(START_RETRY_DELAY));
        assert_eq!(progress.status(&stream).last_error.as_deref(), Some("no majority"));

        // A stopping stage sends only the events that are older than a finished one.
        stage.last_finished = 1;
        assert!(stage.drain().is_empty());

        assert_eq!(stage.take(&event), Ok(Taken::Passed));
        assert!(stage.poll().is_empty());
        *lock(&leads) = true;
        assert!(stage.poll().is_empty());
        assert_eq!(stage.schedule.in_flight(), 1);
    }
}
