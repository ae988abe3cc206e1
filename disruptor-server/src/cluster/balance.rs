//! Spreads the leadership of pipelines evenly across the servers.
//!
//! Gossip reports which server leads each pipeline, which leaders are willing to hand over, and which
//! standbys could take over. Every server computes the same plan from this information. Each server then
//! requests the leadership of the pipelines that the plan assigns to it.
//!
//! A pipeline's *successors* are the standbys that could take it over. A replica gossips that it is *movable*
//! if it would hand over, as a leader, or could take over, as a standby. A pipeline's *epoch* increases with
//! each new leader. A *round* is one computation of the plan.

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

    /// Gossips this server's role in each pipeline. If a round of balancing is due, also asks other servers
    /// to hand over the pipelines that this server should lead.
    pub(super) fn turn(&mut self, cluster: &Cluster) {
        // This also tracks how long each pipeline has been healthy, so it must run even if no round is due.
        cluster.check_and_gossip_roles();
        let members = cluster.membership.members();
        let now = Instant::now();
        self.note_alive_servers(&members, now);
        if now < self.next_round {
            return;
        }
        self.next_round = now + ROUND_INTERVAL;
        for Move { leadership, .. } in moves_of_round(&members, cluster.node()) {
            cluster.ask_for_handover(&leadership, now);
        }
    }

    /// Records which servers are alive. If they have changed, the next round waits for `MIN_STABLE_TIME`.
    fn note_alive_servers(&mut self, members: &Members, now: Instant) {
        let alive = members.iter().filter(|member| member.state == State::Alive);
        let servers: Vec<_> = alive.map(|member| member.name.clone()).collect();
        if servers != self.servers {
            self.servers = servers;
            self.next_round = now + MIN_STABLE_TIME;
        }
    }
}

/// Returns the moves by which `server` takes over pipelines in this round, at most `MAX_MOVES`.
fn moves_of_round<'a>(members: &'a Members, server: &str) -> Vec<Move<'a>> {
    let mut moves = plan(&leaderships(members));
    moves.retain(|planned| planned.to == server);
    // Make only half of the planned moves. Handovers from the last round may still be in progress, so the
    // full plan could overshoot.
    moves.truncate(moves.len().div_ceil(2).min(MAX_MOVES));
    moves
}

impl Cluster {
    /// Asks a pipeline's leader to hand over to this server. Does nothing if `leadership`, which comes from
    /// gossip, is out of date.
    fn ask_for_handover(&self, leadership: &Leadership<'_>, now: Instant) {
        let Leadership { name, leader, epoch, .. } = *leadership;
        let mut replicas = lock(&self.replicas);
        let Some(replica) = replicas.get_mut(name) else { return };
        let Some(replication) = &replica.replication else { return };
        // The epoch may have changed since the gossip, for example because an operator has promoted another
        // server.
        if replication.status().epoch != epoch {
            return;
        }
        replica.balancing.note_request(now);
        replication.ask_to_lead(HANDOVER_REQUEST_TIMEOUT);
        drop(replicas);
        log(format_args!("pipeline `{name}`: asking `{leader}` to hand over, to balance the leaders"));
    }

    /// Checks the status of each replica on this server, and publishes two things by gossip: the replica's
    /// role, and whether the balancer may move the pipeline's leadership.
    pub(super) fn check_and_gossip_roles(&self) {
        let now = Instant::now();
        for (name, replica) in lock(&self.replicas).iter_mut() {
            let Some(replication) = &replica.replication else { continue };
            let status = replication.status();
            self.forget_ended_promotion(replica, &status);
            replica.balancing.note_status(&status, now);

            let is_balancing_on = self.settings.balance.unwrap_or(true);
            // If an operator has promoted this server to leader, the balancer must not undo that choice.
            let may_balance = is_balancing_on && !replica.record.is_promoted;
            let is_movable = may_balance && replica.balancing.is_movable(status.role, now);
            if is_movable && status.role == Role::Leader {
                // The gossip below invites other servers to take over. Note the time, so that an operator's
                // promotion of this server can wait until no other server may still accept.
                replica.balancing.offered_at = Some(now);
            }
            self.gossip_role(name, &status, is_movable);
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

    /// Publishes this server's role in a pipeline by gossip.
    fn gossip_role(&self, name: &str, status: &Status, is_movable: bool) {
        let role = match status.role {
            Role::Leader => membership::Role::Leader,
            Role::Standby => membership::Role::Standby,
        };
        let pipeline = membership::Pipeline::new(name, role).epoch(status.epoch).lag(status.lag);
        // This fails only if the name is too long for gossip, and such a pipeline can't be declared in the
        // first place.
        let _ = self.membership.register(pipeline.movable(is_movable));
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

/// Returns each pipeline that has a leader according to gossip, with the standbys that could take it over.
fn leaderships(members: &Members) -> Vec<Leadership<'_>> {
    let mut leaderships = Vec::new();
    for member in members.iter() {
        for led in member.pipelines().filter(|pipeline| pipeline.role == membership::Role::Leader) {
            // A former leader may still gossip that it leads. `members.leader` picks the current one among
            // those that claim the role.
            let Some(current_leader) = members.leader(&led.name) else { continue };
            if current_leader.name == member.name {
                leaderships.push(Leadership {
                    name: &led.name,
                    leader: &member.name,
                    epoch: led.epoch,
                    successors: successors(members, led),
                });
            }
        }
    }
    leaderships
}

/// Returns the servers that could take over a pipeline. `led` is what its leader gossips about it.
fn successors<'a>(members: &'a Members, led: &membership::Pipeline) -> Vec<&'a str> {
    if !led.is_movable {
        return Vec::new();
    }
    let mut successors = Vec::new();
    for member in members.iter().filter(|member| member.state == State::Alive) {
        let Some(replica) = member.pipeline(&led.name) else { continue };
        let follows_this_leader = replica.role != membership::Role::Leader && replica.epoch == led.epoch;
        if follows_this_leader && replica.is_movable {
            successors.push(member.name.as_str());
        }
    }
    successors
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
    let mut counts = BTreeMap::<&str, usize>::new();
    for leadership in leaderships {
        *counts.entry(leadership.leader).or_default() += 1;
    }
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
