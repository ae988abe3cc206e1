//! What `cluster resolve` must do, so that it drops no event without need.
//!
//! To resolve a group, the chosen replica begins a new *history* (Raft log), which replaces all others. The
//! other replicas learn of it a little later. If they are a majority, they can acknowledge events until then,
//! and those events are dropped. So a group that works gets a new history only if that is harmless, or if a
//! rival history is known to exist.

use std::collections::BTreeSet;

use crate::raft::formats::message::Standing;

/// How a node makes its replica authoritative.
#[doc(hidden)]
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Resolution {
    /// Nothing conflicts, so it only has to lead.
    Promote,
    /// A silent node may have a rival history. Leading first gives the replica all acknowledged events, and
    /// the other replicas that respond are too few to acknowledge more.
    PromoteAndBeginHistory,
    /// The group has no working leader, or has several histories.
    BeginHistory,
    /// The silent node with this name may have a rival history, but a new history could drop events.
    WaitFor(String),
}

/// What the chosen node has found out about a group.
pub(crate) struct Findings<'a> {
    pub(crate) own_name: &'a str,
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
        let histories: BTreeSet<_> = self.standings.iter().filter_map(|it| it.history).collect();
        if histories.len() > 1 {
            return Resolution::BeginHistory;
        }
        if !self.is_served {
            // If the group worked a moment ago, it may only be changing its leader.
            return earlier.unwrap_or(Resolution::BeginHistory);
        }
        let has_reported = |name: &str| self.standings.iter().any(|it| it.member.name == name);
        match self.other_members.iter().find(|name| !has_reported(name)) {
            None => Resolution::Promote,
            Some(silent) if self.are_others_a_majority() => Resolution::WaitFor(silent.clone()),
            Some(_) => Resolution::PromoteAndBeginHistory,
        }
    }

    /// Whether the voters that have reported could commit events without the chosen replica.
    fn are_others_a_majority(&self) -> bool {
        let is_other_voter = |it: &&Standing| it.is_voter && it.member.name != self.own_name;
        let other_voters = self.standings.iter().filter(is_other_voter).count();
        self.standings.iter().any(|it| it.is_leader && other_voters > it.voters / 2)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::formats::types::{History, Member};

    /// Returns the reports of the first `count` of a group's `voters`. The last of those leads.
    fn reports(count: usize, voters: usize) -> Vec<Standing> {
        let history = Some(History::begin(1, 0));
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
        Findings { own_name: "n0", standings, other_members, is_served }.resolution(None)
    }

    #[test]
    fn a_moment_without_a_leader_does_not_end_a_refusal() {
        let other_members = &BTreeSet::from(["n4".to_owned()]);
        let findings =
            Findings { own_name: "n0", standings: &reports(4, 5), other_members, is_served: false };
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
    fn a_group_without_a_working_leader_or_with_a_rival_gets_a_new_history() {
        let mut standings = reports(3, 3);
        assert_eq!(decide(&standings, 3, false), Resolution::BeginHistory);
        standings[1].history = Some(History::begin(1, 1));
        assert_eq!(decide(&standings, 3, true), Resolution::BeginHistory);
    }
}
