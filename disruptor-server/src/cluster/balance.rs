//! Spreads the leadership of pipelines evenly across the servers.
//!
//! Raft says who leads each pipeline, and which servers are there. A server that leads too few asks the others
//! which of their replicas are movable, plans the moves for all, and makes its own.
//!
//! A request is only the byte [`wire::MOVABLE`], and the response is a [`Movable`].

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use disruptor_cluster::replication::{Replication, Role, Status};
use disruptor_engine::Sequence;
use disruptor_engine::supervise::Backoff;

use super::{Cluster, Replica, wire};
use crate::util::{lock, log};

/// How long the servers and leaders must be stable before any leadership moves.
const MIN_STABLE_TIME: Duration = Duration::from_secs(10);

/// The interval between plans.
const ROUND_INTERVAL: Duration = Duration::from_secs(3);

/// Less than a round, which is how long a leader expects its offer to be taken.
const ASK_TIMEOUT: Duration = Duration::from_secs(1);

/// The timeout of a request for the leadership. It is deliberately too short for the request to be retried. A
/// retry could take the leadership from a server that an operator has just promoted.
const HANDOVER_REQUEST_TIMEOUT: Duration = Duration::from_millis(50);

/// The maximum number of pipelines that a server takes over in one round.
const MAX_MOVES: usize = 10;

/// The initial and the maximum backoff before a server takes over the same pipeline again.
const MIN_BACKOFF: Duration = Duration::from_secs(60);
const MAX_BACKOFF: Duration = Duration::from_secs(3600);

/// The pipelines that a server would hand over or could take over, each with the epoch of its leader.
type Movable = BTreeMap<String, u64>;

/// A time in which a pipeline has been healthy under one leader.
#[derive(Clone, Copy)]
struct HealthyPeriod {
    epoch: u64,
    since: Instant,
}

/// This server's last request for the leadership of a pipeline.
struct LeadRequest {
    time: Instant,
    /// How long the server waits before the next request.
    delay: Duration,
    backoff: Backoff,
}

/// What a server tracks about a pipeline to decide whether its leadership may move.
#[derive(Default)]
pub(super) struct Balancing {
    /// `None` while the pipeline has a problem or no leader.
    healthy_period: Option<HealthyPeriod>,
    /// The leader's position at the last check. A busy pipeline always has some lag, so a standby counts as
    /// caught up once it has reached this position.
    last_leader_position: Sequence,
    /// Whether this server, at the last check, had reached the leader's position of the check before it.
    has_caught_up: bool,
    last_request: Option<LeadRequest>,
    /// When this server last offered to hand over.
    offered_at: Option<Instant>,
    /// How many requests by operators to make this server the leader are still running.
    pub(super) promotions_in_progress: usize,
}

impl Balancing {
    /// Whether another server may still be planning to take over the pipeline, based on an earlier offer.
    pub(super) fn was_offered_recently(&self) -> bool {
        self.offered_at.is_some_and(|time| time.elapsed() < ROUND_INTERVAL)
    }

    /// Records the pipeline's latest status, for `is_movable`.
    fn note_status(&mut self, status: &Status, now: Instant) {
        // On a busy pipeline, a standby always lags a little. So the standby counts as caught up once it has
        // reached the position that the leader had at the previous call.
        let own_position = status.next;
        self.has_caught_up = own_position >= self.last_leader_position;
        self.last_leader_position = own_position.saturating_add_unsigned(status.lag);

        let is_healthy = status.problem.is_none() && status.leader.is_some();
        if !is_healthy {
            self.healthy_period = None;
        } else if self.healthy_period.is_none_or(|period| period.epoch != status.epoch) {
            // The pipeline has just become healthy, or a new leadership has begun.
            self.healthy_period = Some(HealthyPeriod { epoch: status.epoch, since: now });
        }
    }

    /// On the leader, whether the balancer may move the leadership away. On a standby, whether it may move
    /// the leadership here.
    fn is_movable(&self, role: Role, now: Instant) -> bool {
        let is_stable = self.healthy_period.is_some_and(|period| now >= period.since + MIN_STABLE_TIME);
        if role == Role::Leader {
            return is_stable;
        }
        // After a request for the leadership, a standby waits for a backoff before it asks again.
        let may_ask_again = self.last_request.as_ref().is_none_or(|last| now >= last.time + last.delay);
        is_stable && self.has_caught_up && may_ask_again
    }

    /// Records a request for the leadership, and lengthens the delay before the next one. The backoff starts
    /// over after a long time without a request.
    fn note_request(&mut self, now: Instant) {
        let mut backoff = match self.last_request.take() {
            Some(recent) if now < recent.time + 2 * MAX_BACKOFF => recent.backoff,
            _ => Backoff::new(MIN_BACKOFF, MAX_BACKOFF),
        };
        let delay = backoff.next_delay();
        self.last_request = Some(LeadRequest { time: now, delay, backoff });
    }
}

pub(super) struct Balancer {
    /// The servers that are connected.
    servers: Vec<String>,
    next_round: Instant,
}

impl Balancer {
    pub(super) fn new() -> Self {
        Self { servers: Vec::new(), next_round: Instant::now() + MIN_STABLE_TIME }
    }

    pub(super) fn turn(&mut self, cluster: &Cluster) {
        let now = Instant::now();
        cluster.note_statuses(now);
        let servers = cluster.raft.connected_nodes();
        if servers != self.servers {
            self.servers = servers;
            self.next_round = now + MIN_STABLE_TIME;
        }
        if now >= self.next_round {
            self.next_round = now + ROUND_INTERVAL;
            cluster.take_over_share(now);
        }
    }
}

impl Cluster {
    /// Asks for the leaderships that the plan assigns to this server.
    fn take_over_share(&self, now: Instant) {
        let statuses = self.statuses();
        let counts = count_leaders(statuses.values().filter_map(|status| status.leader.as_deref()));
        let own_count = counts.get(self.node()).copied().unwrap_or(0);
        if counts.values().all(|count| *count <= own_count + 1) {
            return;
        }
        let decode = |(server, bytes): (String, Vec<u8>)| Some((server, postcard::from_bytes(&bytes).ok()?));
        let mut movable: BTreeMap<String, Movable> =
            self.ask_connected(&[wire::MOVABLE], ASK_TIMEOUT).into_iter().filter_map(decode).collect();
        movable.insert(self.node().to_owned(), self.movable(|_| {}));
        let leaderships: Vec<_> =
            statuses.iter().filter_map(|(name, status)| Leadership::of(name, status, &movable)).collect();
        let mut moves = plan(&leaderships);
        moves.retain(|planned| planned.to == self.node());
        // Make only half of the planned moves. Other servers' handovers may be in progress, so the full plan
        // could overshoot.
        moves.truncate(moves.len().div_ceil(2).min(MAX_MOVES));
        for Move { leadership, .. } in moves {
            self.ask_for_handover(&leadership, now);
        }
    }

    fn ask_for_handover(&self, leadership: &Leadership<'_>, now: Instant) {
        let Leadership { name, leader, epoch, .. } = *leadership;
        let mut replicas = lock(&self.replicas);
        let Some(replica) = replicas.get_mut(name) else { return };
        let Some(replication) = &replica.replication else { return };
        // An operator may have promoted another server meanwhile.
        if replication.status().epoch != epoch {
            return;
        }
        replica.balancing.note_request(now);
        replication.ask_to_lead(HANDOVER_REQUEST_TIMEOUT);
        drop(replicas);
        log(format_args!("pipeline `{name}`: asking `{leader}` to hand over, to balance the leaders"));
    }

    pub(super) fn respond_with_movable(&self) -> Vec<u8> {
        // An operator's promotion of this server waits until no other server may still accept the offer.
        wire::encode(&self.movable(|balancing| balancing.offered_at = Some(Instant::now())))
    }

    /// Calls `on_offer` for each movable replica that leads.
    fn movable(&self, on_offer: impl Fn(&mut Balancing)) -> Movable {
        let mut movable = Movable::new();
        let now = Instant::now();
        for (name, replica) in lock(&self.replicas).iter_mut() {
            let Some(status) = replica.replication.as_ref().map(Replication::status) else { continue };
            // The balancer must not undo an operator's promotion.
            let may_balance = self.settings.balance.unwrap_or(true) && !replica.record.is_promoted;
            if may_balance
                && replica.balancing.is_movable(status.role, now)
                && let Some(period) = replica.balancing.healthy_period
            {
                if status.role == Role::Leader {
                    on_offer(&mut replica.balancing);
                }
                movable.insert(name.clone(), period.epoch);
            }
        }
        movable
    }

    fn note_statuses(&self, now: Instant) {
        for replica in lock(&self.replicas).values_mut() {
            let Some(status) = replica.replication.as_ref().map(Replication::status) else { continue };
            self.forget_ended_promotion(replica, &status);
            replica.balancing.note_status(&status, now);
        }
    }

    /// Forgets that an operator has promoted this server, once another server leads the pipeline. The
    /// balancer may then move the leadership here again.
    fn forget_ended_promotion(&self, replica: &mut Replica, status: &Status) {
        let has_other_leader = status.leader.as_deref().is_some_and(|leader| leader != self.node());
        // During a promotion, the other leader may simply not have handed over yet.
        if has_other_leader && replica.balancing.promotions_in_progress == 0 {
            replica.record.is_promoted = false;
        }
    }
}

/// A pipeline that a server leads.
#[derive(Clone, Debug)]
struct Leadership<'a> {
    name: &'a str,
    leader: &'a str,
    epoch: u64,
    /// The servers that could take over the pipeline.
    successors: Vec<&'a str>,
}

impl<'a> Leadership<'a> {
    fn of(name: &'a str, status: &'a Status, movable: &'a BTreeMap<String, Movable>) -> Option<Self> {
        let leader = status.leader.as_deref()?;
        let willing = movable.iter().filter(|(_, pipelines)| pipelines.get(name) == Some(&status.epoch));
        let mut successors: Vec<_> = willing.map(|(server, _)| server.as_str()).collect();
        // The leader stays among them, which is harmless: a move to itself improves nothing.
        if !successors.contains(&leader) {
            successors.clear();
        }
        Some(Self { name, leader, epoch: status.epoch, successors })
    }
}

fn count_leaders<'a>(leaders: impl Iterator<Item = &'a str>) -> BTreeMap<&'a str, usize> {
    let mut counts = BTreeMap::new();
    leaders.for_each(|leader| *counts.entry(leader).or_default() += 1);
    counts
}

/// A change of leader in the plan.
struct Move<'a> {
    leadership: Leadership<'a>,
    to: &'a str,
}

/// A move that the plan could include. The derived order compares the fields from first to last, so the
/// largest `difference` wins. The other fields break ties, so that all servers choose the same move.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Candidate<'a> {
    /// How many more pipelines the leader has than the server that would take over.
    difference: usize,
    /// The leadership's place among those that haven't moved.
    index: usize,
    to: &'a str,
}

/// Returns the moves that balance the servers. Moves are added until no further move improves the balance.
fn plan<'a>(leaderships: &[Leadership<'a>]) -> Vec<Move<'a>> {
    // How many pipelines each server leads after the moves so far.
    let mut counts = count_leaders(leaderships.iter().map(|it| it.leader));
    let mut unmoved: Vec<_> = leaderships.iter().collect();
    let mut moves = Vec::new();
    while let Some(Candidate { index, to, .. }) = best_candidate(&unmoved, &counts) {
        let leadership = unmoved.remove(index);
        *counts.entry(leadership.leader).or_default() -= 1;
        *counts.entry(to).or_default() += 1;
        moves.push(Move { leadership: leadership.clone(), to });
    }
    moves
}

/// Returns the move that improves the balance most, or `None` if no move improves it. `counts` says how many
/// pipelines each server leads.
fn best_candidate<'a>(unmoved: &[&Leadership<'a>], counts: &BTreeMap<&str, usize>) -> Option<Candidate<'a>> {
    let count = |server: &str| counts.get(server).copied().unwrap_or(0);
    let mut best: Option<Candidate<'a>> = None;
    for (index, leadership) in unmoved.iter().enumerate() {
        for &to in &leadership.successors {
            let difference = count(leadership.leader).saturating_sub(count(to));
            // If two servers differ by only one pipeline, a move would just swap their counts.
            if difference > 1 {
                // Candidates are ordered by `difference` first, and any candidate is greater than `None`.
                let candidate = Candidate { difference, index, to };
                best = best.max(Some(candidate));
            }
        }
    }
    best
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns how many pipelines `a`, `b` and `c` lead after the plan is applied, and the number of moves in
    /// the plan.
    fn spread(counts: [usize; 3], successors: &[&'static str]) -> ([usize; 3], usize) {
        let servers = ["a", "b", "c"];
        let leadership = |leader| Leadership { name: "", leader, epoch: 1, successors: successors.to_vec() };
        let leaderships: Vec<_> =
            servers.iter().zip(counts).flat_map(|(it, count)| vec![leadership(*it); count]).collect();
        let moves = plan(&leaderships);
        let mut counts = counts;
        let index = |server| servers.iter().position(|it| *it == server).expect("a server");
        for Move { leadership, to } in &moves {
            counts[index(leadership.leader)] -= 1;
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

    fn is_movable_after(balancing: &mut Balancing, status: &Status, now: Instant) -> bool {
        balancing.note_status(status, now);
        balancing.is_movable(status.role, now)
    }

    #[test]
    fn a_standby_is_willing_once_it_is_calm_current_and_hasnt_just_asked() {
        let mut balancing = Balancing::default();
        let start = Instant::now();
        let status = Status { leader: Some("a".to_owned()), ..Status::default() };
        assert!(!is_movable_after(&mut balancing, &status, start));
        let now = start + MIN_STABLE_TIME;
        assert!(is_movable_after(&mut balancing, &Status { lag: 5, ..status.clone() }, now));
        assert!(!is_movable_after(&mut balancing, &Status { next: 4, lag: 1, ..status.clone() }, now));
        let status = Status { next: 5, ..status };
        assert!(is_movable_after(&mut balancing, &status, now));
        balancing.note_request(now);
        balancing.note_request(now);
        assert!(!is_movable_after(&mut balancing, &status, now + MIN_BACKOFF));
        let now = now + 2 * MIN_BACKOFF;
        assert!(is_movable_after(&mut balancing, &status, now));
        let with_problem = Status { problem: Some("full".to_owned()), ..status.clone() };
        assert!(!is_movable_after(&mut balancing, &with_problem, now));
        assert!(!is_movable_after(&mut balancing, &status, now));
    }
}
