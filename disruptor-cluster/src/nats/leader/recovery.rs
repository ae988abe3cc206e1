//! How a leader recovers from records lost in flight, and how it detects a lost log while idle.
//!
//! The *log* is the pipeline's stream of records in JetStream. A *flight* is a record that was sent, but
//! isn't confirmed yet. The *checkpoint* is this node's state after the last record that it knows to be in
//! the log. A *stamp* is a record's headers.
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
        let still_leads = match self.read_log_back().await {
            Ok(still_leads) => still_leads,
            Err(error @ Error::Nats { .. }) => {
                // The log couldn't be read, so nothing shows that another node leads. The caller tries again
                // after this pause.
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
        tracing::debug!(
            pipeline = self.node.name,
            log = self.checkpoint.last_record,
            "resending after this record"
        );
        // Without a pause, the retries would spin while NATS holds an election and rejects every request.
        tokio::time::sleep(self.backoff.next_delay()).await;
        // A replica that is silent for too long loses its vote. Silence during this interruption must not
        // count.
        self.voters.restart_timeouts(Instant::now());
        // Drop any planned change of the voters, which `begin_epoch` would otherwise apply.
        self.planned_voters = None;
        self.begin_epoch().await;
    }

    /// Reads back which in-flight records reached the log, and prepares to resend the others. Returns whether
    /// this node still leads.
    async fn read_log_back(&mut self) -> Result<bool, Error> {
        // Fail if the log no longer has every record up to the checkpoint.
        let end = self.log.check(self.checkpoint).await?.ok_or_else(leaderless)?;
        if !end.is_intact {
            return Err(Error::Log);
        }
        loop {
            let stored = match self.log.get_from_log_leader(self.checkpoint.last_record + 1).await? {
                Entry::Record(stored) => stored,
                Entry::Unwritten => break,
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
    /// down. `stamp` has the record's headers.
    fn ends_leadership(&self, record: &Record, stamp: &Stamp) -> bool {
        // A leader's term consists of epochs, and only the first record of each epoch names the term.
        let begins_own_epoch = stamp.term().is_some_and(|term| term.id == self.term.id);
        // A later epoch means a takeover, unless this node has begun that epoch itself.
        let is_from_later_epoch = stamp.epoch.is_some_and(|epoch| epoch > self.checkpoint.epoch());
        if is_from_later_epoch && !begins_own_epoch {
            return true;
        }
        match record {
            // Another term's `Leader` record is a takeover, whatever epoch its headers name.
            Record::Leader(_) => !begins_own_epoch,
            // This node has stepped down, unless the record is invalid.
            Record::Handover { .. } => self.checkpoint.is_valid_record(record, stamp),
            _ => false,
        }
    }

    /// Moves the checkpoint past the log's next record, which was just read back.
    fn pass_reread_record(&mut self, record: &Record, stamp: &Stamp) -> Result<(), Error> {
        let is_valid = self.checkpoint.is_valid_record(record, stamp);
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
        let record_number = self.checkpoint.last_record;
        self.flights.retain(|flight| flight.number != record_number);
        Ok(())
    }

    /// Gives up the records in flight, so that sending continues from the checkpoint. Their events will be
    /// read from the stream again. Their updates of the consumers, such as positions and states, return to
    /// the backlog of unsent updates.
    fn prepare_resending(&mut self) {
        // `put_back` splits an update that exceeds this size, in case NATS has lowered its limit.
        let max_record_bytes = self.max_record_bytes();
        // Put the newest update back first, so that the backlog keeps their order.
        for flight in self.flights.drain(..).rev() {
            if let Some(update) = flight.content.into_update() {
                self.backlog.put_back(update, max_record_bytes);
            }
        }
        self.bytes_in_flight = 0;
        self.must_read_log_back = false;
        self.is_stream_exhausted = false;
        self.last_sent = self.checkpoint.mark();
        self.unsent_chunks.clear();
        self.source.seek(self.checkpoint.next);
    }

    /// Begins a new epoch, which applies any `planned_voters`. If a lost record of the old epoch still
    /// arrives afterwards, the replicas skip it.
    pub(super) async fn begin_epoch(&mut self) {
        let current = self.checkpoint.leader.clone().expect("the log names this node");
        let epoch = current.epoch + 1;
        let record = Record::Leader(Leader { epoch, next: self.checkpoint.next, ..current });
        let voters = self.planned_voters.take().unwrap_or_else(|| self.term.voters.clone());
        // `self.term` may have begun by restarting the log (`is_rebuild`), but this record continues the log.
        let term = Term { voters, is_rebuild: false, ..self.term.clone() };
        let message = self.encoder.record(&record);
        self.send_with_term(message, Content::Epoch(record), Some(&term)).await;
    }

    /// Handles the result of a probe, which checks that the log is intact after JetStream has been silent.
    pub(super) fn finish_probe(&mut self, is_intact: Result<bool, Error>) {
        self.probe = None;
        let is_idle = self.have_all_records_arrived();
        match is_intact {
            Ok(false) => self.must_read_log_back = true,
            // The response counts as contact with JetStream only if no sent record is still unconfirmed.
            Ok(true) if is_idle => self.note_contact(),
            Ok(true) => {}
            Err(error) => self.last_error = Some(error.to_string()),
        }
    }

    /// Records that JetStream has responded, which ends any outage.
    fn note_contact(&mut self) {
        if self.is_isolated() {
            // A replica that is silent for too long loses its vote. Silence during the outage must not count.
            self.voters.restart_timeouts(Instant::now());
        }
        self.jetstream_responded_at = Instant::now();
        self.last_error = None;
    }
}

/// Waits for the response to a probe, or forever if there is no probe. Returns whether the log is intact.
pub(super) async fn wait_for_probe(probe: &mut Option<Probe<'_>>) -> Result<bool, Error> {
    match probe {
        Some(Probe { request, last_known_record }) => {
            let last_record = request.await?;
            Ok(last_record >= *last_known_record)
        }
        None => std::future::pending().await,
    }
}
