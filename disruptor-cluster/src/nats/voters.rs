//! The leader's view of the other replicas: how far each has synced, and which are voters.
//!
//! The *log* is the replicated log in JetStream. It consists of *records*, whose numbers are distinct from
//! the events' sequences. A *term* is one leader's time in office. An *ack* is a standby's report of what it
//! has synced. A `Roster` lists the voters, each with its node's name and its *instance*, which is the id of
//! the replica's directory. A vote belongs to that directory ("disk"), because a node with an emptied disk no
//! longer has what it once confirmed.

use std::collections::BTreeMap;
use std::time::Duration;

use disruptor_engine::Sequence;
use tokio::time::Instant;

use super::rpc::Ack;
use crate::replication::checkpoint::roster::Roster;
use crate::replication::checkpoint::term::{MIN_QUORUM_VOTERS, majority};

/// The number of lease periods after which a lagging voter is removed, provided that three other voters
/// remain.
const SURPLUS_LEASES: u32 = 2;

#[derive(Debug)]
struct Peer {
    ack: Ack,
    heard_at: Instant,
    appeared: Appearance,
    /// When the replica was last caught up, or last made progress.
    kept_up_at: Instant,
    /// The highest `next` that it has acknowledged. Only exceeding this counts as progress, because a replica
    /// that keeps failing and reopening reports the same sequences again and again.
    highest_acked_end: Option<Sequence>,
}

impl Peer {
    /// Whether this replica may replace a voter that has the same name or the same disk.
    fn may_inherit(&self, lease: Duration, now: Instant) -> bool {
        // `appeared` describes the moment when the leader first heard from this replica. The old voter may
        // have confirmed any record that the log had by then, so this replica must have them all.
        let has_all_records = self.ack.last_record >= self.appeared.last_record;
        // Without a delay, two running nodes with one name would keep taking the vote from each other.
        let min_age = lease / 2;
        has_all_records && now - self.appeared.at >= min_age
    }
}

/// How a replica without a vote is related to the voters.
enum Newcomer<'a> {
    /// It has neither a voter's name nor a voter's disk.
    Unrelated,
    /// It has a voter's name, but another disk.
    SameName,
    /// It has the disk of the voter with this name, which no longer runs.
    RenamedFrom(&'a str),
    /// It has a copy of the disk of a voter that runs beside it.
    Cloned,
    /// It is a renamed voter, and its ack is an old one, sent under its former name.
    OldAck,
}

/// When a replica was first heard under its node's name.
#[derive(Clone, Copy, Debug)]
struct Appearance {
    at: Instant,
    /// The log's last record at that time.
    last_record: u64,
}

/// The replicas of one term.
#[derive(Debug)]
pub(super) struct Voters {
    leader_name: String,
    leader_instance: u64,
    term: u64,
    peers: BTreeMap<String, Peer>,
    /// The start of the term, or the end of the last outage. No replica's timeout begins before that.
    timeouts_start: Instant,
}

impl Voters {
    pub(super) fn new(leader_name: String, leader_instance: u64, term: u64, now: Instant) -> Self {
        Self { leader_name, leader_instance, term, peers: BTreeMap::new(), timeouts_start: now }
    }

    /// Records a standby's ack, and whether the standby keeps up.
    ///
    /// The replicated log numbers its records separately from the events in them. `log_end` is the sequence
    /// after its last event, and `last_record` is the number of its last record.
    pub(super) fn handle_ack(&mut self, ack: Ack, log_end: Sequence, last_record: u64, now: Instant) {
        let mut peer = self.updated_peer(ack, last_record, now);
        let acked_end = peer.ack.next;
        // A standby keeps up if it gets further than ever before, or if it has nothing left to fetch.
        let has_progressed = acked_end > peer.highest_acked_end;
        let has_all_events = acked_end.is_some_and(|end| end >= log_end);
        if peer.ack.term == self.term && (has_progressed || has_all_events) {
            peer.kept_up_at = now;
        }
        peer.highest_acked_end = peer.highest_acked_end.max(acked_end);
        self.peers.insert(peer.ack.node.clone(), peer);
    }

    /// Returns the updated `Peer` for the sender of `ack`, without storing it. `last_record` is the number of
    /// the log's last record.
    fn updated_peer(&self, ack: Ack, last_record: u64, now: Instant) -> Peer {
        match self.peers.get(&ack.node) {
            Some(known) if known.ack.instance == ack.instance => Peer { ack, heard_at: now, ..*known },
            // This is the first ack from the node, or the node's replica directory (`instance`) has changed.
            _ => {
                let appeared = Appearance { at: now, last_record };
                // The replica hasn't yet shown that it keeps up, so `kept_up_at` gets the earliest time that
                // counts. `handle_ack` then updates it.
                Peer {
                    ack,
                    heard_at: now,
                    appeared,
                    kept_up_at: self.timeouts_start,
                    highest_acked_end: None,
                }
            }
        }
    }

    /// Restarts every replica's timeout after an outage during which no replica was reachable.
    pub(super) fn restart_timeouts(&mut self, now: Instant) {
        self.timeouts_start = now;
    }

    /// Returns the standby that runs on `node`, if that standby is a voter. Returns `None` if `node` is the
    /// leader, has sent no ack, or runs a replica that isn't in `voters`.
    fn voting_standby(&self, voters: &Roster, node: &str) -> Option<&Peer> {
        self.peers
            .get(node)
            .filter(|peer| node != self.leader_name && voters.gives_vote_to(node, peer.ack.instance))
    }

    /// Returns the greatest value that a majority of the voters has reached in this term, or `None` if fewer
    /// than a majority have a value. `value_of` reads a standby's value from its ack, if it has one yet.
    fn reached_by_majority<T: Ord>(
        &self,
        voters: &Roster,
        leader_value: T,
        value_of: impl Fn(&Ack) -> Option<T>,
    ) -> Option<T> {
        let standbys = voters.names.iter().filter_map(|node| self.voting_standby(voters, node));
        let acks_of_term = standbys.map(|peer| &peer.ack).filter(|ack| ack.term == self.term);
        let mut values: Vec<T> = acks_of_term.filter_map(value_of).collect();
        if voters.gives_vote_to(&self.leader_name, Some(self.leader_instance)) {
            values.push(leader_value);
        }
        // With a majority of N, the Nth highest value is the greatest that N voters have reached.
        values.sort_unstable();
        let mut highest_first = values.into_iter().rev();
        highest_first.nth(majority(voters.len()) - 1)
    }

    /// Whether a majority has accepted this term. After that, leaders of earlier terms can't acknowledge any
    /// more events.
    pub(super) fn is_established(&self, voters: &Roster) -> bool {
        // `reached_by_majority` returns `Some` if a majority has a value in this term. Any ack will do here,
        // so the value is just `()`.
        self.reached_by_majority(voters, (), |_| Some(())).is_some()
    }

    /// Returns the sequence below which a majority has all events on disk, or `None` until a majority has
    /// caught up with this term. `log_end` is the sequence after the last event in the log.
    pub(super) fn synced(&self, voters: &Roster, log_end: Sequence) -> Option<Sequence> {
        // `ack.next` is the end of a standby's synced events, or `None` until the standby has caught up.
        let synced_end_of = |ack: &Ack| ack.next.map(|acked_end| acked_end.min(log_end));
        self.reached_by_majority(voters, log_end, synced_end_of)
    }

    /// Whether a majority of the voters has applied the log's record with this `number`.
    pub(super) fn is_record_on_majority(
        &self,
        voters: &Roster,
        leaders_last_record: u64,
        number: u64,
    ) -> bool {
        let last_record_of = |ack: &Ack| ack.has_caught_up().then_some(ack.last_record);
        let applied_by_majority = self.reached_by_majority(voters, leaders_last_record, last_record_of);
        applied_by_majority.is_some_and(|last_record| last_record >= number)
    }

    /// Whether more than `timeout` has passed since the voter `node` was last caught up or made progress.
    fn has_lapsed(&self, voters: &Roster, node: &str, timeout: Duration, now: Instant) -> bool {
        if node == self.leader_name {
            return false;
        }
        let timed_from = match self.voting_standby(voters, node) {
            Some(peer) => peer.kept_up_at.max(self.timeouts_start),
            None => self.timeouts_start,
        };
        now - timed_from > timeout
    }

    /// Returns the voters that haven't kept up for longer than `timeout`.
    pub(super) fn lapsed(&self, voters: &Roster, timeout: Duration, now: Instant) -> Vec<String> {
        voters.names.iter().filter(|node| self.has_lapsed(voters, node, timeout, now)).cloned().collect()
    }

    /// If too few voters keep up to form a majority, returns those that have lagged for longer than
    /// `timeout`. Otherwise returns `None`.
    pub(super) fn missing(&self, voters: &Roster, timeout: Duration, now: Instant) -> Option<Vec<String>> {
        let lapsed = self.lapsed(voters, timeout, now);
        let keeping_up = voters.len() - lapsed.len();
        if keeping_up >= majority(voters.len()) { None } else { Some(lapsed) }
    }

    /// Returns the voters whose disks are full, if the leader needs them for a majority. It doesn't need them
    /// if enough other voters have room and keep up. A disk is full once only its reserved space is left.
    pub(super) fn full_voters_needed_for_majority(
        &self,
        voters: &Roster,
        is_leader_full: bool,
        timeout: Duration,
        now: Instant,
    ) -> Vec<String> {
        let is_full = |node: &&String| match self.voting_standby(voters, node) {
            Some(peer) => peer.ack.uses_reserve,
            // The voter is the leader, or it has sent no ack and so isn't known to be full.
            None => is_leader_full && **node == self.leader_name,
        };
        let keeps_up = |node: &&String| !self.has_lapsed(voters, node, timeout, now);
        let healthy_count = voters.names.iter().filter(|node| !is_full(node) && keeps_up(node)).count();
        if healthy_count >= majority(voters.len()) {
            return Vec::new();
        }
        voters.names.iter().filter(is_full).cloned().collect()
    }

    /// Returns the last ack of each other replica that was heard within `timeout`.
    fn recent_acks(&self, timeout: Duration, now: Instant) -> impl Iterator<Item = &Ack> {
        let is_present =
            move |peer: &&Peer| peer.ack.node != self.leader_name && now - peer.heard_at <= timeout;
        self.peers.values().filter(is_present).map(|peer| &peer.ack)
    }

    /// Whether a voter or another running replica may run an earlier release of this software. Such a release
    /// is recognised by its acks, which have no `instance`.
    pub(super) fn has_earlier_version(&self, voters: &Roster, lease: Duration, now: Instant) -> bool {
        voters.has_earlier_version() || self.recent_acks(lease, now).any(|ack| ack.instance.is_none())
    }

    /// Returns the replica that could take over soonest: the one with the most events, among those that can
    /// lead and have caught up with this term.
    pub(super) fn successor(&self, lease: Duration, now: Instant) -> Option<String> {
        let may_take_over = |ack: &&Ack| ack.can_lead && ack.term == self.term && ack.has_caught_up();
        let candidates = self.recent_acks(lease, now).filter(may_take_over);
        let furthest = candidates.max_by_key(|ack| ack.next)?;
        Some(furthest.node.clone())
    }

    /// Returns the voters after the next change, or `None` if no change is due. Only one voter changes at a
    /// time, so that the old and new majorities overlap.
    ///
    /// `recent_end` is the sequence at which the log ended a short time ago. A replica can become a voter
    /// only if it has all events below `recent_end`.
    pub(super) fn change(
        &self,
        voters: &Roster,
        recent_end: Sequence,
        lease: Duration,
        now: Instant,
    ) -> Option<Roster> {
        if let Some(gone) = self.voter_to_remove(voters, lease, now) {
            return Some(voters.clone().without(gone));
        }
        // The roster must list the leader's name and directory id (`instance`) before any other replica is
        // added.
        if !voters.has_recorded(&self.leader_name, Some(self.leader_instance)) {
            return Some(voters.clone().with(&self.leader_name, Some(self.leader_instance)));
        }
        let mut candidates =
            self.recent_acks(lease, now).filter(|ack| self.is_candidate(voters, ack, recent_end));
        candidates.find_map(|ack| self.admit(voters, ack, lease, now))
    }

    /// Returns the first voter that is leaving, or has lagged for too long.
    fn voter_to_remove<'a>(&self, voters: &'a Roster, lease: Duration, now: Instant) -> Option<&'a str> {
        let max_lag = match voters.len() {
            // With one or two voters, no majority is required. So the other voter is removed after one lease,
            // and the leader continues alone.
            ..MIN_QUORUM_VOTERS => Some(lease),
            // With exactly three voters, a lagging one stays. Removing it would leave two, and so end the
            // requirement of a majority.
            MIN_QUORUM_VOTERS => None,
            _ => Some(lease * SURPLUS_LEASES),
        };
        let is_leaving =
            |node: &str| self.recent_acks(lease, now).any(|ack| ack.node == node && ack.is_leaving);
        let lags = |node: &str| max_lag.is_some_and(|max_lag| self.has_lapsed(voters, node, max_lag, now));
        voters.names.iter().map(String::as_str).find(|&node| is_leaving(node) || lags(node))
    }

    /// Whether the sender of `ack` has the events below `recent_end` in this term, isn't leaving, and isn't
    /// recorded as a voter yet.
    fn is_candidate(&self, voters: &Roster, ack: &Ack, recent_end: Sequence) -> bool {
        let has_caught_up = ack.term == self.term && ack.next.is_some_and(|next| next >= recent_end);
        has_caught_up && !ack.is_leaving && !voters.has_recorded(&ack.node, ack.instance)
    }

    /// Returns the voters after adding the replica that sent `ack`, or `None` if that replica must wait. The
    /// `ack` must have passed `is_candidate`.
    fn admit(&self, voters: &Roster, ack: &Ack, lease: Duration, now: Instant) -> Option<Roster> {
        let node = ack.node.as_str();
        let peer = &self.peers[node];
        // `voters` may list this replica by name, but without `instance`, the id of its directory. The
        // replica then has a vote already, so just add the id.
        if voters.gives_vote_to(node, ack.instance) {
            return Some(voters.clone().with(node, ack.instance));
        }
        // A replica that still lacks its application's data must not displace a voter that has the data.
        if ack.is_incomplete {
            return None;
        }
        let may_inherit = peer.may_inherit(lease, now);
        match self.identify(voters, peer) {
            // These get a vote of their own.
            Newcomer::Unrelated | Newcomer::Cloned => Some(voters.clone().with(node, ack.instance)),
            // These take over an existing vote, so that only one vote changes.
            Newcomer::SameName if may_inherit => Some(voters.clone().with(node, ack.instance)),
            Newcomer::RenamedFrom(former) if may_inherit => {
                Some(voters.clone().without(former).with(node, ack.instance))
            }
            Newcomer::SameName | Newcomer::RenamedFrom(_) | Newcomer::OldAck => None,
        }
    }

    /// Finds out how `peer`, which has no vote, is related to the voters.
    fn identify<'a>(&self, voters: &'a Roster, peer: &Peer) -> Newcomer<'a> {
        if voters.has_name(&peer.ack.node) {
            return Newcomer::SameName;
        }
        // Look for `twin`, a voter whose disk has the same id (`instance`) as the disk of `peer`.
        let Some(twin) = voters.former_name(&peer.ack.node, peer.ack.instance) else {
            return Newcomer::Unrelated;
        };
        // Two names share one disk id, so a node was renamed or its disk was copied. If `peer` has been
        // silent since `twin` appeared, `peer` was renamed to `twin`, and its ack is an old one.
        let twin_came_later = self.peers.get(twin).is_some_and(|voter| voter.appeared.at >= peer.heard_at);
        if twin_came_later {
            return Newcomer::OldAck;
        }
        // If both run at once, `peer` has a copy of the disk of `twin`. Otherwise `twin` became `peer`.
        let twin_still_runs = twin == self.leader_name
            || self.voting_standby(voters, twin).is_some_and(|voter| voter.heard_at > peer.appeared.at);
        if twin_still_runs { Newcomer::Cloned } else { Newcomer::RenamedFrom(twin) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::replication::checkpoint::roster::of_letters as names;

    const LEASE: Duration = Duration::from_secs(1);

    /// The end of the log: the sequence after its last event, and its last record.
    const NEXT: Sequence = 10;
    const LOG: u64 = 20;

    fn leader(now: Instant) -> Voters {
        Voters::new("a".into(), 'a'.into(), 7, now)
    }

    fn ack(node: &str, term: u64, next: Option<Sequence>) -> Ack {
        let instance = node.chars().next().map(u64::from);
        Ack { node: node.into(), term, next, instance, last_record: LOG, ..Ack::default() }
    }

    #[test]
    fn only_voters_of_this_term_that_have_caught_up_count() {
        let now = Instant::now();
        let all = names("abc");
        let mut voters = leader(now);
        for other in [ack("b", 6, Some(10)), ack("d", 7, Some(10)), ack("a", 7, Some(10))] {
            voters.handle_ack(other, NEXT, LOG, now);
        }
        assert!(!voters.is_established(&all));
        voters.handle_ack(ack("b", 7, None), NEXT, LOG, now);
        assert_eq!((voters.is_established(&all), voters.synced(&all, 10)), (true, None));
        voters.handle_ack(ack("b", 7, Some(4)), NEXT, LOG, now);
        voters.handle_ack(ack("c", 7, Some(6)), NEXT, LOG, now);
        assert_eq!((voters.synced(&all, 10), voters.synced(&names("abcd"), 10)), (Some(6), Some(6)));
    }

    #[test]
    fn silent_voters_are_dropped_but_never_from_three() {
        let start = Instant::now();
        let mut voters = leader(start);
        let later = start + LEASE * 60;
        assert_eq!(voters.change(&names("ab"), 0, LEASE, start), None);
        assert_eq!(voters.change(&names("ab"), 0, LEASE, later), Some(names("a")));
        assert_eq!(voters.change(&names("abc"), 0, LEASE, later), None);
        assert_eq!(voters.missing(&names("abc"), LEASE, later), Some(names("bc").names));
        voters.handle_ack(ack("b", 7, Some(10)), NEXT, LOG, later);
        voters.handle_ack(ack("d", 7, Some(9)), NEXT, LOG, later);
        assert_eq!(voters.change(&names("abc"), 10, LEASE, later), None);
        assert_eq!(voters.change(&names("abc"), 9, LEASE, later), Some(names("abcd")));
        assert_eq!(voters.change(&names("abcd"), 9, LEASE, later), Some(names("abd")));
        voters.handle_ack(Ack { is_leaving: true, ..ack("d", 7, Some(10)) }, NEXT, LOG, later);
        assert_eq!(voters.change(&names("abd"), 9, LEASE, later), Some(names("ab")));
    }

    #[test]
    fn a_voter_that_keeps_reopening_without_progress_lapses() {
        let start = Instant::now();
        let mut voters = leader(start);
        for leases in 0..3 {
            for next in [None, Some(4), Some(9)] {
                voters.handle_ack(ack("b", 7, next), NEXT, LOG, start + LEASE * leases);
            }
        }
        assert_eq!(voters.lapsed(&names("ab"), LEASE, start + LEASE * 2), ["b"]);
    }

    #[test]
    fn an_emptied_replica_inherits_the_vote_of_its_name_once_it_has_everything() {
        let start = Instant::now();
        let all = names("abc");
        let mut voters = leader(start);
        let later = start + LEASE;
        let emptied = Ack { instance: Some(1), ..ack("b", 7, Some(10)) };
        voters.handle_ack(emptied.clone(), NEXT, LOG, start);
        assert!(!voters.is_established(&all));
        for unfit in
            [Ack { last_record: 19, ..emptied.clone() }, Ack { is_incomplete: true, ..emptied.clone() }]
        {
            voters.handle_ack(unfit, NEXT, LOG, later);
            assert_eq!(voters.change(&all, 10, LEASE, later), None);
        }
        voters.handle_ack(emptied, NEXT, LOG, later);
        assert_eq!(voters.change(&all, 10, LEASE, later), Some(names("abc").with("b", Some(1))));
    }

    #[test]
    fn the_last_ack_under_a_former_name_gets_no_vote() {
        let start = Instant::now();
        let mut voters = leader(start);
        let renamed = Ack { node: "new".into(), ..ack("c", 7, Some(10)) };
        voters.handle_ack(ack("c", 7, Some(10)), NEXT, LOG, start);
        voters.handle_ack(renamed.clone(), NEXT, LOG, start + LEASE / 10);
        let roster = names("ab").with("new", renamed.instance);
        assert_eq!(voters.change(&roster, 10, LEASE, start + LEASE), None);
    }

    #[test]
    fn a_renamed_replica_keeps_its_vote_and_a_clone_gets_its_own() {
        let start = Instant::now();
        let all = names("abc");
        let mut voters = leader(start);
        let later = start + LEASE;
        let copy = Ack { node: "new".into(), ..ack("c", 7, Some(10)) };
        voters.handle_ack(copy.clone(), NEXT, LOG, start);
        assert_eq!(voters.change(&all, 10, LEASE, later), Some(names("ab").with("new", copy.instance)));
        voters.handle_ack(ack("c", 7, Some(10)), NEXT, LOG, later);
        let later = later + LEASE / 10;
        voters.handle_ack(copy.clone(), NEXT, LOG, later);
        assert_eq!(voters.change(&all, 10, LEASE, later), Some(names("abc").with("new", copy.instance)));
    }
}
