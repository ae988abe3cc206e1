//! Which replicas a leader makes voters. openraft carries each change out, by joint consensus.
//!
//! A *group* is the replicas of one pipeline, or those of the cluster's list of pipelines. Its *members* are
//! voters and *learners*, which get the entries but don't vote. A member is *present* if it leads or follows
//! the leader now, and otherwise *absent*. It is *gone* once it has been absent for `MAX_ABSENCE`.
//!
//! A cluster keeps its size: an absent server loses its vote only if the number of voters is even, as it is
//! once a new server has joined in its place. The others then survive as many failures without it, as three
//! voters do in place of four. So any majority of the servers still works. The group of the list decides
//! this, and the pipelines' groups follow it.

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
    pub(crate) role: GroupRole<'a>,
}

#[derive(Clone, Copy)]
pub(crate) enum GroupRole<'a> {
    List,
    /// A pipeline's group. This holds the members of the list's group, or `None` while those are changing or
    /// the list isn't open.
    Pipeline(Option<&'a Members>),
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
        // New replicas join as *learners*, which get the entries but don't vote.
        let unrecorded = self.unrecorded_replicas();
        if !unrecorded.is_empty() {
            return Some(ChangeMembers::SetNodes(unrecorded));
        }
        let wanted = self.wanted_voters(voters);
        if wanted != *voters {
            // Wait until a majority of the new voters is present. Otherwise nothing would commit after this
            // change, not even another change.
            let is_safe = self.is_majority_present(&wanted);
            return is_safe.then_some(ChangeMembers::ReplaceAllVoters(wanted));
        }
        let useless = self.useless_learners(voters);
        if useless.is_empty() { None } else { Some(ChangeMembers::RemoveNodes(useless)) }
    }

    /// Returns the staying replicas that aren't members yet, or are recorded with another name or disk.
    fn unrecorded_replicas(&self) -> BTreeMap<ReplicaId, Member> {
        let unrecorded = self.staying().filter(|(id, it)| self.members.all.get(id) != Some(&it.member));
        unrecorded.map(|(id, it)| (id, it.member.clone())).collect()
    }

    /// Returns who should vote after the next change.
    fn wanted_voters(&self, voters: &BTreeSet<ReplicaId>) -> BTreeSet<ReplicaId> {
        let asks_to_leave = |id: &ReplicaId| self.present.get(id).is_some_and(|it| it.leaves);
        let mut wanted = voters.clone();
        wanted.retain(|id| !asks_to_leave(id));
        // Whether an absent voter may go depends on the number of voters. So promote first: a single change
        // can then replace an absent server with a new one.
        self.promote_one_learner(&mut wanted);
        self.remove_absent(&mut wanted);
        assert!(wanted.difference(voters).count() <= 1, "a change adds at most one voter");
        wanted
    }

    fn is_majority_present(&self, voters: &BTreeSet<ReplicaId>) -> bool {
        let present = voters.iter().filter(|id| self.present.contains_key(id)).count();
        2 * present > voters.len()
    }

    fn useless_learners(&self, voters: &BTreeSet<ReplicaId>) -> BTreeSet<ReplicaId> {
        let learners = self.members.all.keys().copied().filter(|id| !voters.contains(id));
        learners.filter(|id| self.is_useless(*id)).collect()
    }

    /// Whether a learner (a member without a vote) should be removed from the group.
    fn is_useless(&self, learner: ReplicaId) -> bool {
        if let Some(present) = self.present.get(&learner) {
            return present.leaves;
        }
        let server = &self.members.all[&learner];
        // The learner is absent. Remove it if another replica runs on its server, or if it is `gone`, which
        // means absent for `MAX_ABSENCE`.
        let is_replaced = self.staying().any(|(_, it)| it.member.is_same_server(server));
        is_replaced || self.gone.contains(&learner)
    }

    /// Promotes at most one learner, by adding it to `voters`.
    fn promote_one_learner(&self, voters: &mut BTreeSet<ReplicaId>) {
        let Some((id, learner)) = self.staying().find(|(_, it)| self.may_promote(it, voters)) else { return };
        // A server that has lost its data returns as a replica with a new id. Remove the absent voter that
        // the server had before, if any, so that the server has only one vote.
        voters.retain(|voter| !self.members.all[voter].is_same_server(&learner.member));
        voters.insert(id);
    }

    /// Whether this replica may be added to `voters` now.
    fn may_promote(&self, replica: &Present, voters: &BTreeSet<ReplicaId>) -> bool {
        if !replica.may_vote {
            return false;
        }
        let server = &replica.member;
        // No server may have two votes, or its loss would count twice. This also rules out a replica that is
        // a voter already.
        if self.has_present_voter_on(server, voters) {
            return false;
        }
        let replaces_absent_voter = voters.iter().any(|voter| self.members.all[voter].is_same_server(server));
        if replaces_absent_voter {
            // The number of voters stays the same.
            return true;
        }
        // The group that replicates the list of pipelines drops an absent server only while its number of
        // voters is even. If such a removal is pending, another voter would make the number odd and block it.
        !self.has_absent_voter_to_remove(voters)
    }

    /// Whether one of `voters` is present, and runs on this server.
    fn has_present_voter_on(&self, server: &Member, voters: &BTreeSet<ReplicaId>) -> bool {
        voters.iter().filter_map(|id| self.present.get(id)).any(|voter| voter.member.is_same_server(server))
    }

    /// Whether one of `voters` is absent, and will be removed unless it returns, because the group can spare
    /// a voter.
    fn has_absent_voter_to_remove(&self, voters: &BTreeSet<ReplicaId>) -> bool {
        self.has_spare_voter(voters) && voters.iter().any(|id| !self.present.contains_key(id))
    }

    /// Removes the voters that have long been absent, where that is allowed.
    fn remove_absent(&self, voters: &mut BTreeSet<ReplicaId>) {
        for id in &self.gone {
            if self.may_remove_absent(&self.members.all[id], voters) {
                voters.remove(id);
            }
        }
    }

    /// Whether the absent voter on this server may be removed from `voters`.
    fn may_remove_absent(&self, server: &Member, voters: &BTreeSet<ReplicaId>) -> bool {
        // A log of dd7a798a may give a server two voters. If the other one is present, the absent one can go.
        if self.has_present_voter_on(server, voters) {
            return true;
        }
        match self.role {
            // This group replicates the cluster's list of pipelines, and decides for all other groups.
            GroupRole::List => self.has_spare_voter(voters),
            // The list's group is changing its members, or isn't open on this node, so wait.
            GroupRole::Pipeline(None) => false,
            // A pipeline's group drops a server only after the list's group has dropped that server.
            GroupRole::Pipeline(Some(list)) => {
                let is_dropped_by_list = !list.has_voter_on(server);
                // Keep at least three voters, or as many as the list has if that is fewer.
                let fewest_voters = MIN_VOTERS.min(list.voting().count());
                is_dropped_by_list && voters.len() > fewest_voters
            }
        }
    }

    /// Whether this group replicates the list of pipelines, and has a spare voter. With an even number of
    /// voters above three, one is spare: three voters survive as many failures as four do.
    fn has_spare_voter(&self, voters: &BTreeSet<ReplicaId>) -> bool {
        matches!(self.role, GroupRole::List) && voters.len() > MIN_VOTERS && voters.len().is_multiple_of(2)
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
    fn settle(role: GroupRole<'_>, voters: &str, learners: &str, absent: &[u64]) -> Vec<u64> {
        let all: BTreeMap<_, _> = (0..).zip(voters.chars().chain(learners.chars()).map(member)).collect();
        let mut members = Members { voters: vec![(0..voters.len() as u64).collect()], all };
        let mut present = BTreeMap::new();
        for (id, member) in members.all.iter().filter(|(id, _)| !absent.contains(id)) {
            present.insert(*id, Present { member: member.clone(), may_vote: true, leaves: false });
        }
        loop {
            let gone = absent.iter().copied().collect();
            match (Facts { members: &members, present: &present, gone, role }).plan() {
                Some(ChangeMembers::ReplaceAllVoters(voters)) => members.voters = vec![voters],
                _ => return members.voters[0].iter().copied().collect(),
            }
        }
    }

    #[test]
    fn an_absent_server_loses_its_vote_only_to_a_new_one_or_in_an_even_cluster() {
        let list = GroupRole::List;
        assert_eq!(settle(list, "abcde", "", &[3, 4]), [0, 1, 2, 3, 4]);
        assert_eq!(settle(list, "abcde", "f", &[3, 4]), [0, 1, 2, 4, 5]);
        assert_eq!(settle(list, "abcde", "fg", &[3, 4]), [0, 1, 2, 5, 6]);
        assert_eq!(settle(list, "abc", "d", &[2]), [0, 1, 3]);
        assert_eq!(settle(list, "abcd", "", &[3]), [0, 1, 2]);
        assert_eq!(settle(list, "abcd", "e", &[3]), [0, 1, 2, 4]);
    }

    #[test]
    fn a_server_never_has_two_votes() {
        assert_eq!(settle(GroupRole::List, "abc", "c", &[]), [0, 1, 2]);
        assert_eq!(settle(GroupRole::List, "abc", "c", &[2]), [0, 1, 3]);
    }

    #[test]
    fn a_pipeline_drops_only_the_absent_voters_that_the_list_has_dropped() {
        let list = |names: &str| Members::of_voters((0..).zip(names.chars().map(member)).collect());
        let voters =
            |list: Members, voters, absent| settle(GroupRole::Pipeline(Some(&list)), voters, "", absent);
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
            Facts { members: &members, present: &present, gone: BTreeSet::new(), role: GroupRole::List }
                .plan()
        };
        assert_eq!(change(&[1, 2]), None);
        assert_eq!(change(&[1, 2, 3]), Some(ChangeMembers::ReplaceAllVoters([1, 3].into())));
    }
}
