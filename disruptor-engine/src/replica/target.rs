//! Writes replicated events to a standby.
//!
//! A standby stores the leader's bytes under the leader's sequences, so a batch must begin exactly where the
//! last one ended. Batches come from another machine, so one that doesn't is refused with an error.
//!
//! The events take the same queue as a publisher's, or go to the write-ahead log's batches. A replica is tied
//! to the queue that it has joined. After a failure of the journal it therefore can't append behind a gap,
//! and its user creates a new one, which continues after the events that are really stored.
//!
//! A standby remembers the events' ids, which it needs once it leads.

use std::sync::Arc;

use disruptor_runtime::Sequence;

use super::{Batch, Progress, SavedState};
use crate::dead::DeadLetters;
use crate::envelope::Event;
use crate::lock::lock;
use crate::registry::Outcome;
use crate::stream::batch::Encoded;
use crate::stream::queue::Queue;
use crate::stream::retention::RETENTION_NOTE;
use crate::stream::{State, StreamCore};
use crate::{CommitError, Error, PublishError, Stream, group, id_notes};

/// Writes replicated events to a stream that was opened as a [standby](crate::Options::standby).
pub struct Replica {
    core: Arc<StreamCore>,
    /// `None` if the stream has a write-ahead log, and so may stay idle.
    queue: Option<Arc<Queue>>,
    /// The sequence of the next event.
    next: Sequence,
}

impl std::fmt::Debug for Replica {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Replica").field("next", &self.next).finish_non_exhaustive()
    }
}

impl Replica {
    /// Creates the only writer of this stream.
    ///
    /// # Errors
    /// Returns a [`PublishError`] if the stream is closed, or its journal can't be written now.
    pub fn new(stream: &Stream) -> Result<Self, PublishError> {
        let core = Arc::clone(stream.core());
        // With a write-ahead log, events bypass the queue, so an idle stream needn't wake to get a queue.
        let queue = if core.has_write_ahead_log() { None } else { Some(core.get_queue_or_wake()?) };
        Ok(Self { next: stream.next_sequence(), core, queue })
    }

    /// Returns the sequence of the next event.
    #[must_use]
    pub fn next_sequence(&self) -> Sequence {
        self.next
    }

    /// Appends stored events. The first must have the [next sequence](Self::next_sequence). If the queue is
    /// full, this waits until the disk has caught up.
    ///
    /// # Errors
    /// Returns [`PublishError::Unavailable`] if the journal has failed or the sequence doesn't match. In that
    /// case, create a new replica and continue at its next sequence.
    pub fn append(&mut self, batch: &Batch) -> Result<(), PublishError> {
        let first = batch.first();
        if first != self.next {
            let reason =
                format!("cannot replicate event {first}, because the next sequence is {}", self.next);
            return Err(PublishError::Unavailable { reason });
        }
        // A stream with a write-ahead log has no queue here. `commit_batch` takes the batch directly, and
        // remembers the ids itself.
        let Some(queue) = &self.queue else {
            self.core.commit_batch(&Arc::new(batch.clone()))?;
            self.next = batch.end();
            return Ok(());
        };
        for part in Encoded::new(batch.bytes(), batch.ends()).parts(self.core.options.ring) {
            self.write_part(queue, part)?;
        }
        self.next = batch.end();
        Ok(())
    }

    /// Appends a part of a batch, and remembers the ids of its events. The ids are added for each part, and
    /// not after the whole batch, because this part may be stored although a later one fails.
    fn write_part(&self, queue: &Queue, part: Encoded<'_>) -> Result<(), PublishError> {
        if !part.iter().any(Event::is_timer_or_has_id) {
            self.enqueue(queue, part)?;
            return Ok(());
        }
        // Lock `ids` before enqueuing. The journal can fail and lose the events, and its recovery then takes
        // this lock to forget their ids. The ids must have been added by then, or they would stay known
        // without their events.
        let mut ids = lock(&self.core.ids);
        let first = self.enqueue(queue, part)?;
        for (sequence, stored) in (first..).zip(part.iter()) {
            if let Some(event) = Event::decode(sequence, stored)
                && event.has_fields()
            {
                ids.add_stored(&event);
            }
        }
        Ok(())
    }

    fn enqueue(&self, queue: &Queue, part: Encoded<'_>) -> Result<Sequence, PublishError> {
        // This waits for room, so it fails only if the queue is closed. The stream's state may say why.
        self.core.append_copy(queue, part).map_err(|_| {
            let reason = match &*self.core.state() {
                State::Unavailable(reason) => reason.clone(),
                _ => "the stream is closed, or its journal has failed".to_owned(),
            };
            PublishError::Unavailable { reason }
        })
    }

    /// Waits until every event below this sequence is on the disk.
    ///
    /// # Errors
    /// Returns [`CommitError::Lost`] if the journal has failed, and [`CommitError::Closed`] if the stream was
    /// closed. In either case, create a new replica.
    pub fn wait(&self, next: Sequence) -> Result<(), CommitError> {
        let check = || {
            if self.core.synced() >= next {
                Some(Ok(()))
            } else if self.may_have_lost_events_before(next) {
                Some(Err(CommitError::Lost))
            } else if self.core.signal.has_ended() {
                Some(Err(CommitError::Closed))
            } else {
                None
            }
        };
        self.core.signal.wait_for(check)
    }

    /// Whether a failure of the journal may have lost events below `next` that this replica has appended.
    fn may_have_lost_events_before(&self, next: Sequence) -> bool {
        // With a write-ahead log, such a failure loses no event.
        let Some(queue) = &self.queue else { return false };
        // A failure loses all events from some sequence on, so it is enough to check the last one.
        // A reopened journal reuses the lost sequences, so an event is identified by its queue's `epoch` too.
        // `is_in_doubt` means that the journal has failed, and can't be read to see which events it has
        // stored. Count the events as lost. Otherwise `wait` would never end if the journal is too damaged to
        // open.
        self.core.signal.is_lost(queue.epoch, next - 1) || self.core.signal.is_in_doubt()
    }

    /// Returns the sequence below which every event is on the disk.
    #[must_use]
    pub fn synced(&self) -> Sequence {
        self.core.synced()
    }

    /// Applies the progress of one of the leader's consumers. No consumer with that name may be reading this
    /// stream.
    ///
    /// # Errors
    /// Returns an [`Error`] if it can't be stored.
    pub fn apply(&self, progress: &Progress) -> Result<(), Error> {
        let consumer = self.core.consumers.get_or_add(&progress.consumer)?;
        consumer.import_progress(progress.from, progress.position, &progress.outcomes)?;
        // Readers downstream of this consumer may be waiting for its position.
        self.core.signal.wake_readers();
        Ok(())
    }

    /// Saves the state of one of the leader's consumers. If the disk is nearly full, a state that holds [kept
    /// ids](crate::Options::keep_ids) is skipped without an error.
    ///
    /// # Errors
    /// Returns an [`Error`] if it can't be stored.
    pub fn save_state(&self, state: &SavedState) -> Result<(), Error> {
        let named = self.core.consumers.get_or_add(&state.consumer)?;
        if id_notes::is_id_note(&named.name) && !self.core.has_room_for_ids(state.bytes.len()) {
            // Skip the state, but report success. Removing old events is what frees disk space, and an error
            // here would keep the leader from deciding to remove them. This replica still has the ids in
            // memory, and the next leader sends this state again.
            return Ok(());
        }
        let save = || named.save_snapshot(state.next, &state.bytes);
        group::with_group_unloaded(&self.core, &named.name, save)?;
        if named.name == RETENTION_NOTE {
            // This state says which old events the leader wants removed. A consumer's stored position can
            // keep those events, so first store the current positions. If that fails, more events stay until
            // the leader's next proposal.
            let _ = self.core.consumers.store_moved();
            self.core.load_retention_proposal();
        }
        Ok(())
    }

    /// Removes a consumer that the leader has removed, unless it is reading this stream. A consumer in the
    /// stream's [order](crate::Options::order) keeps its place there, but starts over.
    ///
    /// # Errors
    /// Returns an [`Error`] if its files can't be removed.
    pub fn remove_consumer(&self, name: &str) -> Result<(), Error> {
        match group::with_group_unloaded(&self.core, name, || self.core.consumers.remove_or_reset(name)) {
            Ok(()) => {}
            // The consumer is reading this stream, so it stays.
            Err(Error::Taken { .. }) => return Ok(()),
            Err(error) => return Err(error),
        }
        if name == RETENTION_NOTE {
            // This name held the leader's proposal of which events to keep. Clear the copy in memory too, by
            // loading the proposal again now that it is gone.
            self.core.load_retention_proposal();
        }
        Ok(())
    }

    /// Adds one of the leader's [dead letters](super::Source::dead_letters), unless it is already present.
    /// Returns its number in this stream.
    ///
    /// # Errors
    /// Returns an [`Error`] if it can't be stored.
    pub fn add_dead_letter(&self, stored: &[u8]) -> Result<Sequence, Error> {
        DeadLetters::of(&self.core)?.add_stored(stored)
    }

    /// Returns the first event that a consumer's saved state doesn't include, or `None` if it has no saved
    /// state.
    #[must_use]
    pub fn saved_up_to(&self, consumer: &str) -> Option<Sequence> {
        self.core.consumers.get(consumer)?.state_end()
    }

    /// Adds the leader's [old timers](super::Source::old_timers). Call this before appending later events,
    /// which may show that a timer has fired.
    ///
    /// # Errors
    /// Returns an [`Error`] if they can't be stored.
    pub fn add_timers(&self, timers: &[(Sequence, Vec<u8>)]) -> Result<(), Error> {
        for (sequence, stored) in timers {
            self.core.timers.update_from_event(*sequence, stored);
        }
        self.core.timers.save()
    }

    /// Stores the positions of all consumers.
    ///
    /// # Errors
    /// Returns [`Error::Io`] if they can't be stored.
    pub fn store(&self) -> Result<(), Error> {
        for consumer in self.core.consumers.all() {
            consumer.store()?;
        }
        // Retention keeps the events that the stored positions need, so it may now remove more.
        self.core.update_retention();
        Ok(())
    }

    /// Returns what a consumer did with an event, or `None` if it hasn't handled it yet.
    #[must_use]
    pub fn outcome(&self, consumer: &str, sequence: Sequence) -> Option<Outcome> {
        self.core.consumers.outcome(consumer, sequence)
    }
}
