//! How a leader recovers from records lost in flight, and how it detects a lost log while idle.
//!
//! The *log* is the pipeline's stream of records in JetStream. A *flight* is a record that was sent, but
//! isn't confirmed yet. The *checkpoint* is this node's state after the last record that it knows to be in
//! the log, and `checkpoint.log` is that record's number. A *stamp* is a record's headers.
//!
//! A *term* begins with an election. Within its term, a leader begins a new *epoch* whenever it resends
//! records or changes the voters. A record from an earlier epoch that arrives late is *invalid*, and so are
//! the records after it until the next epoch begins. Replicas skip invalid records.

use tokio::time::Instant;

use super::{Content, Leading, Probe};
use crate::Error;
use crate::nats::log::{Entry, leaderless};
use crate::nats::record::Record;
use crate::nats::rpc::RETRY_DELAY;
use crate::nats::stamp::Stamp;
use crate::replication::checkpoint::term::{Leader, Term};

impl Leading<'_> {
    /// Reads the log after a record was lost, and begins a new epoch. Returns false if the log shows that
    /// this node no longer leads.
    pub(super) async fn recover(&mut self) -> Result<bool, Error> {
        self.publish_status();
        let still_leads = match self.read_back().await {
            Ok(still_leads) => still_leads,
            Err(error @ Error::Nats { .. }) => {
                // The log couldn't be read, so nothing shows that another node leads. `is_lost` stays set, so
                // the caller tries again after this pause.
                self.mark_lost(&error);
                self.publish_status();
                tokio::time::sleep(RETRY_DELAY).await;
                return Ok(true);
            }
            Err(error) => return Err(error),
        };
        if still_leads {
            self.resume_in_new_epoch().await;
        }
        Ok(still_leads)
    }

    /// Pauses, and then begins a new epoch with the same voters.
    async fn resume_in_new_epoch(&mut self) {
        tracing::debug!(pipeline = self.node.name, log = self.checkpoint.log, "resending after this record");
        // Without a pause, the retries would spin while NATS holds an election and rejects every request.
        tokio::time::sleep(self.backoff.next_delay()).await;
        // Replicas that were silent during the interruption must not lose their votes for it.
        self.voters.restart_timeouts(Instant::now());
        // Drop any planned change of the voters, which `begin_epoch` would otherwise apply.
        self.next_voters = None;
        self.begin_epoch().await;
    }

    /// Reads back which in-flight records reached the log, and prepares to resend the others. Returns whether
    /// this node still leads.
    async fn read_back(&mut self) -> Result<bool, Error> {
        // Fail if the log no longer has every record up to the checkpoint.
        let end = self.log.check(self.checkpoint).await?.ok_or_else(leaderless)?;
        if !end.is_intact {
            return Err(Error::Log);
        }
        loop {
            let stored = match self.log.get_surely(self.checkpoint.log + 1).await? {
                Entry::Record(stored) => stored,
                // The record hasn't been written, so this is the end of the log.
                Entry::Next => break,
                // Retention has already removed the record. The log can only have grown that much if another
                // node has taken over.
                Entry::Removed => return Ok(false),
            };
            let record = stored.decode()?;
            if self.ends_leadership(&record, &stored.stamp) {
                return Ok(false);
            }
            self.pass_reread_record(&record, &stored.stamp)?;
        }
        self.prepare_resending();
        Ok(true)
    }

    /// Whether the log's next record shows that another node has taken over, or that this node has stepped
    /// down.
    fn ends_leadership(&self, record: &Record, stamp: &Stamp) -> bool {
        // A new epoch means a takeover, unless this node has begun it. Only an epoch's first record has a
        // term in its stamp, and that term shows who has begun the epoch.
        let begins_own_epoch = stamp.term().is_some_and(|it| it.id == self.term.id);
        let is_from_later_epoch = stamp.epoch.is_some_and(|epoch| epoch > self.checkpoint.epoch());
        if is_from_later_epoch && !begins_own_epoch {
            return true;
        }
        match record {
            // This record begins an epoch, whichever epoch its stamp names.
            Record::Leader(_) => !begins_own_epoch,
            // This node has stepped down, unless the record is invalid.
            Record::Handover { .. } => self.checkpoint.counts(record, stamp),
            _ => false,
        }
    }

    /// Moves the checkpoint past the log's next record, which `read_back` has read.
    fn pass_reread_record(&mut self, record: &Record, stamp: &Stamp) -> Result<(), Error> {
        let is_valid = self.checkpoint.counts(record, stamp);
        if !is_valid {
            self.checkpoint.skip();
            return Ok(());
        }
        // A stamp has the checksum of the previous record. If that isn't the checkpoint's checksum, the log
        // doesn't continue this node's history.
        if !self.checkpoint.is_continued_by(stamp) {
            return Err(Error::Log);
        }
        self.advance_past(record, stamp);
        // The record has reached the log, so it is no longer in flight.
        let record_number = self.checkpoint.log;
        self.flights.retain(|flight| flight.number != record_number);
        Ok(())
    }

    /// Gives up the records in flight, so that sending continues from the checkpoint. Their events will be
    /// read from the stream again. Their updates of the consumers, such as positions and states, return to
    /// the backlog of unsent updates.
    fn prepare_resending(&mut self) {
        // `put_back` splits an update that exceeds this size, in case NATS has lowered its limit.
        let max_record_bytes = self.record_size();
        // Put the newest update back first, so that the backlog keeps their order.
        for flight in self.flights.drain(..).rev() {
            if let Some(update) = flight.content.into_update() {
                self.backlog.put_back(update, max_record_bytes);
            }
        }
        // `bytes` is the size of the records in flight.
        self.bytes = 0;
        self.is_lost = false;
        // `has_all` means that the stream was read to its end. The seek below makes that untrue.
        self.has_all = false;
        self.sent = self.checkpoint.mark();
        self.event_parts.clear();
        self.source.seek(self.checkpoint.next);
    }

    /// Begins a new epoch, either to change the voters or to invalidate lost records that may still arrive.
    pub(super) async fn begin_epoch(&mut self) {
        let last = self.checkpoint.leader.clone().expect("the log names this node");
        let record = Record::Leader(Leader { epoch: last.epoch + 1, next: self.checkpoint.next, ..last });
        let voters = self.next_voters.take().unwrap_or_else(|| self.term.voters.clone());
        // Clear `is_rebuild`, which marks a record that restarts the log. This record continues the log.
        let term = Term { voters, is_rebuild: false, ..self.term.clone() };
        let message = self.encoder.record(&record);
        self.send(message, Content::Epoch(record), Some(&term)).await;
    }

    /// Handles the result of a probe, with which an idle leader checks that the log is intact.
    pub(super) fn take_probe(&mut self, is_intact: Result<bool, Error>) {
        self.probe = None;
        match is_intact {
            // The log has lost records, so the leader must read it back.
            Ok(false) => self.is_lost = true,
            // The response counts as contact with JetStream only while no record is in flight or lost.
            Ok(true) if self.flights.is_empty() && !self.is_lost => {
                if self.is_isolated() {
                    // This ends an outage. Replicas that were silent during it must not lose their votes.
                    self.voters.restart_timeouts(Instant::now());
                }
                self.contact = Instant::now();
                self.last_error = None;
            }
            Ok(true) => {}
            Err(error) => self.last_error = Some(error.to_string()),
        }
    }
}

/// Waits for the response to a probe, or forever if there is no probe. Returns whether the log is intact.
pub(super) async fn probed(probe: &mut Option<Probe<'_>>) -> Result<bool, Error> {
    match probe {
        Some(Probe { last: request, known: last_known_record }) => {
            let last_record = request.await?;
            Ok(last_record >= *last_known_record)
        }
        None => std::future::pending().await,
    }
}
