//! A replica that Raft has elected.
//!
//! A leadership passes through up to four phases:
//!
//! 1. It waits until it has applied an entry of its own term, and so all entries of earlier leaders.
//! 2. It *serves*: the stream accepts events, and a task proposes them.
//! 3. It closes the stream, and waits until the accepted events are committed.
//! 4. It hands over to the best successor.
//!
//! Raft may elect a replica whose *host*, the application that uses the stream, can't serve, because only
//! that replica has every entry. It then only replicates, and hands over as soon as another replica is ready.
//! A replica that has served may have events that are never committed, so it must be opened again before it
//! follows. One that has never served can follow at once.
//!
//! A *run* lasts from the opening of the replica's files to their closing. A *turn* is one pass of the
//! leader's loop. A *watcher* is the leader's record of a follower. A *barred* replica would give wrong
//! results as the leader. A *rival* is a second Raft log for the same group, as after two recoveries at once.
//! If the rival *prevails*, this side must accept no events. `wishes` are an operator's pending requests.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use disruptor_engine::{Sequence, lock};
use tokio::sync::watch;
use tokio::time::Instant;

use super::fitness::Fitness;
use super::run::{Run, Woken};
use super::{Group, Next};
use crate::raft::decisions::rivals::Rival;
use crate::raft::decisions::voters::MAX_ABSENCE;
use crate::raft::formats::types::{Applied, Ballot, Id, Key, Members, ReplicaId, next_index};
use crate::raft::running::node::Node;
use crate::raft::running::replica::{Phase, Replica};
use crate::raft::storage::machine::Shared;
use crate::raft::storage::store::Repair;
use crate::raft::transport::watchers::Watcher;
use crate::replication::{Host, Readiness, Role, Status, Task};

/// How long a leader that isn't ready continues.
const UNFIT_TIME: Duration = Duration::from_secs(1);

/// How long a handover waits for the accepted events to commit, unless the operator has set a deadline.
const DRAIN_TIME: Duration = UNFIT_TIME;

/// How long the next leader has for its election.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(1);

/// A leader gives up after this long without a majority, or without a commit although it has entries.
const MAX_MINORITY_TIME: Duration = Duration::from_secs(2);
const MAX_COMMIT_TIME: Duration = Duration::from_secs(10);

/// After its majority has stopped following it, a leader still counts as available for this long, or for a
/// lease if that is longer.
const MAX_UNFOLLOWED_TIME: Duration = Duration::from_secs(1);

/// A follower that lacks more than this would make a handover take long.
const MAX_SUCCESSOR_LAG_BYTES: u64 = 4 << 20;

const REOPEN: Next = Next::Open(Repair::Nothing);

/// A handover in progress.
#[derive(Clone, Copy)]
struct Handover {
    to: Option<ReplicaId>,
    /// The deadline for committing the events that the stream has accepted.
    commit_deadline: Instant,
}

impl Handover {
    /// Returns the follower that has asked to lead, if it is among `successors`, or else the first of them.
    fn choose_successor(self, successors: &[ReplicaId]) -> Option<ReplicaId> {
        match self.to {
            Some(requester) if successors.contains(&requester) => Some(requester),
            _ => successors.first().copied(),
        }
    }
}

/// What a leader remembers from turn to turn.
struct Leadership {
    replica: Arc<Replica>,
    vote: Ballot,
    elected_at: Instant,
    /// Set once the stream leads. The task proposes until the stream is closed, and all of it is committed.
    proposing_task: Option<Task<io::Result<()>>>,
    has_proposing_ended: bool,
    handover: Option<Handover>,
    /// The follower that has just asked to take over.
    requester: Option<ReplicaId>,
    last_ready_at: Instant,
    /// When a majority was last connected. A connected voter that doesn't follow this leader counts too, but
    /// only for `MAX_ABSENCE`.
    majority_connected_at: Instant,
    last_applied: Option<Id>,
    /// When an entry was last applied, or the leader last had none left to apply.
    last_progress_at: Instant,
    /// When the last applied entry changed.
    last_commit_at: Instant,
}

/// What a leader finds at the beginning of a turn.
struct Turn {
    now: Instant,
    members: Members,
    /// Whether it has applied an entry of its own term.
    has_applied_own_entry: bool,
    fitness: Fitness,
    /// The voters that could take over at once, in the order in which they are preferred.
    successors: Vec<ReplicaId>,
    has_majority: bool,
}

/// The values whose changes begin a leader's next turn.
struct Subscriptions {
    /// The sequence after the last applied event.
    applied: watch::Receiver<Sequence>,
    watchers: watch::Receiver<BTreeMap<ReplicaId, Watcher>>,
    phase: watch::Receiver<Phase>,
}

impl Subscriptions {
    fn new(replica: &Replica) -> Self {
        Self {
            phase: replica.phase.subscribe(),
            watchers: replica.watchers.subscribe(),
            applied: replica.machine.applied_end.subscribe(),
        }
    }
}

impl Replica {
    /// Returns the voters that could take over at once, sorted by `tie_breaker`, highest first. That number
    /// is pseudo-random and differs between groups, so the groups' leaders spread over the servers.
    fn successors(&self, members: &Members) -> Vec<ReplicaId> {
        let log_ends = self.known_log_ends();
        let watchers = self.watchers.borrow();
        let log = self.machine.log.state();
        let mut ranked = Vec::new();
        for (id, follower) in watchers.iter() {
            let is_ready_voter = follower.is_present() && follower.report.is_ready && members.is_voter(*id);
            if !is_ready_voter {
                continue;
            }
            let Some(&first_lacking) = log_ends.get(id) else { continue };
            // The entries that the voter lacks must still be in the log, and must be quick to send.
            let is_in_log = first_lacking >= next_index(log.purged);
            if is_in_log && log.bytes_from(first_lacking) <= MAX_SUCCESSOR_LAG_BYTES {
                ranked.push((self.key.tie_breaker(follower.member.disk), *id));
            }
        }
        ranked.sort_unstable();
        ranked.into_iter().rev().map(|(_, id)| id).collect()
    }

    /// Returns why the leader's stream must refuse events, if it must: a rival history that prevails, or else
    /// full disks.
    fn reason_to_refuse_events(&self, rival: Option<&Rival>, members: &Members) -> Option<String> {
        match rival {
            Some(rival) if rival.prevails => Some(rival.alert.clone()),
            _ => self.lack_of_room(members),
        }
    }

    /// Returns a reason to refuse new events, if full disks leave this leader, or a majority of the voters,
    /// without room.
    ///
    /// Only events are refused. The consumers' progress still commits, so that retention can make room.
    fn lack_of_room(&self, members: &Members) -> Option<String> {
        if self.machine.stream.lacks_room() {
            return Some(format!("the disk of `{}` is full", self.endpoint.settings.node));
        }
        let followers = self.watchers.borrow();
        // The majority check below counts an absent follower as having no room. Absence alone is no reason to
        // refuse events, so first check that some disk is really full.
        if !followers.values().any(is_full) {
            return None;
        }
        let counts_as_having_room = |id| id == self.id || followers.get(&id).is_some_and(has_room);
        if members.is_majority(counts_as_having_room) {
            return None;
        }
        let names: Vec<_> = followers.values().filter(|it| is_full(it)).map(|it| &*it.member.name).collect();
        Some(format!("the disks of these servers are full: {}", names.join(", ")))
    }

    /// Tells Raft's state machine that the stream leads under this vote. Returns what the state machine has
    /// applied so far.
    fn mark_as_leading(&self, vote: Ballot) -> Applied {
        let mut state = self.machine.state();
        assert!(state.leading.is_none(), "a stream is opened again before it leads again");
        state.leading = Some(vote);
        state.applied.clone()
    }

    /// Returns the problem text for a leader that has no majority.
    fn describe_minority(&self) -> String {
        // A leader makes no survey, so the text names all other voters.
        self.describe_unavailability(&self.members(), &[])
    }

    /// Asks openraft to transfer the leadership to `to`, and returns whether another replica has been elected
    /// by the deadline. `own` is the vote under which this replica leads.
    async fn transfer(&self, own: Ballot, to: ReplicaId, deadline: Instant) -> bool {
        tracing::info!(node = self.endpoint.settings.node, group = self.key.name, to, "handing over");
        // Whether a later election has a winner. The winner may be this replica again.
        let is_decided = || {
            let vote = self.vote();
            vote.is_won && vote != own
        };
        let has_begun = self.raft.trigger().transfer_leader(to).await.is_ok();
        if !has_begun {
            return false;
        }
        let is_decided_in_time = tokio::time::timeout_at(deadline, self.wait_until(is_decided)).await.is_ok();
        is_decided_in_time && self.vote().leader != self.id
    }
}

/// Whether a follower is present, and reports a full disk.
fn is_full(follower: &Watcher) -> bool {
    follower.is_present() && !follower.report.has_room
}

/// Whether a follower is present, and reports room on its disk.
fn has_room(follower: &Watcher) -> bool {
    follower.is_present() && follower.report.has_room
}

impl Leadership {
    fn new(replica: Arc<Replica>, vote: Ballot) -> Self {
        let now = Instant::now();
        Self {
            replica,
            vote,
            elected_at: now,
            proposing_task: None,
            has_proposing_ended: false,
            handover: None,
            requester: None,
            last_ready_at: now,
            majority_connected_at: now,
            last_applied: None,
            last_progress_at: now,
            last_commit_at: now,
        }
    }

    fn has_served(&self) -> bool {
        self.proposing_task.is_some()
    }

    /// Whether the task that proposes the stream's changes has begun, and hasn't ended yet.
    fn is_proposing(&self) -> bool {
        self.has_served() && !self.has_proposing_ended
    }

    /// Whether the member `id` counts towards this leader's majority.
    fn counts_for_majority(&self, members: &Members, id: ReplicaId) -> bool {
        match self.replica.absence(id, self.elected_at) {
            // The member follows this leader, or is this leader.
            None => true,
            // The member has been absent only briefly since this leader's election. It may still begin to
            // follow, so being connected is enough.
            Some(absence) if absence < MAX_ABSENCE => {
                let peers = &self.replica.endpoint.peers;
                members.all.get(&id).is_some_and(|member| peers.connected_by_disk(member.disk).is_ok())
            }
            Some(_) => false,
        }
    }

    /// Whether a majority has lately followed this leader. A recent commit counts as proof of that. Mere
    /// connections don't, because the connected servers may follow a newer leader.
    fn is_followed(&self, turn: &Turn) -> bool {
        let limit = MAX_UNFOLLOWED_TIME.max(self.replica.endpoint.settings.lease);
        let has_followed_lately = |id| match self.replica.absence(id, self.elected_at) {
            Some(absence) => absence < limit,
            // It is the leader, or follows it now.
            None => true,
        };
        let has_recent_commit = turn.now - self.last_commit_at < limit;
        has_recent_commit || turn.members.is_majority(has_followed_lately)
    }

    /// Whether the status must say that the leader has no majority.
    fn lacks_majority(&self, turn: &Turn, is_serving: bool) -> bool {
        // No majority has been connected for a whole lease.
        let is_cut_off = turn.now - self.majority_connected_at >= self.replica.endpoint.settings.lease;
        // Once the leader serves, connections aren't enough: a majority must also follow it.
        is_cut_off || (is_serving && !self.is_followed(turn))
    }

    /// Records when the leader last had a majority, made progress and was ready. Fails if it must give up.
    fn record_health(&mut self, turn: &Turn, last_applied: Option<Id>) -> io::Result<()> {
        if turn.has_majority {
            self.majority_connected_at = turn.now;
        }
        self.record_progress(last_applied, turn.now);
        self.give_up_if_stuck(turn)?;
        if turn.fitness.is_ready() {
            self.last_ready_at = turn.now;
        }
        Ok(())
    }

    /// Records progress if a new entry has been applied, or if none is left to apply.
    fn record_progress(&mut self, last_applied: Option<Id>, now: Instant) {
        if last_applied != self.last_applied {
            self.last_applied = last_applied;
            self.last_commit_at = now;
            self.last_progress_at = now;
        } else if last_applied == self.replica.machine.log.state().last() {
            // A leader that has applied its whole log is idle, and not stuck.
            self.last_progress_at = now;
        }
    }

    /// Fails if the leader has long had no majority, or has long had entries of which none commits.
    fn give_up_if_stuck(&self, turn: &Turn) -> io::Result<()> {
        let without_majority = turn.now - self.majority_connected_at;
        let without_progress = turn.now - self.last_progress_at;
        if without_majority >= MAX_MINORITY_TIME || without_progress >= MAX_COMMIT_TIME {
            tracing::debug!(group = self.replica.key.name, turn.has_majority, "the leader gives up");
            return Err(io::Error::other(self.replica.describe_minority()));
        }
        Ok(())
    }

    /// Whether this leader isn't ready to lead, and its grace period for becoming ready is over.
    fn is_unfit(&self, node: &Node, turn: &Turn) -> bool {
        let is_awaited = self.is_awaited(node);
        if turn.fitness.is_ready() {
            return false;
        }
        // `is_awaited` means that this replica has just restarted with new settings, and the others have left
        // the election to it. The grace period lasts as long as they wait. But a barred leader would give
        // wrong results, so it doesn't get this extra time.
        if is_awaited && !turn.fitness.is_barred() {
            return false;
        }
        // In all other cases, the grace period is `UNFIT_TIME`, or zero if the leader hasn't served yet.
        if !self.has_served() {
            return true;
        }
        let not_ready_for = turn.now - self.last_ready_at;
        not_ready_for >= UNFIT_TIME
    }

    /// Whether the group still awaits this replica's return. When a leader restarts with other settings, the
    /// others leave the next election to it for a while.
    fn is_awaited(&self, node: &Node) -> bool {
        let awaited = node.returning_leaders.awaited(&node.endpoint, &self.replica.key);
        awaited.is_some_and(|leader| leader.disk == node.endpoint.identity.id())
    }

    /// Whether this replica should stop leading: it is no longer a voter, or it has been unready for too long
    /// (`is_unfit`).
    fn should_give_way(&self, node: &Node, turn: &Turn) -> bool {
        let is_unfit = self.is_unfit(node, turn);
        // No leader gives way before it has applied an entry of its own term.
        if !turn.has_applied_own_entry {
            return false;
        }
        if self.is_removed_from_voters(turn) {
            return true;
        }
        if turn.successors.is_empty() {
            // No other replica can take over. So an unfit leader gives way only if it could do harm: it
            // already serves, and its results would be wrong (`is_barred`).
            let may_serve_wrong_results = turn.fitness.is_barred() && self.has_served();
            return is_unfit && may_serve_wrong_results;
        }
        is_unfit
    }

    /// Whether a committed change has removed this leader from the voters. That can happen if it finishes a
    /// change that an earlier leader began.
    fn is_removed_from_voters(&self, turn: &Turn) -> bool {
        !turn.members.is_voter(self.replica.id) && turn.members == self.replica.committed_members()
    }

    /// Whether the stream has committed events that Raft's log has forgotten. That happens if the log comes
    /// from an earlier time than the journal, as in a slow copy of a running server.
    ///
    /// Opening the files can't tell: a replica may also be ahead of its log because it has copied events from
    /// a leader, or has applied entries before it synced them. But an elected replica's log must have them all.
    fn has_log_lost_events(&self, turn: &Turn) -> bool {
        // Only in this phase is the whole log applied, while no new event can be committed.
        if !turn.has_applied_own_entry || self.has_served() {
            return false;
        }
        let machine = &self.replica.machine;
        let applied_end = machine.state().applied.next;
        machine.stream.committed() > applied_end
    }

    /// Whether the stream should begin to accept events now.
    fn should_serve(&self, turn: &Turn) -> bool {
        let has_waited = turn.now - self.elected_at >= self.replica.endpoint.settings.lease;
        if self.has_served() || self.handover.is_some() {
            return false;
        }
        if !turn.has_applied_own_entry || turn.fitness.is_barred() {
            return false;
        }
        // A leader that isn't ready first waits for one lease, so that a ready replica has time to take over.
        turn.fitness.is_ready() || has_waited
    }

    /// Returns the handover that has begun, unless it must still wait for the accepted events to commit.
    fn due_handover(&self, turn: &Turn) -> Option<Handover> {
        let handover = self.handover?;
        // Without a majority, the events can't be committed, so waiting wouldn't help.
        let must_wait = self.is_proposing() && turn.has_majority && turn.now < handover.commit_deadline;
        if must_wait { None } else { Some(handover) }
    }

    /// Returns the status with this problem. A leader that doesn't serve yet shows as a standby.
    fn status(&self, run: &Run<'_>, problem: Option<String>, is_serving: bool) -> Status {
        let next = run.store.stream.committed();
        let mut status = Status { epoch: self.vote.term, next, problem, ..Status::default() };
        if is_serving {
            let settings = &self.replica.endpoint.settings;
            status.role = Role::Leader;
            status.leader = Some(settings.node.clone());
            status.url = Some(settings.url.clone());
        }
        status
    }

    /// Waits until the proposing task ends, which must be running.
    async fn join_proposing_task(&mut self) -> io::Result<()> {
        let task = self.proposing_task.as_mut().expect("it runs");
        (&mut task.0).await.unwrap_or_else(|panic| std::panic::resume_unwind(panic.into_panic()))
    }
}

/// Returns the leader's own problem for its status, as opposed to a problem of the whole group.
fn own_problem(fitness: Fitness, is_serving: bool) -> Option<String> {
    // This is a problem of the leader's application or disk.
    if let Some(problem) = fitness.problem {
        return Some(problem);
    }
    match fitness.readiness {
        // The leader would give wrong results. Show `reason` only to explain why the leader doesn't serve.
        Readiness::Barred(reason) if !is_serving => Some(reason),
        _ => None,
    }
}

/// Keeps a new leader from proposing the consumers' positions and large saved states that are already
/// replicated, according to `applied`. Returns the names of the stream's consumers.
fn skip_replicated(machine: &Shared, applied: Applied) -> io::Result<Vec<String>> {
    let Applied { positions, large_states, .. } = applied;
    machine.read(|source| {
        // `source` is the reader from which the leader takes the changes to propose.
        source.resume_progress(positions);
        for (consumer, state_position) in &large_states {
            source.skip_state(consumer, *state_position);
        }
        Ok::<_, io::Error>(source.consumers())
    })
}

/// Tells the application (`host`) that it leads, and then marks the replica as serving. Each step is skipped
/// if the replica is closing by then.
async fn start_host(replica: &Arc<Replica>, host: Arc<Mutex<Box<dyn Host>>>) {
    let this = Arc::clone(replica);
    let lead = move || {
        let mut host = lock(&host);
        // This closure runs on another thread, and may be late. By then, the replica may have closed and
        // reopened, and `host` may have the new stream. `host` must not be told to lead that stream.
        let is_running = *this.phase.borrow() != Phase::Closing;
        if is_running {
            host.lead();
        }
    };
    replica.endpoint.world.unblock(lead).await;
    replica.phase.send_modify(|phase| {
        if *phase != Phase::Closing {
            *phase = Phase::Serving;
        }
    });
}

/// Starts the task with which a leader looks for rivals: replicas whose Raft log conflicts with its own.
fn spawn_search_for_rivals(replica: &Arc<Replica>) -> Option<Task> {
    // `LIST` is the group that replicates the list of pipelines. Its replicas always run this task, so
    // its leader needs no second one.
    if replica.key == Key::LIST {
        return None;
    }
    Some(Task(tokio::spawn(Arc::clone(replica).keep_looking_for_rivals())))
}

impl Group {
    /// Runs the leader's loop until the leadership under `vote` ends. Returns what the replica does next:
    ///
    /// - `Ok(None)`: it follows, with its files still open. That is possible only if it has never served.
    /// - `Ok(Some(next))`: it closes its files, and `next` says whether it reopens them or stops.
    /// - `Err(_)`: it has failed, and closes its files.
    pub(super) async fn lead(&mut self, run: &mut Run<'_>, vote: Ballot) -> io::Result<Option<Next>> {
        let replica = Arc::clone(&run.replica);
        let node = &replica.endpoint.settings.node;
        tracing::info!(node, group = replica.key.name, term = vote.term, "elected");
        // These tasks are cancelled when they are dropped, at the end of this function.
        let _voters = Task(tokio::spawn(Arc::clone(&replica).keep_updating_voters(Arc::clone(&self.node))));
        let _rivals = spawn_search_for_rivals(&replica);
        let host = Arc::clone(&self.host);
        let elected = replica.endpoint.world.unblock(move || lock(&host).elected());
        // A host that hangs, for example on its disk, must not keep this replica from handing over.
        drop(tokio::time::timeout(UNFIT_TIME, elected).await);
        let mut subscriptions = Subscriptions::new(&replica);
        let mut leadership = Leadership::new(Arc::clone(&replica), vote);
        while replica.leading() == Some(vote) {
            let turn = self.begin_turn(run, &mut leadership).await?;
            if leadership.has_log_lost_events(&turn) {
                return Ok(Some(Next::Open(Repair::Forget("its Raft log is older than its journal"))));
            }
            self.begin_handover_if_due(run, &mut leadership, &turn);
            if leadership.should_serve(&turn) {
                leadership.proposing_task = Some(self.spawn_serving(run, vote));
            }
            if let Some(handover) = leadership.due_handover(&turn) {
                return Ok(self.step_down(&leadership, &turn, handover).await);
            }
            let has_applied_own_entry = turn.has_applied_own_entry;
            self.end_turn(run, &leadership, &mut subscriptions, turn);
            let woken =
                self.wait_as_leader(run, &mut leadership, &mut subscriptions, has_applied_own_entry).await;
            match woken {
                Woken::Turn => {}
                Woken::HandOver(to) => leadership.requester = Some(to),
                // The vote has changed, so there was another election. A stream that has led can't take the
                // new leader's entries, so openraft stops with an error. Reopening the replica is enough.
                Woken::End(Err(_)) if replica.vote() != vote => return Ok(Some(REOPEN)),
                Woken::End(next) => return next.map(Some),
            }
        }
        Ok(if leadership.has_served() { Some(REOPEN) } else { None })
    }

    /// Sets whether the stream refuses events, clears the operator's completed requests, and publishes the
    /// status.
    fn end_turn(
        &mut self,
        run: &mut Run<'_>,
        leadership: &Leadership,
        subscriptions: &mut Subscriptions,
        turn: Turn,
    ) {
        let replica = &leadership.replica;
        let rival = replica.rival(&self.node);
        run.refuse_events(replica.reason_to_refuse_events(rival.as_ref(), &turn.members));
        // `borrow_and_update` marks `phase` as seen, so that `wait_as_leader` wakes only for a later change.
        let is_serving = *subscriptions.phase.borrow_and_update() == Phase::Serving;
        // An operator may have asked this replica to take the lead. Until the replica serves, it can still
        // lose its term, and then needs that request to try again. So clear requests only once it serves.
        if is_serving {
            self.clear_fulfilled_wishes(run);
        }
        self.show_leading(run, leadership, turn, rival, is_serving);
    }

    /// Waits until the next pass (*turn*) of the leader's loop is due, or until the replica must close. This
    /// extends `self.wait`: it also returns when the task that proposes the stream's changes ends, or when
    /// one of the `subscriptions` changes.
    async fn wait_as_leader(
        &mut self,
        run: &mut Run<'_>,
        leadership: &mut Leadership,
        subscriptions: &mut Subscriptions,
        has_applied_own_entry: bool,
    ) -> Woken {
        let is_proposing = leadership.is_proposing();
        let Subscriptions { applied, watchers, phase } = subscriptions;
        tokio::select! {
            biased;
            woken = self.wait(run) => woken,
            ended = leadership.join_proposing_task(), if is_proposing => match ended {
                Ok(()) => {
                    leadership.has_proposing_ended = true;
                    Woken::Turn
                }
                Err(error) => Woken::End(Err(error)),
            },
            _ = phase.changed() => Woken::Turn,
            _ = watchers.changed() => Woken::Turn,
            // A new leader can serve only once it has applied an entry of its own term, so wake up for that.
            _ = applied.changed(), if !has_applied_own_entry => Woken::Turn,
        }
    }

    /// Gathers the facts for one pass of the leader's loop. Fails if the leadership can't continue.
    async fn begin_turn(&mut self, run: &mut Run<'_>, leadership: &mut Leadership) -> io::Result<Turn> {
        let replica = &leadership.replica;
        let now = Instant::now();
        let last_applied = replica.machine.state().applied.last;
        let members = replica.members();
        let has_applied_own_entry = last_applied.is_some_and(|id| id.is_from(leadership.vote));
        if has_applied_own_entry {
            // The replica may have an unfinished copy of another leader's stream. Such a replica is elected
            // only if it has founded the group itself. Then it has nothing left to copy, so end the copying.
            if replica.machine.state().is_mid_catch_up {
                replica.machine.unblock(Shared::end_catch_up).await?;
            }
            // This leader has applied all entries of earlier leaders, so it has nobody to catch up with.
            let has_caught_up = true;
            self.tell_host_once_restored(run, has_caught_up).await;
        }
        let fitness = self.assess_and_report_fitness(run)?;
        let successors = replica.successors(&members);
        let has_majority = members.is_majority(|id| leadership.counts_for_majority(&members, id));
        let turn = Turn { now, members, has_applied_own_entry, fitness, successors, has_majority };
        leadership.record_health(&turn, last_applied)?;
        Ok(turn)
    }

    /// If the leadership should end, begins a handover, and closes the stream to new events.
    fn begin_handover_if_due(&self, run: &Run<'_>, leadership: &mut Leadership, turn: &Turn) {
        let stop_deadline = self.stop_deadline(turn);
        let gives_way = leadership.should_give_way(&self.node, turn);
        // `requester` is a follower that has asked to lead. Take it before the early return, so that an
        // ignored request doesn't linger.
        let requester = leadership.requester.take();
        if leadership.handover.is_some() {
            return;
        }
        // The request counts only if that follower can take over.
        let requester = requester.filter(|follower| turn.successors.contains(follower));
        let stops = stop_deadline.is_some();
        // The task that proposes events ends once the stream is closed and all of its events are committed.
        let is_closed_and_drained = leadership.has_proposing_ended;
        if stops || gives_way || requester.is_some() || is_closed_and_drained {
            tracing::debug!(group = self.key.name, stops, gives_way, to = requester, "ending the leadership");
            let commit_deadline = stop_deadline.unwrap_or(turn.now + DRAIN_TIME);
            leadership.handover = Some(Handover { to: requester, commit_deadline });
            self.close_stream_if_served(run, leadership);
        }
    }

    /// Returns the operator's deadline, if the replica must now hand over because the operator has told it to
    /// stop, or to leave the group.
    fn stop_deadline(&self, turn: &Turn) -> Option<Instant> {
        if let Some(deadline) = self.wishes.stop {
            return Some(deadline);
        }
        // A leader that is leaving the group keeps leading until it has a successor, or until its deadline.
        let deadline = self.wishes.leave?;
        let waits_for_successor = turn.successors.is_empty() && turn.now < deadline;
        if waits_for_successor { None } else { Some(deadline) }
    }

    /// Starts a job that closes the stream to new events, if this leader has served.
    fn close_stream_if_served(&self, run: &Run<'_>, leadership: &Leadership) {
        if leadership.has_served() {
            let stream = run.store.stream.clone();
            self.node.endpoint.world.run(Box::new(move || stream.close()));
        }
    }

    /// Spawns the task with which the leader serves. The task lets the stream accept events, and then
    /// proposes the stream's changes to Raft until the stream is closed.
    fn spawn_serving(&self, run: &Run<'_>, vote: Ballot) -> Task<io::Result<()>> {
        let replica = Arc::clone(&run.replica);
        let stream = run.store.stream.clone();
        let notes = run.store.notes.clone();
        let applied = replica.mark_as_leading(vote);
        assert_eq!(applied.next, stream.committed(), "a leader has every committed event, and no other");
        tracing::debug!(group = self.key.name, term = vote.term, next = applied.next, "serving");
        let host = Arc::clone(&self.host);
        Task(tokio::spawn(async move {
            let lead_stream = replica.machine.unblock(move |machine| {
                stream.lead();
                skip_replicated(machine, applied)
            });
            let consumers = lead_stream.await?;
            // Tell the application (`host`) that it leads. Proposing doesn't wait for that: the two futures
            // run concurrently.
            let starting = async {
                start_host(&replica, host).await;
                Ok(())
            };
            let proposing = replica.propose_all(vote, consumers, notes);
            futures_util::future::try_join(proposing, starting).await.map(drop)
        }))
    }

    /// Ends the leadership, and tries to pass it to a successor. Returns `None` if the replica can then
    /// follow without being opened again.
    async fn step_down(&mut self, leadership: &Leadership, turn: &Turn, handover: Handover) -> Option<Next> {
        let Leadership { replica, vote, .. } = leadership;
        let is_available = false;
        self.publish_status(is_available, Status::forget_leader);
        if self.wishes.is_restart {
            // The replica stops only to restart with new settings, so ask the others to wait for its return.
            self.node.returning_leaders.announce(&self.node.endpoint, &self.key, vote.term).await;
            return Some(REOPEN);
        }
        let Some(successor) = handover.choose_successor(&turn.successors) else { return Some(REOPEN) };
        let deadline = self.transfer_deadline(turn, handover);
        let has_new_leader = replica.transfer(*vote, successor, deadline).await;
        // A stream that has served can't take another leader's entries until it is reopened.
        let can_follow = has_new_leader && !leadership.has_served();
        if can_follow { None } else { Some(REOPEN) }
    }

    /// Returns until when the leader waits for its successor's election. A replica that must stop doesn't
    /// wait beyond the handover's deadline.
    fn transfer_deadline(&self, turn: &Turn, handover: Handover) -> Instant {
        let deadline = turn.now + TRANSFER_TIMEOUT;
        if self.wishes.stop.is_some() { deadline.min(handover.commit_deadline) } else { deadline }
    }

    /// Clears the operator's requests that are fulfilled once this replica serves as the leader.
    fn clear_fulfilled_wishes(&mut self, run: &mut Run<'_>) {
        self.wishes.promote = None;
        // `cluster resolve` asks for more than leading: the replica must also have begun a new Raft log, with
        // itself as the only voter. The flag is reset so that it doesn't fulfil a later request too.
        if run.has_new_history {
            self.wishes.resolve = None;
            run.has_new_history = false;
        }
    }

    /// Publishes the leader's status and its details.
    fn show_leading(
        &mut self,
        run: &mut Run<'_>,
        leadership: &Leadership,
        turn: Turn,
        rival: Option<Rival>,
        is_serving: bool,
    ) {
        // `rival` is a Raft log that conflicts with this leader's log. A rival that wins is a problem, and a
        // rival that loses is only a warning.
        let (rival_problem, warning) = match rival {
            Some(rival) if rival.prevails => (Some(rival.alert), None),
            Some(rival) => (None, Some(rival.alert)),
            // `refusal` is set if the stream refuses events because of full disks.
            None => (None, run.refusal.clone()),
        };
        let lacks_majority = leadership.lacks_majority(&turn, is_serving);
        leadership.replica.announce_lack_of_majority(lacks_majority);
        let majority_problem = lacks_majority.then(|| leadership.replica.describe_minority());
        // A problem of the whole group makes the leader unavailable, and takes precedence over `own_problem`.
        let group_problem = majority_problem.or(rival_problem);
        let is_available = is_serving && leadership.handover.is_none() && group_problem.is_none();
        let must_hurry = !is_available || !turn.fitness.is_ready() || self.wishes.leave.is_some();

        let problem = group_problem.or(own_problem(turn.fitness, is_serving));
        let status = leadership.status(run, problem, is_serving);
        self.show_details(run, warning);
        self.publish_status(is_available, |old| *old = status);
        if must_hurry {
            // Run the leader's loop more often for a while.
            run.hurry();
        }
    }
}
