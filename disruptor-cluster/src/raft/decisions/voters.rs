//! Which replicas a leader makes voters. openraft carries each change out, by joint consensus.
//!
//! Only an operator changes the set of servers: by starting one, or with `cluster leave` or `cluster remove`.
//! The list's voters are that set, and each pipeline's group follows it. Silence costs no server its vote.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use openraft::ChangeMembers;

use crate::raft::formats::types::{Member, Members, ReplicaId};

/// Fewer voters don't survive the loss of a server.
pub(crate) const MIN_VOTERS: usize = 3;

/// How long a member may be absent before it can be removed.
pub(crate) const MAX_ABSENCE: Duration = Duration::from_secs(5);

/// A replica that follows the leader now, or is the leader.
pub(crate) struct Present {
    pub(crate) member: Member,
    /// Whether it has caught up, and has all the application's data.
    pub(crate) may_vote: bool,
    /// Whether it has asked to leave the group.
    pub(crate) leaves: bool,
}

/// What a leader knows when it plans a change.
pub(crate) struct Facts<'a> {
    pub(crate) members: &'a Members,
    pub(crate) present: &'a BTreeMap<ReplicaId, Present>,
    /// The members that have been absent for [`MAX_ABSENCE`].
    pub(crate) gone: BTreeSet<ReplicaId>,
    /// For a pipeline's group, the members of the list's group, unless those are changing or unknown.
    pub(crate) list: Option<&'a Members>,
}

impl Member {
    /// Whether both members have the same name or the same disk. A server can be renamed, or get a new disk.
    pub(crate) fn is_same_server(&self, other: &Self) -> bool {
        self.name == other.name || self.disk == other.disk
    }
}

impl Members {
    pub(crate) fn has_voter_on(&self, server: &Member) -> bool {
        self.voting().any(|(_, voter)| voter.disk == server.disk)
    }
}

impl Facts<'_> {
    /// Returns the present replicas that haven't asked to leave.
    fn staying(&self) -> impl Iterator<Item = (ReplicaId, &Present)> {
        self.present.iter().filter(|(_, it)| !it.leaves).map(|(id, it)| (*id, it))
    }

    /// Returns the next change of the Raft group's members, if one is needed.
    pub(crate) fn plan(&self) -> Option<ChangeMembers<ReplicaId, Member>> {
        let [voters] = &self.members.voters[..] else {
            // There are two sets of voters, the old and the new, so an earlier leader has left its change
            // half done. Finish it, by keeping only the new set.
            return self.members.voters.last().cloned().map(ChangeMembers::ReplaceAllVoters);
        };
        // New replicas join as learners, which get the entries but don't vote. Others may have been renamed.
        let unrecorded = self.staying().filter(|(id, it)| self.members.all.get(id) != Some(&it.member));
        let unrecorded: BTreeMap<_, _> = unrecorded.map(|(id, it)| (id, it.member.clone())).collect();
        if !unrecorded.is_empty() {
            return Some(ChangeMembers::SetNodes(unrecorded));
        }
        let mut wanted = voters.clone();
        wanted.retain(|id| self.present.get(id).is_none_or(|it| !it.leaves));
        // Promote first, and at most one, so that a single change can replace a removed server with a new
        // one. No server may have two votes, or its loss would count twice.
        let may_promote = |it: &Present| it.may_vote && !self.has_present_voter_on(&it.member, &wanted);
        if let Some((id, learner)) = self.staying().find(|(_, it)| may_promote(it)) {
            // A server that has lost its data returns as a replica with a new id. Remove the absent voter
            // that the server had before, if any, so that the server has only one vote.
            wanted.retain(|voter| !self.members.all[voter].is_same_server(&learner.member));
            wanted.insert(id);
        }
        self.remove_absent(&mut wanted);
        assert!(wanted.difference(voters).count() <= 1, "a change adds at most one voter");
        if wanted != *voters {
            // Without a majority of the new voters, nothing would commit any more, not even another change.
            let is_safe = 2 * wanted.iter().filter(|id| self.present.contains_key(id)).count() > wanted.len();
            return is_safe.then_some(ChangeMembers::ReplaceAllVoters(wanted));
        }
        let useless: BTreeSet<_> = self
            .members
            .all
            .keys()
            .copied()
            .filter(|id| !voters.contains(id) && self.is_useless(*id))
            .collect();
        (!useless.is_empty()).then_some(ChangeMembers::RemoveNodes(useless))
    }

    /// Whether a learner leaves, is gone, or is absent while another replica runs on its server.
    fn is_useless(&self, learner: ReplicaId) -> bool {
        let is_replaced =
            || self.staying().any(|(_, it)| it.member.is_same_server(&self.members.all[&learner]));
        self.present
            .get(&learner)
            .map_or_else(|| is_replaced() || self.gone.contains(&learner), |it| it.leaves)
    }

    /// Whether one of `voters` is present, and runs on this server.
    fn has_present_voter_on(&self, server: &Member, voters: &BTreeSet<ReplicaId>) -> bool {
        voters.iter().filter_map(|id| self.present.get(id)).any(|voter| voter.member.is_same_server(server))
    }

    /// Removes the absent voters whose servers the list has removed, or that have another voter.
    fn remove_absent(&self, voters: &mut BTreeSet<ReplicaId>) {
        for id in &self.gone {
            let server = &self.members.all[id];
            // A pipeline keeps three voters until a replacement has caught up, unless the list has fewer.
            let is_removed = self.list.is_some_and(|list| {
                !list.has_voter_on(server) && voters.len() > MIN_VOTERS.min(list.voting().count())
            });
            // A log of dd7a798a may give a server two voters.
            if is_removed || self.has_present_voter_on(server, voters) {
                voters.remove(id);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(name: char) -> Member {
        Member { disk: name.into(), name: name.to_string() }
    }

    /// Each letter is a replica of the server with that name, and its position is its id. The voters in
    /// `absent` are gone, and the learners have caught up. Returns the ids of the voters once nothing changes
    /// any more.
    fn settle(list: Option<&Members>, voters: &str, learners: &str, absent: &[u64]) -> Vec<u64> {
        let all: BTreeMap<_, _> = (0..).zip(voters.chars().chain(learners.chars()).map(member)).collect();
        let mut members = Members { voters: vec![(0..voters.len() as u64).collect()], all };
        let mut present = BTreeMap::new();
        for (id, member) in members.all.iter().filter(|(id, _)| !absent.contains(id)) {
            present.insert(*id, Present { member: member.clone(), may_vote: true, leaves: false });
        }
        loop {
            let gone = absent.iter().copied().collect();
            match (Facts { members: &members, present: &present, gone, list }).plan() {
                Some(ChangeMembers::ReplaceAllVoters(voters)) => members.voters = vec![voters],
                _ => return members.voters[0].iter().copied().collect(),
            }
        }
    }

    #[test]
    fn an_absent_server_keeps_its_vote_in_the_list() {
        assert_eq!(settle(None, "abcde", "", &[3, 4]), [0, 1, 2, 3, 4]);
        assert_eq!(settle(None, "abcde", "fg", &[3, 4]), [0, 1, 2, 3, 4, 5, 6]);
        assert_eq!(settle(None, "abc", "d", &[2]), [0, 1, 2, 3]);
        assert_eq!(settle(None, "abcd", "", &[3]), [0, 1, 2, 3]);
    }

    #[test]
    fn a_server_never_has_two_votes() {
        assert_eq!(settle(None, "abc", "c", &[]), [0, 1, 2]);
        assert_eq!(settle(None, "abc", "c", &[2]), [0, 1, 3]);
    }

    #[test]
    fn a_pipeline_drops_only_the_absent_voters_that_the_list_has_dropped() {
        let list = |names: &str| Members::of_voters((0..).zip(names.chars().map(member)).collect());
        let voters = |list: Members, voters, absent| settle(Some(&list), voters, "", absent);
        assert_eq!(voters(list("abcde"), "abcd", &[3]), [0, 1, 2, 3]);
        assert_eq!(voters(list("abc"), "abcde", &[3, 4]), [0, 1, 2]);
        assert_eq!(voters(list("abd"), "abc", &[2]), [0, 1, 2], "`d` hasn't caught up yet");
    }

    #[test]
    fn a_voter_stays_while_the_others_would_have_no_majority_without_it() {
        let members = Members::of_voters((1..).zip("abc".chars().map(member)).collect());
        let change = |ids: &[u64]| {
            let present =
                |id: &u64| Present { member: members.all[id].clone(), may_vote: true, leaves: *id == 2 };
            let present = ids.iter().map(|id| (*id, present(id))).collect();
            Facts { members: &members, present: &present, gone: BTreeSet::new(), list: None }.plan()
        };
        assert_eq!(change(&[1, 2]), None);
        assert_eq!(change(&[1, 2, 3]), Some(ChangeMembers::ReplaceAllVoters([1, 3].into())));
    }
}
