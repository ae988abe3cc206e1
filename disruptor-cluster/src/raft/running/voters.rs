//! Which replicas a leader makes voters. openraft carries each change out, by joint consensus.
//!
//! A cluster keeps its size: an absent server loses its vote only if the voters are an even number, as they are
//! once a new server has joined in its place. The others then tolerate as many failures without it, so any
//! majority of the servers still works. The list of pipelines decides this, and the pipelines follow it.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::time::Duration;

use openraft::ChangeMembers;
use tokio::time::{Instant, sleep, timeout};

use super::node::Node;
use super::replica::Replica;
use crate::raft::formats::message::{Call, Reply};
use crate::raft::formats::types::{Key, Member, Members, ReplicaId};
use crate::raft::storage::log::next_index;

/// Fewer voters don't survive the loss of a server.
pub(crate) const MIN_VOTERS: usize = 3;

/// How long a member may be absent before it can be removed.
pub(crate) const MAX_ABSENCE: Duration = Duration::from_secs(5);

/// How often the leader looks at a learner that is catching up, and at a member that is absent.
const LEARNER_INTERVAL: Duration = Duration::from_millis(20);
const ABSENCE_INTERVAL: Duration = Duration::from_secs(1);

/// A replica that follows the leader now, or is the leader.
struct Present {
    member: Member,
    /// Whether it has caught up, and has all the application's data.
    may_vote: bool,
    leaves: bool,
}

/// What a leader knows when it plans a change.
struct Facts<'a> {
    members: &'a Members,
    present: &'a BTreeMap<ReplicaId, Present>,
    /// The members that have been absent for [`MAX_ABSENCE`].
    gone: BTreeSet<ReplicaId>,
    role: GroupRole<'a>,
}

#[derive(Clone, Copy)]
enum GroupRole<'a> {
    List,
    /// With the list's members, unless they are changing.
    Pipeline(Option<&'a Members>),
}

impl Member {
    fn is_same_server(&self, other: &Self) -> bool {
        self.name == other.name || self.disk == other.disk
    }
}

impl Members {
    fn has_voter_on(&self, server: &Member) -> bool {
        self.voting().any(|(_, voter)| voter.disk == server.disk)
    }
}

impl Facts<'_> {
    fn staying(&self) -> impl Iterator<Item = (ReplicaId, &Present)> {
        self.present.iter().filter(|(_, it)| !it.leaves).map(|(id, it)| (*id, it))
    }

    /// Returns the next change.
    fn plan(&self) -> Option<ChangeMembers<ReplicaId, Member>> {
        let Self { members, present, .. } = *self;
        let [voters] = &members.voters[..] else {
            // An earlier leader has left its change half done.
            return members.voters.last().cloned().map(ChangeMembers::ReplaceAllVoters);
        };
        let new = self.staying().filter(|(id, it)| members.all.get(id) != Some(&it.member));
        let new: BTreeMap<_, _> = new.map(|(id, it)| (id, it.member.clone())).collect();
        if !new.is_empty() {
            return Some(ChangeMembers::SetNodes(new));
        }
        let mut wanted = voters.clone();
        wanted.retain(|id| present.get(id).is_none_or(|it| !it.leaves));
        self.add_voter(&mut wanted);
        self.remove_absent(&mut wanted);
        if wanted != *voters {
            // Without a majority of the new voters, nothing would commit any more, not even another change.
            let has_majority = 2 * wanted.iter().filter(|id| present.contains_key(id)).count() > wanted.len();
            return has_majority.then_some(ChangeMembers::ReplaceAllVoters(wanted));
        }
        let is_useless = |id: &ReplicaId| match present.get(id) {
            _ if voters.contains(id) => false,
            Some(learner) => learner.leaves,
            None => {
                let is_replaced = self.staying().any(|(_, it)| it.member.is_same_server(&members.all[id]));
                is_replaced || self.gone.contains(id)
            }
        };
        let useless: BTreeSet<_> = members.all.keys().copied().filter(is_useless).collect();
        (!useless.is_empty()).then_some(ChangeMembers::RemoveNodes(useless))
    }

    /// Adds at most one learner that has caught up.
    fn add_voter(&self, voters: &mut BTreeSet<ReplicaId>) {
        // If two new servers joined at once, neither would take the place of an absent one.
        let waits = self.has_spare(voters) && voters.iter().any(|id| !self.present.contains_key(id));
        for (id, learner) in self.staying().filter(|(_, it)| it.may_vote) {
            // A server that has lost its data returns as another replica.
            let is_predecessor = |it: &&ReplicaId| self.members.all[*it].is_same_server(&learner.member);
            let predecessors: Vec<_> = voters.iter().filter(is_predecessor).copied().collect();
            // No server may have two votes, or its loss would count twice.
            let has_vote = predecessors.iter().any(|it| self.present.contains_key(it));
            if has_vote || waits && predecessors.is_empty() {
                continue;
            }
            voters.retain(|it| !predecessors.contains(it));
            voters.insert(id);
            return;
        }
    }

    fn remove_absent(&self, voters: &mut BTreeSet<ReplicaId>) {
        for id in &self.gone {
            let server = &self.members.all[id];
            let is_successor = |it: &ReplicaId| {
                self.present.get(it).is_some_and(|voter| voter.member.is_same_server(server))
            };
            let may_go = match self.role {
                // An earlier release may have given the server a second vote.
                _ if voters.iter().any(is_successor) => true,
                GroupRole::List => self.has_spare(voters),
                GroupRole::Pipeline(None) => false,
                GroupRole::Pipeline(Some(list)) => {
                    !list.has_voter_on(server) && voters.len() > MIN_VOTERS.min(list.voting().count())
                }
            };
            if may_go {
                voters.remove(id);
            }
        }
    }

    /// Whether these are the list's voters, and would survive as many failures with one voter less.
    fn has_spare(&self, voters: &BTreeSet<ReplicaId>) -> bool {
        matches!(self.role, GroupRole::List) && voters.len() > MIN_VOTERS && voters.len().is_multiple_of(2)
    }
}

impl Replica {
    /// Returns how long a replica has been absent from a leader that began at `since`.
    pub(crate) fn absence(&self, id: ReplicaId, since: Instant) -> Option<Duration> {
        match self.watchers.borrow().get(&id) {
            _ if id == self.id => None,
            Some(watcher) => watcher.left.map(|left| left.max(since).elapsed()),
            None => Some(since.elapsed()),
        }
    }

    /// Runs for as long as the replica leads.
    pub(crate) async fn keep_voters(self: Arc<Self>) {
        let (mut watchers, since) = (self.watchers.subscribe(), Instant::now());
        // A busy group always has some lag, so a learner only has to reach what was committed at the last look.
        let mut goal = u64::MAX;
        loop {
            let (members, matched) = (self.members(), self.matched());
            if !members.is_voter(self.id) {
                // openraft lets a leader that has removed itself change nothing more.
                return;
            }
            // The list goes first, so a change that a pipeline shows is complete.
            let listed = self.node.replica(&Key::REGISTRY).map(|it| it.committed_members()).ok();
            let listed = listed.filter(|it| it.voters.len() == 1);
            let is_list = self.key == Key::REGISTRY;
            let committed = next_index(self.machine.log.state().committed);
            let needed = std::mem::replace(&mut goal, committed).min(committed).max(1);
            let mut present = BTreeMap::from([(
                self.id,
                Present { member: self.node.member(), may_vote: true, leaves: false },
            )]);
            for (id, watcher) in watchers.borrow_and_update().iter().filter(|(_, it)| it.is_present()) {
                let may_vote = watcher.report.is_complete
                    && matched.get(id).is_some_and(|next| *next >= needed)
                    && (is_list || listed.as_ref().is_some_and(|list| list.has_voter_on(&watcher.member)));
                present.insert(
                    *id,
                    Present { member: watcher.member.clone(), may_vote, leaves: watcher.report.leaves },
                );
            }
            let is_gone = |id: &ReplicaId| self.absence(*id, since) >= Some(MAX_ABSENCE);
            let facts = Facts {
                members: &members,
                present: &present,
                gone: members.all.keys().copied().filter(is_gone).collect(),
                role: if is_list { GroupRole::List } else { GroupRole::Pipeline(listed.as_ref()) },
            };
            if let Some(change) = facts.plan() {
                tracing::info!(
                    node = self.node.settings.node,
                    group = self.key.name,
                    ?change,
                    "changing the members"
                );
                // After an error, the next plan begins from whatever has been done.
                if Box::pin(self.raft.change_membership(change, false)).await.is_err() {
                    sleep(LEARNER_INTERVAL).await;
                }
                goal = u64::MAX;
                continue;
            }
            let is_absent = |id: &ReplicaId| self.absence(*id, since).is_some();
            if present.iter().any(|(id, it)| !it.leaves && !members.is_voter(*id)) {
                sleep(LEARNER_INTERVAL).await;
                continue;
            }
            let interval = if members.all.keys().any(is_absent) {
                ABSENCE_INTERVAL.max(self.node.idle_interval())
            } else {
                Duration::MAX
            };
            let _ = timeout(interval, watchers.changed()).await;
            goal = u64::MAX;
        }
    }

    /// Returns the servers whose votes are committed, without those that are known to have lost their replicas.
    pub(crate) fn voter_names(&self) -> Vec<String> {
        let (committed, latest, own) = (self.committed_members(), self.members(), self.node.member());
        let learners = || latest.all.iter().filter(|(id, _)| !latest.is_voter(**id)).map(|(_, it)| it);
        let is_lost = |voter: &Member| {
            let has_other_disk = self.node.peers.named(&voter.name).is_some()
                || learners().any(|learner| learner.name == voter.name);
            voter.is_same_server(&own)
                || learners().any(|learner| learner.disk == voter.disk)
                || has_other_disk && self.node.peers.get(voter.disk).is_err()
        };
        let mut names = BTreeSet::new();
        for (id, voter) in committed.voting() {
            let is_settled = committed.voters.iter().chain(&latest.voters).all(|voters| voters.contains(&id));
            if is_settled && id == self.id {
                names.insert(own.name.clone());
            } else if is_settled && !is_lost(voter) {
                names.insert(voter.name.clone());
            }
        }
        names.into_iter().collect()
    }

    /// On the list's leader, takes the vote of a server that doesn't respond. Repeating this is harmless.
    pub(crate) async fn remove_voter(&self, name: &str) -> io::Result<Reply> {
        if name == self.node.settings.node || self.node.peers.named(name).is_some() {
            return Err(io::Error::other("it is running, so run `disruptor cluster leave` against it"));
        }
        let members = self.members();
        let ids = members.voting().filter(|(_, voter)| voter.name == name).map(|(id, _)| id).collect();
        let removing = self.raft.change_membership(ChangeMembers::RemoveVoters(ids), false);
        removing.await.map_err(io::Error::other)?;
        Ok(Reply::Sequence(self.machine.stream.committed()))
    }
}

impl Node {
    /// Returns false if the cluster has no voter with this name.
    pub(crate) async fn remove_voter(&self, name: &str) -> io::Result<bool> {
        self.refresh_list().await?;
        if !self.replica(&Key::REGISTRY)?.members().voting().any(|(_, voter)| voter.name == name) {
            return Ok(false);
        }
        self.call_leader(&Key::REGISTRY, || Call::Remove(name.to_owned())).await.map(|_| true)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(name: char) -> Member {
        Member { disk: name.into(), name: name.to_string() }
    }

    /// Each letter is a replica of the server with that name, and its position is its id. The voters in `absent`
    /// are gone, and the learners have caught up. Returns the ids of the voters once nothing changes any more.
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
