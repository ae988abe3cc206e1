//! Has openraft change the members of a group, one [planned](Facts::plan) step at a time.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::time::Duration;

use disruptor_engine::{Sequence, lock};
use openraft::ChangeMembers;
use tokio::time::{Instant, sleep, timeout};

use super::node::Node;
use super::replica::Replica;
use crate::raft::decisions::voters::{Facts, MAX_ABSENCE, Present};
use crate::raft::formats::message::Reply;
use crate::raft::formats::types::{Key, Member, Members, ReplicaId, next_index};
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

    /// Checks the group's members in a loop, and makes each change that `Facts::plan` asks for. Runs for as
    /// long as the replica leads.
    pub(crate) async fn keep_updating_voters(self: Arc<Self>, node: Arc<Node>) {
        let mut watchers = self.watchers.subscribe();
        let leading_since = Instant::now();
        // While the loop waits for a learner (a member without a vote) to catch up, this holds `committed`
        // from the previous iteration.
        let mut committed_at_last_check: Option<u64> = None;
        loop {
            let members = self.members();
            let log_ends = self.known_log_ends();
            if !members.is_voter(self.id) {
                // This leader has removed itself, so openraft allows it no further change.
                return;
            }
            let list = settled_list_members(&node).filter(|_| self.key != Key::LIST);

            let committed = next_index(self.machine.log.state().committed);
            let goal = catch_up_goal(committed, committed_at_last_check.take());
            let has_caught_up = |id| log_ends.get(&id).is_some_and(|end| *end >= goal);
            let present = self.present_replicas(&watchers.borrow_and_update(), list.as_ref(), has_caught_up);

            let gone = self.gone_members(&members, leading_since);
            let facts = Facts { members: &members, present: &present, gone, list: list.as_ref() };
            if let Some(change) = facts.plan() {
                self.make_planned_change(change).await;
            } else if has_staying_learner(&members, &present) {
                // A learner may be catching up, so poll its progress.
                committed_at_last_check = Some(committed);
                sleep(LEARNER_INTERVAL).await;
            } else {
                // There is nothing to do until `watchers` changes, or a member has been absent long enough to
                // count as gone.
                let _ = timeout(self.time_to_next_check(&members, leading_since), watchers.changed()).await;
            }
        }
    }

    /// Returns the members that have been absent for `MAX_ABSENCE` since this leader began to lead.
    fn gone_members(&self, members: &Members, since: Instant) -> BTreeSet<ReplicaId> {
        let is_gone = |id: &ReplicaId| self.absence(*id, since).is_some_and(|time| time >= MAX_ABSENCE);
        members.all.keys().copied().filter(is_gone).collect()
    }

    /// Has openraft make the change. After an error, this only pauses: the caller then makes a new plan,
    /// based on the members as they are by then.
    async fn make_planned_change(&self, change: ChangeMembers<ReplicaId, Member>) {
        tracing::info!(
            node = self.endpoint.settings.node,
            group = self.key.name,
            ?change,
            "changing the members"
        );
        if Box::pin(self.raft.change_membership(change, KEEPS_REMOVED_AS_LEARNERS)).await.is_err() {
            sleep(LEARNER_INTERVAL).await;
        }
    }

    /// Returns how long the leader may sleep before it checks the members again.
    fn time_to_next_check(&self, members: &Members, leading_since: Instant) -> Duration {
        // An absent member counts as gone after `MAX_ABSENCE`. Nothing signals that moment, so poll for it.
        let is_any_absent = members.all.keys().any(|id| self.absence(*id, leading_since).is_some());
        if is_any_absent {
            // On a node with many groups, `idle_interval` is longer, so that the node wakes up less often.
            ABSENCE_INTERVAL.max(self.turns.idle_interval())
        } else {
            Duration::MAX
        }
    }

    /// Returns this leader and the replicas that follow it now, each with whether it may vote, and whether it
    /// wants to leave.
    fn present_replicas(
        &self,
        watchers: &BTreeMap<ReplicaId, Watcher>,
        list: Option<&Members>,
        has_caught_up: impl Fn(ReplicaId) -> bool,
    ) -> BTreeMap<ReplicaId, Present> {
        let own = Present { member: self.endpoint.member(), may_vote: true, leaves: false };
        let mut present = BTreeMap::from([(self.id, own)]);
        for (id, watcher) in watchers.iter().filter(|(_, it)| it.is_present()) {
            // A server votes in a pipeline's group only once it votes in the list's.
            let is_allowed_by_list =
                self.key == Key::LIST || list.is_some_and(|it| it.has_voter_on(&watcher.member));
            // `is_complete` says that the application has all the data that it keeps beside the stream.
            let may_vote = watcher.report.is_complete && has_caught_up(*id) && is_allowed_by_list;
            present.insert(
                *id,
                Present { member: watcher.member.clone(), may_vote, leaves: watcher.report.leaves },
            );
        }
        present
    }

    /// Keeps `surveyed_ids` up to date while this follower is behind its leader. Runs for as long as the
    /// replica does.
    ///
    /// A *survey* asks the other servers for the ids of their replicas. From these ids, `voter_names` can
    /// tell that a voter has lost its replica, even while this follower's list of members is outdated.
    pub(crate) async fn keep_surveying_while_behind(self: Arc<Self>) {
        let mut following = self.following.subscribe();
        // The sequence after the leader's last event.
        let mut leader_end = 0;
        loop {
            // Without a leader, keep the value that the last leader has reported.
            leader_end = following.borrow_and_update().end().unwrap_or(leader_end);
            let is_behind = self.machine.stream.committed() < leader_end;
            if is_behind {
                // Wait first, so that a short lag causes no survey. `renew_surveyed_ids` skips the survey if
                // the follower has caught up by then.
                sleep(SURVEY_INTERVAL.max(self.turns.idle_interval())).await;
                self.renew_surveyed_ids(leader_end).await;
            } else {
                lock(&self.surveyed_ids).clear();
                following.changed().await.expect("the replica has the sender");
            }
        }
    }

    /// Fills `surveyed_ids` from a new survey, or empties it if this replica has reached `leader_end` by now.
    async fn renew_surveyed_ids(&self, leader_end: Sequence) {
        let is_behind = self.machine.stream.committed() < leader_end;
        let others = if is_behind { self.survey().await } else { Vec::new() };
        *lock(&self.surveyed_ids) = others.iter().map(|it| (it.member.disk, it.replica)).collect();
    }

    /// Returns the names of the voters, according to the committed members. Leaves out the servers that are
    /// known to have lost their replicas.
    pub(crate) fn voter_names(&self) -> Vec<String> {
        let committed = self.committed_members();
        let latest = self.members();
        let own = self.endpoint.member();
        let mut names = BTreeSet::new();
        for (id, voter) in committed.voting() {
            // `voters` is a list of sets, because Raft has an old and a new set during a change. A voter that
            // is being added or removed is missing from one of the sets, and doesn't count.
            let is_settled = committed.voters.iter().chain(&latest.voters).all(|voters| voters.contains(&id));
            if !is_settled {
                continue;
            }
            if id == self.id {
                names.insert(own.name.clone());
            } else if !self.is_voter_replaced(id, voter, &own, &latest) {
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

    /// Whether the server `voter` is known to have replaced its replica `id` with another replica.
    ///
    /// `own` is this server, and `id` is never the id of its current replica. `latest` are the newest
    /// members, which may not be committed yet.
    fn is_voter_replaced(&self, id: ReplicaId, voter: &Member, own: &Member, latest: &Members) -> bool {
        // `surveyed_ids` maps each other server's disk to the replica id that the server has last reported.
        let has_reported_other_id =
            lock(&self.surveyed_ids).get(&voter.disk).is_some_and(|other| *other != id);
        let is_name_in_use = self.endpoint.peers.connected_by_name(&voter.name).is_some()
            || learners(latest).any(|learner| learner.name == voter.name);
        // `voter` is this server, so `id` is one of its earlier replicas.
        if voter.is_same_server(own) {
            return true;
        }
        // `voter` has a new replica on the same disk. A new replica joins as a learner, without a vote.
        if has_reported_other_id || learners(latest).any(|learner| learner.disk == voter.disk) {
            return true;
        }
        // `voter` has a new disk: its name is still in use, but no connected peer has the old disk.
        is_name_in_use && self.endpoint.peers.connected_by_disk(voter.disk).is_err()
    }

    /// On the leader of the list of pipelines, removes the server with this name from the voters. Fails if
    /// that server is this one, or is connected. Repeating the call is harmless. The reply has the list's
    /// committed sequence.
    pub(crate) async fn remove_voter(&self, name: &str) -> io::Result<Reply> {
        if name == self.endpoint.settings.node || self.endpoint.peers.connected_by_name(name).is_some() {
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

/// Returns the committed members of the list of pipelines. Returns `None` if the list isn't open, or is
/// changing its voters. A pipeline thus copies a change of voters only once the list has completed it.
fn settled_list_members(node: &Node) -> Option<Members> {
    let members = node.replica(&Key::LIST).ok()?.committed_members();
    // `voters` is a list of sets. During a change, it has both the old set and the new one.
    (members.voters.len() == 1).then_some(members)
}

/// Returns how many entries a learner needs to count as caught up. `committed` is the number of committed
/// entries now, and `committed_at_last_check` is that number when the leader last checked the learner.
fn catch_up_goal(committed: u64, committed_at_last_check: Option<u64>) -> u64 {
    // In a busy group, a learner always lags a little, so it only has to reach the earlier number.
    let goal = match committed_at_last_check {
        Some(committed_earlier) => committed_earlier.min(committed),
        None => committed,
    };
    // Even before the first commit, a learner needs one entry.
    goal.max(1)
}

/// Whether a replica that is present, and isn't leaving, has no vote yet.
fn has_staying_learner(members: &Members, present: &BTreeMap<ReplicaId, Present>) -> bool {
    present.iter().any(|(id, it)| !it.leaves && !members.is_voter(*id))
}

/// Returns the members that have no vote.
fn learners(members: &Members) -> impl Iterator<Item = &Member> {
    members.all.iter().filter(move |(id, _)| !members.is_voter(**id)).map(|(_, member)| member)
}
