//! Generates a random fault schedule from a seed.

use std::fmt;
use std::time::Duration;

use crate::network::{Condition, Effect, Host, Hosts};
use crate::servers::Backend;

/// What goes wrong.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Fault {
    /// Sends SIGKILL. The processes are restarted when the fault ends.
    Kill(Hosts),
    /// Sends SIGSTOP, and SIGCONT when the fault ends.
    Pause(Hosts),
    /// A machine loses power: its processes die, and peers don't even see their connections close.
    PowerOff(Hosts),
    Network(Condition),
    /// Not a fault: an operator makes this node the leader.
    Promote(Host),
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Kill(hosts) => write!(f, "kill {hosts}"),
            Self::Pause(hosts) => write!(f, "pause {hosts}"),
            Self::PowerOff(hosts) => write!(f, "cut the power of {hosts}"),
            Self::Promote(node) => write!(f, "promote {node}"),
            Self::Network(Condition { from, to, both_ways, effect }) => {
                match effect {
                    Effect::Drop { percent: 100 } => write!(f, "drop all packets")?,
                    Effect::Drop { percent } => write!(f, "drop {percent} % of the packets")?,
                    Effect::Delay(time) => write!(f, "delay packets by {} ms", time.as_millis())?,
                }
                let arrow = if *both_ways { "<->" } else { "->" };
                if to.others() == *from {
                    write!(f, " {from} {arrow} all others")
                } else {
                    write!(f, " {from} {arrow} {to}")
                }
            }
        }
    }
}

/// A fault with its time.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Planned {
    pub(crate) begins: Duration,
    pub(crate) ends: Duration,
    pub(crate) fault: Fault,
}

/// Returns the fault schedule for a seed. Faults come in groups of up to three overlapping faults, with a
/// quiet period between groups.
pub(crate) fn plan(backend: Backend, seed: u64, length: Duration) -> Vec<Planned> {
    let mut random = fastrand::Rng::with_seed(seed);
    let mut planned = Vec::new();
    let mut time = Duration::from_secs(2);
    loop {
        let mut group: Vec<Planned> = Vec::new();
        for _ in 0..random.u32(1..=3) {
            let begins = time + Duration::from_millis(random.u64(..3_000));
            let lasts = if random.bool() { 300..3_000 } else { 3_000..15_000 };
            let ends = begins + Duration::from_millis(random.u64(lasts));
            let fault = fault(backend, &mut random);
            // Faults that kill or pause the same process must not overlap.
            if !group.iter().any(|other| overlap(&other.fault, &fault)) {
                group.push(Planned { begins, ends, fault });
            }
        }
        time = group.iter().map(|fault| fault.ends).max().unwrap_or(time);
        if time > length {
            planned.sort_by_key(|fault: &Planned| fault.begins);
            return planned;
        }
        planned.extend(group);
        time += Duration::from_millis(random.u64(2_000..8_000));
    }
}

fn programs(fault: &Fault) -> Option<Hosts> {
    match fault {
        Fault::Kill(hosts) | Fault::Pause(hosts) | Fault::PowerOff(hosts) => Some(*hosts),
        _ => None,
    }
}

fn overlap(one: &Fault, other: &Fault) -> bool {
    programs(one).zip(programs(other)).is_some_and(|(one, other)| one.iter().any(|host| other.contains(host)))
}

fn fault(backend: Backend, random: &mut fastrand::Rng) -> Fault {
    let index = random.usize(..3);
    let (node, machine) = (Hosts::new([Host::NODES[index]]), backend.machine(index));
    let other_nodes = Hosts::new(Host::NODES.into_iter().filter(|other| !node.contains(*other)));
    // Pick nodes twice as often as nats-servers, because the nodes are under test.
    let hosts = match (random.u32(..5), backend) {
        (0 | 1, _) => node,
        (2, Backend::Nats) => Hosts::new([Host::NATS[index]]),
        (2, Backend::Raft) => other_nodes,
        _ => machine,
    };
    let network = |from, to, both_ways, effect| Fault::Network(Condition { from, to, both_ways, effect });
    match random.u32(..12) {
        0 | 1 => Fault::Kill(hosts),
        2 | 3 => Fault::Pause(hosts),
        4 if backend == Backend::Raft && hosts != node => Fault::PowerOff(Hosts::new(Host::NODES)),
        4 => Fault::PowerOff(machine),
        // Clients still reach the node, so a deposed leader gets the chance to answer them.
        6 if backend == Backend::Raft => network(node, other_nodes, true, Effect::Drop { percent: 100 }),
        7 | 8 if backend == Backend::Raft => {
            let to = backend.machine((index + random.usize(1..3)) % 3);
            network(node, to, random.bool(), Effect::Drop { percent: 100 })
        }
        5 | 6 => network(hosts, hosts.others(), random.u32(..4) > 0, Effect::Drop { percent: 100 }),
        7 | 8 => {
            // Affects a single link, either between two machines or between a node and a nats-server on
            // another machine.
            let other = (index + random.usize(1..3)) % 3;
            let (node, nats) = (Host::NODES[other], Host::NATS[other]);
            let to = if random.bool() { Hosts::new([nats]) } else { Hosts::new([node, nats]) };
            network(hosts, to, random.bool(), Effect::Drop { percent: 100 })
        }
        9 => network(hosts, hosts.others(), true, Effect::Drop { percent: random.u8(2..30) }),
        10 => {
            let delay = Duration::from_millis(random.u64(5..300));
            network(hosts, hosts.others(), true, Effect::Delay(delay))
        }
        _ => Fault::Promote(Host::NODES[index]),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LENGTH: Duration = Duration::from_secs(1_800);

    fn plans(seeds: u64) -> impl Iterator<Item = (u64, Vec<Planned>)> {
        let of = move |backend| (0..seeds).map(move |seed| (seed, plan(backend, seed, LENGTH)));
        of(Backend::Raft).chain(of(Backend::Nats))
    }

    #[test]
    fn plan_of_a_seed_is_always_the_same() {
        assert_eq!(plan(Backend::Raft, 7, LENGTH), plan(Backend::Raft, 7, LENGTH));
        assert_ne!(plan(Backend::Raft, 7, LENGTH), plan(Backend::Raft, 8, LENGTH));
    }

    #[test]
    fn plans_for_raft_have_no_nats_servers() {
        let faults = (0..20).flat_map(|seed| plan(Backend::Raft, seed, LENGTH));
        assert_eq!(faults.map(|one| one.fault.to_string()).find(|text| text.contains("nats")), None);
    }

    #[test]
    fn plans_of_half_an_hour_have_every_kind_of_fault_on_every_node() {
        for (seed, plan) in plans(20) {
            for word in ["kill", "pause", "power", "drop all", "% of", "delay", "promote"] {
                assert!(plan.iter().any(|one| one.fault.to_string().contains(word)), "{seed} has no {word}");
            }
            for node in Host::NODES {
                let hits =
                    plan.iter().filter(|one| programs(&one.fault).is_some_and(|hit| hit.contains(node)));
                assert!(hits.count() > 5, "{seed} spares {node}");
            }
        }
    }

    #[test]
    fn programs_that_are_down_are_not_killed_or_paused_again() {
        for (_, plan) in plans(50) {
            for (index, one) in plan.iter().enumerate() {
                let during = plan[index + 1..].iter().filter(|other| other.begins < one.ends);
                assert_eq!(during.filter(|other| overlap(&one.fault, &other.fault)).count(), 0);
            }
        }
    }
}
