//! Publishes what an input has read, and tells how far it is.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use disruptor_api::{InputState, InputStatus, build};
use disruptor_engine::{PublishError, Sequence};

use crate::inlet::{Inlet, InletError};
use crate::text::{Events, Part};

/// The time between two attempts to publish.
const PAUSE: Duration = Duration::from_millis(100);

/// What the thread of an input tells others, and what they tell it.
#[derive(Debug, Default)]
pub(super) struct Progress {
    events: AtomicU64,
    stops: AtomicBool,
    has_finished: AtomicBool,
    shown: Mutex<Shown>,
    /// Wakes the thread when it should stop.
    wakes: Condvar,
}

#[derive(Debug, Default)]
struct Shown {
    state: InputState,
    address: Option<String>,
    last_error: Option<String>,
}

// All orderings here are Relaxed: each value is read alone.
impl Progress {
    fn shown(&self) -> MutexGuard<'_, Shown> {
        self.shown.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn stop(&self) {
        // Under the lock, so that a thread that is about to sleep sees it.
        let _shown = self.shown();
        self.stops.store(true, Ordering::Relaxed);
        self.wakes.notify_all();
    }

    pub(super) fn is_stopped(&self) -> bool {
        self.stops.load(Ordering::Relaxed)
    }

    /// Sleeps for this time, or until the input should stop. Returns whether it should.
    pub(super) fn sleep(&self, time: Duration) -> bool {
        let is_running = |_: &mut Shown| !self.is_stopped();
        drop(self.wakes.wait_timeout_while(self.shown(), time, is_running));
        self.is_stopped()
    }

    pub(super) fn listens(&self, address: String) {
        self.shown().address = Some(address);
    }

    /// Remembers what went wrong, although the input goes on.
    pub(super) fn warn(&self, error: String) {
        self.shown().last_error = Some(error);
    }

    /// The input waits for a remedy.
    pub(super) fn wait(&self, error: String) {
        let mut shown = self.shown();
        (shown.state, shown.last_error) = (InputState::Waiting, Some(error));
    }

    /// The input works again.
    pub(super) fn go_on(&self) {
        self.shown().state = InputState::Running;
    }

    pub(super) fn fail(&self, error: String) {
        let mut shown = self.shown();
        (shown.state, shown.last_error) = (InputState::Failed, Some(error));
    }

    pub(super) fn end(&self) {
        self.shown().state = InputState::Ended;
    }

    /// The thread has ended, and writes no more files.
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
            state: shown.state.to_string(),
            events: self.events.load(Ordering::Relaxed),
            address: shown.address.clone(),
            last_error: shown.last_error.clone(),
        })
    }
}

/// Why an input can't go on.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Stop {
    /// It should stop, or its pipeline is closed.
    Asked,
    /// Something is wrong with what it reads.
    Wrong(String),
}

/// What became of some events.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Outcome {
    /// They are on the disk, with consecutive sequences.
    Published { events: usize, last: Sequence },
    /// The pipeline doesn't take this event.
    Refused(String),
}

/// Publishes events, and waits while the pipeline can't take them.
#[derive(Clone, Debug)]
pub(super) struct Feed {
    inlet: Inlet,
    /// The most events that are published at a time.
    most: usize,
    /// The sequence behind the last event that was published here.
    next: Sequence,
    pub(super) progress: Arc<Progress>,
}

impl Feed {
    pub(super) fn new(inlet: Inlet, ring_size: usize, progress: Arc<Progress>) -> Self {
        Self { inlet, most: (ring_size / 4).max(1), next: 0, progress }
    }

    /// Returns the sequence behind the last event that was published here.
    pub(super) fn next_sequence(&self) -> Sequence {
        self.next
    }

    /// Publishes events, and returns when they are on the disk. `id` returns the id of each, by its number
    /// here. If the pipeline refuses an event, those behind it are published only if `goes_on`.
    pub(super) fn publish(
        &mut self,
        events: &Events,
        id: Option<&dyn Fn(usize) -> String>,
        goes_on: bool,
    ) -> Result<Vec<Outcome>, Stop> {
        let (mut outcomes, mut before) = (Vec::new(), 0);
        for part in events.parts(self.most) {
            let ids: Vec<_> = id.map_or_else(Vec::new, |id| (before..before + part.len()).map(id).collect());
            before += part.len();
            match self.send(part, &ids)? {
                Outcome::Refused(_) if part.len() > 1 => {
                    // One of them is at fault, and the others aren't.
                    for (index, one) in part.singles().enumerate() {
                        let outcome = self.send(one, ids.get(index..=index).unwrap_or_default())?;
                        let is_refused = matches!(outcome, Outcome::Refused(_));
                        outcomes.push(outcome);
                        if is_refused && !goes_on {
                            return Ok(outcomes);
                        }
                    }
                }
                outcome => {
                    let is_refused = matches!(outcome, Outcome::Refused(_));
                    outcomes.push(outcome);
                    if is_refused && !goes_on {
                        return Ok(outcomes);
                    }
                }
            }
        }
        Ok(outcomes)
    }

    fn send(&mut self, part: Part<'_>, ids: &[String]) -> Result<Outcome, Stop> {
        loop {
            let messages = part.messages().enumerate().map(|(index, message)| match ids.get(index) {
                Some(id) => message.id(id),
                None => message,
            });
            match self.inlet.publish(messages) {
                Ok(last) => {
                    self.next = self.next.max(last + 1);
                    self.progress.events.fetch_add(part.len() as u64, Ordering::Relaxed);
                    return Ok(Outcome::Published { events: part.len(), last });
                }
                Err(InletError::Refused(PublishError::Closed)) => return Err(Stop::Asked),
                Err(error) if error.is_lasting() => return Ok(Outcome::Refused(error.to_string())),
                Err(error) => {
                    self.progress.wait(error.to_string());
                    if self.progress.sleep(PAUSE) {
                        return Err(Stop::Asked);
                    }
                    self.progress.go_on();
                }
            }
        }
    }
}
