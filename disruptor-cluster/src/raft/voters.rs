//! Which replicas a leader makes voters. openraft carries each change out, by joint consensus.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::time::Duration;

use openraft::ChangeMembers;
use tokio::time::{Instant, sleep, timeout};

use super::log::next_index;
use super::node::Node;
use super::replica::Replica;
use super::types::{Key, Member, Members, ReplicaId};
use crate::lock::lock;

/// An absent voter is removed only if this many remain.
pub(super) const MIN_VOTERS: usize = 3;

/// How long a member may be absent before it is removed.
pub(super) const MAX_ABSENCE: Duration = Duration::from_secs(5);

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

/// Returns the next change. `is_gone` says whether an absent replica has been so for long.
fn plan(
    members: &Members,
    present: &BTreeMap<ReplicaId, Present>,
    is_gone: impl Fn(ReplicaId) -> bool,
) -> Option<ChangeMembers<ReplicaId, Member>> {
    let [voters] = &members.voters[..] else {
        // An earlier leader has left its change half done.
        return members.voters.last().cloned().map(ChangeMembers::ReplaceAllVoters);
    };
    let staying = || present.iter().filter(|(_, it)| !it.leaves);
    let new = staying().filter(|(id, it)| members.all.get(id) != Some(&it.member));
    let new: BTreeMap<_, _> = new.map(|(id, it)| (*id, it.member.clone())).collect();
    if !new.is_empty() {
        return Some(ChangeMembers::SetNodes(new));
    }
    let mut wanted: BTreeSet<_> =
        staying().filter(|(id, it)| it.may_vote || voters.contains(id)).map(|it| *it.0).collect();
    // A server that has lost its data returns as another replica.
    let is_replaced = |old: &Member, wanted: &BTreeSet<_>| {
        let mut successors = staying().filter(|(id, _)| wanted.contains(*id));
        successors.any(|(_, it)| it.member.name == old.name || it.member.disk == old.disk)
    };
    let mut absent: Vec<_> =
        members.voting().filter(|(id, it)| !present.contains_key(id) && !is_replaced(it, &wanted)).collect();
    absent.sort_by_key(|(id, _)| is_gone(*id));
    for (id, _) in absent {
        if !is_gone(id) || wanted.len() < MIN_VOTERS {
            wanted.insert(id);
        }
    }
    if wanted != *voters {
        // Without a majority of the new voters, nothing would commit any more, not even another change.
        let has_majority = 2 * wanted.iter().filter(|id| present.contains_key(id)).count() > wanted.len();
        return has_majority.then_some(ChangeMembers::ReplaceAllVoters(wanted));
    }
    let is_useless =
        |id: &ReplicaId| !voters.contains(id) && present.get(id).map_or(is_gone(*id), |it| it.leaves);
    let useless: BTreeSet<_> = members.all.keys().copied().filter(is_useless).collect();
    (!useless.is_empty()).then_some(ChangeMembers::RemoveNodes(useless))
}

impl Replica {
    /// Returns how long a replica has been absent from a leader that began at `since`.
    pub(super) fn absence(&self, id: ReplicaId, since: Instant) -> Option<Duration> {
        match self.watchers.borrow().get(&id) {
            _ if id == self.id => None,
            Some(watcher) => watcher.left.map(|left| left.max(since).elapsed()),
            None => Some(since.elapsed()),
        }
    }

    /// Runs for as long as the replica leads.
    pub(super) async fn keep_voters(self: Arc<Self>) {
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
            let is_listed = |disk| listed.as_ref().map(|it| it.voting().any(|(_, it)| it.disk == disk));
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
                    && (is_list || is_listed(watcher.member.disk) == Some(true));
                present.insert(
                    *id,
                    Present { member: watcher.member.clone(), may_vote, leaves: watcher.report.leaves },
                );
            }
            let is_gone = |id| {
                let may_go =
                    |it: &Member| is_listed(it.disk) == Some(false) || self.node.peers.get(it.disk).is_ok();
                self.absence(id, since) >= Some(MAX_ABSENCE)
                    && (is_list || members.all.get(&id).is_none_or(may_go))
            };
            if let Some(change) = plan(&members, &present, is_gone) {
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
}

impl Node {
    /// Fails if a group would have no majority without this node.
    pub(super) fn check_leave(&self) -> io::Result<()> {
        let replicas: Vec<_> = lock(&self.replicas).values().cloned().collect();
        for replica in replicas {
            let members = replica.members();
            let others = members.voting().filter(|(id, _)| *id != replica.id).map(|(_, it)| it);
            let (present, absent): (Vec<_>, Vec<_>) = others.partition(|it| self.peers.get(it.disk).is_ok());
            if members.is_voter(replica.id) && present.len() <= absent.len() {
                let absent: Vec<_> = absent.iter().map(|it| &*it.name).collect();
                let fix = if absent.is_empty() {
                    "add a server".to_owned()
                } else {
                    format!("start {}", absent.join(", "))
                };
                return Err(io::Error::other(format!("the other voters have no majority; {fix} first")));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(name: &str) -> Member {
        Member { disk: fastrand::Rng::with_seed(name.as_bytes()[0].into()).u64(..), name: name.to_owned() }
    }

    /// Returns the change for the voters 1, 2 and 3, of which 3 is absent, and the learner 4.
    fn change(learner: &str, may_vote: bool, is_gone: bool) -> Option<ChangeMembers<ReplicaId, Member>> {
        let all =
            BTreeMap::from([(1, "a"), (2, "b"), (3, "c"), (4, learner)].map(|(id, name)| (id, member(name))));
        let is_here = |(id, _): &(&u64, _)| **id != 3;
        let present = all
            .iter()
            .filter(is_here)
            .map(|(id, it)| (*id, Present { member: it.clone(), may_vote, leaves: false }));
        plan(&Members { voters: vec![[1, 2, 3].into()], all: all.clone() }, &present.collect(), |_| is_gone)
    }

    #[test]
    fn a_learner_votes_once_it_has_caught_up_and_replaces_only_a_voter_that_is_gone_or_its_former_self() {
        let voters = |ids: &[u64]| Some(ChangeMembers::ReplaceAllVoters(ids.iter().copied().collect()));
        assert_eq!((change("c", false, true), change("d", false, true)), (None, None));
        assert_eq!(change("c", true, false), voters(&[1, 2, 4]));
        assert_eq!(change("d", true, false), voters(&[1, 2, 3, 4]));
        assert_eq!(change("d", true, true), voters(&[1, 2, 4]));
    }

    #[test]
    fn a_voter_stays_while_the_others_would_have_no_majority_without_it() {
        let all = BTreeMap::from([(1, "a"), (2, "b"), (3, "c")].map(|(id, name)| (id, member(name))));
        let members = Members::of_voters(all.clone());
        let change = |ids: &[u64]| {
            let present = |id: &u64| Present { member: all[id].clone(), may_vote: true, leaves: *id == 2 };
            plan(&members, &ids.iter().map(|id| (*id, present(id))).collect(), |_| true)
        };
        assert_eq!(change(&[1, 2]), None);
        assert_eq!(change(&[1, 2, 3]), Some(ChangeMembers::ReplaceAllVoters([1, 3].into())));
    }
}
