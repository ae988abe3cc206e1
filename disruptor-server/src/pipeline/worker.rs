//! The thread of a stage: gives it events, repeats what fails, and stores its position.

use std::any::Any;
use std::fmt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::{Duration, Instant, SystemTime};

use disruptor_engine::supervise::Backoff;
use disruptor_engine::{ConsumeError, Consumer, Outcome, Sequence, Start, Stopper};
use hdrhistogram::Histogram;

use crate::stages::handler::{Failure, Handler, Recipe, Taken};
use crate::stages::view::{Passage, View};

/// How often a position is stored, and what the stage has written is synced.
const INTERVAL: Duration = Duration::from_secs(1);

/// The first pause after a failure. It doubles with each failure in a row.
const SHORTEST_PAUSE: Duration = Duration::from_millis(100);

/// The most events that a batch looks at, so that later stages needn't wait for long.
const LONGEST_BATCH: usize = 4_096;

/// How long events took from their publication until a stage had handled them, in seconds. For each event of
/// a batch, this is the time of the first one.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Latency {
    /// Half of the events took no longer.
    pub(crate) p50: f64,
    /// 99 % of the events took no longer.
    pub(crate) p99: f64,
}

/// What the thread of a stage tells others.
#[derive(Debug)]
pub(super) struct Progress {
    created: Instant,
    /// When the present batch began, in nanoseconds since `created`, or 0.
    busy_since: AtomicU64,
    /// How long the first event of the last batch took, from its publication until it was handled, in
    /// nanoseconds.
    latency: AtomicU64,
    /// The latencies since somebody took them, in microseconds.
    latencies: Mutex<Histogram<u32>>,
    pub(super) handled: AtomicU64,
    pub(super) withheld: AtomicU64,
    pub(super) failed: AtomicU64,
    last_error: Mutex<Option<String>>,
    /// Held while a stage decides to end, or is started again.
    has_ended: Mutex<bool>,
}

impl Default for Progress {
    fn default() -> Self {
        Self {
            created: Instant::now(),
            busy_since: AtomicU64::new(0),
            latency: AtomicU64::new(0),
            // Up to an hour, with an error of 6 %, in 2 KiB.
            latencies: Mutex::new(Histogram::new_with_max(3_600_000_000, 1).expect("the limits are valid")),
            handled: AtomicU64::new(0),
            withheld: AtomicU64::new(0),
            failed: AtomicU64::new(0),
            last_error: Mutex::new(None),
            has_ended: Mutex::new(false),
        }
    }
}

// All orderings here are Relaxed: each value is read alone.
impl Progress {
    /// Describes a stage that couldn't start.
    pub(super) fn failed(error: String) -> Self {
        Self { last_error: Mutex::new(Some(error)), has_ended: Mutex::new(true), ..Self::default() }
    }

    fn begin(&self) {
        let now = self.created.elapsed().as_nanos() as u64;
        self.busy_since.store(now.max(1), Ordering::Relaxed);
    }

    fn end(&self) {
        self.busy_since.store(0, Ordering::Relaxed);
    }

    fn error(&self) -> MutexGuard<'_, Option<String>> {
        self.last_error.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn last_error(&self) -> Option<String> {
        self.error().clone()
    }

    /// Returns how long the stage has been handling its present batch.
    pub(super) fn busy_for(&self) -> Option<Duration> {
        let since = self.busy_since.load(Ordering::Relaxed);
        (since > 0).then(|| self.created.elapsed().saturating_sub(Duration::from_nanos(since)))
    }

    /// Notes that a batch of so many events is handled. The first one was published at this time.
    fn handled_since(&self, published: SystemTime, events: usize) {
        // The clock may have been set back.
        let latency = published.elapsed().unwrap_or_default().as_nanos() as u64;
        self.latency.store(latency.max(1), Ordering::Relaxed);
        let mut latencies = self.latencies.lock().unwrap_or_else(PoisonError::into_inner);
        latencies.saturating_record_n(latency / 1_000, events as u32);
    }

    /// Returns the latencies since the last call, or `None` if no event was handled.
    pub(super) fn take_latency(&self) -> Option<Latency> {
        let mut latencies = self.latencies.lock().unwrap_or_else(PoisonError::into_inner);
        let at = |quantile| latencies.value_at_quantile(quantile).max(1) as f64 / 1e6;
        let latency = (!latencies.is_empty()).then(|| Latency { p50: at(0.5), p99: at(0.99) });
        latencies.reset();
        latency
    }

    /// Returns how long the last events took until they were handled.
    pub(super) fn latency(&self) -> Option<Duration> {
        let latency = self.latency.load(Ordering::Relaxed);
        (latency > 0).then(|| Duration::from_nanos(latency))
    }

    /// Returns whether the thread has ended. While this is held, it doesn't change.
    pub(super) fn has_ended(&self) -> MutexGuard<'_, bool> {
        self.has_ended.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Runs a stage until it is stopped or the stream is closed.
pub(super) struct Worker {
    recipe: Recipe,
    handler: Option<Box<dyn Handler>>,
    consumer: Consumer,
    stopper: Stopper,
    /// The filters and maps before this stage.
    view: View,
    progress: Arc<Progress>,
    /// The first event of the present batch, and the most events in it.
    batch: (Sequence, usize),
    /// Until this event, batches have one event each, to find the one that fails.
    single_until: Sequence,
    /// The event that failed last, and how often.
    failures: (Sequence, u32),
    stored: Sequence,
    stored_at: Instant,
}

impl Worker {
    pub(super) fn new(recipe: Recipe, mut consumer: Consumer, view: View, progress: Arc<Progress>) -> Self {
        consumer.confirm_by_hand();
        let next = consumer.next_sequence();
        Self {
            recipe,
            handler: None,
            stopper: consumer.stopper(),
            consumer,
            view,
            progress,
            batch: (next, 1),
            single_until: next,
            failures: (next - 1, 0),
            stored: next,
            stored_at: Instant::now(),
        }
    }

    pub(super) fn run(mut self) {
        let progress = Arc::clone(&self.progress);
        loop {
            self.run_until_stopped();
            let mut has_ended = progress.has_ended();
            // The stage may have been started again since it saw that it should stop.
            if self.stopper.is_stopped() || self.consumer.has_ended() {
                // This frees the name for the next thread.
                drop(self);
                *has_ended = true;
                return;
            }
        }
    }

    fn run_until_stopped(&mut self) {
        let mut backoff = Backoff::new(SHORTEST_PAUSE, self.recipe.longest_pause);
        loop {
            let before = self.batch.0;
            let failure = match catch_unwind(AssertUnwindSafe(|| self.handle())) {
                Ok(Ok(())) => break,
                Ok(Err(failure)) => failure,
                Err(panic) => {
                    self.handler = None;
                    Failure::Attempt(format!("panic: {}", text_of(&*panic)))
                }
            };
            self.progress.end();
            if self.stopper.is_stopped() {
                break;
            }
            if self.batch.0 > before {
                backoff.reset();
            }
            let (min_delay, failure) = match failure {
                Failure::RetryAfter(delay, failure) => (delay, *failure),
                failure => (Duration::ZERO, failure),
            };
            if self.recover(failure) {
                self.stopper.sleep(backoff.next_delay().max(min_delay));
            }
        }
    }

    /// Gives events to the stage until it fails or should end.
    fn handle(&mut self) -> Result<(), Failure> {
        let mut handler = match self.handler.take() {
            Some(handler) => handler,
            None => (self.recipe.make)()?,
        };
        let result = self.handle_batches(&mut *handler);
        self.handler = Some(handler);
        result
    }

    fn handle_batches(&mut self, handler: &mut dyn Handler) -> Result<(), Failure> {
        loop {
            let was_stored = self.stored == self.consumer.next_sequence();
            let has_handled = self.handle_batch(handler, was_stored)?;
            let should_end = self.stopper.is_stopped() || was_stored && !has_handled;
            if self.stored != self.batch.0
                && (should_end
                    || !has_handled
                    || self.stored_at.elapsed() >= INTERVAL
                    || handler.must_store())
            {
                handler.sync()?;
                self.consumer.store().map_err(unavailable)?;
                (self.stored, self.stored_at) = (self.batch.0, Instant::now());
                handler.stored();
            }
            if should_end {
                return Ok(());
            }
        }
    }

    /// Handles the next events. Returns false if none have come: until the stage should end if `waits`, and
    /// otherwise for a while.
    fn handle_batch(&mut self, handler: &mut dyn Handler, waits: bool) -> Result<bool, Failure> {
        let begin = self.consumer.next_sequence();
        self.batch = (begin, if begin < self.single_until { 1 } else { handler.batch() });
        handler.begin();
        let (mut passed, mut stopped, mut looked) = (0, 0, 0);
        let mut published = SystemTime::UNIX_EPOCH;
        while passed + stopped < self.batch.1 && looked < LONGEST_BATCH && !handler.is_full() {
            let next = match (looked, waits) {
                (0, true) => self.consumer.next(),
                (0, false) => self.consumer.next_within(INTERVAL),
                _ => self.consumer.try_next(),
            };
            let event = match next {
                Ok(Some(event)) => event,
                Ok(None) => break,
                Err(ConsumeError::Gone { wanted, first }) => {
                    let text =
                        format!("events {wanted} to {} were removed before this stage had them", first - 1);
                    *self.progress.error() = Some(text);
                    self.consumer.seek(Start::At(first)).map_err(unavailable)?;
                    self.batch.0 = first;
                    return Ok(true);
                }
                Err(error) => return Err(unavailable(error)),
            };
            if looked == 0 {
                self.progress.begin();
                published = event.time();
            }
            looked += 1;
            if self.view.pass(&event) != Passage::Passed {
                continue;
            }
            let span = tracing::info_span!(
                "handle",
                stage = thread::current().name(),
                sequence = event.sequence,
                correlation = event.correlation(),
            );
            match span.in_scope(|| handler.take(&self.view.see(event)))? {
                Taken::Passed => passed += 1,
                Taken::Stopped => stopped += 1,
                Taken::Rejected(reason) => {
                    self.consumer.reject(reason).map_err(unavailable)?;
                    stopped += 1;
                }
            }
        }
        if looked == 0 {
            return Ok(false);
        }
        handler.finish()?;
        let refused = handler.refused();
        if !refused.is_empty() {
            passed -= refused.len();
            stopped += self.refuse(refused)?;
        }
        // Before the position, so that whoever sees that also sees these.
        self.progress.handled.fetch_add(passed as u64, Ordering::Relaxed);
        self.progress.withheld.fetch_add(stopped as u64, Ordering::Relaxed);
        self.consumer.done().map_err(unavailable)?;
        self.batch.0 = self.consumer.next_sequence();
        self.progress.handled_since(published, looked);
        self.progress.end();
        Ok(true)
    }

    /// Rejects events of the present batch, or gives up on them. Returns the number of those that are
    /// rejected.
    fn refuse(&mut self, refused: Vec<(Sequence, Outcome)>) -> Result<usize, Failure> {
        let (next, mut rejected) = (self.consumer.next_sequence(), 0);
        for (sequence, outcome) in refused {
            // Everything before this event is handled.
            self.consumer.seek(Start::At(sequence)).map_err(unavailable)?;
            if self.consumer.try_next().map_err(unavailable)?.is_none_or(|event| event.sequence != sequence) {
                continue;
            }
            match outcome {
                Outcome::Dead(reason) => {
                    self.consumer.give_up(reason.as_str()).map_err(unavailable)?;
                    *self.progress.error() = Some(reason);
                    self.progress.failed.fetch_add(1, Ordering::Relaxed);
                }
                Outcome::Rejected(reason) => {
                    self.consumer.reject(reason).map_err(unavailable)?;
                    rejected += 1;
                }
                _ => {}
            }
        }
        self.consumer.seek(Start::At(next)).map_err(unavailable)?;
        Ok(rejected)
    }

    /// Goes back to the first event that isn't handled. Returns whether to pause before the next attempt.
    fn recover(&mut self, failure: Failure) -> bool {
        let (begin, most) = self.batch;
        let next = self.consumer.next_sequence();
        let reason = failure.reason().to_owned();
        *self.progress.error() = Some(reason.clone());
        if matches!(failure, Failure::Rewind(_)) {
            (self.handler, self.batch.0) = (None, self.stored);
            let _ = self.consumer.seek(Start::At(self.stored));
            return true;
        }
        let is_lasting = matches!(failure, Failure::Event(_));
        if next > begin && most == 1 {
            // The last event that was read is the one that failed.
            let failed = next - 1;
            let attempts = if self.failures.0 == failed { self.failures.1 + 1 } else { 1 };
            if !matches!(failure, Failure::Wait(_)) {
                self.failures = (failed, attempts);
            }
            let gives_up =
                is_lasting || matches!(failure, Failure::Attempt(_)) && attempts >= self.recipe.attempts;
            if gives_up && self.consumer.give_up(reason.as_str()).is_ok() {
                self.progress.failed.fetch_add(1, Ordering::Relaxed);
                self.batch.0 = next;
                // This stores nothing, so it can't fail.
                let _ = self.consumer.done();
                return false;
            }
        }
        let is_several = next > begin && most > 1 && !matches!(failure, Failure::Wait(_));
        if is_several {
            self.single_until = next;
        }
        if let Err(error) = self.consumer.seek(Start::At(begin)) {
            *self.progress.error() = Some(error.to_string());
        }
        !(is_several && is_lasting)
    }
}

fn unavailable(error: impl fmt::Display) -> Failure {
    Failure::Wait(error.to_string())
}

fn text_of(panic: &(dyn Any + Send)) -> &str {
    let text = panic.downcast_ref::<&str>().copied();
    text.or_else(|| panic.downcast_ref::<String>().map(String::as_str)).unwrap_or("no message")
}
