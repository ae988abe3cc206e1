//! Moves leaderships to this server: at an operator's request, or to spread them evenly.
//!
//! A server that leads too few asks the others which of their replicas are movable, plans the moves for all,
//! and makes its own.

mod balance;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use disruptor_cluster::replication::{Replication, Role, Status};
use disruptor_cluster::{Error, Resolution};

use super::requests::Request;
use super::{INTERVAL, POLL_INTERVAL, Raft, Replicas};
use crate::pipelines::Pipelines;
use crate::util::{lock, log};
use balance::{Balancing, MIN_STABLE_TIME, Move, count_leaders};
pub(super) use balance::{Leadership, Movable, plan};

/// The interval between plans, which is also how long a leader expects its offer to be taken.
const ROUND_INTERVAL: Duration = Duration::from_secs(3);

/// Too short for the request to be repeated, which could take the leadership from a promoted server.
const HANDOVER_REQUEST_TIMEOUT: Duration = Duration::from_millis(50);

/// The most pipelines that a server takes over in one round.
const MAX_MOVES: usize = 10;

pub(crate) struct Leaders {
    raft: Arc<Raft>,
    pipelines: Arc<Pipelines>,
    replicas: Arc<Replicas>,
    may_balance: bool,
    tracked: Mutex<BTreeMap<String, Balancing>>,
    /// The connected servers, and the time of the next plan.
    round: Mutex<(Vec<String>, Instant)>,
}

impl Leaders {
    pub(super) fn new(
        raft: &Arc<Raft>,
        pipelines: &Arc<Pipelines>,
        replicas: &Arc<Replicas>,
        may_balance: bool,
    ) -> Self {
        Self {
            raft: raft.clone(),
            pipelines: pipelines.clone(),
            replicas: replicas.clone(),
            may_balance,
            tracked: Mutex::default(),
            round: Mutex::new((Vec::new(), Instant::now() + MIN_STABLE_TIME)),
        }
    }

    fn track<T>(&self, name: &str, call: impl FnOnce(&mut Balancing) -> T) -> T {
        call(lock(&self.tracked).entry(name.to_owned()).or_default())
    }

    /// Makes this server the leader, and keeps the balancer from moving the leadership away. Returns `None` if
    /// the pipeline isn't replicated, or if this server is stopping.
    pub(crate) fn promote(&self, name: &str, limit: Duration) -> Option<Result<(), Error>> {
        self.replicas.ensure_running().ok()?;
        let start = Instant::now();
        let mut asked_at = None::<Instant>;
        loop {
            self.replicas.id(name)?;
            // Ask repeatedly, because the replica forgets the request if it reopens.
            if asked_at.is_none_or(|time| time.elapsed() >= INTERVAL) {
                asked_at = Some(Instant::now());
                self.replicas.with(name, |replication| replication.ask_to_lead(INTERVAL));
            }
            // Another server may still take up an earlier offer. No new one is made once this is set, and under
            // the same lock, the balancer can't end a promotion that succeeds.
            let (is_offered, mut status) = self.track(name, |it| {
                self.replicas.set_promoted(name, true);
                (
                    it.offered_at.is_some_and(|at| at.elapsed() < ROUND_INTERVAL),
                    self.replicas.status(name).unwrap_or_default(),
                )
            });
            if status.role == Role::Leader && !is_offered || start.elapsed() >= limit {
                let service = self.pipelines.services().get(name).cloned();
                status.problem = status.problem.or_else(|| service?.readiness(false).reason());
                return Some(status.promoted(limit));
            }
            thread::sleep(POLL_INTERVAL);
        }
    }

    pub(super) fn may_balance(&self) -> bool {
        self.may_balance && !self.raft.is_remote_standby()
    }

    /// Makes this server the leader, for `cluster rebalance`.
    pub(super) fn take(&self, name: &str, limit: Duration) -> Result<(), String> {
        let deadline = Instant::now() + limit;
        self.replicas.with(name, |replication| replication.ask_to_lead(limit)).ok_or("it has no replica")?;
        while !self.replicas.leads(name) && Instant::now() < deadline {
            thread::sleep(POLL_INTERVAL);
        }
        self.replicas.status(name).unwrap_or_default().promoted(limit).map_err(|error| error.to_string())
    }

    /// Like [`promote`](Self::promote), and makes the other replicas move conflicting events aside.
    pub(crate) fn resolve(&self, name: &str, limit: Duration) -> Option<Result<(), Error>> {
        let refuse = |reason| Some(Err(Error::Unavailable { action: "resolve the pipeline", reason }));
        match self.raft.plan_resolution(name, self.replicas.id(name)?) {
            Resolution::Promote => return self.promote(name, limit),
            Resolution::BeginHistory => {}
            Resolution::PromoteAndBeginHistory => {
                if let Err(error) = self.promote(name, limit)? {
                    return Some(Err(error));
                }
            }
            Resolution::WaitFor(silent) => {
                return refuse(format!(
                    "it has a majority, and no replica reports a conflict, but `{silent}` is down or has no open \
                     replica. To move the leadership, run `disruptor cluster promote`. If `{silent}` was \
                     recovered separately, move its data directory away before it returns"
                ));
            }
            Resolution::StopPublishers => {
                let reason = "the servers that share this one's history are ahead of it, or still accept events, \
                              and those events would be dropped. Stop the publishers, let this server catch up, \
                              and repeat this. If timers or inputs keep adding events, promote this server, and \
                              stop the others first";
                return refuse(reason.to_owned());
            }
        }
        let start = Instant::now();
        self.replicas.with(name, Replication::ask_to_resolve)?;
        loop {
            let (is_resolving, mut status) =
                self.replicas.with(name, |it| (it.is_resolving(), it.status()))?;
            // It may still lead in the old history.
            if is_resolving {
                status.role = Role::Standby;
            }
            if status.role == Role::Leader || start.elapsed() >= limit {
                return Some(status.promoted(limit));
            }
            thread::sleep(POLL_INTERVAL);
        }
    }

    /// Tracks the replicas, and asks for this server's share of the leaderships once a plan is due.
    /// `statuses` has all of the cluster's pipelines.
    pub(super) fn balance(&self, statuses: &BTreeMap<String, Status>) {
        let now = Instant::now();
        lock(&self.tracked).retain(|name, _| self.replicas.has(name));
        for (name, status) in statuses.iter().filter(|(name, _)| self.replicas.has(name)) {
            self.track(name, |it| {
                it.note_status(status, now);
                // A promotion ends once another server leads. One that is in progress sets it again.
                if self.replicas.other_leader(name).is_some() {
                    self.replicas.set_promoted(name, false);
                }
            });
        }
        let servers = self.raft.connected_nodes();
        let mut round = lock(&self.round);
        if servers != round.0 {
            *round = (servers, now + MIN_STABLE_TIME);
        }
        if now < round.1 || !self.may_balance() {
            return;
        }
        round.1 = now + ROUND_INTERVAL;

        let own = self.raft.name();
        let counts = count_leaders(statuses.values().filter_map(|status| status.leader.as_deref()));
        let own_count = counts.get(own).unwrap_or(&0);
        let could_take = |(name, status): (&String, &Status)| {
            self.replicas.has(name) && status.leader.as_deref().is_some_and(|it| counts[it] > own_count + 1)
        };
        if !statuses.iter().any(could_take) {
            return;
        }
        let mut movable = Request::Movable.ask_all(&self.raft, ROUND_INTERVAL / 3);
        movable.insert(own.to_owned(), self.movable(Role::Standby));
        let leaderships: Vec<_> =
            statuses.iter().filter_map(|(name, status)| Leadership::of(name, status, &movable)).collect();
        let mut moves = plan(&leaderships);
        moves.retain(|planned| planned.to == own);
        // Other servers' handovers may be in progress, so the full plan could overshoot.
        moves.truncate(moves.len().div_ceil(2).min(MAX_MOVES));
        for Move { leadership: Leadership { name, leader, epoch, .. }, .. } in moves {
            // An operator may have promoted another server meanwhile.
            if self.replicas.status(name).is_some_and(|it| it.epoch == epoch) {
                self.track(name, |it| it.note_request(now));
                self.replicas.with(name, |it| it.ask_to_lead(HANDOVER_REQUEST_TIMEOUT));
                log(format_args!(
                    "pipeline `{name}`: asking `{leader}` to hand over, to balance the leaders"
                ));
            }
        }
    }

    /// Tells another server what this one would hand over, or could take over.
    pub(super) fn offer(&self) -> Movable {
        let mut all = self.movable(Role::Leader);
        all.extend(self.movable(Role::Standby));
        all
    }

    /// Returns the movable replicas that have this role. A leader's counts as offered from now on.
    fn movable(&self, role: Role) -> Movable {
        let now = Instant::now();
        let mut movable = Movable::new();
        let may_balance = self.may_balance();
        for (name, it) in lock(&self.tracked).iter_mut() {
            if may_balance
                && !self.replicas.is_promoted(name)
                && self.replicas.with(name, Replication::role) == Some(role)
                && let Some(epoch) = it.movable_epoch(role, now)
            {
                it.offered_at = (role == Role::Leader).then_some(now);
                movable.insert(name.clone(), epoch);
            }
        }
        movable
    }
}
