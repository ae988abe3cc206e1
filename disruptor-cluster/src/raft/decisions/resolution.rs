//! What `cluster resolve` must do, so that it drops no event without need.
//!
//! To resolve a group, the chosen replica begins a new history, which replaces all others. The other replicas
//! learn of it a little later. If they are a majority, they can acknowledge events until then, and those
//! events are dropped. So a group that works, or can elect a leader, gets a new history only if the other
//! replicas that respond are too few to acknowledge events, or if a rival history is known to exist.

use std::collections::BTreeSet;

use disruptor_engine::Sequence;

use crate::raft::formats::message::Standing;

/// How a node makes its replica authoritative.
#[doc(hidden)]
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Resolution {
    /// Nothing conflicts, so it only has to lead.
    Promote,
    /// A silent node may have a rival history. Leading first gives the replica all acknowledged events, and
    /// the other replicas that respond are too few to acknowledge more.
    PromoteAndBeginHistory,
    /// The group can't get a working leader, or has several histories.
    BeginHistory,
    /// The silent node with this name may have a rival history, but a new history could drop events.
    WaitFor(String),
    /// There is a rival history, but the replica is behind its own side (the replicas that share its
    /// history), or that side still commits events.
    StopPublishers,
}

/// What the chosen node has found out about a group.
pub(crate) struct Findings<'a> {
    pub(crate) own_name: &'a str,
    /// The sequence after the chosen replica's last event, when the command first found the replica open.
    pub(crate) initial_end: Sequence,
    /// The reports of the open replicas, including the chosen one.
    pub(crate) standings: &'a [Standing],
    /// The other nodes that vote or are connected.
    pub(crate) other_members: &'a BTreeSet<String>,
    /// Whether the group has a leader that accepts events.
    pub(crate) is_served: bool,
}

impl Findings<'_> {
    /// `earlier` is the result of the same command's previous survey, if there was one.
    pub(crate) fn resolution(&self, earlier: Option<Resolution>) -> Resolution {
        // A replica that misses one survey must not end this refusal.
        if earlier == Some(Resolution::StopPublishers) {
            return Resolution::StopPublishers;
        }
        let histories: BTreeSet<_> = self.standings.iter().filter_map(|it| it.history).collect();
        if histories.len() > 1 {
            return self.resolution_against_rival();
        }
        let voters = voters_among(self.standings.iter().filter(|it| it.history.is_some()));
        // An election can take any time, because it waits for the lease of a silent leader.
        let can_elect = is_majority(&voters) && voters.iter().any(|it| it.is_ready);
        if !self.is_served && !can_elect {
            // If the group worked a moment ago, it may only be changing its leader.
            return earlier.unwrap_or(Resolution::BeginHistory);
        }
        let has_reported = |name: &str| self.standings.iter().any(|it| it.member.name == name);
        match self.other_members.iter().find(|name| !has_reported(name)) {
            None => Resolution::Promote,
            Some(silent) if self.are_others_a_majority(&voters) => Resolution::WaitFor(silent.clone()),
            Some(_) => Resolution::PromoteAndBeginHistory,
        }
    }

    /// The operator wants to drop the rival's events, but none of the chosen side's.
    fn resolution_against_rival(&self) -> Resolution {
        let own = self.standings.iter().find(|it| it.member.name == self.own_name);
        let Some(history) = own.and_then(|it| it.history) else { return Resolution::BeginHistory };
        let side = voters_among(self.standings.iter().filter(|it| it.history == Some(history)));
        let has_later_events = side.iter().any(|it| it.committed > self.initial_end);
        if has_later_events && self.are_others_a_majority(&side) {
            Resolution::StopPublishers
        } else {
            Resolution::BeginHistory
        }
    }

    /// Whether these voters could commit events without the chosen replica.
    fn are_others_a_majority(&self, voters: &[&Standing]) -> bool {
        let mut others = voters.to_vec();
        others.retain(|it| it.member.name != self.own_name);
        is_majority(&others)
    }
}

/// Returns the replicas that can vote now.
fn voters_among<'a>(replicas: impl Iterator<Item = &'a Standing>) -> Vec<&'a Standing> {
    replicas.filter(|it| it.is_voter && !it.is_in_doubt).collect()
}

/// Whether these voters of one history are a majority. The one with the latest log knows the group's size.
fn is_majority(voters: &[&Standing]) -> bool {
    let Some(latest) = voters.iter().max_by_key(|it| it.last) else { return false };
    voters.len() > latest.voters / 2
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::formats::types::{HistoryId, Member};

    /// Returns the reports of the first `count` of a group's `voters`. The last of those leads.
    fn reports(count: usize, voters: usize) -> Vec<Standing> {
        let history = Some(HistoryId::begin(1, 0));
        let report = |index| Standing {
            member: Member { name: format!("n{index}"), ..Member::default() },
            history,
            is_leader: index + 1 == count,
            is_voter: true,
            voters,
            ..Standing::default()
        };
        (0..count).map(report).collect()
    }

    fn decide(standings: &[Standing], nodes: usize, is_served: bool) -> Resolution {
        let other_members = &(1..nodes).map(|index| format!("n{index}")).collect();
        Findings { own_name: "n0", initial_end: 0, standings, other_members, is_served }.resolution(None)
    }

    #[test]
    fn a_moment_without_a_leader_does_not_end_a_refusal() {
        let other_members = &BTreeSet::from(["n4".to_owned()]);
        let findings = Findings {
            own_name: "n0",
            initial_end: 0,
            standings: &reports(4, 5),
            other_members,
            is_served: false,
        };
        let refusal = Resolution::WaitFor("n4".to_owned());
        assert_eq!(findings.resolution(Some(refusal.clone())), refusal);
    }

    #[test]
    fn a_working_group_gets_no_new_history_while_the_others_can_commit() {
        assert_eq!(decide(&reports(3, 3), 3, true), Resolution::Promote);
        assert_eq!(decide(&reports(3, 3), 4, true), Resolution::WaitFor("n3".to_owned()));
        assert_eq!(decide(&reports(4, 5), 5, true), Resolution::WaitFor("n4".to_owned()));
        assert_eq!(decide(&reports(2, 3), 3, true), Resolution::PromoteAndBeginHistory);
        assert_eq!(decide(&reports(3, 5), 5, true), Resolution::PromoteAndBeginHistory);
    }

    #[test]
    fn a_majority_that_is_still_electing_counts_as_working() {
        let electing = |count, voters| {
            let to_candidate = |it| Standing { is_leader: false, is_ready: true, ..it };
            let standings: Vec<_> = reports(count, voters).into_iter().map(to_candidate).collect();
            decide(&standings, voters, false)
        };
        assert_eq!(electing(3, 3), Resolution::Promote);
        assert_eq!(electing(2, 3), Resolution::PromoteAndBeginHistory);
        assert_eq!(electing(4, 5), Resolution::WaitFor("n4".to_owned()));
        assert_eq!(electing(2, 5), Resolution::BeginHistory);
    }

    #[test]
    fn a_rival_is_not_replaced_while_the_chosen_side_has_later_events() {
        let mut standings = reports(5, 4);
        standings[4].history = Some(HistoryId::begin(1, 1));
        standings[4].committed = 9;
        assert_eq!(decide(&standings, 5, false), Resolution::BeginHistory);
        standings[1].committed = 1;
        assert_eq!(decide(&standings, 5, false), Resolution::StopPublishers);
    }

    #[test]
    fn a_group_without_a_working_leader_or_with_a_rival_gets_a_new_history() {
        let mut standings = reports(3, 3);
        assert_eq!(decide(&standings, 3, false), Resolution::BeginHistory);
        standings[1].history = Some(HistoryId::begin(1, 1));
        assert_eq!(decide(&standings, 3, true), Resolution::BeginHistory);
    }
}
