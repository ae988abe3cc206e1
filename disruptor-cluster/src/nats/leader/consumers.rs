//! How a leader sends the consumers' progress, states and notes, which wait in its backlog.
//!
//! The *log* is the replicated log in JetStream, and a *record* is one of its messages. The *backlog* is the
//! leader's queue of consumer updates that it has yet to send to the log. To *gather* is to add the latest
//! changes to that queue, from the *source*, which is the leader's reader of its own stream.

use super::{Content, Leading, LoggedNotes};
use crate::Error;
use crate::nats::record::Record;

impl Leading<'_> {
    /// Adds the names of this new leader's consumers to the backlog. When a former leader reads them, it
    /// undoes its own changes that never reached the log.
    pub(super) fn announce_consumers(&mut self) {
        self.backlog.add_names(self.source, self.max_record_bytes());
    }

    /// Adds the consumers' progress, their saved states and the stream's notes to the backlog, the queue of
    /// updates that are yet to be sent to the log.
    pub(super) fn gather_updates(&mut self) -> Result<(), Error> {
        // This many notes will later be confirmed as replicated. So count before gathering: a later count
        // could include a note that was saved too late for the backlog.
        self.gathered_note_count = self.notes.saved();
        let size = self.max_record_bytes();
        self.backlog.gather(self.source, size, self.node.cluster.settings().keep)
    }

    /// Whether the consumers' progress may be added to the backlog now.
    pub(super) fn may_gather_updates(&self) -> bool {
        // Waiting for an empty backlog bounds memory use: until then, `source` keeps only the latest state
        // and position of each consumer.
        // An exhausted stream is closed and read to its end, and its final progress is gathered already.
        self.backlog.is_empty() && !self.is_stream_exhausted
    }

    /// Sends the backlog's next record, if it has one and a record may be sent now.
    pub(super) async fn send_backlog_record(&mut self) -> Result<(), Error> {
        self.backlog.refill_dead_letters(self.source, self.max_record_bytes())?;
        // An update is ready once the events that it refers to have been sent to the log.
        if self.may_send_record()
            && let Some(update) = self.backlog.take_ready(self.source.next_sequence())
        {
            let record = Record::from(update);
            let message = self.encoder.record(&record);
            self.send(message, Content::Consumers(record)).await;
        }
        Ok(())
    }

    /// Begins to commit the notes (small saved values) that were gathered into the backlog, once the whole
    /// backlog has reached the log.
    pub(super) async fn commit_gathered_notes(&mut self) -> Result<(), Error> {
        if self.uncommitted_notes.is_some() {
            // Earlier notes are waiting for a log record to be committed. Adding the new notes would make all
            // of them wait for a later record. Under a steady flow of notes, that wait would never end.
            return Ok(());
        }
        let count = self.gathered_note_count;
        let has_new_notes = count > self.logged_note_count;
        if has_new_notes && self.is_backlog_in_log() {
            self.logged_note_count = count;
            self.uncommitted_notes = Some(LoggedNotes { count, record: self.checkpoint.last_record });
            self.commit().await?;
        }
        Ok(())
    }

    /// Whether all records of the backlog have been sent, and none of them is still in flight.
    fn is_backlog_in_log(&self) -> bool {
        self.backlog.is_empty()
            && !self.flights.iter().any(|flight| matches!(flight.content, Content::Consumers(_)))
    }
}
