//! Finds a consumer's next batch, in memory or in the journal's files.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use disruptor_runtime::Sequence;

use super::Consumer;
use crate::ConsumeError;

/// The number of bytes that a consumer reads from the journal at a time.
const READ_BYTES: usize = 64 << 10;

impl Consumer {
    /// While a consumer is live, the journal's thread keeps new batches in memory, and syncs them at once.
    pub(crate) fn go_live(&mut self) {
        if !self.is_live {
            self.is_live = true;
            // Relaxed: if the journal's thread sees this too late to keep a batch in memory, the consumer
            // reads that batch from the files.
            self.core.live_consumers.fetch_add(1, Ordering::Relaxed);
            // Start any sync that was being delayed, because this consumer now waits for those events.
            self.core.hurry();
        }
        // Close the files, because the next events will come from memory.
        self.file_reader = None;
    }

    /// Whether the last batch came from the journal's files, which are still open.
    pub(crate) fn reads_files(&self) -> bool {
        self.file_reader.is_some()
    }

    /// Makes `batch` hold the consumer's next event. The caller must have checked that this event is below
    /// the consumer's `limit`, so that it exists and may be read.
    pub(crate) fn load_next_event(&mut self) -> Result<(), ConsumeError> {
        let sequence = self.next;
        if self.batch.get(sequence).is_some() {
            return Ok(());
        }
        // Search `unwritten` before `batch_cache`, so that a batch isn't missed if it moves to the journal
        // meanwhile.
        let unwritten = self.core.unwritten.as_ref().and_then(|unwritten| unwritten.find(sequence));
        if let Some(batch) = unwritten.or_else(|| self.core.batch_cache.find(sequence)) {
            self.batch = batch;
            self.file_reader = None;
            return Ok(());
        }
        self.load_from_files()
    }

    fn load_from_files(&mut self) -> Result<(), ConsumeError> {
        let sequence = self.next;
        // Handle a read error only after the next two checks, which take precedence.
        let mut read_result = self.read_batch();
        if read_result.is_ok() && self.batch.get(sequence).is_none() {
            // The event exists, so `file_reader` is outdated: the journal has failed and was reopened since
            // this consumer opened the files. Drop the reader, so that `read_batch` opens the current files.
            self.file_reader = None;
            read_result = self.read_batch();
        }
        if self.batch.get(sequence).is_some() {
            return Ok(());
        }
        // Once this stream is closed, someone else may open it and change its files. A read error then
        // doesn't prove corruption, so report `Closed`. Real corruption is reported when the stream is
        // reopened.
        if self.core.signal.has_ended() {
            return Err(ConsumeError::Closed { sequence });
        }
        if let Err(error) = read_result {
            self.file_reader = None;
            if let ConsumeError::Stream(error) = &error {
                self.core.findings().report_if_damage(error);
            }
            return Err(error);
        }
        // The files can be read, but they end before the event, as they do after a truncation. `Closed` is
        // the error for that case too.
        Err(ConsumeError::Closed { sequence })
    }

    fn open_files(&mut self) -> Result<(), ConsumeError> {
        if self.file_reader.as_ref().is_some_and(|reader| reader.next_sequence() == self.next) {
            return Ok(());
        }
        // On a replica, the files may still have events that the leader's retention has removed. Those are
        // the events below `first_visible`, and readers must not get them.
        if self.next < self.core.first_visible() {
            let oldest_readable = self.core.first_sequence()?;
            return Err(ConsumeError::Gone { wanted: self.next, first: oldest_readable });
        }
        self.file_reader = Some(self.core.tail().follow(self.next)?);
        Ok(())
    }

    fn read_batch(&mut self) -> Result<(), ConsumeError> {
        // A consumer this far behind reads from the files anyway, so the stream needn't keep new batches in
        // memory for it.
        if self.is_live && self.readable_end() - self.next > self.core.options.ring as Sequence {
            self.is_live = false;
            self.core.live_consumers.fetch_sub(1, Ordering::Relaxed);
        }
        self.open_files()?;
        let limit = self.readable_end();
        let reader = self.file_reader.as_mut().expect("just opened");
        // Reuses the memory of the last batch, unless another consumer still reads it.
        let mut batch = Arc::try_unwrap(std::mem::take(&mut self.batch)).unwrap_or_default();
        batch.begin(self.next);
        while batch.end() < limit && batch.size() < READ_BYTES {
            match reader.next_event() {
                Ok(Some(event)) => batch.push(event.bytes),
                Ok(None) => break,
                Err(error) if batch.size() == 0 => return Err(error.into()),
                // Deliver the intact events first. The next read reopens the files, and meets the error.
                Err(_) => {
                    self.file_reader = None;
                    break;
                }
            }
            // A replica must store either all events of a conditional append, or none. Those events share one
            // frame, which looks like any other. So treat every frame alike: `join` tells replication to keep
            // the frame's events together.
            let just_read = batch.end() - 1;
            batch.join(just_read..reader.frame_end());
        }
        self.batch = Arc::new(batch);
        Ok(())
    }
}
