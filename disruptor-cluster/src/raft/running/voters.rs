//! Has openraft change the members of a group, one [planned](Facts::plan) step at a time.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::time::Duration;

use disruptor_engine::lock;
use openraft::ChangeMembers;
use tokio::time::{Instant, sleep, timeout};

use super::node::Node;
use super::replica::Replica;
use crate::raft::decisions::voters::{Facts, GroupRole, MAX_ABSENCE, Present};
use crate::raft::formats::message::Reply;
use crate::raft::formats::types::{Key, Member, ReplicaId, next_index};
use crate::raft::transport::watchers::Watcher;

/// How often the leader looks at a learner that is catching up, and at a member that is absent.
const LEARNER_INTERVAL: Duration = Duration::from_millis(20);
const ABSENCE_INTERVAL: Duration = Duration::from_secs(1);

/// How long a follower is behind before it asks the other servers for their replicas, and asks again.
const SURVEY_INTERVAL: Duration = Duration::from_secs(1);

/// A replica that loses its vote leaves the group.
const KEEPS_REMOVED_AS_LEARNERS: bool = false;

impl Replica {
    /// Returns for how long a replica hasn't followed this leader, counted at most from `since`, when this
    /// leader began to lead. Returns `None` if the replica follows now, or is the leader.
    pub(crate) fn absence(&self, id: ReplicaId, since: Instant) -> Option<Duration> {
        match self.watchers.borrow().get(&id) {
            _ if id == self.id => None,
            Some(watcher) => watcher.left.map(|left| left.max(since).elapsed()),
            None => Some(since.elapsed()),
        }
    }

    /// Changes the members whenever a plan asks for that. Runs for as long as the replica leads.
    pub(crate) async fn keep_voters(self: Arc<Self>, node: Arc<Node>) {
        let mut watchers = self.watchers.subscribe();
        let since = Instant::now();
        // A busy group always has some lag, so a learner only has to reach what was committed at the last
        // look. That is known only while the leader polls a learner.
        let mut committed_at_last_look: Option<u64> = None;
        loop {
            let members = self.members();
            let matched = self.matched();
            if !members.is_voter(self.id) {
                // openraft lets a leader that has removed itself change nothing more.
                return;
            }
            // The voters of the list of pipelines change first, so a change that shows in a pipeline is
            // complete. The list has two sets of voters during a change, and counts as unknown meanwhile.
            let list_members = node.replica(&Key::REGISTRY).map(|it| it.committed_members()).ok();
            let list_members = list_members.filter(|it| it.voters.len() == 1);
            let role = if self.key == Key::REGISTRY {
                GroupRole::List
            } else {
                GroupRole::Pipeline(list_members.as_ref())
            };
            let committed = next_index(self.machine.log.state().committed);
            let goal = committed_at_last_look.take().map_or(committed, |earlier| earlier.min(committed));
            // Even before the first commit, a learner needs one entry.
            let needed = goal.max(1);
            let has_caught_up = |id| matched.get(&id).is_some_and(|next| *next >= needed);
            let present = self.present(&watchers.borrow_and_update(), role, has_caught_up);
            let is_gone = |id: &ReplicaId| self.absence(*id, since) >= Some(MAX_ABSENCE);
            let facts = Facts {
                members: &members,
                present: &present,
                gone: members.all.keys().copied().filter(is_gone).collect(),
                role,
            };
            if let Some(change) = facts.plan() {
                tracing::info!(
                    node = self.endpoint.settings.node,
                    group = self.key.name,
                    ?change,
                    "changing the members"
                );
                // After an error, the next plan begins from whatever has been done.
                if Box::pin(self.raft.change_membership(change, KEEPS_REMOVED_AS_LEARNERS)).await.is_err() {
                    sleep(LEARNER_INTERVAL).await;
                }
                continue;
            }
            let has_learner = present.iter().any(|(id, it)| !it.leaves && !members.is_voter(*id));
            if has_learner {
                committed_at_last_look = Some(committed);
                sleep(LEARNER_INTERVAL).await;
                continue;
            }
            let is_absent = |id: &ReplicaId| self.absence(*id, since).is_some();
            let interval = if members.all.keys().any(is_absent) {
                ABSENCE_INTERVAL.max(self.turns.idle_interval())
            } else {
                Duration::MAX
            };
            let _ = timeout(interval, watchers.changed()).await;
        }
    }

    /// Returns this leader, and the replicas that follow it now.
    fn present(
        &self,
        watchers: &BTreeMap<ReplicaId, Watcher>,
        role: GroupRole<'_>,
        has_caught_up: impl Fn(ReplicaId) -> bool,
    ) -> BTreeMap<ReplicaId, Present> {
        let own = Present { member: self.endpoint.member(), may_vote: true, leaves: false };
        let mut present = BTreeMap::from([(self.id, own)]);
        for (id, watcher) in watchers.iter().filter(|(_, it)| it.is_present()) {
            let is_listed = match role {
                GroupRole::List => true,
                GroupRole::Pipeline(list) => list.is_some_and(|list| list.has_voter_on(&watcher.member)),
            };
            let may_vote = watcher.report.is_complete && has_caught_up(*id) && is_listed;
            present.insert(
                *id,
                Present { member: watcher.member.clone(), may_vote, leaves: watcher.report.leaves },
            );
        }
        present
    }

    /// Keeps `surveyed_ids` current. A follower that is behind has old members, so only the other servers can
    /// tell it that a voter has lost its replica. Runs for as long as the replica does.
    pub(crate) async fn keep_surveying_while_behind(self: Arc<Self>) {
        let mut following = self.following.subscribe();
        let mut leader_end = 0;
        loop {
            leader_end = following.borrow_and_update().end().unwrap_or(leader_end);
            if self.machine.stream.committed() >= leader_end {
                lock(&self.surveyed_ids).clear();
                following.changed().await.expect("the replica has the sender");
                continue;
            }
            sleep(SURVEY_INTERVAL.max(self.turns.idle_interval())).await;
            let is_behind = self.machine.stream.committed() < leader_end;
            let others = if is_behind { self.survey().await } else { Vec::new() };
            *lock(&self.surveyed_ids) = others.iter().map(|it| (it.member.disk, it.replica)).collect();
        }
    }

    /// Returns the servers whose votes are committed, without those that are known to have lost their
    /// replicas.
    pub(crate) fn voter_names(&self) -> Vec<String> {
        let committed = self.committed_members();
        let latest = self.members();
        let own = self.endpoint.member();
        let learners = || latest.all.iter().filter(|(id, _)| !latest.is_voter(**id)).map(|(_, it)| it);
        // A voter is lost if its server is known to have another replica now, on the same disk or on a new
        // one.
        let is_lost = |id: ReplicaId, voter: &Member| {
            let has_other_id = lock(&self.surveyed_ids).get(&voter.disk).is_some_and(|other| *other != id);
            let is_name_in_use = self.endpoint.peers.named(&voter.name).is_some()
                || learners().any(|learner| learner.name == voter.name);
            let is_replaced_here = voter.is_same_server(&own);
            let has_learner_on_its_disk = learners().any(|learner| learner.disk == voter.disk);
            let has_new_disk = || is_name_in_use && self.endpoint.peers.get(voter.disk).is_err();
            is_replaced_here || has_other_id || has_learner_on_its_disk || has_new_disk()
        };
        let mut names = BTreeSet::new();
        for (id, voter) in committed.voting() {
            // A vote that is being added or removed is missing from one of these sets, and doesn't count.
            let is_settled = committed.voters.iter().chain(&latest.voters).all(|voters| voters.contains(&id));
            if !is_settled {
                continue;
            }
            if id == self.id {
                names.insert(own.name.clone());
            } else if !is_lost(id, voter) {
                names.insert(voter.name.clone());
            }
        }
        names.into_iter().collect()
    }

    /// On the leader of the list of pipelines, removes the server with this name from the voters. Fails if
    /// that server is this one, or is connected. Repeating the call is harmless. The reply has the list's
    /// committed sequence.
    pub(crate) async fn remove_voter(&self, name: &str) -> io::Result<Reply> {
        if name == self.endpoint.settings.node || self.endpoint.peers.named(name).is_some() {
            return Err(io::Error::other("it is running, so run `disruptor cluster leave` against it"));
        }
        let members = self.members();
        let ids = members.voting().filter(|(_, voter)| voter.name == name).map(|(id, _)| id).collect();
        let removing =
            self.raft.change_membership(ChangeMembers::RemoveVoters(ids), KEEPS_REMOVED_AS_LEARNERS);
        removing.await.map_err(io::Error::other)?;
        Ok(Reply::Sequence(self.machine.stream.committed()))
    }
}
