//! How the records of the log, and the terms of its leaders, change a [`NatsCheckpoint`].
//!
//! The *log* is the stream's copy in JetStream. A *record* is one of its messages, and a *stamp* has a
//! record's headers. A *term* is one node's time as the leader, and has one or more *epochs*, each of which
//! begins with a `Record::Leader`. *Ballots* order the terms. A replica's *rank* is the ballot by which
//! elections compare it with other replicas.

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
        Mark { number: self.last_record, checksum: self.checksum }
    }

    /// Returns the id of the last term, or 0.
    pub(super) fn term_id(&self) -> u64 {
        self.term.as_ref().map_or(0, |term| term.id)
    }

    /// Makes elections rank this replica by the ballot of the last term that it has accepted. Call this once
    /// a majority has accepted that term, and this replica has every event that the leader had when elected.
    pub(super) fn rank_by_last_term(&mut self) {
        self.rank = self.accepted_ballot();
    }

    /// Gives this replica the lowest rank in elections until it has caught up again. Call this when it has
    /// lost events. Elections compare both a ballot and a record number, so this resets both.
    pub(super) fn drop_to_lowest_rank(&mut self) {
        self.rank = Ballot::default();
        self.last_record_of_earlier_term = 0;
    }

    /// Whether the stream once had at least three voters, as a quorum requires, and now has fewer.
    pub(super) fn has_shrunk_below_quorum(&self) -> bool {
        self.had_quorum && self.term.as_ref().is_some_and(|term| term.voters.len() < MIN_QUORUM_VOTERS)
    }

    /// Records a divergence: two replicas have acknowledged different events. Returns true if the checkpoint
    /// has changed, and the caller must then store it.
    pub(super) fn remember_divergence(&mut self, divergence: Option<&Divergence>) -> bool {
        let Some(divergence) = divergence else { return false };
        // Keep a divergence that is recorded already, and ignore one that an operator has resolved.
        if self.divergence.is_some() || divergence.is_resolved_by(self.accepted_ballot()) {
            return false;
        }
        self.divergence = Some(divergence.clone());
        true
    }

    /// Returns the voters of the last term. A leader that runs an earlier release sends no term, and then
    /// counts as the only voter.
    pub(super) fn voters(&self) -> Roster {
        match (&self.term, &self.leader) {
            (Some(term), _) => term.voters.clone(),
            (None, Some(leader)) => Roster::named(vec![leader.node.clone()]),
            (None, None) => Roster::named(Vec::new()),
        }
    }

    /// Whether the log's next record is valid. An invalid record stays in the log, but every replica skips
    /// it.
    pub(super) fn is_valid_record(&self, record: &Record, stamp: &Stamp) -> bool {
        // `Record::Leader` begins a new epoch, so the checks against the current epoch don't apply.
        if matches!(record, Record::Leader(_)) {
            return true;
        }
        // A record that names no epoch is valid, because nothing shows that it is from an earlier one.
        let Some(epoch) = stamp.epoch else { return true };
        // A record that was sent in an earlier epoch may reach the log after the current epoch has begun.
        let is_late = epoch != self.epoch();
        if is_late {
            return false;
        }
        // `is_interrupted` means that a late record has arrived during this epoch. It may have taken the
        // place of a record that the following records depend on. So the rest of the epoch is invalid too.
        !self.is_interrupted
    }

    /// Whether the record with the headers `stamp` directly follows the last valid record that this replica
    /// has read. The record must itself be valid.
    pub(super) fn is_continued_by(&self, stamp: &Stamp) -> bool {
        match (stamp.link, self.checksum) {
            // `link.previous` is the checksum of the record's predecessor.
            (Some(link), Some(last_checksum)) => link.previous == last_checksum,
            // Earlier releases write no checksums, so there is nothing to compare.
            _ => true,
        }
    }

    /// Accepts a new leader and its term, and forgets a divergence that this term resolves.
    pub(super) fn accept(&mut self, leader: Option<Leader>, term: Option<Term>) {
        self.keep_results_of_term();
        self.leader = leader;
        self.term = term;
        let ballot = self.accepted_ballot();
        if self.divergence.as_ref().is_some_and(|it| it.is_resolved_by(ballot)) {
            self.divergence = None;
        }
    }

    /// Copies into fields the values that depend on `self.term`, and are still needed after a new term has
    /// replaced it. Call this before `self.term` changes.
    fn keep_results_of_term(&mut self) {
        // Until the replica has caught up with the new term, elections use its present record and rank.
        self.last_record_of_earlier_term = self.ranked_record();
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
                let events_end = first + lengths.len() as Sequence;
                self.next = self.next.max(events_end);
            }
            Record::Progress(consumers) => {
                self.positions.extend(consumers.iter().map(|it| (it.consumer.clone(), it.position)));
            }
            Record::Extension(Extension::Removed(consumer)) => {
                self.positions.remove(consumer);
                self.large_states.remove(consumer);
            }
            Record::State(part) if part.is_last() => {
                self.note_saved_state(&part.consumer, part.next, part.total);
            }
            Record::Extension(Extension::DeadLetter(part)) => {
                // `part.next` is the number that the leader has given to the dead letter. A standby may
                // number its letters differently, so it updates `dead_letters_in_log` in `add_dead_letter`.
                if self.is_leader() && part.is_last() {
                    let letter_number = part.next;
                    self.dead_letters_in_log = self.dead_letters_in_log.max(letter_number + 1);
                }
            }
            Record::Handover { .. }
            | Record::State(_)
            | Record::Extension(Extension::Events(_) | Extension::Names(_)) => {}
        }
        self.last_record += 1;
        self.checksum = stamp.checksum();
    }

    /// Records in `large_states` whether the consumer's state that has just reached the log is large. `next`
    /// is the sequence at which the state was saved, and `bytes` is its size.
    ///
    /// A new leader doesn't resend large states, because that would slow its first commits.
    fn note_saved_state(&mut self, consumer: &str, next: Sequence, bytes: usize) {
        if bytes >= LARGE_STATE_BYTES {
            self.large_states.insert(consumer.to_owned(), next);
        } else {
            self.large_states.remove(consumer);
        }
    }

    /// Advances past the next record, which is invalid. All later records are then invalid too, until a new
    /// epoch begins.
    pub(super) fn skip(&mut self) {
        self.last_record += 1;
        self.is_interrupted = true;
    }

    /// Returns the checkpoint to use when this replica is replaced by an empty one that starts at `first`.
    /// `term` is kept, so that the new replica won't follow a leader from an earlier term.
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
            if checkpoint.is_valid_record(&record, &stamp) {
                checkpoint.advance_past(&record, &stamp)
            } else {
                checkpoint.skip()
            }
            checkpoint.next
        });
        assert_eq!((ends, checkpoint.last_record), ([0, 1, 1, 1, 1, 2], 6));
    }
}
