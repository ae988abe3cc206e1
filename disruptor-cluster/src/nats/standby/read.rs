//! How a standby gets its records: from the log, from those that it has overheard, or from the leader.
//!
//! The *log* is a stream in JetStream, whose numbered *records* the leader writes. The leader *announces* its
//! last record in heartbeats. A standby that has caught up also *overhears* the records as the leader sends
//! them, and caches them in `recent`. An *epoch* is a run of records from one leader. A leader starts a new
//! one when it is elected, resends records, or changes the voters.
//!
//! `self.copy` writes to the local stream. Its *checkpoint* says how far it is: `log` is the number of its
//! last record, and `next` the sequence after its last event. A replica is *detached* if the log doesn't
//! continue its records. It must then *join*, which is to catch up directly from the leader.

use futures_util::{Stream, StreamExt, stream};
use tokio::time::Instant;

use super::{Diverged, Standby};
use crate::Error;
use crate::nats::copy::Taken;
use crate::nats::join::Step;
use crate::nats::log::{Entry, LogEnd, Stored, leaderless};
use crate::nats::node::Next;
use crate::nats::recent::Recent;
use crate::nats::stamp::Mark;

/// How many records a standby requests at once. Fetching one record at a time couldn't keep up with the
/// leader.
pub(super) const READ_AHEAD: usize = 8;

/// How many records a standby applies before it checks for commands and heartbeats again.
const RECORDS_PER_ROUND: u64 = 64;

impl<'a> Standby<'a> {
    /// Applies the next records, or takes the next step of catching up with the leader. Returns `Some` if the
    /// stream must be truncated or reset first, or if the log shows that this node has won its election.
    /// [`Error::Log`] means that the log doesn't continue this replica's history.
    pub(super) async fn read_next(&mut self) -> Result<Option<Next>, Error> {
        if self.must_check_log {
            self.check_log().await?;
        }
        if self.is_detached {
            // `joins` is false while the catch-up must wait, as after a failed attempt.
            return if self.joins { self.join().await } else { Ok(None) };
        }
        if let Some(next) = self.read_records().await? {
            return Ok(Some(next));
        }
        // One round reads only a limited number of records. The caller calls again for the rest.
        if self.is_behind() {
            return Ok(None);
        }
        // The replica has read every announced record, so it must now agree with the log.
        if self.has_other_last_record() || self.log_lacks_acknowledged_events() {
            return Err(Error::Log);
        }
        // The replica has caught up, so it can overhear new records. That is done only with `quorum`.
        if self.recent.is_none() && self.copy.is_quorum {
            self.recent = Some(Recent::listen(self.log, self.copy.stream.memory()).await?);
        }
        Ok(self.takeover.has_won.then_some(Next::Lead))
    }

    /// Whether this replica's last record has the number of the last announced record, but another checksum.
    fn has_other_last_record(&self) -> bool {
        let checkpoint = &self.copy.checkpoint;
        let (Some(announced), Some(own)) = (self.announced.checksum, checkpoint.checksum) else {
            return false;
        };
        self.announced.number == checkpoint.log && announced != own
    }

    /// Whether the log ends before the acknowledged events, and so has lost records. The replica must have
    /// read every announced record.
    fn log_lacks_acknowledged_events(&self) -> bool {
        let checkpoint = &self.copy.checkpoint;
        // The log accounts for the events that its leader had when elected, and for those in its records.
        let leader_end_at_election = checkpoint.term.as_ref().map_or(0, |term| term.basis.end);
        let known_end = leader_end_at_election.max(checkpoint.next);
        let acknowledged_end = self.copy.promised();
        known_end < acknowledged_end
    }

    /// Looks up the log's last record, so that `read_records` reads up to there. [`Error::Log`] means that
    /// the replica must catch up from the leader.
    async fn check_log(&mut self) -> Result<(), Error> {
        let end = self.find_log_end().await?;
        // Treat the log's last record as announced. Only a heartbeat supplies the checksum.
        self.announced = Mark { number: end.last, checksum: None };
        self.must_check_log = false;
        // A detached replica already waits to catch up from the leader, so it needs no second error.
        if !end.is_intact && !self.is_detached {
            return Err(Error::Log);
        }
        // JetStream has responded, so clear the reported problem. But if this node's last attempt to take
        // over was blocked, as by too few replicas, the problem says why, and must stay.
        if !self.takeover.is_blocked {
            self.problem = None;
        }
        Ok(())
    }

    /// Asks JetStream where the log ends. If JetStream doesn't know, but the leader's heartbeats arrive, the
    /// log is taken to end with this replica's last record.
    async fn find_log_end(&mut self) -> Result<LogEnd, Error> {
        // `has_just_joined` applies only to the first check after a catch-up, so clear it before any return.
        let has_just_joined = std::mem::take(&mut self.has_just_joined);
        let hears_leader = self.beat.is_some_and(|heard| heard.at.elapsed() <= self.node.lease());
        if let Some(end) = self.log.check(self.copy.checkpoint).await? {
            return Ok(end);
        }
        if !hears_leader {
            return Err(leaderless());
        }
        // The NATS server that responded may be stalled, while the others accept the leader's records. So it
        // is unknown whether the log still has the records that this replica has read. Assume that it does
        // only if this replica has just caught up from the leader.
        Ok(LogEnd { last: self.copy.checkpoint.log, is_intact: has_just_joined })
    }

    /// Takes this replica's next `count` records from the cache of recent records. They end with the last
    /// announced record. Returns `None` if `count` is 0, or if the cache can't supply them all.
    fn take_overheard(&self, count: u64) -> Option<Vec<Stored>> {
        if count == 0 {
            return None;
        }
        self.recent.as_ref()?.take(self.copy.checkpoint.checksum?, self.announced.checksum?, count)
    }

    /// Returns the next records that the leader has announced. They come from the cache of recent records if
    /// it has them all, and otherwise from JetStream.
    fn next_entries(&mut self) -> impl Stream<Item = Result<Entry, Error>> + Unpin + use<'a> {
        let log = self.log;
        let last = self.copy.checkpoint.log;
        let count = self.announced.number.saturating_sub(last);
        if let Some(records) = self.take_overheard(count) {
            stream::iter(records).map(|stored| Ok(Entry::Record(stored))).left_stream()
        } else {
            // Stop listening for new records while far behind. On a slow link, they would delay the older
            // records that this replica needs.
            if count > RECORDS_PER_ROUND {
                self.recent = None;
            }
            let numbers = stream::iter(last + 1..=last + count.min(RECORDS_PER_ROUND));
            numbers.map(move |number| log.get(number)).buffered(self.read_ahead).right_stream()
        }
    }

    /// Applies the next records that the leader has announced. Returns `Some` if a record requires the stream
    /// to be truncated first.
    async fn read_records(&mut self) -> Result<Option<Next>, Error> {
        let mut entries = self.next_entries();
        // `read_ahead` is the number of records that are requested concurrently. It restarts at 1 after an
        // error, because the link may be slow, and grows by one with each round.
        self.read_ahead = (self.read_ahead + 1).min(READ_AHEAD);
        while let Some(entry) = entries.next().await {
            let stored = match entry {
                Ok(Entry::Record(stored)) => stored,
                // Retention has removed the record, or NATS has lost it, so only the leader can help.
                Ok(Entry::Removed) => return Err(Error::Log),
                // A heartbeat announced this record, but the log doesn't have it. The log may have been
                // rolled back since, so check it.
                Ok(Entry::Next) | Err(Error::Log) => {
                    self.must_check_log = true;
                    return Ok(None);
                }
                Err(error) => return Err(error),
            };
            match self.take(&stored)? {
                Taken::Yes => {}
                Taken::Foreign => return Err(Error::Log),
                Taken::After(next) => return Ok(Some(next)),
            }
        }
        Ok(None)
    }

    /// Applies the log's next record, or skips it if it is invalid, such as a late record of a former leader.
    /// `Taken::Yes` means that the replica has moved past the record, whether applied or skipped.
    /// `Taken::Foreign` means that the replica must catch up from the leader instead.
    fn take(&mut self, stored: &Stored) -> Result<Taken, Error> {
        let record = stored.decode()?;
        // The checkpoint is about to change, so it must be stored again.
        self.is_unsaved = true;
        // A record from another epoch is invalid, unless it begins a new epoch. The records after an invalid
        // one are invalid too, until the next epoch begins.
        let is_valid = self.copy.checkpoint.counts(&record, &stored.stamp);
        if !is_valid {
            let is_from_later_epoch =
                stored.stamp.epoch.is_some_and(|epoch| epoch > self.copy.checkpoint.epoch());
            if is_from_later_epoch {
                // This replica has missed the start of that epoch, so it can't tell whether to skip.
                return Ok(Taken::Foreign);
            }
            self.copy.checkpoint.skip();
            return Ok(Taken::Yes);
        }
        let taken = self.copy.take(&record, &stored.stamp)?;
        if taken == Taken::Yes {
            // A client may be waiting until this record is replicated, as after a change to a consumer group.
            // Store the checkpoint before confirming such a record to the leader. An election compares
            // checkpoints, so they must cover what was confirmed.
            self.must_store |= self.copy.is_quorum && record.is_awaited();
            // A record may name a new leader or a handover, which changes this node's part in elections.
            self.takeover.note(&record, self.copy.checkpoint, self.node.own_name());
        }
        Ok(taken)
    }

    /// Takes one step of catching up with the leader. Returns `Some` if the stream must be truncated or reset
    /// before the catch-up can continue.
    async fn join(&mut self) -> Result<Option<Next>, Error> {
        self.is_unsaved = true;
        // The steps fetch the leader's snapshot, then the events up to it, and finally apply the snapshot.
        match self.copy.join(&self.node.rpc, self.node.own_name()).await {
            Ok(Step::More) => {
                // The first such step has accepted the leader's term, and with it the current voters.
                self.knows_voters = true;
                self.problem = None;
            }
            Ok(Step::Joined) => {
                // The replica follows the log again. It must look up the log's end, and store its checkpoint
                // before the next ack.
                self.is_detached = false;
                self.must_check_log = true;
                self.problem = None;
                self.must_store = true;
                self.has_just_joined = true;
                // A handover to this node from before the snapshot is outdated, so forget it.
                self.takeover.note_snapshot();
            }
            Ok(Step::After(next)) => return Ok(Some(next)),
            Ok(Step::Diverged(term, divergence)) => {
                // This replica and the leader have acknowledged different events. Record that in the
                // checkpoint, and don't try again while this term lasts.
                self.must_store |= self.copy.checkpoint.remember(Some(&divergence));
                self.diverged = Some(Diverged { term, from: divergence.from });
                self.joins = false;
            }
            // Here `Gap` means that the step got no usable response, or found that the events differ. The
            // catch-up is retried after a later heartbeat.
            Err(Error::Gap { .. }) => {
                self.joins = false;
                self.join_failed = Some(Instant::now());
                return Ok(None);
            }
            Err(error) => return Err(error),
        }
        // The leader has responded, so the election timeout restarts.
        self.takeover.wait_for_leader();
        Ok(None)
    }
}
