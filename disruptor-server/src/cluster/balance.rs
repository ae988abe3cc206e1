//! Spreads the leadership of pipelines evenly across the servers.
//!
//! Gossip reports which server leads each pipeline, which leaders are willing to hand over, and which
//! standbys could take over. Every server computes the same plan from this information. Each server then
//! requests the leadership of the pipelines that the plan assigns to it.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use disruptor_cluster::membership::{self, Members, State};
use disruptor_cluster::replication::{Role, Status};
use disruptor_engine::Sequence;
use disruptor_engine::supervise::Backoff;

use super::{Cluster, Replica};
use crate::util::{lock, log};

/// How long the servers and leaders must be stable before any leadership moves.
const MIN_STABLE_TIME: Duration = Duration::from_secs(10);

/// The interval between plans. The interval gives gossip time to spread the result of the previous plan.
const ROUND_INTERVAL: Duration = Duration::from_secs(3);

/// The timeout of a request for the leadership. It is deliberately too short for the request to be retried. A
/// retry could take the leadership from a server that an operator has just promoted.
const HANDOVER_REQUEST_TIMEOUT: Duration = Duration::from_millis(50);

/// The maximum number of pipelines that a server takes over in one round.
const MAX_MOVES: usize = 10;

/// The initial and the maximum backoff before a server takes over the same pipeline again.
const MIN_BACKOFF: Duration = Duration::from_secs(60);
const MAX_BACKOFF: Duration = Duration::from_secs(3600);

/// A time in which a pipeline has been healthy under one leader.
#[derive(Clone, Copy)]
struct Calm {
    epoch: u64,
    since: Instant,
}

/// This server's last request for the leadership of a pipeline.
struct Asked {
    time: Instant,
    /// How long the server waits before the next request.
    delay: Duration,
    backoff: Backoff,
}

/// What a server tracks about a pipeline to decide whether its leadership may move.
#[derive(Default)]
pub(super) struct Steadiness {
    /// `None` while the pipeline has a problem or no leader.
    calm: Option<Calm>,
    /// The leader's position at the last check. A busy pipeline always has some lag, so a standby counts as
    /// caught up once it has reached this position.
    goal: Sequence,
    asked: Option<Asked>,
    /// When this server last offered to hand over.
    offered: Option<Instant>,
    /// The number of promotions by operators that are in progress.
    pub(super) promotions: usize,
}

impl Steadiness {
    /// Whether another server may still be planning to take over the pipeline, based on an earlier offer.
    pub(super) fn was_offered(&self) -> bool {
        self.offered.is_some_and(|time| time.elapsed() < ROUND_INTERVAL)
    }

    /// Records the pipeline's latest status, and returns whether the balancer may move the leadership from or
    /// to this server. The pipeline must have had one leader and no problem for `MIN_STABLE_TIME`. A standby
    /// must also have caught up, and the delay after its last request to lead must be over.
    fn is_movable(&mut self, status: &Status, now: Instant) -> bool {
        let has_caught_up = status.next >= self.goal;
        self.goal = status.next.saturating_add_unsigned(status.lag);
        if status.problem.is_some() || status.leader.is_none() {
            self.calm = None;
        } else if self.calm.is_none_or(|calm| calm.epoch != status.epoch) {
            self.calm = Some(Calm { epoch: status.epoch, since: now });
        }
        let is_stable = self.calm.is_some_and(|calm| now >= calm.since + MIN_STABLE_TIME);
        if status.role == Role::Leader {
            return is_stable;
        }
        let may_ask = self.asked.as_ref().is_none_or(|asked| now >= asked.time + asked.delay);
        is_stable && has_caught_up && may_ask
    }

    /// Records a request for the leadership, and lengthens the delay before the next one. The backoff starts
    /// over after a long time without a request.
    fn note_request(&mut self, now: Instant) {
        let mut backoff = match self.asked.take() {
            Some(recent) if now < recent.time + 2 * MAX_BACKOFF => recent.backoff,
            _ => Backoff::new(MIN_BACKOFF, MAX_BACKOFF),
        };
        let delay = backoff.next_delay();
        self.asked = Some(Asked { time: now, delay, backoff });
    }
}

/// The state of the thread that gossips and balances.
pub(super) struct Balancer {
    /// The servers that are alive.
    servers: Vec<String>,
    next_round: Instant,
}

impl Balancer {
    pub(super) fn new() -> Self {
        Self { servers: Vec::new(), next_round: Instant::now() + MIN_STABLE_TIME }
    }

    /// Gossips this server's roles. If a round is due, also asks for the leaderships that the plan assigns to
    /// this server.
    pub(super) fn turn(&mut self, cluster: &Cluster) {
        cluster.register();
        let members = cluster.membership.members();
        let now = Instant::now();
        let alive = members.iter().filter(|member| member.state == State::Alive);
        let servers: Vec<_> = alive.map(|member| member.name.clone()).collect();
        if servers != self.servers {
            self.servers = servers;
            self.next_round = now + MIN_STABLE_TIME;
        }
        if now < self.next_round {
            return;
        }
        self.next_round = now + ROUND_INTERVAL;
        let mut moves = plan(&seats(&members));
        moves.retain(|planned| planned.to == cluster.node());
        // Make only half of the planned moves. Handovers from the last round may still be in progress, so the
        // full plan could overshoot.
        moves.truncate(moves.len().div_ceil(2).min(MAX_MOVES));
        for Move { seat, .. } in moves {
            let mut replicas = lock(&cluster.replicas);
            let Some(Replica { replication: Some(replication), steadiness, .. }) =
                replicas.get_mut(seat.name)
            else {
                continue;
            };
            // The gossip may be out of date. Skip the move if the pipeline's epoch has changed since, for
            // example because an operator has promoted another server.
            if replication.status().epoch == seat.epoch {
                steadiness.note_request(now);
                replication.ask_to_lead(HANDOVER_REQUEST_TIMEOUT);
                drop(replicas);
                let Seat { name, leader, .. } = seat;
                log(format_args!(
                    "pipeline `{name}`: asking `{leader}` to hand over, to balance the leaders"
                ));
            }
        }
    }
}

impl Cluster {
    /// Publishes by gossip this server's role in each pipeline, and whether the balancer may move it. Also
    /// updates each replica's `steadiness`, and forgets promotions that no longer hold.
    pub(super) fn register(&self) {
        let now = Instant::now();
        for (name, Replica { replication, record, steadiness, .. }) in lock(&self.replicas).iter_mut() {
            let Some(replication) = replication else { continue };
            let status = replication.status();
            // Once another server leads the pipeline, forget that an operator promoted this server, unless
            // that promotion is still in progress.
            let has_other_leader = status.leader.as_deref().is_some_and(|leader| leader != self.node());
            if has_other_leader && steadiness.promotions == 0 {
                record.is_promoted = false;
            }
            let is_movable = steadiness.is_movable(&status, now)
                && !record.is_promoted
                && self.options.balance != Some(false);
            if is_movable && status.role == Role::Leader {
                steadiness.offered = Some(now);
            }
            let role = match status.role {
                Role::Leader => membership::Role::Leader,
                Role::Standby => membership::Role::Standby,
            };
            let pipeline = membership::Pipeline::new(name, role).epoch(status.epoch).lag(status.lag);
            // This fails only if the name is too long for gossip, and such a pipeline can't be declared in
            // the first place.
            let _ = self.membership.register(pipeline.movable(is_movable));
        }
    }
}

/// A pipeline that a server leads.
#[derive(Clone, Debug)]
struct Seat<'a> {
    name: &'a str,
    leader: &'a str,
    epoch: u64,
    /// The servers that could take over the pipeline.
    takers: Vec<&'a str>,
}

/// Returns each pipeline that has a leader according to gossip, with the standbys that could take it over.
fn seats(members: &Members) -> Vec<Seat<'_>> {
    let mut seats = Vec::new();
    for leader in members.iter() {
        for led in leader.pipelines().filter(|it| it.role == membership::Role::Leader) {
            // A former leader may still claim the role.
            if members.leader(&led.name).is_none_or(|it| it.name != leader.name) {
                continue;
            }
            let can_take_over = |replica: &membership::Pipeline| {
                let is_standby = replica.epoch == led.epoch && replica.role != led.role;
                led.is_movable && replica.is_movable && is_standby
            };
            let takers = members
                .iter()
                .filter(|member| {
                    member.state == State::Alive && member.pipeline(&led.name).is_some_and(can_take_over)
                })
                .map(|member| member.name.as_str());
            seats.push(Seat {
                name: &led.name,
                leader: &leader.name,
                epoch: led.epoch,
                takers: takers.collect(),
            });
        }
    }
    seats
}

/// A change of leader in the plan.
struct Move<'a> {
    seat: Seat<'a>,
    to: &'a str,
}

/// A move that the plan could include. All servers must choose the same one, so the order of the fields
/// matters.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Candidate<'a> {
    /// How many more pipelines the leader has than the server that would take over.
    difference: usize,
    /// The seat's place among those that haven't moved.
    index: usize,
    to: &'a str,
}

/// Returns the moves that balance the servers. Moves are added until no further move improves the balance.
fn plan<'a>(seats: &[Seat<'a>]) -> Vec<Move<'a>> {
    let mut counts = BTreeMap::<&str, usize>::new();
    for seat in seats {
        *counts.entry(seat.leader).or_default() += 1;
    }
    let mut left: Vec<_> = seats.iter().collect();
    let mut moves = Vec::new();
    loop {
        let count = |server| counts.get(server).copied().unwrap_or(0);
        let candidates = left.iter().enumerate().flat_map(|(index, seat)| {
            seat.takers.iter().map(move |to| Candidate {
                difference: count(seat.leader).saturating_sub(count(to)),
                index,
                to,
            })
        });
        // If two servers differ by only one pipeline, a move would just swap their counts.
        let Some(Candidate { index, to, .. }) = candidates.max().filter(|best| best.difference > 1) else {
            return moves;
        };
        let seat = left.remove(index);
        *counts.entry(seat.leader).or_default() -= 1;
        *counts.entry(to).or_default() += 1;
        moves.push(Move { seat: seat.clone(), to });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns how many pipelines `a`, `b` and `c` lead after the plan is applied, and the number of moves in
    /// the plan.
    fn spread(counts: [usize; 3], takers: &[&'static str]) -> ([usize; 3], usize) {
        let servers = ["a", "b", "c"];
        let seat = |leader| Seat { name: "", leader, epoch: 1, takers: takers.to_vec() };
        let seats: Vec<_> =
            servers.iter().zip(counts).flat_map(|(it, count)| vec![seat(*it); count]).collect();
        let moves = plan(&seats);
        let mut counts = counts;
        let index = |server| servers.iter().position(|it| *it == server).expect("a server");
        for Move { seat, to } in &moves {
            counts[index(seat.leader)] -= 1;
            counts[index(to)] += 1;
        }
        (counts, moves.len())
    }

    #[test]
    fn the_plan_evens_out_with_the_fewest_moves_and_then_rests() {
        let (mut counts, moves) = spread([65, 35, 0], &["a", "b", "c"]);
        assert_eq!(spread(counts, &["a", "b", "c"]).1, 0);
        counts.sort_unstable();
        assert_eq!((counts, moves), ([33, 33, 34], 33));
        assert_eq!(spread([1, 0, 0], &["b", "c"]), ([1, 0, 0], 0));
    }

    #[test]
    fn only_willing_servers_get_pipelines() {
        assert_eq!(spread([10, 0, 0], &["b"]).0, [5, 5, 0]);
        assert_eq!(spread([10, 0, 0], &[]).0, [10, 0, 0]);
    }

    #[test]
    fn a_standby_is_willing_once_it_is_calm_current_and_hasnt_just_asked() {
        let mut steadiness = Steadiness::default();
        let start = Instant::now();
        let status = Status { leader: Some("a".to_owned()), ..Status::default() };
        assert!(!steadiness.is_movable(&status, start));
        let now = start + MIN_STABLE_TIME;
        assert!(steadiness.is_movable(&Status { lag: 5, ..status.clone() }, now));
        assert!(!steadiness.is_movable(&Status { next: 4, lag: 1, ..status.clone() }, now));
        let status = Status { next: 5, ..status };
        assert!(steadiness.is_movable(&status, now));
        steadiness.note_request(now);
        steadiness.note_request(now);
        assert!(!steadiness.is_movable(&status, now + MIN_BACKOFF));
        let now = now + 2 * MIN_BACKOFF;
        assert!(steadiness.is_movable(&status, now));
        assert!(!steadiness.is_movable(&Status { problem: Some("full".to_owned()), ..status.clone() }, now));
        assert!(!steadiness.is_movable(&status, now));
    }
}
