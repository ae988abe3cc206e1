//! How the records of the log, and the terms of its leaders, change a [`NatsCheckpoint`].
//!
//! The *log* is the stream's copy in JetStream. A *record* is one of its messages, and a *stamp* has a
//! record's headers. A *term* is one node's time as the leader, and has one or more *epochs*, each of which
//! begins with a `Record::Leader`. *Ballots* order the terms. A replica's *rank* is the ballot by which
//! elections compare it with other replicas. The field `log` is the number of the last record that was read.

use disruptor_engine::Sequence;

use super::record::{Extension, Record};
use super::stamp::{Mark, Stamp};
use crate::replication::checkpoint::NatsCheckpoint;
use crate::replication::checkpoint::roster::Roster;
use crate::replication::checkpoint::term::{Ballot, Divergence, Leader, MIN_QUORUM_VOTERS, Term};

/// A saved state of at least this size is assumed to be unchanged as long as its sequence is the same.
/// Smaller states are always resent, because notes often change without a new sequence.
const LARGE_STATE_BYTES: usize = 256 << 10;

impl NatsCheckpoint {
    /// Returns the last record that has been applied.
    pub(super) fn mark(&self) -> Mark {
        Mark { number: self.log, checksum: self.checksum }
    }

    /// Returns the id of the last term, or 0.
    pub(super) fn term_id(&self) -> u64 {
        self.term.as_ref().map_or(0, |term| term.id)
    }

    /// Records that a majority has accepted the last term, and that this replica has every event that the
    /// term's leader had when elected. Elections then rank the replica by that term.
    pub(super) fn set_ranked(&mut self) {
        self.rank = self.ballot();
    }

    /// Gives this replica the lowest rank in elections until it has caught up again. Call this when it has
    /// lost events.
    pub(super) fn forget_rank(&mut self) {
        self.rank = Ballot::default();
        self.ranked_log = 0;
    }

    /// Whether the stream once had at least three voters, as a quorum requires, and now has fewer.
    pub(super) fn has_shrunk(&self) -> bool {
        self.had_quorum && self.term.as_ref().is_some_and(|term| term.voters.len() < MIN_QUORUM_VOTERS)
    }

    /// Records that two replicas have acknowledged different events, unless an operator has resolved that, or
    /// a divergence is recorded already. Returns whether the checkpoint has changed, and so must be stored.
    pub(super) fn remember(&mut self, divergence: Option<&Divergence>) -> bool {
        let Some(divergence) = divergence else { return false };
        if self.divergence.is_some() || divergence.is_resolved_by(self.ballot()) {
            return false;
        }
        self.divergence = Some(divergence.clone());
        true
    }

    /// Returns the voters of the last term. A leader that runs an earlier release sends no term, and then
    /// counts as the only voter.
    pub(super) fn voters(&self) -> Roster {
        let leader = || Roster::named(self.leader.iter().map(|leader| leader.node.clone()).collect());
        self.term.as_ref().map_or_else(leader, |term| term.voters.clone())
    }

    /// Whether the log's next record is valid. An invalid record stays in the log, but every replica skips
    /// it.
    pub(super) fn counts(&self, record: &Record, stamp: &Stamp) -> bool {
        // A leader's record begins a new epoch.
        if matches!(record, Record::Leader(_)) {
            return true;
        }
        // A record that names no epoch is valid, because nothing shows that it is from an earlier one.
        let Some(epoch) = stamp.epoch else { return true };
        // A record from an earlier epoch that arrived late is invalid.
        if epoch != self.epoch() {
            return false;
        }
        // `is_interrupted` is set after such a late record. The records after it are invalid too, until a new
        // epoch begins, because the late record may have taken the place of a record that they depend on.
        !self.is_interrupted
    }

    /// Whether the valid record with this stamp directly follows the records that this replica has read,
    /// judging by their checksums. Returns true if a checksum is missing, as with earlier releases.
    pub(super) fn is_continued_by(&self, stamp: &Stamp) -> bool {
        stamp.link.zip(self.checksum).is_none_or(|(link, checksum)| link.previous == checksum)
    }

    /// Accepts a new leader and its term, and forgets a divergence that this term resolves.
    pub(super) fn accept(&mut self, leader: Option<Leader>, term: Option<Term>) {
        self.keep_results_of_term();
        self.leader = leader;
        self.term = term;
        let ballot = self.ballot();
        if self.divergence.as_ref().is_some_and(|it| it.is_resolved_by(ballot)) {
            self.divergence = None;
        }
    }

    /// Stores what must outlast the current term: the replica's rank, the number of its last record that
    /// counts in elections, and whether there were enough voters for a quorum. Call this before a new term
    /// replaces the current one, from which these values are computed.
    fn keep_results_of_term(&mut self) {
        // Elections rank the replica by these two values until it has caught up with the new term.
        self.ranked_log = self.record();
        self.rank = self.rank();
        self.had_quorum |= self.voters().len() >= MIN_QUORUM_VOTERS;
    }

    /// Advances past the next record, which is valid.
    pub(super) fn advance_past(&mut self, record: &Record, stamp: &Stamp) {
        match record {
            Record::Leader(leader) => {
                self.next = leader.next;
                self.is_interrupted = false;
                self.accept(Some(leader.clone()), stamp.term());
            }
            Record::Events { first, lengths, .. } => {
                self.next = self.next.max(first + lengths.len() as Sequence)
            }
            Record::Progress(consumers) => {
                self.positions.extend(consumers.iter().map(|it| (it.consumer.clone(), it.position)));
            }
            Record::Extension(Extension::Removed(consumer)) => {
                self.positions.remove(consumer);
                self.large_states.remove(consumer);
            }
            Record::State(part) if part.is_last() => {
                self.set_state(&part.consumer, part.next, part.total);
            }
            Record::Extension(Extension::DeadLetter(part)) => {
                // `dead_letters` counts this replica's letters that are known to be in the log. Only the
                // leader advances it here, because `part.next` is the letter's number on the leader. A
                // standby may number its letters differently, and counts them in `add_dead_letter` instead. A
                // letter may take several records, and counts only with its last one.
                if self.is_leader() && part.is_last() {
                    self.dead_letters = self.dead_letters.max(part.next + 1);
                }
            }
            Record::Handover { .. } | Record::State(_) | Record::Extension(Extension::Events(_)) => {}
        }
        self.log += 1;
        self.checksum = stamp.checksum();
    }

    /// Records that the log has this state of a consumer, so that a new leader needn't resend it if it is
    /// large.
    fn set_state(&mut self, consumer: &str, next: Sequence, bytes: usize) {
        if bytes >= LARGE_STATE_BYTES {
            self.large_states.insert(consumer.to_owned(), next);
        } else {
            self.large_states.remove(consumer);
        }
    }

    /// Advances past the next record, which is invalid. All later records are then invalid too, until a new
    /// epoch begins.
    pub(super) fn skip(&mut self) {
        self.log += 1;
        self.is_interrupted = true;
    }

    /// Returns the checkpoint for an empty replica that replaces this replica and starts at `first`. The term
    /// is kept, so that the new replica won't follow a leader from an earlier term.
    pub(super) fn emptied(self, first: Sequence) -> Self {
        let Self { instance, id, leader, term, had_quorum, divergence, .. } = self;
        // The log alone can't fill the new replica, so it needs a snapshot from the leader.
        let empty = Self { next: first, needs_snapshot: true, ..Self::default() };
        Self { instance, id, leader, term, had_quorum, divergence, ..empty }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn after_a_late_record_nothing_counts_until_the_next_epoch() {
        let leader = |epoch, next| {
            Record::Leader(Leader { epoch, node: "a".into(), instance: 1, url: String::new(), next })
        };
        let event = |first| Record::Events { first, lengths: vec![0], bytes: Default::default() };
        // A checkpoint file from an earlier version, which has no `is_interrupted` field.
        let stored = r#"{"instance": 1, "log_id": 1, "log": 0, "next": 0, "leader": null}"#;
        let mut checkpoint: NatsCheckpoint = serde_json::from_str(stored).expect("it opens");
        let log = [
            (leader(2, 0), 2),
            (event(0), 2),
            (event(1), 1),
            (event(2), 2),
            (leader(3, 1), 3),
            (event(1), 3),
        ];
        let ends = log.map(|(record, epoch)| {
            let stamp = Stamp::new(&[], epoch, checkpoint.checksum, None);
            if checkpoint.counts(&record, &stamp) {
                checkpoint.advance_past(&record, &stamp)
            } else {
                checkpoint.skip()
            }
            checkpoint.next
        });
        assert_eq!((ends, checkpoint.log), ([0, 1, 1, 1, 1, 2], 6));
    }
}
