//! How a leader sends the consumers' progress, states and notes, which wait in its backlog.
//!
//! The *log* is the replicated log in JetStream, and a *record* is one of its messages. The *backlog* is the
//! leader's queue of consumer updates that it has yet to send to the log. To *gather* is to add the latest
//! changes to that queue, from the *source*, which is the leader's reader of its own stream.

use super::{Content, Leading, LoggedNotes};
use crate::Error;
use crate::nats::record::Record;

impl Leading<'_> {
    /// Adds the consumers' progress and saved states to the backlog.
    pub(super) fn gather(&mut self) -> Result<(), Error> {
        // `saved` counts the notes saved so far. Read it before gathering, so that the backlog covers at
        // least that many. `commit_gathered_notes` confirms this count once the backlog is in the log.
        self.gathered_notes = self.notes.saved();
        let size = self.record_size();
        self.backlog.gather(self.source, size, self.node.cluster.settings().keep)
    }

    /// Whether the consumers' progress may be added to the backlog now.
    pub(super) fn may_gather(&self) -> bool {
        // The progress is gathered for the last time when the closed stream has been read to its end.
        let is_stream_exhausted = self.has_all;
        // Gather only into an empty backlog, which bounds memory use. Meanwhile, the source keeps just the
        // latest state and position of each consumer.
        self.backlog.is_empty() && !is_stream_exhausted
    }

    /// Sends the backlog's next record, if it has one and a record may be sent now.
    pub(super) async fn send_backlog_record(&mut self) -> Result<(), Error> {
        // Dead letters are read from the disk one page at a time. This queues the next page, if it is due.
        self.backlog.refill(self.source, self.record_size())?;
        // `take` holds back an update that refers to events that haven't been sent to the log yet.
        if self.has_room()
            && let Some(update) = self.backlog.take(self.source.next_sequence())
        {
            let record = Record::from(update);
            let message = self.encoder.record(&record);
            self.send(message, Content::Consumers(record), None).await;
        }
        Ok(())
    }

    /// Begins to commit the notes that were gathered, once the whole backlog has reached the log. This sends
    /// no notes. It stores their count in `logged_notes`, with the log's last record. `commit` confirms them
    /// at once or, under `quorum`, when a majority of the voters has that record.
    pub(super) async fn commit_gathered_notes(&mut self) -> Result<(), Error> {
        if self.logged_notes.is_some() {
            // Earlier notes still wait for their commit, so leave `logged_notes` as it is. Moving it to a
            // later record for each new note would postpone that commit for as long as new notes arrive.
            return Ok(());
        }
        let count = self.gathered_notes;
        // Both are running totals. `sent_notes` counts the notes whose commit has already begun.
        let has_new_notes = count > self.sent_notes;
        if has_new_notes && self.is_backlog_in_log() {
            self.sent_notes = count;
            self.logged_notes = Some(LoggedNotes { count, record: self.checkpoint.log });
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
