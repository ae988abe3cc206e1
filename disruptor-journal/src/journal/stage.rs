//! The journal as a stage of a pipeline.
//!
//! This stage releases only complete batches to downstream stages. If a batch fails in the middle, downstream
//! stages see none of its events. Every journal error is a [`Fatal`], which `on_error` can't skip. Downstream
//! stages therefore see an event only once it is as durable as the [`SyncPolicy`](crate::SyncPolicy)
//! promises.

use std::thread::{self, ThreadId};

use disruptor_runtime::{BoxError, Fatal, Handler, HandlerResult, Sequence};

use crate::encode::{Encode, Encoder};
use crate::error::Error;
use crate::journal::Journal;
use crate::retention::Expiry;

/// The stage's position, in the ring's sequences.
#[derive(Debug, Default)]
pub(crate) struct Turn {
    /// All events below this sequence are in the journal. They may be redelivered when a batch is rewound.
    done: Sequence,
    /// The last event received in the current, unfinished batch.
    last: Sequence,
    /// A batch has begun, and its first event hasn't arrived yet.
    begins: bool,
    /// For a closure stage: it has received an event of a batch, but not yet the last one.
    pub(super) is_in_batch: bool,
    /// The thread on which a closure stage has begun the journal's unfinished batch.
    pub(super) thread: Option<ThreadId>,
}

/// The journal of a closure stage. If a panic drops the closure, its unfinished batch goes with it.
struct Borrowed<'a>(&'a mut Journal);

impl Borrowed<'_> {
    #[inline(always)]
    fn journal(&mut self) -> &mut Journal {
        self.0
    }
}

impl Drop for Borrowed<'_> {
    fn drop(&mut self) {
        self.0.end_idle_expiry();
        if thread::panicking() && self.0.turn.thread.is_some() && self.0.failed.is_none() {
            self.0.discard_after_panic();
        }
    }
}

impl Journal {
    /// Returns the journal as a stage: `journal(&raw, end_of_batch) = journal.stage();`. Use this for
    /// pipelines that are started with `run`. With `spawn`, use [`into_stage`](Self::into_stage).
    ///
    /// ```
    /// use disruptor_journal::{Journal, Options};
    /// # fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let scratch = tempfile::tempdir()?;
    /// # let directory = scratch.path().join("day");
    /// let mut journal = Options::new().segment_size(1 << 20).open(&directory)?;
    /// let mut stage = journal.stage();
    /// stage(&b"first"[..], false)?;
    /// stage(&b"second"[..], true)?;      // one write and one sync for both
    /// drop(stage);
    /// assert_eq!(journal.durable(), 2);
    /// # Ok(())
    /// # }
    /// ```
    pub fn stage<T: Encode + ?Sized>(
        &mut self,
    ) -> impl FnMut(&T, bool) -> Result<(), Fatal> + Send + use<'_, T> {
        self.start_closure();
        let mut own = Borrowed(self);
        move |event: &T, end_of_batch| own.journal().argument(end_of_batch, |into| event.encode(into))
    }

    /// Like [`stage`](Self::stage), with a function that encodes the stage's argument.
    pub fn stage_with<T: ?Sized>(
        &mut self,
        mut encode: impl FnMut(&T, &mut Encoder<'_>) -> Result<(), BoxError> + Send,
    ) -> impl FnMut(&T, bool) -> Result<(), Fatal> + Send {
        self.start_closure();
        let mut own = Borrowed(self);
        move |event: &T, end_of_batch| own.journal().argument(end_of_batch, |into| encode(event, into))
    }

    /// Like [`stage`](Self::stage), but owns the journal. The journal closes when the pipeline drops its
    /// handlers.
    pub fn into_stage<T: Encode + ?Sized>(mut self) -> impl FnMut(&T, bool) -> Result<(), Fatal> + Send {
        self.start_closure();
        move |event: &T, end_of_batch| self.argument(end_of_batch, |into| event.encode(into))
    }

    /// Returns a [`Handler`] with a function that encodes the events, for types that don't implement
    /// [`Encode`].
    pub fn with<F>(self, encode: F) -> With<F> {
        With { journal: self, encode }
    }

    /// Journals the argument of a closure stage, which doesn't know the ring's sequences.
    #[inline(always)]
    fn argument(
        &mut self,
        end_of_batch: bool,
        encode: impl FnOnce(&mut Encoder<'_>) -> Result<(), BoxError>,
    ) -> Result<(), Fatal> {
        if !std::mem::replace(&mut self.turn.is_in_batch, !end_of_batch) {
            self.reclaim_writer();
            self.turn.thread = (!end_of_batch).then(|| thread::current().id());
            self.begin_shared_batch().map_err(|error| self.fails(error))?;
        }
        self.append_with(end_of_batch, encode)?;
        if end_of_batch {
            self.end_batch();
            self.lend_writer();
        }
        Ok(())
    }

    /// Journals an event of the ring.
    #[inline(always)]
    fn event(
        &mut self,
        sequence: Sequence,
        end_of_batch: bool,
        encode: impl FnOnce(&mut Encoder<'_>) -> Result<(), BoxError>,
    ) -> HandlerResult {
        if self.turn.begins {
            self.begin(sequence)?;
        }
        if sequence < self.turn.done {
            // The batch was rewound, and this event is written already. It may not be durable yet.
            return if end_of_batch {
                self.commit().map_err(|error| Fatal::from(error).into())
            } else {
                Ok(())
            };
        }
        self.turn.last = sequence;
        self.append_from(Some(sequence), end_of_batch, encode).map_err(Fatal::from)?;
        if self.writer.is_empty() {
            // The event is now in the journal. Either its batch has ended or was large enough to be written
            // early, or the event is being replayed.
            self.turn.done = sequence + 1;
        }
        if end_of_batch {
            self.end_batch();
        }
        Ok(())
    }

    /// Called for the first event of a batch. Normally the previous batch has ended by now. If it hasn't,
    /// either the ring is redelivering that batch, or this stage never received the batch's last event, which
    /// is an error.
    #[cold]
    #[inline(never)]
    fn begin(&mut self, sequence: Sequence) -> HandlerResult {
        self.turn.begins = false;
        if !self.writer.is_idle() {
            if sequence > self.turn.last {
                return Err(Fatal::from(self.fails(Error::EndMissed { sequence })).into());
            }
            self.writer.rewind();
        }
        self.begin_shared_batch().map_err(|error| Fatal::from(self.fails(error)).into())
    }

    /// A stage that gets a steady trickle of events never times out, and may take long to fill a segment.
    #[inline]
    fn end_batch(&mut self) {
        if self.expiry.as_mut().is_some_and(Expiry::take_turn) {
            self.timeout();
        }
    }

    #[cold]
    fn timeout(&mut self) {
        // If this fails, the error is reported when the next event arrives.
        let _ = self.apply_retention();
    }

    /// A closure may continue a batch that `append` has begun, or an earlier closure on this thread. A batch
    /// from another thread belongs to a pipeline that has failed. That pipeline has caught any panic in its
    /// stage, so the journal can't have seen it.
    fn start_closure(&mut self) {
        if self.has_panicked || self.turn.thread.is_some_and(|id| id != thread::current().id()) {
            self.start();
        }
        self.begin_idle_expiry();
    }

    fn start(&mut self) {
        self.recover_from_panic();
        // A pipeline's sequences begin at 0.
        self.turn = Turn::default();
        self.writer.discard();
    }
}

/// Journals whole events with their own [`Encode`].
impl disruptor_runtime::__private::Stores for Journal {}

impl<E: Encode> Handler<E> for Journal {
    fn on_start(&mut self) {
        self.start();
    }

    #[inline]
    fn on_batch_start(&mut self, _: usize, _: usize) {
        self.turn.begins = true;
    }

    #[inline(always)]
    fn on_event(&mut self, event: &E, sequence: Sequence, end_of_batch: bool) -> HandlerResult {
        self.event(sequence, end_of_batch, |into| event.encode(into))
    }

    fn on_timeout(&mut self, _: Sequence) {
        self.timeout();
    }
}

/// A journal with a function that encodes the events. See [`Journal::with`].
#[derive(Debug)]
pub struct With<F> {
    journal: Journal,
    encode: F,
}

impl<F> With<F> {
    /// The journal.
    pub fn journal(&self) -> &Journal {
        &self.journal
    }

    /// Discards the encoding function, and returns the journal.
    pub fn into_journal(self) -> Journal {
        self.journal
    }
}

impl<E, F: FnMut(&E, &mut Encoder<'_>) -> Result<(), BoxError>> Handler<E> for With<F> {
    fn on_start(&mut self) {
        self.journal.start();
    }

    #[inline]
    fn on_batch_start(&mut self, _: usize, _: usize) {
        self.journal.turn.begins = true;
    }

    #[inline(always)]
    fn on_event(&mut self, event: &E, sequence: Sequence, end_of_batch: bool) -> HandlerResult {
        let Self { journal, encode } = self;
        journal.event(sequence, end_of_batch, |into| encode(event, into))
    }

    fn on_timeout(&mut self, _: Sequence) {
        self.journal.timeout();
    }
}
