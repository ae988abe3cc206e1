//! Which leaderships may move, and the moves that spread them evenly. Nothing here does I/O.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use disruptor_cluster::replication::{Role, Status};
use disruptor_engine::Sequence;
use disruptor_engine::supervise::Backoff;

/// How long the servers and leaders must be stable before any leadership moves.
pub(super) const MIN_STABLE_TIME: Duration = Duration::from_secs(10);

/// The initial and the maximum backoff before a server takes over the same pipeline again.
const MIN_BACKOFF: Duration = Duration::from_secs(60);
const MAX_BACKOFF: Duration = Duration::from_secs(3600);

/// The pipelines that a server would hand over or could take over, each with the epoch of its leader.
pub(in crate::cluster) type Movable = BTreeMap<String, u64>;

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
    pub(super) offered_at: Option<Instant>,
}

impl Balancing {
    pub(super) fn note_status(&mut self, status: &Status, now: Instant) {
        self.has_caught_up = status.next >= self.last_leader_position;
        self.last_leader_position = status.next.saturating_add_unsigned(status.lag);
        if status.problem.is_some() || status.leader.is_none() {
            self.healthy_period = None;
        } else if self.healthy_period.is_none_or(|period| period.epoch != status.epoch) {
            // The pipeline has just become healthy, or a new leadership has begun.
            self.healthy_period = Some(HealthyPeriod { epoch: status.epoch, since: now });
        }
    }

    /// Returns the leader's epoch if the balancer may move the leadership away from a leader, or to a standby.
    pub(super) fn movable_epoch(&self, role: Role, now: Instant) -> Option<u64> {
        let period = self.healthy_period.filter(|period| now >= period.since + MIN_STABLE_TIME)?;
        let may_ask_again = self.last_request.as_ref().is_none_or(|last| now >= last.time + last.delay);
        (role == Role::Leader || self.has_caught_up && may_ask_again).then_some(period.epoch)
    }

    /// Records a request for the leadership, and lengthens the delay before the next one. The backoff starts
    /// over after a long time without a request.
    pub(super) fn note_request(&mut self, now: Instant) {
        let mut backoff = match self.last_request.take() {
            Some(recent) if now < recent.time + 2 * MAX_BACKOFF => recent.backoff,
            _ => Backoff::new(MIN_BACKOFF, MAX_BACKOFF),
        };
        let delay = backoff.next_delay();
        self.last_request = Some(LeadRequest { time: now, delay, backoff });
    }
}

/// A pipeline that a server leads.
#[derive(Clone, Debug)]
pub(in crate::cluster) struct Leadership<'a> {
    pub(in crate::cluster) name: &'a str,
    pub(in crate::cluster) leader: &'a str,
    pub(super) epoch: u64,
    /// The servers that could take over the pipeline.
    successors: Vec<&'a str>,
}

impl<'a> Leadership<'a> {
    pub(in crate::cluster) fn of(
        name: &'a str,
        status: &'a Status,
        movable: &'a BTreeMap<String, Movable>,
    ) -> Option<Self> {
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

pub(super) fn count_leaders<'a>(leaders: impl Iterator<Item = &'a str>) -> BTreeMap<&'a str, usize> {
    let mut counts = BTreeMap::new();
    leaders.for_each(|leader| *counts.entry(leader).or_default() += 1);
    counts
}

/// A change of leader in the plan.
pub(in crate::cluster) struct Move<'a> {
    pub(in crate::cluster) leadership: Leadership<'a>,
    pub(in crate::cluster) to: &'a str,
}

/// Returns the moves that balance the servers. All servers plan the same ones.
pub(in crate::cluster) fn plan<'a>(leaderships: &[Leadership<'a>]) -> Vec<Move<'a>> {
    let mut counts = count_leaders(leaderships.iter().map(|it| it.leader));
    let mut unmoved: Vec<_> = leaderships.iter().collect();
    let mut moves = Vec::new();
    loop {
        let count = |server: &str| counts.get(server).copied().unwrap_or(0);
        let options = unmoved.iter().enumerate().flat_map(|(index, it)| {
            it.successors.iter().map(move |&to| (count(it.leader).saturating_sub(count(to)), index, to))
        });
        // If two servers differ by only one pipeline, a move would just swap their counts.
        let Some((2.., index, to)) = options.max() else { return moves };
        let leadership = unmoved.remove(index);
        *counts.entry(leadership.leader).or_default() -= 1;
        *counts.entry(to).or_default() += 1;
        moves.push(Move { leadership: leadership.clone(), to });
    }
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
        balancing.movable_epoch(status.role, now).is_some()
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
