//! Finds a consumer's next batch, in memory or in the journal's files.
//!
//! The *window* is the stream's cache of recent batches. It is filled only while a consumer is *live*, which
//! means that the consumer has caught up. A stream with a write-ahead log, such as Raft's, also has
//! `unwritten`: the batches that are in that log but not yet in the journal. `follow` is the consumer's
//! reader of the journal's files.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use disruptor_runtime::Sequence;

use super::Consumer;
use crate::ConsumeError;

/// The number of bytes that a consumer reads from the journal at a time.
const READ_BYTES: usize = 64 << 10;

impl Consumer {
    /// Called when the consumer has caught up. Asks the journal's thread to keep new batches in memory, and
    /// to sync them at once. Also closes `follow`, the reader of the journal's files, since the next events
    /// will come from memory.
    pub(crate) fn go_live(&mut self) {
        if !self.is_live {
            self.is_live = true;
            // Relaxed: consumers read a batch from the files if it wasn't copied into memory.
            self.core.live_consumers.fetch_add(1, Ordering::Relaxed);
            // Start any sync that was being delayed, because this consumer now waits for those events.
            self.core.hurry();
        }
        self.follow = None;
    }

    /// Whether the last batch came from the journal's files, which are still open.
    pub(crate) fn reads_files(&self) -> bool {
        self.follow.is_some()
    }

    /// Makes `batch` hold the consumer's next event. The caller must have checked that this event is below
    /// the consumer's `limit`, so that it exists and may be read.
    pub(crate) fn load(&mut self) -> Result<(), ConsumeError> {
        let sequence = self.next;
        if self.batch.get(sequence).is_some() {
            return Ok(());
        }
        // A batch stays in `unwritten` until the journal has it. From then on it is in the journal's files,
        // and perhaps in the window. Search `unwritten` first, so that a batch that moves meanwhile isn't
        // missed.
        let unwritten = self.core.unwritten.as_ref().and_then(|unwritten| unwritten.find(sequence));
        if let Some(batch) = unwritten.or_else(|| self.core.window.find(sequence)) {
            self.batch = batch;
            self.follow = None;
            return Ok(());
        }
        self.load_from_files()
    }

    /// Loads a batch with the next event from the journal's files.
    fn load_from_files(&mut self) -> Result<(), ConsumeError> {
        let sequence = self.next;
        // No `?` here: an error counts only if the event wasn't loaded, and the stream is still open.
        let read_result = self.read_with_retry();
        if self.batch.get(sequence).is_some() {
            return Ok(());
        }
        // After the stream is closed, a new writer may change its files, so a read error doesn't prove
        // corruption. Report `Closed` instead. Any real corruption is reported when the stream is reopened.
        if self.core.signal.has_ended() {
            return Err(ConsumeError::Closed { sequence });
        }
        read_result.inspect_err(|error| self.note_read_error(error))?;
        // The files can be read, but end before the event. `Closed` is the error for a truncated tail.
        Err(ConsumeError::Closed { sequence })
    }

    /// Reads into `batch`. If the files end before the next event, opens them anew, and reads once more.
    fn read_with_retry(&mut self) -> Result<(), ConsumeError> {
        self.read()?;
        if self.batch.get(self.next).is_some() {
            return Ok(());
        }
        // The event exists, so the open files must belong to a journal that has failed and was reopened
        // since. Without `follow`, `read` opens the current files.
        self.follow = None;
        self.read()
    }

    /// Closes the files after a failed read. An error of the stream also goes to the stream's findings, which
    /// record damage.
    fn note_read_error(&mut self, error: &ConsumeError) {
        self.follow = None;
        if let ConsumeError::Stream(error) = error {
            self.core.findings().notice(error);
        }
    }

    /// Stops asking the stream to keep new batches in memory for this consumer, if the consumer is so far
    /// behind that it reads from the files anyway.
    fn stop_being_live_if_far_behind(&mut self) {
        // Far behind means by more events than the stream's queue holds, which is `options.ring`.
        if self.is_live && self.readable() - self.next > self.core.options.ring as Sequence {
            self.is_live = false;
            self.core.live_consumers.fetch_sub(1, Ordering::Relaxed);
        }
    }

    /// Opens `follow`, the reader of the journal's files, at the next event, unless it is already there.
    fn open_files(&mut self) -> Result<(), ConsumeError> {
        if self.follow.as_ref().is_some_and(|follow| follow.next_sequence() == self.next) {
            return Ok(());
        }
        // On a replica, the files may still have events that the leader's retention has removed. Readers must
        // not get those. `first_sequence` is the oldest event that is both visible and in the files.
        if self.next < self.core.first_visible() {
            return Err(ConsumeError::Gone { wanted: self.next, first: self.core.first_sequence()? });
        }
        self.follow = Some(self.core.tail().follow(self.next)?);
        Ok(())
    }

    /// Reads the next events from the journal's files into `batch`.
    fn read(&mut self) -> Result<(), ConsumeError> {
        self.stop_being_live_if_far_behind();
        self.open_files()?;
        let limit = self.readable();
        let follow = self.follow.as_mut().expect("just opened");
        // Reuses the memory of the last batch, unless another consumer still reads it.
        let mut batch = Arc::try_unwrap(std::mem::take(&mut self.batch)).unwrap_or_default();
        batch.begin(self.next);
        while batch.end() < limit && batch.size() < READ_BYTES {
            match follow.next_event() {
                Ok(Some(event)) => batch.push(event.bytes),
                Ok(None) => break,
                Err(error) if batch.size() == 0 => return Err(error.into()),
                // Deliver the intact events first. The next read reopens the files, and meets the error.
                Err(_) => {
                    self.follow = None;
                    break;
                }
            }
            // Keep replication from splitting a frame, which is one checksummed record of the journal. Its
            // events might be one conditional append, which must be stored whole or not at all. The files
            // don't say which frames are such appends, so join the events of every frame.
            let just_read = batch.end() - 1;
            batch.join(just_read..follow.frame_end());
        }
        self.batch = Arc::new(batch);
        Ok(())
    }
}
