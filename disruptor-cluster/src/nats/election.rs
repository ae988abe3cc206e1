//! Before a node claims leadership in the log, it polls the other replicas for their histories.
//!
//! The *log* is the pipeline's log in JetStream, and its *records* hold events, notes and changes of leader.
//! A candidate *stands* by appending a record that names it the leader of a new term. A replica's *history*
//! is the last term that it has caught up with, and the end of its events. The replica is *attached* if the
//! log continues that history. A candidate that isn't attached must rebuild the log from its own replica.
//!
//! An operator *resolves* a stream (`cluster resolve`) by choosing the replica whose events count. That
//! raises the *generation*, which outranks all earlier terms.

use std::cmp::Ordering;
use std::time::Duration;

use disruptor_engine::Sequence;
use futures_util::StreamExt;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use super::rpc::{self, Rpc};
use super::stamp::Stamp;
use crate::replication::checkpoint::roster::Roster;
use crate::replication::checkpoint::term::{Ballot, Divergence, History, MIN_QUORUM_VOTERS, majority};

/// A replica's response to a poll.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Standing {
    pub(super) node: String,
    /// The last term that it has accepted.
    pub(super) ballot: Ballot,
    pub(super) epoch: u64,
    pub(super) history: History,
    /// Whether it could take over.
    pub(super) can_lead: bool,
    /// Whether the log continues this replica's history.
    pub(super) is_attached: bool,
    /// The random id of the replica's directory, which survives a renaming of the node.
    ///
    /// This and the following fields are encoded as a second value, which earlier versions don't send.
    #[serde(skip)]
    pub(super) instance: Option<u64>,
    /// The number of its last log record that counts in elections, `NatsCheckpoint::ranked_record`.
    #[serde(skip)]
    pub(super) ranked_record: Option<u64>,
    #[serde(skip)]
    pub(super) divergence: Option<Divergence>,
}

impl Standing {
    /// Encodes the standing, followed by the fields that serde skips. Earlier versions read only the
    /// standing.
    fn encode(&self) -> Vec<u8> {
        rpc::encode(&(self, self.instance, self.ranked_record, &self.divergence))
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let (standing, newer_fields) = rpc::decode_both(bytes)?;
        // An earlier version doesn't send these fields.
        let (instance, ranked_record, divergence) = newer_fields.unwrap_or_default();
        Some(Self { instance, ranked_record, divergence, ..standing })
    }

    pub(super) fn end(&self) -> Sequence {
        self.history.end
    }

    /// Whether the replica has no events, and has never had a leader.
    fn is_blank(&self) -> bool {
        self.epoch == 0 && self.history == History::default()
    }
}

/// A node that wants to lead.
#[derive(Debug)]
pub(super) struct Candidate {
    pub(super) own: Standing,
    pub(super) voters: Roster,
    /// Whether this replica is still catching up from a snapshot, and so has events without the notes that
    /// were written between those events.
    pub(super) needs_snapshot: bool,
    /// A node whose process has exited. The poll doesn't wait for that node's response.
    pub(super) exited: Option<String>,
    pub(super) is_quorum: bool,
    /// Whether this node still lets a replica with more events take over first. It stops doing so after a
    /// while, because that replica may never succeed.
    pub(super) defers_to_better_rival: bool,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    Stand,
    /// Another replica has more events, and will stand for election.
    Defer,
    /// Without these nodes, an acknowledged event might be lost.
    Missing(Vec<String>),
}

impl Candidate {
    /// Whether the stream has `quorum` consistency and at least three voters. Only then is every acknowledged
    /// event on the disks of a majority.
    pub(super) fn commits_by_majority(&self) -> bool {
        self.is_quorum && self.voters.len() >= MIN_QUORUM_VOTERS
    }

    /// Collects responses from the other replicas until the result of the poll is certain or `timeout` has
    /// passed.
    pub(super) async fn poll(&self, rpc: &Rpc, timeout: Duration) -> Vec<Standing> {
        let mut responses = Vec::new();
        // Replicas that haven't responded by the timeout count as absent.
        let _ = tokio::time::timeout(timeout, self.collect_responses(rpc, &mut responses)).await;
        responses
    }

    /// Sends a poll, and adds the other replicas' responses until the result is certain or no more can come.
    async fn collect_responses(&self, rpc: &Rpc, responses: &mut Vec<Standing>) {
        let Some(mut inbox) = rpc.poll().await else { return };
        while !self.is_decided(responses) {
            let Some(message) = inbox.next().await else { return };
            // NATS itself responds, with a status, if nobody listens.
            if message.status.is_some() {
                return;
            }
            if let Some(standing) = Standing::decode(&message.payload)
                && standing.node != self.own.node
            {
                responses.push(standing);
            }
        }
    }

    /// Whether the poll can end early, without waiting for more responses.
    fn is_decided(&self, responses: &[Standing]) -> bool {
        // `self.voters` may be outdated if the log doesn't continue the candidate's history, or if the
        // candidate is blank (no events, and no leader so far). The real voters may then be other nodes, so
        // keep waiting.
        let log_continues_own_history = self.own.is_attached;
        if !log_continues_own_history || self.own.is_blank() {
            return false;
        }
        let has_responded_or_exited = |node: &String| {
            *node == self.own.node
                || self.exited.as_ref() == Some(node)
                || responses.iter().any(|it| it.node == *node)
        };
        if self.voters.names.iter().all(has_responded_or_exited) {
            return true;
        }
        // Only some voters have responded. That is enough if a majority already supports the candidate.
        self.commits_by_majority() && self.judge(responses) == Verdict::Stand
    }

    /// Decides from the responses to a poll whether the candidate may stand for election.
    pub(super) fn judge(&self, responses: &[Standing]) -> Verdict {
        if responses.iter().any(|other| self.is_ruled_out_by(other)) {
            return Verdict::Defer;
        }
        let has_better_rival = responses.iter().any(|other| self.is_better_rival(other));
        if has_better_rival && self.defers_to_better_rival {
            return Verdict::Defer;
        }
        let non_supporters = self.non_supporters(responses);
        if self.count_votes(responses, &non_supporters) >= self.needed_votes(responses) {
            return Verdict::Stand;
        }
        if has_better_rival { Verdict::Defer } else { Verdict::Missing(non_supporters) }
    }

    /// Whether the other replica's response forbids the candidate to stand, whatever votes it has.
    fn is_ruled_out_by(&self, other: &Standing) -> bool {
        // The generation grows whenever an operator runs `cluster resolve` to choose the replica whose events
        // count.
        let has_missed_resolve = other.ballot.generation > self.own.ballot.generation;
        // A blank candidate has no events. As the leader, it would number new events from 0, although the
        // other replica already has events.
        let would_begin_second_history = self.own.is_blank() && other.end() > 0;
        has_missed_resolve || would_begin_second_history
    }

    /// Whether the other replica could take over, and would be a better leader than the candidate.
    fn is_better_rival(&self, other: &Standing) -> bool {
        if !other.can_lead {
            return false;
        }
        match self.compare(other) {
            Ordering::Greater => true,
            // A replica is attached if the log continues its history. Prefer such a replica, because it
            // needn't rebuild the log.
            Ordering::Equal => other.is_attached && !self.own.is_attached,
            Ordering::Less => false,
        }
    }

    /// Returns how many votes the candidate needs. With its vote, a voter confirms that the candidate has
    /// everything that the voter has acknowledged.
    fn needed_votes(&self, responses: &[Standing]) -> usize {
        if self.commits_by_majority() {
            return majority(self.voters.len());
        }
        // Without `commits_by_majority`, an acknowledged event may be on only a minority of the voters.
        let log_continues_own_history = self.own.is_attached;
        if !log_continues_own_history {
            // The log can't show which events the candidate lacks, so it needs the vote of every voter.
            return self.voters.len();
        }
        let becomes_third_voter = self.is_quorum && self.next_voters(responses).len() >= MIN_QUORUM_VOTERS;
        if becomes_third_voter {
            // The candidate joins two current voters, so the majority will be two of three. `count_votes`
            // doesn't count the candidate yet, so one vote completes that majority.
            return 1;
        }
        // No vote is needed. A candidate wins by appending a record to the log, and that append succeeds only
        // if the candidate has read all of the log's records.
        0
    }

    /// Counts the votes for the candidate.
    fn count_votes(&self, responses: &[Standing], non_supporters: &[String]) -> usize {
        let supporters = self.voters.names.iter().filter(|voter| !non_supporters.contains(voter));
        // A voter may respond under a new node name. That may be a harmless renaming, but the response may
        // also come from a stale clone of the voter's disk, while the real voter is down. So a renamed voter
        // counts only if the log continues the candidate's history, or if all voters support the candidate.
        let log_continues_own_history = self.own.is_attached;
        let counts_renamed_replicas = log_continues_own_history || non_supporters.is_empty();
        if counts_renamed_replicas {
            return supporters.count();
        }
        let has_same_name = |voter: &str| self.current_name(voter, responses) == Some(voter);
        supporters.filter(|voter| has_same_name(voter.as_str())).count()
    }

    /// Returns `Greater` if the other replica is ahead of the candidate.
    fn compare(&self, other: &Standing) -> Ordering {
        // `ranked_record` is the number of a replica's last log record. An earlier release doesn't report it.
        let by_last_record = match (other.ranked_record, self.own.ranked_record) {
            (Some(theirs), Some(own)) => theirs.cmp(&own),
            _ => Ordering::Equal,
        };
        // Histories compare by their terms, and then by the ends of their events.
        other.history.cmp(&self.own.history).then(by_last_record)
    }

    /// Finds the replica that holds the vote of the name `voter`, among the candidate and the `responses`.
    /// Returns `None` if that replica hasn't responded.
    fn holder<'a>(&'a self, voter: &str, responses: &'a [Standing]) -> Option<&'a Standing> {
        let mut replicas = responses.iter().chain([&self.own]);
        // A vote belongs to a replica's directory, whose id is `instance`. Usually that directory is still on
        // the node named `voter`.
        for replica in replicas.clone() {
            if replica.node == voter && self.voters.gives_vote_to(voter, replica.instance) {
                return Some(replica);
            }
        }
        // The node may have been renamed, so search by `instance` alone.
        replicas.find(|replica| self.voters.former_name(&replica.node, replica.instance) == Some(voter))
    }

    /// Returns the voters that haven't responded, or whose responses don't support the candidate.
    fn non_supporters(&self, responses: &[Standing]) -> Vec<String> {
        let supports = |voter: &str| self.holder(voter, responses).is_some_and(|it| self.is_supported_by(it));
        self.voters.names.iter().filter(|voter| !supports(voter.as_str())).cloned().collect()
    }

    /// Whether a voter's standing confirms that the candidate has everything that the voter has acknowledged.
    fn is_supported_by(&self, voter: &Standing) -> bool {
        let voter_is_ahead = self.compare(voter).is_gt();
        if voter_is_ahead {
            return false;
        }
        // `history.ballot` names the last term that a replica has caught up with, and every voter once had
        // such a term. So a voter with the default ballot has lost data, and no longer knows what it has
        // acknowledged.
        let voter_has_lost_data = voter.history.ballot == Ballot::default();
        if self.commits_by_majority() && voter_has_lost_data {
            return false;
        }
        // While `needs_snapshot` is set, the candidate has copied events without the notes (small saved
        // values) between them. So even a voter with fewer events may have a note that the candidate lacks.
        // Compare the numbers of their last log records instead.
        let is_same_term = voter.history.ballot == self.own.history.ballot;
        let voter_has_later_record = voter.ranked_record > self.own.ranked_record;
        let might_lack_notes = self.needs_snapshot && is_same_term && voter_has_later_record;
        !might_lack_notes
    }

    /// Whether the log's last record shows that the stream may have moved on without the candidate. If so,
    /// the candidate must not rebuild the log from its own replica.
    ///
    /// `last` has the record's headers. `is_unread` means that the candidate hasn't read the record.
    pub(super) fn may_have_missed_progress(
        &self,
        responses: &[Standing],
        last: &Stamp,
        is_unread: bool,
    ) -> bool {
        // The generation grows whenever an operator chooses which replica's events count (`cluster resolve`).
        match last.generation.cmp(&self.own.ballot.generation) {
            // An operator has since chosen another replica, so the candidate's list of voters is obsolete.
            Ordering::Greater => true,
            // The record is older than the operator's last choice, so it no longer counts.
            Ordering::Less => false,
            Ordering::Equal => {
                // The events below `commit.next` were already acknowledged when the record was sent.
                let lacks_acknowledged_events =
                    last.commit.is_some_and(|commit| commit.next > self.own.end());
                lacks_acknowledged_events || (is_unread && self.unread_may_be_acknowledged(responses, last))
            }
        }
    }

    /// Whether a leader may have acknowledged any of the log's records that the candidate hasn't read. `last`
    /// has the headers of the last unread record.
    fn unread_may_be_acknowledged(&self, responses: &[Standing], last: &Stamp) -> bool {
        // With fewer than three voters, a leader can acknowledge records without a majority.
        if self.voters.len() < MIN_QUORUM_VOTERS {
            return true;
        }
        // A leader acknowledges nothing until a majority has caught up with its term. Each record's headers
        // say whether that had happened.
        let had_majority = last.commit.is_some_and(|commit| commit.has_majority);
        if !had_majority {
            return false;
        }
        // A voter supports the candidate only if it isn't ahead of the candidate. So if all voters are
        // supporters, none has the unread records, and the records can't have been acknowledged. A mere
        // majority proves nothing: a supporter may have had the records, and lost them when it was restored
        // from a backup.
        let is_supported_by_all = self.non_supporters(responses).is_empty();
        !is_supported_by_all
    }

    /// Returns the voters that the candidate's term would have, under their current names.
    pub(super) fn next_voters(&self, responses: &[Standing]) -> Roster {
        if self.voters.len() < MIN_QUORUM_VOTERS {
            // With so few voters, no majority is required, so voters may be dropped. Keep those that have
            // responded and whose histories the log continues. Then add the candidate.
            return self.attached_voters(responses).with(&self.own.node, self.own.instance);
        }
        // The voters stay the same. Each one that has responded gets the name that its node has now.
        let next = self.voters.renamed(|voter| self.current_name(voter, responses));
        assert!(next.len() == self.voters.len(), "an election must not change the majority");
        next
    }

    /// Returns the voters that took part in the poll and are attached, which means that the log continues
    /// their histories. Each voter is listed under the name that its node has now.
    fn attached_voters(&self, responses: &[Standing]) -> Roster {
        let mut kept = self.voters.clone();
        for voter in &self.voters.names {
            let is_attached = self.holder(voter, responses).is_some_and(|it| it.is_attached);
            if !is_attached {
                kept = kept.without(voter);
            }
        }
        kept.renamed(|voter| self.current_name(voter, responses))
    }

    /// Returns the name of the node that has this voter's replica now, or `None` if it hasn't responded.
    fn current_name<'a>(&'a self, voter: &str, responses: &'a [Standing]) -> Option<&'a str> {
        self.holder(voter, responses).map(|replica| replica.node.as_str())
    }
}

/// Responds to each poll with the latest `standing`, even while the node's own thread is busy with a poll or
/// with its disk. Returns `None` once the node has stopped or the NATS client is closed.
pub(super) async fn respond(rpc: Rpc, mut standing: watch::Receiver<Standing>) -> Option<()> {
    // A blank replica (no events, and no leader so far) doesn't subscribe yet. So nobody listens to a new
    // pipeline's first poll. NATS reports that at once, and the poll needn't wait for its timeout.
    standing.wait_for(|standing| !standing.is_blank()).await.ok()?;
    let mut polls = rpc.subscribe_polls().await.ok()?;
    loop {
        if let Some(to) = polls.next().await?.reply {
            let response = standing.borrow().encode();
            rpc.respond(to, response.into()).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::nats::stamp::Commit;
    use crate::replication::checkpoint::roster::of_letters;

    fn standing(node: &str, epoch: u64, end: Sequence) -> Standing {
        let ballot = Ballot { generation: 0, epoch };
        let history = History { ballot, end };
        let instance = node.chars().next().map(u64::from);
        let ranked_record = Some(20);
        let node = node.into();
        let divergence = None;
        Standing {
            node,
            ballot,
            epoch,
            history,
            can_lead: true,
            is_attached: true,
            instance,
            ranked_record,
            divergence,
        }
    }

    fn candidate(own: Standing, voters: &[&str]) -> Candidate {
        let voters = of_letters(&voters.concat());
        Candidate {
            own,
            voters,
            needs_snapshot: false,
            exited: None,
            is_quorum: true,
            defers_to_better_rival: false,
        }
    }

    #[test]
    fn three_voters_need_a_majority_that_has_no_more_than_the_candidate() {
        let b = candidate(standing("b", 2, 10), &["a", "b", "c"]);
        assert_eq!(b.judge(&[]), Verdict::Missing(vec!["a".into(), "c".into()]));
        assert_eq!(b.judge(&[standing("d", 2, 10)]), Verdict::Missing(vec!["a".into(), "c".into()]));
        assert_eq!(b.judge(&[standing("c", 2, 10)]), Verdict::Stand);
        assert_eq!(b.judge(&[standing("c", 1, 99)]), Verdict::Stand, "a later term outranks more events");
        assert_eq!(b.judge(&[standing("c", 2, 11)]), Verdict::Defer);
        let both = [standing("a", 2, 11), standing("c", 2, 10)];
        assert_eq!(b.judge(&both), Verdict::Stand);
        assert_eq!(Candidate { defers_to_better_rival: true, ..b }.judge(&both), Verdict::Defer);
    }

    #[test]
    fn a_poll_does_not_wait_for_an_exited_leader_and_does_not_count_it() {
        let b = candidate(standing("b", 2, 10), &["a", "b", "c"]);
        let ahead = [standing("c", 2, 11)];
        assert!(!b.is_decided(&ahead));
        let b = Candidate { exited: Some("a".into()), ..b };
        assert_eq!((b.is_decided(&ahead), b.judge(&ahead)), (true, Verdict::Defer));
        assert_eq!(
            (b.is_decided(&[]), b.judge(&[])),
            (false, Verdict::Missing(vec!["a".into(), "c".into()]))
        );
    }

    #[test]
    fn one_of_two_voters_goes_on_alone_only_while_the_log_vouches_for_it() {
        let b = candidate(standing("b", 2, 10), &["a", "b"]);
        assert_eq!((b.judge(&[]), b.next_voters(&[])), (Verdict::Stand, of_letters("b")));
        let b = candidate(Standing { is_attached: false, ..b.own }, &["a", "b"]);
        assert_eq!(b.judge(&[]), Verdict::Missing(vec!["a".into()]));
        assert_eq!(b.judge(&[standing("a", 2, 9)]), Verdict::Stand);
    }

    #[test]
    fn a_candidate_that_would_be_the_third_voter_needs_one_of_the_others() {
        let c = candidate(standing("c", 0, 10), &["a", "b"]);
        assert_eq!(c.judge(&[standing("a", 2, 10), standing("b", 2, 10)]), Verdict::Defer);
        assert_eq!(c.judge(&[standing("a", 2, 10)]), Verdict::Stand, "two voters admit any term");
        let c = candidate(standing("c", 2, 10), &["a", "b"]);
        assert_eq!(c.judge(&[standing("a", 2, 11), standing("b", 2, 10)]), Verdict::Stand);
    }

    #[test]
    fn a_later_note_or_change_of_voters_outranks_the_same_events() {
        let later = Standing { ranked_record: Some(21), ..standing("c", 2, 10) };
        let d = candidate(standing("d", 2, 10), &["a", "b", "c", "d", "e"]);
        assert_eq!(d.judge(&[standing("e", 2, 10), later.clone()]), Verdict::Defer);
        let b = candidate(standing("b", 2, 11), &["a", "b", "c"]);
        assert_eq!(b.judge(std::slice::from_ref(&later)), Verdict::Stand, "its last event follows the note");
        let b = Candidate { needs_snapshot: true, ..b };
        assert_eq!(b.judge(&[later]), Verdict::Missing(vec!["a".into(), "c".into()]));
    }

    #[test]
    fn a_vote_stays_with_its_disk() {
        let b = candidate(standing("b", 2, 10), &["a", "b", "c"]);
        let missing = vec!["a".into(), "c".into()];
        for emptied in [Standing { instance: Some(1), ..standing("c", 2, 10) }, standing("c", 0, 0)] {
            assert_eq!(b.judge(&[emptied]), Verdict::Missing(missing.clone()));
        }
        let renamed = [Standing { node: "new".into(), ..standing("c", 2, 10) }];
        assert_eq!(b.judge(&renamed), Verdict::Stand);
        assert_eq!(b.next_voters(&renamed), of_letters("ab").with("new", Some('c'.into())));
        let b = candidate(Standing { is_attached: false, ..b.own }, &["a", "b", "c"]);
        let [renamed, a] =
            [renamed[0].clone(), standing("a", 2, 10)].map(|it| Standing { is_attached: false, ..it });
        assert_eq!(b.judge(std::slice::from_ref(&renamed)), Verdict::Missing(vec!["a".into()]));
        assert_eq!(b.judge(&[renamed, a]), Verdict::Stand);
    }

    #[test]
    fn disks_keep_their_votes_under_each_others_names() {
        let named = |node: &str, disk| Standing { node: node.into(), ..standing(disk, 2, 10) };
        let b = candidate(named("b", "a"), &["a", "b", "c"]);
        for responses in [&[named("c", "b"), named("a", "c")][..], &[named("c", "b")]] {
            assert_eq!(b.judge(responses), Verdict::Stand);
            let next = b.next_voters(responses);
            assert!(
                [("b", 'a'), ("c", 'b'), ("a", 'c')]
                    .iter()
                    .all(|it| next.has_recorded(it.0, Some(it.1.into())))
            );
        }
        assert_ne!(b.judge(&[named("c", "a")]), Verdict::Stand, "a clone has no second vote");
    }

    #[test]
    fn unread_records_stop_a_majority_unless_nothing_in_them_can_be_acknowledged() {
        let b = candidate(standing("b", 2, 10), &["a", "b", "c"]);
        let all = [standing("a", 2, 10), standing("c", 2, 10)];
        let last = |next, has_majority| Stamp::default().with_commit(Some(Commit { next, has_majority }));
        assert!(b.may_have_missed_progress(&all, &last(11, false), true));
        assert!(b.may_have_missed_progress(&all[1..], &last(10, true), true));
        assert!(!b.may_have_missed_progress(&all, &last(10, true), true));
        assert!(!b.may_have_missed_progress(&all[1..], &last(10, false), true));
        assert!(!b.may_have_missed_progress(&all[1..], &last(10, true), false));
    }

    #[test]
    fn a_response_of_an_earlier_version_votes_by_name() {
        let c = standing("c", 2, 10);
        assert_eq!(Standing::decode(&c.encode()), Some(c.clone()));
        let earlier = Standing::decode(&rpc::encode(&c)).expect("it is whole");
        assert_eq!((earlier.instance, earlier.ranked_record), (None, None));
        assert_eq!(candidate(standing("b", 2, 10), &["a", "b", "c"]).judge(&[earlier]), Verdict::Stand);
    }

    #[test]
    fn an_empty_replica_never_begins_a_history_beside_one_with_events() {
        let stuck = Standing { can_lead: false, ..standing("a", 1, 5) };
        assert_eq!(candidate(standing("d", 0, 0), &[]).judge(&[stuck]), Verdict::Defer);
    }
}
