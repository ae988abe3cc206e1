//! A replica that Raft has elected.
//!
//! A leadership passes through up to four phases:
//!
//! 1. It waits until it has applied an entry of its own term, and so all entries of earlier leaders.
//! 2. It *serves*: the stream accepts events, and a task proposes them.
//! 3. It closes the stream, and waits until the accepted events are committed.
//! 4. It hands over to the best successor.
//!
//! Raft may elect a replica whose host can't serve, because only that one has every entry. It then only
//! replicates, and hands over as soon as another replica is ready. Only a replica that has never served can
//! follow afterwards without being opened again.

use std::io;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use disruptor_engine::lock;
use tokio::time::Instant;

use super::fitness::Fitness;
use super::run::{Run, Woken};
use super::{Group, Next};
use crate::raft::decisions::rivals::Rival;
use crate::raft::decisions::voters::MAX_ABSENCE;
use crate::raft::formats::types::{Ballot, Id, Key, Members, ReplicaId, next_index};
use crate::raft::running::node::Node;
use crate::raft::running::replica::Replica;
use crate::raft::storage::machine::Shared;
use crate::raft::storage::store::Repair;
use crate::replication::{Host, Readiness, Role, Status, Task};

/// How long a leader that isn't ready continues, and how long it tries to finish its events when it hands
/// over.
const UNFIT_TIME: Duration = Duration::from_secs(1);

/// How long the next leader has for its election.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(1);

/// A leader gives up after this long without a majority, or without a commit although it has entries.
const MAX_MINORITY_TIME: Duration = Duration::from_secs(2);
const MAX_COMMIT_TIME: Duration = Duration::from_secs(10);

/// A leader counts as available for this long, or for a lease, after its majority has stopped following it.
const MAX_UNFOLLOWED_TIME: Duration = Duration::from_secs(1);

/// A follower that lacks more than this would make a handover take long.
const MAX_SUCCESSOR_LAG_BYTES: u64 = 4 << 20;

const REOPEN: Next = Next::Open(Repair::Nothing);

/// A handover in progress.
#[derive(Clone, Copy)]
struct Handover {
    to: Option<ReplicaId>,
    /// The deadline for committing the events that the stream has accepted.
    until: Instant,
}

/// What a leader remembers from turn to turn.
struct Leadership {
    replica: Arc<Replica>,
    vote: Ballot,
    elected_at: Instant,
    /// Set once the stream leads. The task proposes until the stream is closed, and all of it is committed.
    proposing: Option<Task<io::Result<()>>>,
    /// Whether that task has ended.
    is_drained: bool,
    handover: Option<Handover>,
    /// The follower that has just asked for a handover.
    asked: Option<ReplicaId>,
    /// When the replica was last ready, and when it last had a majority.
    ready_at: Instant,
    majority_at: Instant,
    /// The last applied entry, and when that last changed or was the last of the log.
    applied: Option<Id>,
    progress_at: Instant,
    /// When the last applied entry changed.
    applied_at: Instant,
}

/// What a leader finds at the beginning of a turn.
struct Turn {
    now: Instant,
    members: Members,
    /// Whether it has applied an entry of its own term.
    is_current: bool,
    fitness: Fitness,
    /// The voters that could take over at once, the best one first.
    successors: Vec<ReplicaId>,
    has_majority: bool,
}

impl Replica {
    /// Returns the voters that could take over at once, the best one first.
    fn successors(&self, members: &Members) -> Vec<ReplicaId> {
        let matched = self.matched();
        let watchers = self.watchers.borrow();
        let log = self.machine.log.state();
        let is_close = |id| {
            matched.get(id).is_some_and(|next| {
                *next >= next_index(log.purged) && log.bytes_from(*next) <= MAX_SUCCESSOR_LAG_BYTES
            })
        };
        let fit = watchers.iter().filter(|(id, it)| {
            it.is_present() && it.report.is_ready && members.is_voter(**id) && is_close(*id)
        });
        let mut fit: Vec<_> = fit.map(|(id, it)| (self.key.rank(it.member.disk), *id)).collect();
        fit.sort_unstable();
        fit.into_iter().rev().map(|(_, id)| id).collect()
    }

    /// Returns why publishers must be refused, if a follower's disk is full, and the replicas that have room
    /// don't form a majority. The consumers' progress then still commits, so that retention can make room.
    fn lack_of_room(&self, members: &Members) -> Option<String> {
        let watchers = self.watchers.borrow();
        let full = || watchers.iter().filter(|(_, it)| it.is_present() && !it.report.has_room);
        let has_room =
            |id| id == self.id || watchers.get(&id).is_some_and(|it| it.is_present() && it.report.has_room);
        let names = || full().map(|(_, it)| &*it.member.name).collect::<Vec<_>>().join(", ");
        if full().next().is_none() || members.is_majority(has_room) {
            return None;
        }
        Some(format!("the disks of these servers are full: {}", names()))
    }

    /// Returns the message for a leader that has no majority. It includes the known failures to connect, but
    /// doesn't list the missing voters.
    fn describe_minority(&self) -> String {
        self.describe_absence(&Members::default(), &[])
    }

    /// Asks openraft to transfer the leadership to `to`, and returns whether another replica has been elected
    /// by the deadline. `own` is the vote under which this replica leads.
    async fn transfer(&self, own: Ballot, to: ReplicaId, deadline: Instant) -> bool {
        tracing::info!(node = self.endpoint.settings.node, group = self.key.name, to, "handing over");
        let is_decided = || {
            let vote = self.vote();
            vote.is_won && vote != own
        };
        self.raft.trigger().transfer_leader(to).await.is_ok()
            && tokio::time::timeout_at(deadline, self.wait_until(is_decided)).await.is_ok()
            && self.vote().leader != self.id
    }
}

impl Leadership {
    fn new(replica: Arc<Replica>, vote: Ballot) -> Self {
        let now = Instant::now();
        Self {
            replica,
            vote,
            elected_at: now,
            proposing: None,
            is_drained: false,
            handover: None,
            asked: None,
            ready_at: now,
            majority_at: now,
            applied: None,
            progress_at: now,
            applied_at: now,
        }
    }

    fn has_served(&self) -> bool {
        self.proposing.is_some()
    }

    /// Whether a member counts towards this leader's majority. It does if it is the leader or follows it, or
    /// if it is connected and may still begin to follow. After `MAX_ABSENCE` without following, being
    /// connected no longer counts.
    fn is_here(&self, members: &Members, id: ReplicaId) -> bool {
        let Some(absence) = self.replica.absence(id, self.elected_at) else { return true };
        let peers = &self.replica.endpoint.peers;
        absence < MAX_ABSENCE && members.all.get(&id).is_some_and(|it| peers.get(it.disk).is_ok())
    }

    /// Whether a majority has lately followed this leader, or an entry has lately been committed. Being
    /// connected to a majority isn't enough, because those servers may follow a newer leader, of which this
    /// one hasn't heard.
    fn is_followed(&self, turn: &Turn) -> bool {
        let limit = MAX_UNFOLLOWED_TIME.max(self.replica.endpoint.settings.lease);
        let follows = |id| self.replica.absence(id, self.elected_at).is_none_or(|absence| absence < limit);
        turn.now - self.applied_at < limit || turn.members.is_majority(follows)
    }

    /// Whether the status must say that the leader has no majority.
    fn lacks_majority(&self, turn: &Turn, is_serving: bool) -> bool {
        let is_cut_off = turn.now - self.majority_at >= self.replica.endpoint.settings.lease;
        is_cut_off || (is_serving && !self.is_followed(turn))
    }

    /// Updates the times at which the leader last had a majority, made progress and was ready. `applied` is
    /// the last applied entry. Fails if the leader has long had no majority, or has long had entries of which
    /// none commits.
    fn record_health(&mut self, turn: &Turn, applied: Option<Id>) -> io::Result<()> {
        let now = turn.now;
        if turn.has_majority {
            self.majority_at = now;
        }
        let has_applied_more = applied != self.applied;
        if has_applied_more {
            self.applied = applied;
            self.applied_at = now;
        }
        // A leader that has applied its whole log is idle, and not stuck.
        if has_applied_more || applied == self.replica.machine.log.state().last() {
            self.progress_at = now;
        }
        if now - self.majority_at >= MAX_MINORITY_TIME || now - self.progress_at >= MAX_COMMIT_TIME {
            tracing::debug!(group = self.replica.key.name, turn.has_majority, "the leader gives up");
            return Err(io::Error::other(self.replica.describe_minority()));
        }
        if turn.fitness.is_ready() {
            self.ready_at = now;
        }
        Ok(())
    }

    /// Whether this replica isn't ready to lead, and gets no more time to become so. One that has served gets
    /// `UNFIT_TIME`.
    fn is_unfit(&self, node: &Node, turn: &Turn) -> bool {
        // After a change of settings, all replicas have just been opened, and this one gets time to be ready.
        let returning = node.returns.awaited(&node.endpoint, &self.replica.key);
        let has_returned = returning.is_some_and(|leader| leader.disk == node.endpoint.identity.id());
        if turn.fitness.is_ready() || (has_returned && !turn.fitness.is_barred()) {
            return false;
        }
        !self.has_served() || turn.now - self.ready_at >= UNFIT_TIME
    }

    /// Whether another replica should lead, because this one no longer votes or is unfit. An unfit leader
    /// stays while it has no successor, unless it has served and is barred. No leader gives way before it has
    /// applied an entry of its own term.
    fn should_give_way(&self, node: &Node, turn: &Turn) -> bool {
        let is_unfit = self.is_unfit(node, turn);
        if !turn.is_current {
            return false;
        }
        // A leader may have finished a change that an earlier leader began, and that removes it.
        if !turn.members.is_voter(self.replica.id) && turn.members == self.replica.committed_members() {
            return true;
        }
        // A barred replica must stop serving even if no other one can take over.
        let must_stop_serving = turn.fitness.is_barred() && self.has_served();
        is_unfit && (!turn.successors.is_empty() || must_stop_serving)
    }

    /// Whether the stream should begin to accept events in this turn. The leader must have applied an entry
    /// of its own term. A replica that isn't ready first waits for one lease after its election, so that a
    /// ready replica can take over instead.
    fn should_serve(&self, turn: &Turn) -> bool {
        let has_waited = turn.now - self.elected_at >= self.replica.endpoint.settings.lease;
        !self.has_served()
            && self.handover.is_none()
            && turn.is_current
            && !turn.fitness.is_barred()
            && (turn.fitness.is_ready() || has_waited)
    }

    /// Returns the handover that has begun, once it is time to carry it out. That is when the accepted events
    /// are committed, when they can't be for lack of a majority, or when the handover's deadline has passed.
    fn due_handover(&self, turn: &Turn) -> Option<Handover> {
        let is_finished = self.is_drained || !self.has_served() || !turn.has_majority;
        self.handover.filter(|handover| is_finished || turn.now >= handover.until)
    }

    /// Waits until the proposing task ends, which must be running.
    async fn proposals_end(&mut self) -> io::Result<()> {
        let task = self.proposing.as_mut().expect("it runs");
        (&mut task.0).await.unwrap_or_else(|panic| std::panic::resume_unwind(panic.into_panic()))
    }
}

/// Tells the host that it leads, and then marks the replica as serving. Does neither if the run is ending.
async fn start_host(replica: &Arc<Replica>, host: Arc<Mutex<Box<dyn Host>>>) {
    let this = Arc::clone(replica);
    let lead = move || {
        let mut host = lock(&host);
        // This job may begin only after the run has ended, when the host may already have the next run's
        // stream. The host must then not be told to lead.
        let is_running = this.is_serving.borrow().is_some();
        if is_running {
            host.lead();
        }
    };
    replica.endpoint.world.unblock(lead).await;
    // Don't overwrite `None`, which means that the run is ending.
    replica.is_serving.send_modify(|is_serving| *is_serving = is_serving.map(|_| true));
}

impl Group {
    /// Leads under this vote until the leadership ends. Returns `None` if the replica can then follow without
    /// being opened again, which requires that it has never served. Otherwise the run ends, and the result
    /// says whether the replica is opened again or stops.
    pub(super) async fn lead(&mut self, run: &mut Run<'_>, vote: Ballot) -> io::Result<Option<Next>> {
        let replica = Arc::clone(&run.replica);
        let node = &replica.endpoint.settings.node;
        tracing::info!(node, group = replica.key.name, term = vote.term, "elected");
        let _voters = Task(tokio::spawn(Arc::clone(&replica).keep_voters(Arc::clone(&self.node))));
        // The replica of the list of pipelines already runs this task, whether or not it leads.
        let _rivals = if replica.key == Key::REGISTRY {
            None
        } else {
            Some(Task(tokio::spawn(Arc::clone(&replica).keep_looking_for_rivals())))
        };
        let mut serving = replica.is_serving.subscribe();
        let mut watchers = replica.watchers.subscribe();
        let mut applying = replica.machine.next.subscribe();
        let mut leadership = Leadership::new(Arc::clone(&replica), vote);
        while replica.leading() == Some(vote) {
            let turn = self.begin_turn(run, &mut leadership).await?;
            self.begin_handover_if_due(run, &mut leadership, &turn);
            if leadership.should_serve(&turn) {
                leadership.proposing = Some(self.serve(run, vote));
            }
            if let Some(handover) = leadership.due_handover(&turn) {
                return Ok(self.step_down(&leadership, &turn, handover).await);
            }
            let rival = replica.rival(&self.node);
            let prevailing = rival.as_ref().filter(|it| it.prevails).map(|it| it.alert.clone());
            run.refuse_events(prevailing.or_else(|| replica.lack_of_room(&turn.members)));
            let is_serving = *serving.borrow_and_update() == Some(true);
            // Keep a request to promote or resolve until the replica serves. It can lose its term before
            // that, and must then try again.
            if is_serving {
                self.fulfil_wishes(run);
            }
            let is_current = turn.is_current;
            self.show_leading(run, &leadership, turn, rival, is_serving);
            let is_proposing = leadership.has_served() && !leadership.is_drained;
            tokio::select! {
                biased;
                woken = self.wait(run) => match woken {
                    Woken::Turn => {}
                    Woken::HandOver(to) => leadership.asked = Some(to),
                    // If another leader has been elected, the error is expected. A stream that has led can't
                    // take that leader's entries, which stops openraft.
                    Woken::End(Err(_)) if replica.vote() != vote => return Ok(Some(REOPEN)),
                    Woken::End(next) => return next.map(Some),
                },
                ended = leadership.proposals_end(), if is_proposing => match ended {
                    Ok(()) => leadership.is_drained = true,
                    Err(_) if replica.vote() != vote => return Ok(Some(REOPEN)),
                    Err(error) => return Err(error),
                },
                _ = serving.changed() => {}
                _ = watchers.changed() => {}
                _ = applying.changed(), if !is_current => {}
            }
        }
        Ok(if leadership.has_served() { Some(REOPEN) } else { None })
    }

    /// Gathers the facts for a turn. Fails if the leadership can't continue.
    async fn begin_turn(&mut self, run: &mut Run<'_>, leadership: &mut Leadership) -> io::Result<Turn> {
        let replica = &leadership.replica;
        let now = Instant::now();
        let applied = replica.machine.state().applied.last;
        let members = replica.members();
        let is_current = applied.is_some_and(|id| id.is_from(leadership.vote));
        if is_current {
            // Only a replica that founds a group can win without having caught up, and it has all there is.
            if replica.machine.state().is_partial {
                replica.machine.unblock(Shared::end_catch_up).await?;
            }
            self.report_restored(run, is_current).await;
        }
        let fitness = self.assess(run)?;
        let successors = replica.successors(&members);
        let has_majority = members.is_majority(|id| leadership.is_here(&members, id));
        let turn = Turn { now, members, is_current, fitness, successors, has_majority };
        leadership.record_health(&turn, applied)?;
        Ok(turn)
    }

    /// Begins a handover, and closes the stream to new events, if there is a reason. The reasons are that the
    /// replica must stop, leave or give way, that a possible successor has asked to lead, or that the stream
    /// has been closed. A replica that leaves first waits for a successor, until its deadline.
    fn begin_handover_if_due(&self, run: &Run<'_>, leadership: &mut Leadership, turn: &Turn) {
        let may_leave = |until: &Instant| !turn.successors.is_empty() || turn.now >= *until;
        let stop_deadline = self.wishes.stop.or(self.wishes.leave.filter(may_leave));
        let gives_way = leadership.should_give_way(&self.node, turn);
        let to = leadership.asked.take().filter(|to| turn.successors.contains(to));
        let has_reason = stop_deadline.is_some() || gives_way || to.is_some() || leadership.is_drained;
        if leadership.handover.is_some() || !has_reason {
            return;
        }
        let stops = stop_deadline.is_some();
        tracing::debug!(group = self.key.name, stops, gives_way, to, "ending the leadership");
        leadership.handover = Some(Handover { to, until: stop_deadline.unwrap_or(turn.now + UNFIT_TIME) });
        if leadership.has_served() {
            let stream = run.store.stream.clone();
            self.node.endpoint.world.run(Box::new(move || stream.close()));
        }
    }

    /// Lets the stream accept events, and tells the host that it leads. Returns the task that does so, and
    /// that then proposes the stream's changes until the stream is closed.
    fn serve(&self, run: &Run<'_>, vote: Ballot) -> Task<io::Result<()>> {
        let replica = Arc::clone(&run.replica);
        let stream = run.store.stream.clone();
        let notes = run.store.notes.clone();
        let applied = {
            let mut state = replica.machine.state();
            assert!(state.leading.is_none(), "a stream is opened again before it leads again");
            state.leading = Some(vote);
            state.applied.clone()
        };
        assert_eq!(applied.next, stream.committed(), "a leader has every committed event, and no other");
        tracing::debug!(group = self.key.name, term = vote.term, next = applied.next, "serving");
        let host = Arc::clone(&self.host);
        Task(tokio::spawn(async move {
            let lead_stream = replica.machine.unblock(move |machine| {
                stream.lead();
                machine.read(|source| {
                    source.resume_progress(applied.positions);
                    for (consumer, next) in &applied.large_states {
                        source.skip_state(consumer, *next);
                    }
                    Ok::<_, io::Error>(source.consumers())
                })
            });
            let consumers = lead_stream.await?;
            let starting = async {
                start_host(&replica, host).await;
                Ok(())
            };
            let proposing = replica.propose_all(vote, consumers, notes);
            futures_util::future::try_join(proposing, starting).await.map(drop)
        }))
    }

    /// Transfers the leadership to the requested or else the best successor, if there is one. A replica that
    /// only restarts with other settings asks the others to wait for its return instead. Returns `None` if
    /// the replica can follow without being opened again.
    async fn step_down(&mut self, leadership: &Leadership, turn: &Turn, handover: Handover) -> Option<Next> {
        let Leadership { replica, vote, .. } = leadership;
        self.publish_status(false, Status::forget_leader);
        if self.wishes.returns {
            self.node.returns.announce(&self.node.endpoint, &self.key, vote.term).await;
            return Some(REOPEN);
        }
        let requested = handover.to.filter(|to| turn.successors.contains(to));
        let successor = requested.or(turn.successors.first().copied());
        let mut deadline = turn.now + TRANSFER_TIMEOUT;
        if self.wishes.stop.is_some() {
            deadline = deadline.min(handover.until);
        }
        let has_moved = match successor {
            Some(to) => replica.transfer(*vote, to, deadline).await,
            None => false,
        };
        if has_moved && !leadership.has_served() { None } else { Some(REOPEN) }
    }

    /// Clears the operator's requests that are complete now that the replica serves: a promotion, and a
    /// resolve if this run has begun a new history.
    fn fulfil_wishes(&mut self, run: &mut Run<'_>) {
        self.wishes.promote = None;
        if run.has_resolved {
            self.wishes.resolve = None;
            run.has_resolved = false;
        }
    }

    /// Publishes the status. A leader that doesn't serve yet shows as a standby.
    ///
    /// Of several problems, the first of these is shown: no majority, a rival history that prevails, a
    /// problem of the host or the disk, and what bars the replica from serving. While the leader is
    /// unavailable, not ready or leaving, this also makes the next turns come sooner.
    fn show_leading(
        &mut self,
        run: &mut Run<'_>,
        leadership: &Leadership,
        turn: Turn,
        rival: Option<Rival>,
        is_serving: bool,
    ) {
        let settings = &leadership.replica.endpoint.settings;
        let (prevailing_alert, warning) = match rival {
            Some(rival) if rival.prevails => (Some(rival.alert), None),
            Some(rival) => (None, Some(rival.alert)),
            None => (None, run.refusal.clone()),
        };
        let lacks_majority = leadership.lacks_majority(&turn, is_serving);
        leadership.replica.set_lacks_majority(lacks_majority);
        let obstacle =
            if lacks_majority { Some(leadership.replica.describe_minority()) } else { prevailing_alert };
        let is_available = is_serving && leadership.handover.is_none() && obstacle.is_none();
        let is_ready = turn.fitness.is_ready();
        let barred_reason = match turn.fitness.readiness {
            Readiness::Barred(reason) if !is_serving => Some(reason),
            _ => None,
        };
        let mut status = Status {
            epoch: leadership.vote.term,
            next: run.store.stream.committed(),
            problem: obstacle.or(turn.fitness.problem).or(barred_reason),
            ..Status::default()
        };
        if is_serving {
            status.role = Role::Leader;
            status.leader = Some(settings.node.clone());
            status.url = Some(settings.url.clone());
        }
        self.show_details(run, warning);
        self.publish_status(is_available, |old| *old = status);
        if !is_available || !is_ready || self.wishes.leave.is_some() {
            run.hurry();
        }
    }
}
