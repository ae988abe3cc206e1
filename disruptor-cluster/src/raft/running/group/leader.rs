//! A replica that Raft has elected.
//!
//! A leadership passes through up to four phases:
//!
//! 1. It waits until it has applied an entry of its own term, and so all entries of earlier leaders.
//! 2. It serves: the stream accepts events, and a task proposes them.
//! 3. It closes the stream, and waits until the accepted events are committed.
//! 4. It hands over to the best successor.
//!
//! Raft may elect a replica whose host can't serve, because only that replica has every entry. It then only
//! replicates, and hands over as soon as another replica is ready. A replica that has served may have events
//! that are never committed, so it must be opened again before it follows.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use disruptor_engine::lock;
use futures_util::FutureExt;
use futures_util::future::try_join;
use tokio::time::{Instant, timeout, timeout_at};

use super::fitness::Fitness;
use super::open_replica::{OpenReplica, Woken};
use super::{Group, Next};
use crate::raft::decisions::voters::MAX_ABSENCE;
use crate::raft::formats::types::{Ballot, Id, Key, Members, ReplicaId, next_index};
use crate::raft::running::node::Node;
use crate::raft::running::replica::{Phase, Replica};
use crate::raft::storage::machine::Shared;
use crate::raft::storage::store::Repair;
use crate::replication::{Readiness, Role, Status, Task};

/// How long a leader that isn't ready continues.
const UNFIT_TIME: Duration = Duration::from_secs(1);

/// How long a handover waits for the accepted events to commit, and then for the successor's election.
const HANDOVER_TIME: Duration = Duration::from_secs(1);

/// A leader gives up after this long without a majority, or without a commit although it has entries.
const MAX_MINORITY_TIME: Duration = Duration::from_secs(2);
const MAX_COMMIT_TIME: Duration = Duration::from_secs(10);

/// After its majority has stopped following it, a leader still counts as available for this long, or for a
/// lease if that is longer.
const MAX_UNFOLLOWED_TIME: Duration = Duration::from_secs(1);

/// A follower that lacks more than this would make a handover take long.
const MAX_SUCCESSOR_LAG_BYTES: u64 = 4 << 20;

const REOPEN: Next = Next::Open(Repair::Nothing);

/// What a leader remembers from turn to turn.
struct Leadership {
    replica: Arc<Replica>,
    vote: Ballot,
    lease: Duration,
    elected_at: Instant,
    has_served: bool,
    /// Proposes until the stream is closed, and all of it is committed.
    proposing: Option<Task<io::Result<()>>>,
    /// Once a handover has begun, the deadline for committing the accepted events.
    handover_at: Option<Instant>,
    /// The follower that has asked to take over.
    requester: Option<ReplicaId>,
    last_ready_at: Instant,
    /// When a majority was last connected.
    majority_at: Instant,
    last_applied: Option<Id>,
    last_commit_at: Instant,
    /// When an entry was last applied, or the leader last had none left to apply.
    last_progress_at: Instant,
}

/// What a leader finds at the beginning of a turn.
struct Turn {
    now: Instant,
    members: Members,
    /// Whether it has applied an entry of its own term.
    is_current: bool,
    fitness: Fitness,
    /// The voters that could take over at once, in the order in which they are preferred.
    successors: Vec<ReplicaId>,
    has_majority: bool,
}

impl Replica {
    /// The order is pseudo-random, and differs between groups, so that their leaders spread over the servers.
    fn successors(&self, members: &Members) -> Vec<ReplicaId> {
        let log_ends = self.known_log_ends();
        let log = self.machine.log.state();
        // The entries that it lacks must still be in the log, and must be quick to send.
        let is_near =
            |end: &u64| *end >= next_index(log.purged) && log.bytes_from(*end) <= MAX_SUCCESSOR_LAG_BYTES;
        let mut ranked = Vec::new();
        for (&id, follower) in self.watchers.borrow().iter() {
            if follower.is_present()
                && follower.report.is_ready
                && members.is_voter(id)
                && log_ends.get(&id).is_some_and(is_near)
            {
                ranked.push((self.key.tie_breaker(follower.member.disk), id));
            }
        }
        ranked.sort_unstable();
        ranked.into_iter().rev().map(|(_, id)| id).collect()
    }

    /// Returns a reason to refuse new events, if full disks leave this leader, or a majority of the voters,
    /// without room. The consumers' progress still commits, so that retention can make room.
    fn lack_of_room(&self, members: &Members) -> Option<String> {
        if self.machine.stream.lacks_room() {
            return Some(format!("the disk of `{}` is full", self.endpoint.settings.node));
        }
        let followers = self.watchers.borrow();
        let full: Vec<_> = followers
            .values()
            .filter(|it| it.is_present() && !it.report.has_room)
            .map(|it| &*it.member.name)
            .collect();
        let has_room =
            |id| id == self.id || followers.get(&id).is_some_and(|it| it.is_present() && it.report.has_room);
        // Absence alone is no reason to refuse events.
        let is_refused = !full.is_empty() && !members.is_majority(has_room);
        is_refused.then(|| format!("the disks of these servers are full: {}", full.join(", ")))
    }

    /// A leader makes no survey, so the text names all other voters.
    fn describe_minority(&self) -> String {
        self.describe_unavailability(&self.members(), &[])
    }
}

impl Leadership {
    /// A member that has been absent only briefly may still begin to follow, so being connected is enough.
    fn counts_for_majority(&self, members: &Members, id: ReplicaId) -> bool {
        self.replica.absence(id, self.elected_at).is_none_or(|absence| {
            let peers = &self.replica.endpoint.peers;
            absence < MAX_ABSENCE
                && members.all.get(&id).is_some_and(|it| peers.connected_by_disk(it.disk).is_ok())
        })
    }

    /// Whether a majority has lately followed this leader. A recent commit proves that. Mere connections
    /// don't, because the connected servers may follow a newer leader.
    fn is_followed(&self, turn: &Turn) -> bool {
        let limit = MAX_UNFOLLOWED_TIME.max(self.lease);
        let has_followed =
            |id| self.replica.absence(id, self.elected_at).is_none_or(|absence| absence < limit);
        turn.now - self.last_commit_at < limit || turn.members.is_majority(has_followed)
    }

    /// Fails if the leader has long had no majority, or has long had entries of which none commits.
    fn record_health(&mut self, turn: &Turn, last_applied: Option<Id>) -> io::Result<()> {
        let now = turn.now;
        if turn.has_majority {
            self.majority_at = now;
        }
        if turn.fitness.is_ready() {
            self.last_ready_at = now;
        }
        if last_applied != self.last_applied {
            self.last_applied = last_applied;
            self.last_commit_at = now;
            self.last_progress_at = now;
        } else if last_applied == self.replica.machine.log.state().last() {
            self.last_progress_at = now;
        }
        if now - self.majority_at >= MAX_MINORITY_TIME || now - self.last_progress_at >= MAX_COMMIT_TIME {
            return Err(io::Error::other(self.replica.describe_minority()));
        }
        Ok(())
    }

    /// Whether this replica should stop leading: it is no longer a voter, or has been unready for too long.
    fn should_give_way(&self, node: &Node, turn: &Turn) -> bool {
        let Self { replica, has_served, .. } = self;
        // It may have finished a change of the voters that an earlier leader began.
        let is_removed = !turn.members.is_voter(replica.id) && turn.members == replica.committed_members();
        let is_barred = turn.fitness.is_barred();
        // A leader that has just restarted with new settings has for as long as the others wait for it.
        let is_awaited = node
            .returning_leaders
            .awaited(&node.endpoint, &replica.key)
            .is_some_and(|it| it.disk == replica.disk);
        let is_unfit = !turn.fitness.is_ready()
            && (is_barred || !is_awaited)
            && (!has_served || turn.now - self.last_ready_at >= UNFIT_TIME);
        // Without a successor, it gives way only if it serves wrong results.
        turn.is_current
            && (is_removed || is_unfit && (!turn.successors.is_empty() || is_barred && *has_served))
    }

    /// A leader that isn't ready first waits for one lease, so that a ready replica has time to take over.
    fn should_serve(&self, turn: &Turn) -> bool {
        let may_serve =
            !self.has_served && self.handover_at.is_none() && turn.is_current && !turn.fitness.is_barred();
        may_serve && (turn.fitness.is_ready() || turn.now - self.elected_at >= self.lease)
    }
}

impl Group {
    /// Runs until the leadership under `vote` ends. `None` means that the replica can follow with its files
    /// still open, which is possible only if it has never served.
    pub(super) async fn lead(
        &mut self,
        open: &mut OpenReplica<'_>,
        vote: Ballot,
    ) -> io::Result<Option<Next>> {
        let replica = Arc::clone(&open.replica);
        let settings = &replica.endpoint.settings;
        tracing::info!(node = settings.node, group = replica.key.name, term = vote.term, "elected");
        if self.key == Key::LIST {
            self.node.allow_elections();
        }
        let _voters = Task(tokio::spawn(Arc::clone(&replica).keep_updating_voters(Arc::clone(&self.node))));
        // The list's replicas always look for rivals.
        let _rivals = (self.key != Key::LIST)
            .then(|| Task(tokio::spawn(Arc::clone(&replica).keep_looking_for_rivals())));
        // A host that hangs, for example on its disk, must not keep this replica from handing over.
        drop(timeout(UNFIT_TIME, self.with_host(|host| host.elected())).await);
        let mut phase = replica.phase.subscribe();
        let mut watchers = replica.watchers.subscribe();
        let mut applied = replica.machine.applied_end.subscribe();
        let now = Instant::now();
        let mut leadership = Leadership {
            replica: Arc::clone(&replica),
            vote,
            lease: settings.lease,
            elected_at: now,
            has_served: false,
            proposing: None,
            handover_at: None,
            requester: None,
            last_ready_at: now,
            majority_at: now,
            last_applied: None,
            last_commit_at: now,
            last_progress_at: now,
        };
        while replica.leading() == Some(vote) {
            let turn = self.begin_turn(open, &mut leadership).await?;
            // Only now is the whole log applied, while no new event can be committed. A log that lacks events
            // of the journal is from an earlier time, as in a slow copy of a running server.
            if turn.is_current
                && !leadership.has_served
                && open.store.stream.committed() > replica.machine.state().applied.next
            {
                return Ok(Some(Next::Open(Repair::Forget("its Raft log is older than its journal"))));
            }
            if leadership.handover_at.is_none() {
                self.begin_handover_if_due(open, &mut leadership, &turn);
            }
            if leadership.should_serve(&turn) {
                leadership.has_served = true;
                leadership.proposing = Some(self.spawn_serving(open, vote));
            }
            // Without a majority, the accepted events can't be committed, so waiting wouldn't help.
            if let Some(deadline) = leadership.handover_at
                && (leadership.proposing.is_none() || !turn.has_majority || turn.now >= deadline)
            {
                return Ok(self.step_down(&leadership, &turn, deadline).await);
            }
            let is_current = turn.is_current;
            let is_serving = *phase.borrow_and_update() == Phase::Serving;
            self.end_turn(open, &leadership, turn, is_serving);
            let woken = tokio::select! {
                biased;
                woken = self.wait(open) => woken,
                Some(ended) = async { Some((&mut leadership.proposing.as_mut()?.0).await) } => {
                    leadership.proposing = None;
                    let ended = ended.unwrap_or_else(|panic| std::panic::resume_unwind(panic.into_panic()));
                    ended.map_or_else(|error| Woken::End(Err(error)), |()| Woken::Turn)
                }
                _ = phase.changed() => Woken::Turn,
                _ = watchers.changed() => Woken::Turn,
                _ = applied.changed(), if !is_current => Woken::Turn,
            };
            match woken {
                Woken::Turn => {}
                Woken::HandOver(to) => _ = leadership.requester.get_or_insert(to),
                // A stream that has led can't take a new leader's entries, so openraft stops with an error.
                Woken::End(Err(_)) if replica.vote() != vote => return Ok(Some(REOPEN)),
                Woken::End(next) => return next.map(Some),
            }
        }
        Ok(leadership.has_served.then_some(REOPEN))
    }

    async fn begin_turn(
        &mut self,
        open: &mut OpenReplica<'_>,
        leadership: &mut Leadership,
    ) -> io::Result<Turn> {
        let replica = &leadership.replica;
        let now = Instant::now();
        let last_applied = replica.machine.state().applied.last;
        let members = replica.members();
        let is_current = last_applied.is_some_and(|id| id.is_from(leadership.vote));
        if is_current {
            // A replica with an unfinished copy is elected only if it has founded the group itself.
            if replica.machine.state().is_mid_catch_up {
                replica.machine.unblock(Shared::end_catch_up).await?;
            }
            self.tell_host_once_restored(open, is_current).await;
        }
        let fitness = self.assess_and_report_fitness(open)?;
        let successors = replica.successors(&members);
        let has_majority = members.is_majority(|id| leadership.counts_for_majority(&members, id));
        let turn = Turn { now, members, is_current, fitness, successors, has_majority };
        leadership.record_health(&turn, last_applied)?;
        Ok(turn)
    }

    /// If the leadership should end, closes the stream to new events.
    fn begin_handover_if_due(&self, open: &OpenReplica<'_>, leadership: &mut Leadership, turn: &Turn) {
        // A leader that is leaving keeps leading until it has a successor, or until its deadline.
        let leave = self.wishes.leave.filter(|deadline| !turn.successors.is_empty() || turn.now >= *deadline);
        let stop = self.wishes.stop.or(leave);
        leadership.requester.take_if(|follower| !turn.successors.contains(follower));
        let is_drained = leadership.has_served && leadership.proposing.is_none();
        if stop.is_some()
            || is_drained
            || leadership.requester.is_some()
            || leadership.should_give_way(&self.node, turn)
        {
            leadership.handover_at = stop.or(Some(turn.now + HANDOVER_TIME));
            if leadership.has_served {
                let stream = open.store.stream.clone();
                self.node.endpoint.world.run(Box::new(move || stream.close()));
            }
        }
    }

    /// Lets the stream accept events, and proposes its changes until it is closed.
    fn spawn_serving(&self, open: &OpenReplica<'_>, vote: Ballot) -> Task<io::Result<()>> {
        let replica = Arc::clone(&open.replica);
        let host = Arc::clone(&self.host);
        let stream = open.store.stream.clone();
        let notes = open.store.notes.clone();
        let earlier = replica.machine.state().leading.replace(vote);
        assert!(earlier.is_none(), "a stream is opened again before it leads again");
        let applied = replica.machine.state().applied.clone();
        assert_eq!(applied.next, stream.committed(), "a leader has every committed event, and no other");
        Task(tokio::spawn(async move {
            let lead_stream = replica.machine.unblock(move |machine| {
                stream.lead();
                // Don't propose the positions and the large states that are already replicated.
                machine.read(|source| {
                    source.resume_progress(applied.positions);
                    applied
                        .large_states
                        .iter()
                        .for_each(|(consumer, next)| source.skip_state(consumer, *next));
                    io::Result::Ok(source.consumers())
                })
            });
            let consumers = lead_stream.await?;
            let this = Arc::clone(&replica);
            let start_host = move || {
                let mut host = lock(&host);
                // This job may be late, and the host may have the next run's stream by then.
                if *this.phase.borrow() != Phase::Closing {
                    host.lead();
                }
                this.phase.send_modify(|phase| *phase = Phase::Serving.max(*phase));
            };
            let starting = replica.endpoint.world.unblock(start_host).map(Ok);
            try_join(replica.propose_all(vote, consumers, notes), starting).await.map(drop)
        }))
    }

    /// Tries to pass the leadership to a successor. Returns `None` if the replica needn't be opened again.
    async fn step_down(&mut self, leadership: &Leadership, turn: &Turn, stop_at: Instant) -> Option<Next> {
        let Leadership { replica, vote, .. } = leadership;
        self.publish_status(false, Status::forget_leader);
        if self.wishes.is_restart {
            self.node.returning_leaders.announce(&self.node.endpoint, &self.key, vote.term).await;
            return Some(REOPEN);
        }
        let requester = leadership.requester.filter(|it| turn.successors.contains(it));
        let Some(to) = requester.or(turn.successors.first().copied()) else { return Some(REOPEN) };
        tracing::info!(node = replica.endpoint.settings.node, group = self.key.name, to, "handing over");
        let mut deadline = turn.now + HANDOVER_TIME;
        if self.wishes.stop.is_some() {
            deadline = deadline.min(stop_at);
        }
        // The winner may be this replica again.
        let has_new_leader = replica.raft.trigger().transfer_leader(to).await.is_ok()
            && timeout_at(deadline, replica.wait_until(|| replica.has_winner_since(*vote))).await.is_ok()
            && replica.vote().leader != replica.id;
        (leadership.has_served || !has_new_leader).then_some(REOPEN)
    }

    /// Sets whether the stream refuses events, and publishes the status.
    fn end_turn(
        &mut self,
        open: &mut OpenReplica<'_>,
        leadership: &Leadership,
        turn: Turn,
        is_serving: bool,
    ) {
        let replica = &leadership.replica;
        let rival = replica.rival(&self.node);
        let stronger_rival = rival.as_ref().filter(|it| it.prevails).map(|it| it.alert.clone());
        open.refuse_events(stronger_rival.clone().or_else(|| replica.lack_of_room(&turn.members)));
        let warning = rival.map_or_else(|| open.refusal.clone(), |it| (!it.prevails).then_some(it.alert));
        let mut status =
            Status { epoch: leadership.vote.term, next: open.store.stream.committed(), ..Status::default() };
        // Until it serves, a leader shows as a standby. It can still lose its term, and needs its wishes
        // then.
        if is_serving {
            let settings = &replica.endpoint.settings;
            (status.role, status.leader, status.url) =
                (Role::Leader, Some(settings.node.clone()), Some(settings.url.clone()));
            self.wishes.promote = None;
            if std::mem::take(&mut open.has_new_history) {
                self.wishes.resolve = None;
            }
        }
        let lacks_majority = turn.now - leadership.majority_at >= leadership.lease
            || is_serving && !leadership.is_followed(&turn);
        replica
            .lacks_majority
            .send_if_modified(|known| std::mem::replace(known, lacks_majority) != lacks_majority);
        let group_problem = lacks_majority.then(|| replica.describe_minority()).or(stronger_rival);
        let is_available = is_serving && leadership.handover_at.is_none() && group_problem.is_none();
        if !is_available || !turn.fitness.is_ready() || self.wishes.leave.is_some() {
            open.hurry();
        }
        status.problem = group_problem.or(turn.fitness.problem).or(match turn.fitness.readiness {
            Readiness::Barred(reason) if !is_serving => Some(reason),
            _ => None,
        });
        self.show_details(open, warning);
        self.publish_status(is_available, |old| *old = status);
    }
}
