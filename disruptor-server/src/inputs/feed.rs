//! Publishes what an input has read, and reports its status.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard};
use std::time::Duration;

use disruptor_api::{InputState, InputStatus, build};
use disruptor_decode::{Events, Part};
use disruptor_engine::{Attributes, PublishError, Sequence};

use crate::inlet::{Inlet, InletError, messages};
use crate::util::lock;

/// How often an input retries while its pipeline accepts no events.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// The status and the stop flag that an input's thread shares with other threads.
#[derive(Debug, Default)]
pub(super) struct Progress {
    events: AtomicU64,
    stops: AtomicBool,
    has_finished: AtomicBool,
    /// Whether the input may no longer write to the pipeline's directory. It is locked during each write.
    is_fenced: Mutex<bool>,
    shown: Mutex<Shown>,
    /// Wakes the thread when it should stop.
    wakes: Condvar,
}

#[derive(Debug, Default)]
struct Shown {
    state: InputState,
    address: Option<String>,
    last_error: Option<String>,
    skipped: u64,
    problems: Vec<String>,
}

// All orderings here are Relaxed: each value is read independently.
impl Progress {
    fn shown(&self) -> MutexGuard<'_, Shown> {
        lock(&self.shown)
    }

    pub(super) fn stop(&self) {
        // Notify while holding the lock, so that a thread that is about to sleep doesn't miss the stop flag.
        let _shown = self.shown();
        self.stops.store(true, Ordering::Relaxed);
        self.wakes.notify_all();
    }

    pub(super) fn is_stopped(&self) -> bool {
        self.stops.load(Ordering::Relaxed)
    }

    /// Stops the input from writing to the pipeline's directory. This waits for a write in progress, and
    /// makes `unless_fenced` refuse all later ones.
    ///
    /// A stopping pipeline waits only briefly for the input's thread. The thread may then outlive the
    /// pipeline, and must write nothing more.
    pub(super) fn fence(&self) {
        *lock(&self.is_fenced) = true;
    }

    /// Runs a write to the pipeline's directory, unless the input is [fenced](Self::fence).
    pub(super) fn unless_fenced(&self, write: impl FnOnce() -> Result<(), Stop>) -> Result<(), Stop> {
        // The lock stays held during `write`, so that `fence` waits for the write to end.
        let is_fenced = lock(&self.is_fenced);
        if *is_fenced { Err(Stop::Asked) } else { write() }
    }

    /// Sleeps for `time`, or until the input is told to stop. Returns whether the input should stop.
    pub(super) fn sleep(&self, time: Duration) -> bool {
        let is_running = |_: &mut Shown| !self.is_stopped();
        drop(self.wakes.wait_timeout_while(self.shown(), time, is_running));
        self.is_stopped()
    }

    /// Records the address on which the input listens.
    pub(super) fn show_address(&self, address: String) {
        self.shown().address = Some(address);
    }

    /// Counts a line, row or file that won't be published.
    pub(super) fn count_skipped(&self, reason: String) {
        let mut shown = self.shown();
        shown.skipped += 1;
        shown.last_error = Some(reason);
    }

    /// Replaces the list of files that can't be read. The first problem that wasn't listed before also
    /// becomes the last error.
    pub(super) fn set_problems(&self, problems: Vec<String>) {
        let mut shown = self.shown();
        if let Some(new) = problems.iter().find(|problem| !shown.problems.contains(problem)) {
            shown.last_error = Some(new.clone());
        }
        shown.problems = problems;
    }

    /// Records an error after which the input continues.
    pub(super) fn warn(&self, error: String) {
        self.shown().last_error = Some(error);
    }

    /// Shows the input as waiting, because of an error that blocks it until it is fixed.
    pub(super) fn show_waiting(&self, error: String) {
        self.show(InputState::Waiting, Some(error));
    }

    fn show(&self, state: InputState, last_error: Option<String>) {
        let mut shown = self.shown();
        shown.state = state;
        shown.last_error = last_error;
    }

    pub(super) fn show_running(&self) {
        self.shown().state = InputState::Running;
    }

    /// Shows the input as running, and forgets why it had to wait for its start.
    pub(super) fn show_new_start(&self) {
        self.show(InputState::Running, None);
    }

    pub(super) fn show_failed(&self, error: String) {
        self.show(InputState::Failed, Some(error));
    }

    /// Shows that the input has ended without an error. Its thread may still run until `finish`.
    pub(super) fn show_ended(&self) {
        self.shown().state = InputState::Ended;
    }

    /// Records that the thread has exited and will write no more files.
    pub(super) fn finish(&self) {
        self.has_finished.store(true, Ordering::Relaxed);
    }

    pub(super) fn has_finished(&self) -> bool {
        self.has_finished.load(Ordering::Relaxed)
    }

    pub(super) fn status(&self, name: &str, kind: &str) -> InputStatus {
        let shown = self.shown();
        build!(InputStatus {
            name: name.to_owned(),
            kind: kind.to_owned(),
            state: shown.state,
            events: self.events.load(Ordering::Relaxed),
            address: shown.address.clone(),
            last_error: shown.last_error.clone(),
            skipped: shown.skipped,
            problems: shown.problems.clone(),
        })
    }
}

/// Why an input can't continue.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Stop {
    /// The input was told to stop, or its pipeline is closed.
    Asked,
    /// The input's source is invalid or unreadable.
    Error(String),
}

/// The result of publishing some events.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Outcome {
    /// The events are on disk, with consecutive sequences.
    Published { events: usize, last: Sequence },
    /// The pipeline refuses this event.
    Refused(String),
}

fn ends_with_refusal(outcomes: &[Outcome]) -> bool {
    matches!(outcomes.last(), Some(Outcome::Refused(_)))
}

/// The ids of consecutive events: `PREFIX/NUMBER`.
#[derive(Clone, Copy, Debug)]
pub(super) struct Ids<'a> {
    pub(super) prefix: &'a str,
    /// The number of the next event.
    pub(super) next: u64,
}

impl Ids<'_> {
    fn of_next(self, count: usize) -> Vec<String> {
        (self.next..self.next + count as u64).map(|number| format!("{}/{number}", self.prefix)).collect()
    }
}

/// Publishes events, and waits while the pipeline can't accept them.
#[derive(Clone, Debug)]
pub(super) struct Feed {
    inlet: Inlet,
    max_batch_events: usize,
    /// Whether the input continues after an invalid event.
    pub(super) skips_errors: bool,
    /// The sequence after the last event that this feed published.
    next_sequence: Sequence,
    pub(super) progress: Arc<Progress>,
}

impl Feed {
    /// `ring_size` is the number of events that the stream's queue holds. A batch takes at most a quarter of
    /// the queue, but may always have one event.
    pub(super) fn new(inlet: Inlet, ring_size: usize, progress: Arc<Progress>) -> Self {
        Self {
            inlet,
            max_batch_events: (ring_size / 4).max(1),
            skips_errors: false,
            next_sequence: 0,
            progress,
        }
    }

    /// Returns the sequence after the last event that this feed published.
    pub(super) fn next_sequence(&self) -> Sequence {
        self.next_sequence
    }

    /// Publishes events in batches, and returns when they are on disk. The result has, in order, an outcome
    /// for each published batch and for each refused event. After a refused event, the following events are
    /// published only if `skips_errors` is set. Without `ids`, the events get no ids.
    pub(super) fn publish(
        &mut self,
        events: &Events,
        mut ids: Option<Ids<'_>>,
    ) -> Result<Vec<Outcome>, Stop> {
        let mut outcomes = Vec::new();
        for batch in events.parts(self.max_batch_events) {
            let event_ids = ids.map(|ids| ids.of_next(batch.len())).unwrap_or_default();
            match self.send(batch, &event_ids)? {
                // One bad event makes the pipeline refuse the whole batch. Send the events one by one to find
                // it.
                Outcome::Refused(_) if batch.len() > 1 => {
                    self.send_singly(batch, &event_ids, &mut outcomes)?;
                }
                outcome => outcomes.push(outcome),
            }
            if ends_with_refusal(&outcomes) && !self.skips_errors {
                break;
            }
            if let Some(ids) = &mut ids {
                ids.next += batch.len() as u64;
            }
        }
        Ok(outcomes)
    }

    /// Publishes the events of a batch one by one, and adds each outcome to `outcomes`. Stops at a refused
    /// event, unless `skips_errors` is set. `ids` has one id for each event, or is empty.
    fn send_singly(
        &mut self,
        batch: Part<'_>,
        ids: &[String],
        outcomes: &mut Vec<Outcome>,
    ) -> Result<(), Stop> {
        for (index, event) in batch.singles().enumerate() {
            // `send` takes a slice of ids: here one id, or none if `ids` is empty.
            let own_id: &[String] = ids.get(index..=index).unwrap_or_default();
            outcomes.push(self.send(event, own_id)?);
            if ends_with_refusal(outcomes) && !self.skips_errors {
                break;
            }
        }
        Ok(())
    }

    /// Publishes some events as one batch, and retries until the pipeline accepts them or refuses them for
    /// good. `ids` has one id for each event, or is empty. Fails only if the pipeline is closed, or the input
    /// is told to stop.
    fn send(&mut self, part: Part<'_>, ids: &[String]) -> Result<Outcome, Stop> {
        // Without a type, readers would take a line such as `1.10` for JSON.
        let mut attributes = Attributes::default();
        if !part.is_json() {
            attributes.add(Attributes::CONTENT_TYPE, "text/plain").expect("it is valid");
        }
        loop {
            let messages =
                messages(part).map(|it| it.attributes(&attributes)).enumerate().map(|(index, message)| {
                    match ids.get(index) {
                        Some(id) => message.id(id),
                        None => message,
                    }
                });
            match self.inlet.publish(messages) {
                Ok(last) => {
                    self.next_sequence = self.next_sequence.max(last + 1);
                    self.progress.events.fetch_add(part.len() as u64, Ordering::Relaxed);
                    return Ok(Outcome::Published { events: part.len(), last });
                }
                Err(InletError::Refused(PublishError::Closed)) => return Err(Stop::Asked),
                Err(error) if error.is_lasting() => return Ok(Outcome::Refused(error.to_string())),
                Err(error) => {
                    self.progress.show_waiting(error.to_string());
                    if self.progress.sleep(RETRY_INTERVAL) {
                        return Err(Stop::Asked);
                    }
                    self.progress.show_running();
                }
            }
        }
    }
}
