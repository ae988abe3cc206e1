//! How a standby gets its records: from the log, from those that it has overheard, or from the leader.
//!
//! The *log* is a stream in JetStream, whose numbered *records* the leader writes. The leader *announces* its
//! last record in heartbeats. A standby that has caught up also *overhears* the records as the leader sends
//! them, and keeps them in `record_cache`. An *epoch* is a run of records from one leader. A leader starts a
//! new one when it is elected, resends records, or changes the voters.
//!
//! `self.copy` writes to the local stream. Its *checkpoint* says how far it is, and its `next` is the
//! sequence after its last event. A replica is *detached* if the log doesn't continue its records. It must
//! then *join*, which is to catch up directly from the leader.

use futures_util::{Stream, StreamExt, stream};
use tokio::time::Instant;

use super::{Diverged, Standby};
use crate::Error;
use crate::nats::copy::Outcome;
use crate::nats::join::Step;
use crate::nats::log::{Entry, LogEnd, Stored, leaderless};
use crate::nats::node::Next;
use crate::nats::recent::Recent;
use crate::nats::stamp::Mark;

/// How many records a standby requests at once. Fetching one record at a time couldn't keep up with the
/// leader.
pub(super) const MAX_CONCURRENT_READS: usize = 8;

/// How many records a standby applies before it checks for commands and heartbeats again.
const RECORDS_PER_ROUND: u64 = 64;

impl<'a> Standby<'a> {
    /// Applies the next records, or takes the next step of catching up with the leader.
    ///
    /// - `Some` means that the stream must be truncated or reset first, or that this node has won its
    ///   election.
    /// - [`Error::Log`] means that the log doesn't continue this replica's history.
    pub(super) async fn read_next(&mut self) -> Result<Option<Next>, Error> {
        if self.must_check_log {
            self.check_log().await?;
        }
        if self.is_detached {
            // The log is of no use to a detached replica, which can only catch up directly from the leader.
            return if self.may_catch_up { self.catch_up().await } else { Ok(None) };
        }
        if let Some(next) = self.read_records().await? {
            return Ok(Some(next));
        }
        // One round reads only a limited number of records. The caller calls again for the rest.
        if self.has_more_to_read() {
            return Ok(None);
        }
        // The replica has read every announced record, so it must now agree with the log.
        if self.has_other_last_record() || self.log_lacks_acknowledged_events() {
            return Err(Error::Log);
        }
        // The replica has caught up. With `quorum` consistency, it now caches the records as the leader sends
        // them, which saves fetching them from JetStream.
        if self.record_cache.is_none() && self.copy.is_quorum {
            self.record_cache = Some(Recent::listen(self.log, self.copy.stream.memory()).await?);
        }
        Ok(self.takeover.has_won.then_some(Next::Lead))
    }

    /// Whether this replica's last record has the number of the last announced record, but another checksum.
    fn has_other_last_record(&self) -> bool {
        let checkpoint = &self.copy.checkpoint;
        let (Some(announced), Some(own)) = (self.announced_record.checksum, checkpoint.checksum) else {
            return false;
        };
        self.announced_record.number == checkpoint.last_record && announced != own
    }

    /// Whether the log ends before the acknowledged events, and so has lost records. Call this only once the
    /// replica has read every announced record.
    fn log_lacks_acknowledged_events(&self) -> bool {
        let checkpoint = &self.copy.checkpoint;
        // The log accounts for two ranges of events: those that the leader had when it was elected, and those
        // in the records that this replica has read. `covered_end` is the later of the two ends.
        let leader_end_at_election = checkpoint.term.as_ref().map_or(0, |term| term.basis.end);
        let covered_end = leader_end_at_election.max(checkpoint.next);
        covered_end < self.copy.acknowledged_end()
    }

    /// Looks up the log's last record, and makes the replica read up to it. [`Error::Log`] means that the log
    /// may have lost records, so the replica must catch up from the leader.
    async fn check_log(&mut self) -> Result<(), Error> {
        let end = self.find_log_end().await?;
        // Proceed as if a heartbeat had announced that record, except that its checksum is unknown.
        self.announced_record = Mark { number: end.last, checksum: None };
        self.must_check_log = false;
        // If `is_detached`, the replica already knows that it must catch up, and needs no error.
        if !end.is_intact && !self.is_detached {
            return Err(Error::Log);
        }
        // JetStream has responded, so clear any earlier `problem`. But keep a `problem` that says why this
        // node's last attempt to take over has failed.
        if !self.takeover.was_attempt_blocked {
            self.problem = None;
        }
        Ok(())
    }

    /// Asks JetStream where the log ends, and whether it still has the records that this replica has read.
    async fn find_log_end(&mut self) -> Result<LogEnd, Error> {
        // The flag applies only to the first check after a catch-up, so clear it before any return.
        let has_just_caught_up = std::mem::take(&mut self.has_just_caught_up);
        let hears_leader = self.last_beat.is_some_and(|heard| heard.at.elapsed() <= self.node.lease());
        if let Some(end) = self.log.check(self.copy.checkpoint).await? {
            return Ok(end);
        }
        // The NATS server that responded knows no leader of the JetStream log, so it can't tell where the log
        // ends. Go on only if the pipeline's leader still sends heartbeats.
        if !hears_leader {
            return Err(leaderless());
        }
        // That NATS server may just be stalled, while the others accept records. Assume that the log ends
        // with this replica's last record. The log can't be checked, so it counts as intact only if this
        // replica has just caught up from the pipeline's leader.
        Ok(LogEnd { last: self.copy.checkpoint.last_record, is_intact: has_just_caught_up })
    }

    /// Takes the `count` unread records, up to the last announced one, from `record_cache`. Returns `None` if
    /// `count` is 0, or if the cache can't supply them all.
    fn take_cached_records(&self, count: u64) -> Option<Vec<Stored>> {
        if count == 0 {
            return None;
        }
        let cache = self.record_cache.as_ref()?;
        let last_read_checksum = self.copy.checkpoint.checksum?;
        let announced_checksum = self.announced_record.checksum?;
        cache.take(last_read_checksum, announced_checksum, count)
    }

    /// Returns the next records that the leader has announced. They come from the cache of recent records if
    /// it has them all, and otherwise from JetStream.
    fn next_entries(&mut self) -> impl Stream<Item = Result<Entry, Error>> + Unpin + use<'a> {
        let log = self.log;
        let last_read = self.copy.checkpoint.last_record;
        let unread_count = self.announced_record.number.saturating_sub(last_read);
        if let Some(records) = self.take_cached_records(unread_count) {
            stream::iter(records).map(|stored| Ok(Entry::Record(stored))).left_stream()
        } else {
            // While far behind, drop the cache, which ends its subscription to new records. On a slow link,
            // the new records would delay the older ones that this replica needs.
            if unread_count > RECORDS_PER_ROUND {
                self.record_cache = None;
            }
            let last_of_round = last_read + unread_count.min(RECORDS_PER_ROUND);
            let numbers = stream::iter(last_read + 1..=last_of_round);
            numbers.map(move |number| log.get(number)).buffered(self.concurrent_reads).right_stream()
        }
    }

    /// Applies the next records that the leader has announced. Returns `Some` if a record requires the stream
    /// to be truncated first.
    async fn read_records(&mut self) -> Result<Option<Next>, Error> {
        let mut entries = self.next_entries();
        // Regain speed gradually after an error.
        self.concurrent_reads = (self.concurrent_reads + 1).min(MAX_CONCURRENT_READS);
        while let Some(entry) = entries.next().await {
            let stored = match entry {
                Ok(Entry::Record(stored)) => stored,
                // Retention has removed the record, or NATS has lost it, so only the leader can help.
                Ok(Entry::Removed) => return Err(Error::Log),
                // A heartbeat announced this record, but the log doesn't have it. The log may have been
                // rolled back since, so check it.
                Ok(Entry::Unwritten) | Err(Error::Log) => {
                    self.must_check_log = true;
                    return Ok(None);
                }
                Err(error) => return Err(error),
            };
            match self.apply_or_skip(&stored)? {
                Outcome::Accepted => {}
                // The record doesn't continue this replica's history.
                Outcome::Rejected => return Err(Error::Log),
                Outcome::MustTruncateAt(end) => return Ok(Some(Next::TruncateAt(end))),
            }
        }
        Ok(None)
    }

    /// Applies the log's next record, or skips an invalid one, such as a late record of a former leader.
    ///
    /// Returns `Accepted` after a skip too. `Rejected` means that the replica can't follow the log, and must
    /// catch up from the leader.
    fn apply_or_skip(&mut self, stored: &Stored) -> Result<Outcome, Error> {
        let record = stored.decode()?;
        self.has_unstored_changes = true;
        let is_valid = self.copy.checkpoint.is_valid_record(&record, &stored.stamp);
        if !is_valid {
            let is_from_later_epoch =
                stored.stamp.epoch.is_some_and(|epoch| epoch > self.copy.checkpoint.epoch());
            if is_from_later_epoch {
                // This replica has missed the start of the record's epoch, so it can't judge the record.
                return Ok(Outcome::Rejected);
            }
            self.copy.checkpoint.skip();
            return Ok(Outcome::Accepted);
        }
        let outcome = self.copy.apply(&record, &stored.stamp)?;
        if outcome == Outcome::Accepted {
            // If `is_awaited`, a client may be waiting for this record to be replicated. An ack confirms the
            // record to the leader, and an election must then take the record into account. Elections compare
            // checkpoints, so store the checkpoint before the ack.
            self.must_store_before_ack |= self.copy.is_quorum && record.is_awaited();
            // A record may name a new leader or a handover, which changes this node's part in elections.
            self.takeover.note_record(&record, self.copy.checkpoint, self.node.own_name());
            self.note_returning_leader(&record);
        }
        Ok(outcome)
    }

    /// Takes one step of catching up with the leader. Returns `Some` if the stream must be truncated or reset
    /// before the catch-up can continue.
    async fn catch_up(&mut self) -> Result<Option<Next>, Error> {
        self.has_unstored_changes = true;
        match self.copy.take_catch_up_step(&self.node.rpc, self.node.own_name()).await {
            Ok(Step::Unfinished) => {
                // The first step of a catch-up gets the leader's term, which lists the current voters.
                self.knows_current_voters = true;
                self.problem = None;
            }
            Ok(Step::Joined) => {
                self.is_detached = false;
                self.must_check_log = true;
                self.problem = None;
                self.must_store_before_ack = true;
                self.has_just_caught_up = true;
                // A handover to this node from before the catch-up is outdated.
                self.takeover.end_designation();
            }
            Ok(Step::ReopenAfter(next)) => return Ok(Some(next)),
            Ok(Step::Diverged(term, divergence)) => {
                // This replica and the leader have acknowledged different events. Don't try again while this
                // term lasts.
                self.note_divergence(Some(&divergence));
                self.diverged = Some(Diverged { term, from: divergence.from });
                self.may_catch_up = false;
            }
            // Here `Gap` means that the catch-up can't continue now, for example because the leader hasn't
            // responded. It is retried after a later heartbeat.
            Err(Error::Gap { .. }) => {
                self.may_catch_up = false;
                self.catch_up_failed_at = Some(Instant::now());
                return Ok(None);
            }
            Err(error) => return Err(error),
        }
        // The leader has responded.
        self.takeover.restart_timeout();
        Ok(None)
    }
}
