//! Checks the order in which a stage sees events.

use std::fmt;
use std::panic::resume_unwind;
use std::sync::atomic::{AtomicI64, Ordering};
use std::sync::{Arc, Mutex};

use disruptor_pipeline::{Handler, HandlerResult, Sequence};

use super::scenario::{STAGES, Scenario};

/// The sequences that a stage has seen, each with its producer and per-producer counter.
pub(crate) type Log = Arc<Mutex<Vec<(Sequence, (usize, u64))>>>;

/// An event with one marker per stage. A stage stores the sequence it has handled in its marker. All accesses
/// are relaxed, so that they can't mask missing synchronization in the pipeline.
pub(crate) struct Event {
    sequence: Sequence,
    id: (usize, u64),
    /// True while a write is in progress.
    torn: bool,
    scenario: Arc<Scenario>,
    marks: [AtomicI64; STAGES],
}

impl fmt::Debug for Event {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { sequence, id, torn, marks, .. } = self;
        write!(f, "{sequence}, {id:?}, torn: {torn}, marks: {marks:?}")
    }
}

impl Event {
    /// Returns the initial contents of a slot.
    pub(crate) fn new(scenario: &Arc<Scenario>) -> Self {
        let marks = std::array::from_fn(|_| AtomicI64::new(-1));
        Self { sequence: -1, id: (0, 0), torn: false, scenario: Arc::clone(scenario), marks }
    }

    /// Writes the whole event.
    pub(crate) fn write(&mut self, sequence: Sequence, id: (usize, u64)) {
        self.tear();
        self.sequence = sequence;
        self.id = id;
        self.torn = false;
    }

    /// Begins a write without finishing it. Asserts that every stage has handled the previous event in this
    /// slot.
    pub(crate) fn tear(&mut self) {
        let (last, scenario) = (self.sequence, &self.scenario);
        let stages = self.marks.iter_mut().enumerate().take(scenario.stages.len());
        let left = { stages }
            .all(|(stage, mark)| *mark.get_mut() == last || last >= 0 && !scenario.sees(stage, last));
        assert!(self.torn || left, "written over what is not handled by all: {self:?}");
        self.torn = true;
    }
}

/// Panics without a message on stderr.
pub(crate) fn panic_quietly() -> ! {
    resume_unwind(Box::new("a write went wrong"))
}

pub(crate) struct Witness {
    own: usize,
    before: Vec<usize>,
    most: usize,
    log: Log,
    last: Sequence,
    in_batch: usize,
    scenario: Arc<Scenario>,
}

impl Witness {
    pub(crate) fn new(own: usize, scenario: &Arc<Scenario>, log: &Log) -> Self {
        let most = scenario.stages[own].batch.unwrap_or(scenario.ring);
        let (before, scenario) = (scenario.before(own), Arc::clone(scenario));
        Self { own, before, most, log: Arc::clone(log), last: -1, in_batch: 0, scenario }
    }
}

impl Handler<Event> for Witness {
    fn on_batch_start(&mut self, size: usize, _: usize) {
        assert!(self.in_batch == 0 && (1..=self.most).contains(&size), "a batch of {size}");
        self.in_batch = size;
    }

    fn on_event(&mut self, event: &Event, sequence: Sequence, end_of_batch: bool) -> HandlerResult {
        assert!(
            !event.torn && event.sequence == sequence,
            "{sequence} is half-written, or another: {event:?}"
        );
        assert!(sequence > self.last, "{sequence} after {}", self.last);
        self.last = sequence;
        for &before in &self.before {
            let mark = event.marks[before].load(Ordering::Relaxed);
            assert_eq!(mark, sequence, "s{} is before s{before}: {event:?}", self.own);
        }
        event.marks[self.own].store(sequence, Ordering::Relaxed);
        self.log.lock().expect("not poisoned").push((sequence, event.id));
        self.in_batch -= 1;
        assert_eq!(end_of_batch, self.in_batch == 0, "the batch ends elsewhere than was said");
        if self.withholds() && self.scenario.stages[self.own].filter.is_some_and(|filter| filter.fails) {
            return Err("it is to be withheld".into());
        }
        Ok(())
    }

    fn withholds(&mut self) -> bool {
        self.scenario.withholds(self.own, self.last)
    }
}
