//! Reads a pipeline's events through its filters and maps.
//!
//! The results of filters and maps aren't stored, so a reader runs them again.

use std::io;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use disruptor_engine::{ConsumeError, Consumer, Error, Event, Sequence, Start};
use disruptor_filter::StopCheck;

use super::recipients::{Lineage, Role, is_resent};
use super::view::{Passage, View};

/// How long a reader runs filters before it yields. Yielding lets its task detect a disconnect, and lets
/// other readers run.
const TIME_SLICE: Duration = Duration::from_millis(20);

/// The number of events between two reads of the clock.
const CLOCK_INTERVAL_EVENTS: u32 = 8;

/// Reads a pipeline's events as they appear downstream of a stage.
#[derive(Debug)]
pub struct Reader {
    consumer: Consumer,
    view: View,
    /// The stage after which it reads.
    after: Option<Lineage>,
    hides_service_entries: bool,
    /// Whether the consumer's current event still has to pass the view.
    has_undecided_event: bool,
    /// Whether the last poll returned [`Polled::Busy`].
    is_busy: bool,
    time_slice: Option<Slice>,
}

/// The time since a reader last yielded.
#[derive(Debug)]
struct Slice {
    began: Instant,
    /// The number of events that have been processed in it.
    events: u32,
}

/// How a search for the next event that passes has ended.
enum Found {
    /// The consumer's current event has passed.
    Event,
    Nothing,
    /// The time slice is over, or a filter was stopped or needs memory.
    Interrupted,
}

/// What the view's filters have decided about an event.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Verdict {
    Passed,
    /// A stage has filtered the event out, or has failed on it.
    Dropped,
    /// A filter was interrupted or must wait for memory, so the event has to be tried again.
    Undecided,
}

/// The result of [`Reader::poll`].
pub(crate) enum Polled<'a> {
    Event(Event<'a>),
    /// No event is available.
    Empty,
    /// More events may be available. Await [`Reader::wait_async`], and poll again.
    Busy,
}

impl Reader {
    pub(crate) fn new(consumer: Consumer, mut view: View, after: Option<Lineage>) -> Self {
        view.charge_to(consumer.memory());
        Self {
            consumer,
            view,
            after,
            hides_service_entries: false,
            has_undecided_event: false,
            is_busy: false,
            time_slice: None,
        }
    }

    /// Chooses whether to omit the entries that a service writes to its own log, such as timer ticks.
    pub(crate) fn without_service_entries(self, hides_service_entries: bool) -> Self {
        Self { hides_service_entries, ..self }
    }

    /// Makes the reader skip all events that don't have this key, as [`Consumer::with_key`] does.
    #[must_use]
    pub fn with_key(self, key: impl Into<String>) -> Self {
        Self { consumer: self.consumer.with_key(key), ..self }
    }

    fn gets_every_event(&self) -> bool {
        self.after.is_none() && !self.hides_service_entries && !self.consumer.has_key()
    }

    /// Whether a poll may block its thread. Filters may run for long, and a reader that is limited to one key
    /// may have to wait for the index of keys.
    pub(crate) fn may_block(&self) -> bool {
        self.has_filters() || self.consumer.has_key()
    }

    /// Once `check` returns true, a filter that runs for long is aborted, and [`poll`](Self::poll) returns
    /// [`Polled::Busy`].
    pub(crate) fn stop_when(&mut self, check: StopCheck) {
        self.view.stop_when(check);
    }

    /// Whether [`try_next`](Self::try_next) applies filters or maps, which may take a while.
    #[must_use]
    pub fn has_filters(&self) -> bool {
        !self.view.is_empty()
    }

    /// Returns the sequence of the next event.
    #[must_use]
    pub fn next_sequence(&self) -> Sequence {
        let next_unread = self.consumer.next_sequence();
        // An event that the filters haven't finished with comes next, although the consumer has read it.
        if self.has_undecided_event { next_unread - 1 } else { next_unread }
    }

    /// Waits in an async task until [`try_next`](Self::try_next) may have an event. Returns false if no more
    /// events will arrive. See [`Consumer::wait_async`].
    ///
    /// # Errors
    /// As [`Consumer::next`].
    pub async fn wait_async(&mut self) -> Result<bool, ConsumeError> {
        self.time_slice = None;
        if self.is_busy {
            // The last `poll` stopped early, and may have left events unread, so don't wait for a new one.
            // Yield, because the caller's loop would otherwise monopolize the runtime's thread.
            tokio::task::yield_now().await;
            self.view.wait_for_grant_async().await;
            return Ok(true);
        }
        self.consumer.wait_async().await
    }

    /// Returns the next event that passes the reader's filters and maps, if one is available. The event has
    /// the output of the maps as its data. This blocks while a filter waits for memory.
    ///
    /// # Errors
    /// As [`Consumer::next`].
    pub fn try_next(&mut self) -> Result<Option<Event<'_>>, ConsumeError> {
        if self.gets_every_event() {
            return self.consumer.try_next();
        }
        loop {
            match self.find_next_passing()? {
                Found::Event => return Ok(Some(self.view.mapped(self.consumer.current()?))),
                Found::Nothing => return Ok(None),
                Found::Interrupted => _ = self.view.wait_for_grant(),
            }
        }
    }

    /// Like [`try_next`](Self::try_next), but never waits for memory, and returns after a time slice.
    pub(crate) fn poll(&mut self) -> Result<Polled<'_>, ConsumeError> {
        if self.gets_every_event() {
            return Ok(self.consumer.try_next()?.map_or(Polled::Empty, Polled::Event));
        }
        let found = self.find_next_passing();
        self.is_busy = matches!(found, Ok(Found::Interrupted));
        Ok(match found? {
            Found::Event => Polled::Event(self.view.mapped(self.consumer.current()?)),
            Found::Nothing => Polled::Empty,
            Found::Interrupted => Polled::Busy,
        })
    }

    pub(crate) fn skip_to(&mut self, sequence: Sequence) -> Result<(), Error> {
        self.has_undecided_event = false;
        self.consumer.seek(Start::At(sequence))
    }

    pub(crate) fn is_busy(&self) -> bool {
        self.is_busy
    }

    /// Returns the size of the reader's buffers.
    pub(crate) fn held_bytes(&self) -> usize {
        self.consumer.held_bytes() + self.view.result_bytes()
    }

    /// Frees the reader's buffers. With `must_repeat`, the reader then returns its last event again. A caller
    /// needs that if it has sent only a part of the event, and has discarded the rest.
    pub(crate) fn release_memory(&mut self, must_repeat: bool) {
        self.view.free_result();
        // If the filters haven't finished with the current event, the caller hasn't got that event yet. So it
        // must be read again, even without `must_repeat`.
        let was_undecided = std::mem::take(&mut self.has_undecided_event);
        if must_repeat || was_undecided {
            self.consumer.release_and_repeat()
        } else {
            self.consumer.release_memory()
        }
    }

    /// Moves the consumer to the next event that passes the filters.
    ///
    /// Returns `Interrupted` in two cases:
    /// - The reader has used up its time slice, and must yield.
    /// - The filters couldn't finish with the current event. The next call tries that event again.
    fn find_next_passing(&mut self) -> Result<Found, ConsumeError> {
        let has_key = self.consumer.has_key();
        loop {
            if !self.has_undecided_event {
                if self.count_and_check_slice() {
                    return Ok(Found::Interrupted);
                }
                let Some(event) = self.consumer.try_next()? else { return Ok(Found::Nothing) };
                let is_hidden = self.hides_service_entries && disruptor_service::is_internal(&event);
                let is_for_others = match &self.after {
                    Some(stage) => stage.role(&event) != Role::Recipient,
                    // The key's history already has the original of a resent dead letter.
                    None => has_key && is_resent(&event),
                };
                if is_hidden || is_for_others {
                    continue;
                }
                self.has_undecided_event = true;
            }
            let verdict = self.filter_current_event()?;
            self.has_undecided_event = verdict == Verdict::Undecided;
            match verdict {
                Verdict::Passed => return Ok(Found::Event),
                Verdict::Undecided => return Ok(Found::Interrupted),
                Verdict::Dropped => {}
            }
        }
    }

    /// Runs the consumer's current event through the reader's filters and maps, without waiting for memory.
    #[inline]
    fn filter_current_event(&mut self) -> Result<Verdict, ConsumeError> {
        let passage = self.view.try_pass(&self.consumer.current()?);
        match passage {
            Some(Passage::Passed) => Ok(Verdict::Passed),
            Some(Passage::Dropped(_) | Passage::Failed(..)) => Ok(Verdict::Dropped),
            // A filter must wait for memory (`None`), or was told to stop.
            None | Some(Passage::Interrupted) => Ok(Verdict::Undecided),
            // The reader reruns the filter of `stage`, and has exceeded the memory budget. The event may well
            // have passed when `stage` itself handled it, so return an error rather than silently skip it.
            Some(Passage::TooLarge(stage, reason)) => {
                let error = io::Error::new(io::ErrorKind::OutOfMemory, reason);
                let path = PathBuf::from(self.view.name(stage));
                Err(Error::Io { action: "apply the stage", path, error }.into())
            }
        }
    }

    /// Counts an event, and returns whether the time slice is over, so that the reader must yield. The next
    /// call then begins a new slice.
    fn count_and_check_slice(&mut self) -> bool {
        let Slice { began, events } =
            self.time_slice.get_or_insert_with(|| Slice { began: Instant::now(), events: 0 });
        *events += 1;
        let is_over = events.is_multiple_of(CLOCK_INTERVAL_EVENTS) && began.elapsed() >= TIME_SLICE;
        if is_over {
            self.time_slice = None;
        }
        is_over
    }
}
