//! The leader's view of the other replicas: how far each has synced, and which are voters.

use std::collections::BTreeMap;
use std::time::Duration;

use disruptor_engine::Sequence;
use tokio::time::Instant;

use super::talk::Ack;
use super::term::{MIN_QUORUM_VOTERS, majority};

/// The number of lease periods after which a lagging voter is removed, provided that three other voters
/// remain.
const SURPLUS_LEASES: u32 = 2;

#[derive(Debug)]
struct Peer {
    ack: Ack,
    heard: Instant,
    /// When the replica was last caught up, or last made progress.
    kept_up: Instant,
}

/// The replicas of one term.
#[derive(Debug)]
pub(super) struct Voters {
    own: String,
    term: u64,
    peers: BTreeMap<String, Peer>,
    /// The earliest time from which a replica's timeout is measured.
    since: Instant,
}

impl Voters {
    pub(super) fn new(own: String, term: u64, now: Instant) -> Self {
        Self { own, term, peers: BTreeMap::new(), since: now }
    }

    /// Handles an ack. The log has the events below `next`.
    pub(super) fn hear(&mut self, ack: Ack, next: Sequence, now: Instant) {
        let before = self.peers.get(&ack.node);
        let has_moved = ack.next > before.and_then(|peer| peer.ack.next) || ack.next >= Some(next);
        let kept_up = if ack.term == self.term && has_moved {
            now
        } else {
            before.map_or(self.since, |peer| peer.kept_up)
        };
        self.peers.insert(ack.node.clone(), Peer { ack, heard: now, kept_up });
    }

    /// Restarts every replica's timeout after an outage during which no replica was reachable.
    pub(super) fn restart_timeouts(&mut self, now: Instant) {
        self.since = now;
    }

    /// Returns the greatest value that a majority of the voters has reached in this term.
    fn reached<T: Ord>(&self, voters: &[String], own: T, of: impl Fn(&Ack) -> Option<T>) -> Option<T> {
        let peers = voters.iter().filter(|node| **node != self.own).filter_map(|node| self.peers.get(node));
        let acks = peers.map(|peer| &peer.ack).filter(|ack| ack.term == self.term);
        let mut values: Vec<T> =
            acks.filter_map(of).chain(voters.contains(&self.own).then_some(own)).collect();
        values.sort_unstable();
        values.into_iter().rev().nth(majority(voters.len()) - 1)
    }

    /// Whether a majority has accepted this term. After that, leaders of earlier terms can't acknowledge any
    /// more events.
    pub(super) fn is_established(&self, voters: &[String]) -> bool {
        self.reached(voters, (), |_| Some(())).is_some()
    }

    /// Returns the sequence below which a majority has all events on disk. `next` is the sequence after the
    /// last event in the log.
    pub(super) fn synced(&self, voters: &[String], next: Sequence) -> Option<Sequence> {
        self.reached(voters, next, |ack| Some(ack.next?.min(next)))
    }

    /// Whether a majority has applied the record with this number.
    pub(super) fn has_record(&self, voters: &[String], number: u64) -> bool {
        self.reached(voters, number, |ack| ack.next.map(|_| ack.log)) >= Some(number)
    }

    /// Whether this node hasn't kept up for longer than `timeout`.
    fn has_lapsed(&self, node: &str, timeout: Duration, now: Instant) -> bool {
        let kept_up = self.peers.get(node).map_or(self.since, |peer| peer.kept_up.max(self.since));
        node != self.own && now - kept_up > timeout
    }

    /// Returns the lagging voters, if the other voters don't form a majority.
    pub(super) fn missing(&self, voters: &[String], timeout: Duration, now: Instant) -> Option<Vec<String>> {
        let lapsed: Vec<_> =
            voters.iter().filter(|node| self.has_lapsed(node, timeout, now)).cloned().collect();
        (voters.len() - lapsed.len() < majority(voters.len())).then_some(lapsed)
    }

    fn present(&self, timeout: Duration, now: Instant) -> impl Iterator<Item = &Ack> {
        let is_present = move |peer: &&Peer| peer.ack.node != self.own && now - peer.heard <= timeout;
        self.peers.values().filter(is_present).map(|peer| &peer.ack)
    }

    /// Returns a replica whose acknowledged events differ from the leader's, and the first sequence that
    /// differs.
    pub(super) fn diverged(&self, timeout: Duration, now: Instant) -> Option<(String, Sequence)> {
        self.present(timeout, now).find_map(|ack| Some((ack.node.clone(), ack.diverges_at?)))
    }

    /// Returns the replica that could take over soonest.
    pub(super) fn successor(&self, lease: Duration, now: Instant) -> Option<String> {
        let able = self.present(lease, now).filter(|ack| ack.term == self.term && ack.can_lead);
        able.filter(|ack| ack.next.is_some()).max_by_key(|ack| ack.next).map(|ack| ack.node.clone())
    }

    /// Returns the voters after one pending change. Changing one voter at a time ensures that the old and new
    /// majorities overlap. A replica that has the events below `recent` counts as caught up.
    pub(super) fn change(
        &self,
        voters: &[String],
        recent: Sequence,
        lease: Duration,
        now: Instant,
    ) -> Option<Vec<String>> {
        let is_leaving = |node: &str| self.present(lease, now).any(|ack| ack.node == node && ack.is_leaving);
        let timeout = match voters.len() {
            ..MIN_QUORUM_VOTERS => Some(lease),
            MIN_QUORUM_VOTERS => None,
            _ => Some(lease * SURPLUS_LEASES),
        };
        let is_gone = |node: &&String| {
            is_leaving(node) || timeout.is_some_and(|timeout| self.has_lapsed(node, timeout, now))
        };
        let is_new = |ack: &&Ack| {
            ack.term == self.term
                && ack.next >= Some(recent)
                && !ack.is_leaving
                && !voters.contains(&ack.node)
        };
        if let Some(gone) = voters.iter().find(is_gone) {
            return Some(voters.iter().filter(|node| *node != gone).cloned().collect());
        }
        let own = (!voters.contains(&self.own)).then_some(&self.own);
        let new = own.or_else(|| self.present(lease, now).find(is_new).map(|ack| &ack.node))?;
        Some(voters.iter().chain([new]).cloned().collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LEASE: Duration = Duration::from_secs(1);

    fn names(nodes: &str) -> Vec<String> {
        nodes.chars().map(String::from).collect()
    }

    fn ack(node: &str, term: u64, next: Option<Sequence>) -> Ack {
        Ack { node: node.into(), term, next, ..Ack::default() }
    }

    #[test]
    fn only_voters_of_this_term_that_have_caught_up_count() {
        let (now, all) = (Instant::now(), names("abc"));
        let mut voters = Voters::new("a".into(), 7, now);
        for other in [ack("b", 6, Some(10)), ack("d", 7, Some(10)), ack("a", 7, Some(10))] {
            voters.hear(other, 10, now);
        }
        assert!(!voters.is_established(&all));
        voters.hear(ack("b", 7, None), 10, now);
        assert_eq!((voters.is_established(&all), voters.synced(&all, 10)), (true, None));
        voters.hear(ack("b", 7, Some(4)), 10, now);
        voters.hear(ack("c", 7, Some(6)), 10, now);
        assert_eq!((voters.synced(&all, 10), voters.synced(&names("abcd"), 10)), (Some(6), Some(6)));
    }

    #[test]
    fn silent_voters_are_dropped_but_never_from_three() {
        let start = Instant::now();
        let (mut voters, later) = (Voters::new("a".into(), 7, start), start + LEASE * 60);
        assert_eq!(voters.change(&names("ab"), 0, LEASE, start), None);
        assert_eq!(voters.change(&names("ab"), 0, LEASE, later), Some(names("a")));
        assert_eq!(voters.change(&names("abc"), 0, LEASE, later), None);
        assert_eq!(voters.missing(&names("abc"), LEASE, later), Some(names("bc")));
        voters.hear(ack("b", 7, Some(10)), 10, later);
        voters.hear(ack("d", 7, Some(9)), 10, later);
        assert_eq!(voters.change(&names("abc"), 10, LEASE, later), None);
        assert_eq!(voters.change(&names("abc"), 9, LEASE, later), Some(names("abcd")));
        assert_eq!(voters.change(&names("abcd"), 9, LEASE, later), Some(names("abd")));
        voters.hear(Ack { is_leaving: true, ..ack("d", 7, Some(10)) }, 10, later);
        assert_eq!(voters.change(&names("abd"), 9, LEASE, later), Some(names("ab")));
    }
}
