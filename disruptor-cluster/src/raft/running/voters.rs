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
use crate::raft::decisions::voters::{Facts, MAX_ABSENCE, Present};
use crate::raft::formats::message::Reply;
use crate::raft::formats::types::{Key, ReplicaId, next_index};
use crate::raft::transport::watchers::Watcher;

/// How often the leader looks at a learner that is catching up, and at a member that is absent.
const LEARNER_INTERVAL: Duration = Duration::from_millis(20);
const ABSENCE_INTERVAL: Duration = Duration::from_secs(1);

/// How long a follower is behind before it asks the other servers for their replicas, and asks again.
const SURVEY_INTERVAL: Duration = Duration::from_secs(1);

/// A replica that loses its vote leaves the group.
const KEEPS_REMOVED_AS_LEARNERS: bool = false;

impl Replica {
    /// Returns how long a replica has been absent, or `None` if it follows this leader now, or is the leader.
    /// The time before this leader began to lead doesn't count.
    pub(crate) fn absence(&self, id: ReplicaId, leading_since: Instant) -> Option<Duration> {
        if id == self.id {
            return None;
        }
        let absent_since = match self.watchers.borrow().get(&id) {
            Some(Watcher { call_ended_at: None, .. }) => return None,
            Some(Watcher { call_ended_at: Some(ended_at), .. }) => leading_since.max(*ended_at),
            // The leader has no record of the replica, so it counts as absent for the whole leadership.
            None => leading_since,
        };
        Some(absent_since.elapsed())
    }

    /// Makes each change of the members that `Facts::plan` asks for, for as long as the replica leads.
    pub(crate) async fn keep_updating_voters(self: Arc<Self>, node: Arc<Node>) {
        let mut watchers = self.watchers.subscribe();
        let leading_since = Instant::now();
        let is_list = self.key == Key::LIST;
        // In a busy group, a learner always lags a little. So it only has to reach the last check's commit.
        let mut last_committed = None;
        // openraft allows no further change to a leader that has removed itself.
        while let members = self.members()
            && members.is_voter(self.id)
        {
            // A pipeline copies a change of the list's voters only once that is complete.
            let list = node.replica(&Key::LIST).ok().map(|it| it.committed_members());
            let list = list.as_ref().filter(|it| !is_list && it.voters.len() == 1);
            let log_ends = self.known_log_ends();
            let committed = next_index(self.machine.log.state().committed);
            let goal = last_committed.take().unwrap_or(committed).max(1);
            let own = Present { member: self.endpoint.member(), may_vote: true, leaves: false };
            let mut present = BTreeMap::from([(self.id, own)]);
            let mut awaits_vote = false;
            for (id, Watcher { member, report, .. }) in
                watchers.borrow_and_update().iter().filter(|(_, it)| it.is_present())
            {
                // The list's voters decide the site of the pipelines' voters.
                let is_remote = match list {
                    Some(list) => {
                        !list.has_voter_on(member)
                            && node.list.copy().list.remote_standbys().contains(&member.name)
                    }
                    None => is_list && !self.endpoint.is_at_own_site(member.disk),
                };
                awaits_vote |= !is_remote && !report.leaves && !members.is_voter(*id);
                let may_vote = !is_remote
                    && report.is_complete
                    && log_ends.get(id).is_some_and(|end| *end >= goal)
                    && (is_list || list.is_some_and(|it| it.has_voter_on(member)));
                present.insert(*id, Present { member: member.clone(), may_vote, leaves: report.leaves });
            }
            let absence = |id: &ReplicaId| self.absence(*id, leading_since);
            let gone = members.all.keys().copied().filter(|id| absence(id) >= Some(MAX_ABSENCE)).collect();
            if let Some(change) = (Facts { members: &members, present: &present, gone, list }).plan() {
                tracing::info!(
                    node = self.endpoint.settings.node,
                    group = self.key.name,
                    ?change,
                    "changing the members"
                );
                if Box::pin(self.raft.change_membership(change, KEEPS_REMOVED_AS_LEARNERS)).await.is_err() {
                    sleep(LEARNER_INTERVAL).await;
                }
            } else if awaits_vote {
                last_committed = Some(committed);
                sleep(LEARNER_INTERVAL).await;
            } else {
                // Nothing signals the moment at which an absent member counts as gone.
                // Nor that at which a recovery turns a remote standby into a voter.
                let may_change = members.all.keys().any(|id| absence(id).is_some() || !members.is_voter(*id));
                let pause =
                    if may_change { ABSENCE_INTERVAL.max(self.turns.idle_interval()) } else { Duration::MAX };
                let _ = timeout(pause, watchers.changed()).await;
            }
        }
    }

    /// Keeps `surveyed_ids` up to date while this follower is behind its leader. Runs for as long as the
    /// replica does.
    ///
    /// From the ids of the other servers' replicas, `voter_names` can tell that a voter has lost its replica,
    /// even while this follower's list of members is outdated.
    pub(crate) async fn keep_surveying_while_behind(self: Arc<Self>) {
        let mut following = self.following.subscribe();
        let mut leader_end = 0;
        loop {
            // Without a leader, keep the value that the last leader has reported.
            leader_end = following.borrow_and_update().end().unwrap_or(leader_end);
            let is_behind = || self.machine.stream.committed() < leader_end;
            if !is_behind() {
                lock(&self.surveyed_ids).clear();
                following.changed().await.expect("the replica has the sender");
                continue;
            }
            // A short lag causes no survey.
            sleep(SURVEY_INTERVAL.max(self.turns.idle_interval())).await;
            if is_behind() {
                let others = self.survey().await;
                *lock(&self.surveyed_ids) = others.iter().map(|it| (it.member.disk, it.replica)).collect();
            }
        }
    }

    /// Returns the names of the committed voters, except those that are being added or removed, or are known to
    /// have lost their replicas.
    pub(crate) fn voter_names(&self) -> Vec<String> {
        let committed = self.committed_members();
        let latest = self.members();
        let own = self.endpoint.member();
        let peers = &self.endpoint.peers;
        let learners =
            || latest.all.iter().filter(|(id, _)| !latest.is_voter(**id)).map(|(_, learner)| learner);
        let mut names = BTreeSet::new();
        for (id, voter) in committed.voting() {
            let is_settled = committed.voters.iter().chain(&latest.voters).all(|voters| voters.contains(&id));
            let has_new_replica = lock(&self.surveyed_ids).get(&voter.disk).is_some_and(|other| *other != id)
                || learners().any(|it| it.disk == voter.disk);
            let has_new_disk = peers.connected_by_disk(voter.disk).is_err()
                && (peers.connected_by_name(&voter.name).is_some()
                    || learners().any(|it| it.name == voter.name));
            if is_settled && id == self.id {
                names.insert(own.name.clone());
            } else if is_settled && !voter.is_same_server(&own) && !has_new_replica && !has_new_disk {
                names.insert(voter.name.clone());
            }
        }
        names.into_iter().collect()
    }

    /// Returns the names of the voters and the learners, including those whose change isn't committed yet.
    pub(crate) fn member_names(&self) -> Vec<String> {
        let own = self.endpoint.member();
        let all = self.committed_members().all.into_iter().chain(self.members().all);
        let names = all.map(|(id, member)| if id == self.id { own.name.clone() } else { member.name });
        BTreeSet::from_iter(names).into_iter().collect()
    }

    /// On the leader of the list of pipelines, removes the server with this name from the voters. Fails if
    /// that server is this one, or is connected. Repeating the call is harmless. The reply has the list's
    /// committed sequence.
    pub(crate) async fn remove_voter(&self, name: &str) -> io::Result<Reply> {
        self.endpoint.check_is_gone(name)?;
        let members = self.members();
        let ids = members.voting().filter(|(_, voter)| voter.name == name).map(|(id, _)| id).collect();
        let removing =
            self.raft.change_membership(ChangeMembers::RemoveVoters(ids), KEEPS_REMOVED_AS_LEARNERS);
        removing.await.map_err(io::Error::other)?;
        Ok(Reply::Sequence(self.machine.stream.committed()))
    }
}
