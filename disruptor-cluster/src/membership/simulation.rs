//! Clusters in a simulated network, with simulated time.
//!
//! A node's *number* is its index in `Network::nodes`, and determines its address. A *pass* is one run of a
//! node's timers. A node's own clock is the network's time minus the node's `slept`.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::ops::{Range, RangeInclusive};
use std::time::Duration;

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use super::identity::Identity;
use super::node::Node;
use super::packet::{Formats, Head, Kind};
use super::seal::SEAL_BYTES;
use super::services::{About, Ask, Copied, Services};
use super::traffic::Refused;
use super::{Error, Pipeline, Role, Settings, State};

enum Event {
    /// A node has something to do.
    Pass(usize),
    /// A packet arrives.
    Packet { from: usize, to: usize, packet: Vec<u8> },
}

/// Nodes, and the packets between them. The seed decides everything that happens.
struct Network {
    nodes: Vec<Node>,
    /// Scheduled events, ordered by time, then by insertion.
    events: BTreeMap<(Duration, u64), Event>,
    events_planned: u64,
    /// When each node's next pass is due, in the network's time. `Duration::MAX` means that none is planned.
    passes: Vec<Duration>,
    /// Nodes that neither send nor receive packets.
    dead: Vec<bool>,
    /// Each node's partition. Nodes in different partitions can't reach each other.
    partitions: Vec<u8>,
    /// The share of packets that get lost.
    loss: f64,
    /// How long each node's process was suspended. The node's clock excludes this time.
    slept: Vec<Duration>,
    /// All packets sent, if recording is enabled.
    recorded: Option<Vec<(usize, usize, Vec<u8>)>>,
    now: Duration,
    /// How many packets each node has sent.
    sent: Vec<u64>,
    packet_size: usize,
    rng: SmallRng,
}

fn address(number: usize) -> SocketAddr {
    let [_, _, high, low] = u32::try_from(number).unwrap().to_be_bytes();
    SocketAddr::new(Ipv4Addr::new(10, 0, high, low).into(), 7_946)
}

/// Returns the node at an address.
fn number(address: SocketAddr) -> usize {
    let IpAddr::V4(ip) = address.ip() else { unreachable!("all have IPv4") };
    let [_, _, high, low] = ip.octets();
    u16::from_be_bytes([high, low]).into()
}

fn settings(number: usize) -> Settings {
    Settings::new(format!("node-{number}"), address(number)).version("1.0")
}

impl Network {
    fn new(seed: u64) -> Self {
        Self {
            nodes: Vec::new(),
            events: BTreeMap::new(),
            events_planned: 0,
            passes: Vec::new(),
            dead: Vec::new(),
            partitions: Vec::new(),
            loss: 0.0,
            slept: Vec::new(),
            recorded: None,
            now: Duration::ZERO,
            sent: Vec::new(),
            packet_size: settings(0).packet_size,
            rng: SmallRng::seed_from_u64(seed),
        }
    }

    /// Creates the `Node` for a new process, without adding it to the network.
    fn start(&mut self, number: usize, settings: Settings) -> Node {
        // Of two identities with one name, the higher generation wins. Using the time makes a restarted node
        // replace its former self.
        let generation = u64::try_from(self.now.as_millis()).unwrap();
        Node::new(settings, address(number), generation, SmallRng::from_rng(&mut self.rng))
    }

    fn add(&mut self, settings: Settings) -> usize {
        let number = self.nodes.len();
        let node = self.start(number, settings);
        self.nodes.push(node);
        self.passes.push(Duration::MAX);
        self.dead.push(false);
        self.partitions.push(0);
        self.sent.push(0);
        self.slept.push(Duration::ZERO);
        self.plan_pass(number);
        number
    }

    /// Starts another process at the address of a node.
    fn restart(&mut self, number: usize, settings: Settings) {
        self.nodes[number] = self.start(number, settings);
        // The new process's clock starts at zero.
        self.slept[number] = self.now;
        self.dead[number] = false;
        self.passes[number] = Duration::MAX;
        self.plan_pass(number);
    }

    /// Resumes a process that was suspended for some time.
    fn wake(&mut self, number: usize, stopped: Duration) {
        self.slept[number] += stopped;
        self.dead[number] = false;
        self.passes[number] = Duration::MAX;
        self.plan_pass(number);
    }

    /// Adds nodes that join one at a time, with the first as their seed.
    fn join_all(&mut self, count: usize, settings: impl Fn(usize) -> Settings) {
        for number in 0..count {
            self.add(settings(number));
            self.nodes[number].set_seeds(vec![address(0)], None);
            self.run(Duration::from_millis(50));
        }
        self.run_until("nodes miss others", |network| network.are_complete(0..count));
    }

    /// Adds nodes that all know each other from the start, without simulating how they join.
    fn add_members(&mut self, count: usize) {
        for number in 0..count {
            self.add(settings(number));
        }
        let members: Vec<Identity> = self.nodes.iter().map(|node| node.identity().clone()).collect();
        // Each node needs a copy of every other node's list of pipelines. All lists are empty, so one copy
        // serves for all. `part` encodes the whole list in at most 1,000 bytes.
        let about = About { http: None, version: "1.0".into() };
        let mut copy = Copied::default();
        copy.apply(&Services::new(about).part(Ask { have: 0, removed: 0 }, 1_000)).unwrap();
        for node in &mut self.nodes {
            // Each node's timers count from a random time, so that the nodes don't probe in lockstep.
            let timers_start = Duration::from_secs(1).mul_f64(self.rng.random());
            node.preset(members.iter(), &copy, timers_start);
        }
        (0..count).for_each(|number| self.plan_pass(number));
    }

    /// Schedules an event. The counter `self.events_planned` orders events that have the same time.
    fn plan(&mut self, at: Duration, event: Event) {
        self.events_planned += 1;
        self.events.insert((at, self.events_planned), event);
    }

    /// Schedules a pass for the node's next deadline, unless one is scheduled by then already. A later pass
    /// that was scheduled before stays in `events`, and `run` skips it.
    fn plan_pass(&mut self, number: usize) {
        let next = (self.nodes[number].next_deadline() + self.slept[number]).max(self.now);
        if next < self.passes[number] {
            self.passes[number] = next;
            self.plan(next, Event::Pass(number));
        }
    }

    /// Sends a node's outgoing packets, and schedules its next pass. A packet is dropped between partitions,
    /// or at random. The size check adds `SEAL_BYTES`, which a real node adds when it encrypts a packet.
    fn settle(&mut self, from: usize) {
        for (to, packet) in self.nodes[from].take_outgoing() {
            assert!(
                packet.len() + SEAL_BYTES <= self.packet_size,
                "a packet has {} bytes",
                packet.len() + SEAL_BYTES
            );
            self.sent[from] += 1;
            let to = number(to);
            if let Some(recorded) = &mut self.recorded {
                recorded.push((from, to, packet.clone()));
            }
            if self.partitions[from] == self.partitions[to] && !self.rng.random_bool(self.loss) {
                let delay = Duration::from_micros(self.rng.random_range(100..2_000));
                self.plan(self.now + delay, Event::Packet { from, to, packet });
            }
        }
        self.plan_pass(from);
    }

    /// Advances the simulated time by `time`, and handles the events that are due until then.
    fn run(&mut self, time: Duration) {
        let end = self.now + time;
        while let Some(entry) = self.events.first_entry()
            && entry.key().0 <= end
        {
            self.now = entry.key().0;
            let number = match entry.remove() {
                Event::Pass(number) => {
                    // `plan_pass` leaves a pass in `events` when it plans an earlier one in its place.
                    let is_replaced = self.passes[number] != self.now;
                    if is_replaced {
                        continue;
                    }
                    self.passes[number] = Duration::MAX;
                    if self.dead[number] {
                        continue;
                    }
                    let now = self.now - self.slept[number];
                    self.nodes[number].run_timers(now);
                    number
                }
                Event::Packet { to, .. } if self.dead[to] => continue,
                Event::Packet { from, to, packet } => {
                    let now = self.now - self.slept[to];
                    // An error is normal: nodes reject late and foreign packets, as on a real network.
                    let _ = self.nodes[to].receive(address(from), &packet, now);
                    to
                }
            };
            self.settle(number);
        }
        self.now = end;
    }

    /// Advances in steps of 100 ms until the condition holds, and returns the elapsed time. After ten
    /// simulated minutes, it panics with `what`, which says what is wrong if the condition never holds.
    fn run_until(&mut self, what: &str, mut holds: impl FnMut(&mut Self) -> bool) -> Duration {
        let begin = self.now;
        while !holds(self) {
            assert!(self.now - begin < Duration::from_secs(600), "after ten minutes: {what}");
            self.run(Duration::from_millis(100));
        }
        self.now - begin
    }

    /// Replays recorded packets.
    fn replay(&mut self, packets: &[(usize, usize, Vec<u8>)]) {
        for (from, to, packet) in packets {
            self.plan(self.now, Event::Packet { from: *from, to: *to, packet: packet.clone() });
        }
    }

    /// Returns the state in which the node `seen_by` sees the node `number`, or `None` if it doesn't know it.
    fn state(&self, seen_by: usize, number: usize) -> Option<State> {
        let key = self.nodes[number].identity().key;
        self.nodes[seen_by].others().find(|(node, _)| node.key == key).map(|(_, state)| state)
    }

    /// Returns whether these nodes see each other, and no others, as alive.
    fn are_complete(&self, numbers: Range<usize>) -> bool {
        let counts_as_many_alive = |number: usize| {
            self.nodes[number].others().filter(|(_, state)| *state == State::Alive).count() + 1
                == numbers.len()
        };
        numbers.clone().all(|seen_by| {
            counts_as_many_alive(seen_by)
                && numbers
                    .clone()
                    .all(|number| number == seen_by || self.state(seen_by, number) == Some(State::Alive))
        })
    }
}

/// The time and packets that the other nodes need to detect a node's death.
#[derive(Debug)]
struct Cost {
    /// How many probe intervals pass until all other nodes have detected the death.
    intervals: f64,
    /// How many packets a node sends in that time.
    mean: f64,
    /// How many packets the busiest node sends in that time.
    most: u64,
}

/// Kills a node, and returns the cost of detecting its death.
fn cost_of_death(network: &mut Network, victim: usize) -> Cost {
    let living: Vec<usize> =
        (0..network.nodes.len()).filter(|it| *it != victim && !network.dead[*it]).collect();
    network.sent.fill(0);
    network.dead[victim] = true;
    let mut unaware = living.clone();
    let time = network.run_until("a node takes a dead one for alive", |network| {
        unaware.retain(|it| network.state(*it, victim) != Some(State::Down));
        unaware.is_empty()
    });
    let dead = network.dead.iter().filter(|dead| **dead).count();
    for seen_by in &living {
        let down = network.nodes[*seen_by].others().filter(|(_, state)| *state == State::Down).count();
        assert_eq!(down, dead, "node {seen_by} takes a living node for dead");
    }
    let mean = network.sent.iter().sum::<u64>() as f64 / living.len() as f64;
    // The default probe interval is one second.
    Cost { intervals: time.as_secs_f64(), mean, most: *network.sent.iter().max().unwrap() }
}

/// `docs/operating/membership.md` states these limits. To see the variance, use more seeds: `SEEDS=20 cargo
/// test … -- --nocapture`.
#[test]
#[ignore = "a stress run"]
fn a_thousand_nodes_know_a_dead_one_within_the_stated_intervals_and_packets() {
    let seeds = std::env::var("SEEDS").map_or(1, |seeds| seeds.parse().unwrap());
    for seed in testkit::seeds(0..seeds) {
        let mut network = Network::new(seed);
        network.add_members(1_000);
        network.run(Duration::from_secs(2));
        // Packets for each node and probe interval: 1,000 nodes have run for two intervals.
        let idle = network.sent.iter().sum::<u64>() as f64 / 2_000.0;
        let calm = cost_of_death(&mut network, 7);
        network.loss = 0.05;
        let lossy = cost_of_death(&mut network, 8);
        println!("seed {seed}: {idle} packets in an interval without news\n  {calm:?}\n  {lossy:?}");
        assert!(idle <= 3.0);
        assert!(calm.intervals <= 12.0 && calm.mean <= 60.0 && calm.most <= 200);
        assert!(lossy.intervals <= 12.0 && lossy.mean <= 200.0 && lossy.most <= 400);
    }
}

#[test]
fn nodes_with_one_seed_find_all_others_even_if_the_seed_starts_last() {
    let mut network = Network::new(1);
    for number in 0..40 {
        network.add(settings(number));
        network.nodes[number].set_seeds(vec![address(0)], None);
    }
    network.dead[0] = true;
    network.run(Duration::from_secs(10));
    assert!(matches!(network.nodes[1].problem(), Some(Error::NoAnswer { .. })));
    network.wake(0, Duration::from_secs(10));
    network.run_until("nodes miss others", |network| network.are_complete(0..40));
    assert!(network.nodes[1].problem().is_none());
}

#[test]
fn small_packets_carry_long_names_and_many_pipelines() {
    let small = |number: usize| {
        let name = format!("{number:x>100}");
        Settings::new(name, address(number)).packet_size(548).http("h".repeat(200)).version("v".repeat(50))
    };
    let mut network = Network::new(1);
    network.packet_size = 548;
    network.join_all(20, small);
    for number in 0..100 {
        let name = format!("{number:x>200}");
        network.nodes[3].services_mut().set(Pipeline::new(name, Role::Leader)).unwrap();
    }
    let session = network.nodes[3].identity().session;
    network.run_until("nodes miss pipelines", |network| {
        (0..20).filter(|number| *number != 3).all(|number| {
            network.nodes[number].copies().get(session).is_some_and(|copy| {
                copy.pipelines().len() == 100
                    && copy.about().http.as_ref().is_some_and(|http| http.len() == 200)
            })
        })
    });
}

#[test]
fn two_halves_of_a_cluster_join_again_after_a_partition() {
    let mut network = Network::new(1);
    network.add_members(12);
    network.partitions[6..].fill(1);
    network.run_until("a half still sees the other", |network| {
        network.are_complete(0..6) && network.are_complete(6..12)
    });
    network.partitions.fill(0);
    network.run_until("the halves stay apart", |network| network.are_complete(0..12));
}

#[test]
fn a_change_whose_requests_a_partition_has_swallowed_is_copied_afterwards() {
    let mut network = Network::new(1);
    network.add_members(12);
    let session = network.nodes[11].identity().session;
    let has_change = |network: &Network, number: usize| {
        network.nodes[number].copies().get(session).is_some_and(|copy| !copy.pipelines().is_empty())
    };
    let is_request = |mut packet: &[u8]| {
        Head::read(&mut packet, &Formats::default().reads).is_ok_and(|head| head.kind == Kind::AskServices)
    };
    network.nodes[11].services_mut().set(Pipeline::new("orders", Role::Leader)).unwrap();
    // Find the first node that asks node 11 for the change. A packet travels for at least 100 µs, so after a
    // step of 50 µs, the request is still unanswered.
    let asker = loop {
        assert!(network.now < Duration::from_secs(60), "no node asks for the change");
        network.recorded = Some(Vec::new());
        network.run(Duration::from_micros(50));
        let sent = network.recorded.take().unwrap();
        if let Some((from, ..)) = sent.iter().find(|(_, to, packet)| *to == 11 && is_request(packet)) {
            break *from;
        }
    };
    // Cut the asker off from node 11, which has the highest number.
    network.partitions[asker + 1..].fill(1);
    network.run(Duration::from_secs(30));
    assert!(!has_change(&network, asker));
    network.partitions.fill(0);
    network.run_until("the copy stays stale", |network| has_change(network, asker));
}

#[test]
fn a_node_whose_process_was_stopped_comes_back() {
    let mut network = Network::new(1);
    network.add_members(5);
    network.dead[4] = true;
    let stopped = network.run_until("the node seems alive", |network| network.are_complete(0..4));
    network.run(Duration::from_secs(10));
    network.wake(4, stopped + Duration::from_secs(10));
    network.run_until("the node stays away", |network| network.are_complete(0..5));
}

#[test]
fn of_two_nodes_with_one_name_that_join_at_once_one_stays_out_and_says_why() {
    for seed in testkit::seeds(0..10) {
        let mut network = Network::new(seed);
        network.add_members(5);
        for (number, known) in [(5, 0), (6, 1)] {
            network.add(Settings::new("twin", address(number)));
            network.nodes[number].set_seeds(vec![address(known)], None);
        }
        let refused = |network: &Network| -> Vec<usize> {
            let is_refused = |number: &usize| {
                let node = &network.nodes[*number];
                node.is_searching() && matches!(node.problem(), Some(Error::NameTaken { .. }))
            };
            [5, 6].into_iter().filter(is_refused).collect()
        };
        network.run(Duration::from_secs(30));
        let out = refused(&network);
        assert_eq!(out.len(), 1, "seed {seed}");
        let admitted = if out[0] == 5 { 6 } else { 5 };
        let kept = address(admitted);
        for _ in 0..30 {
            network.run(Duration::from_secs(1));
            assert_eq!(refused(&network), out, "seed {seed}");
            for number in 0..5 {
                let twin = network.nodes[number].others().find(|(node, _)| &*node.name == "twin").unwrap();
                assert_eq!((twin.0.address, twin.1), (kept, State::Alive), "seed {seed}");
            }
        }
        // The name is free again when the other node leaves.
        network.nodes[admitted].leave();
        network.settle(admitted);
        network.run_until("the second node stays out", |network| refused(network).is_empty());
        network.run_until("nobody knows the second node", |network| {
            network.state(0, out[0]) == Some(State::Alive)
        });
    }
}

#[test]
fn recorded_packets_neither_revive_a_dead_node_nor_reach_one_that_restarted() {
    let mut network = Network::new(1);
    network.add_members(2);
    network.recorded = Some(Vec::new());
    // Probe numbers wrap around after 255. Run long enough to record a response for every possible number.
    network.run(Duration::from_secs(300));
    let mut recorded = network.recorded.take().unwrap();
    recorded.retain(|(from, ..)| *from == 1);
    network.dead[1] = true;
    for _ in 0..60 {
        network.replay(&recorded);
        network.run(Duration::from_millis(300));
    }
    assert_eq!(network.state(0, 1), Some(State::Down));

    // Also replay the packets to a restarted node. It has forgotten which packets it has seen, but must still
    // reject them.
    network.dead[0] = true;
    network.restart(0, settings(0));
    network.replay(&recorded);
    network.run(Duration::from_secs(1));
    assert_eq!(network.nodes[0].others().count(), 0);
}

#[test]
fn a_node_that_has_heard_too_many_senders_takes_a_new_session() {
    let mut network = Network::new(1);
    network.add_members(5);
    let before = network.nodes[0].identity().session;
    // A node remembers 100,000 senders. These packets are malformed because they are empty, but the node has
    // recorded each sender before it reads the content.
    for from in 1..=100_000 {
        let head = Head { format: 1, kind: Kind::Gossip, to: before, from, counter: 1 };
        assert_eq!(
            network.nodes[0].receive(address(1), &head.write(&[]), Duration::ZERO),
            Err(Refused::Malformed)
        );
    }
    network.run(Duration::from_secs(5));
    assert_ne!(network.nodes[0].identity().session, before);
    assert!(network.are_complete(0..5));
}

#[test]
fn a_cluster_is_upgraded_node_by_node_to_a_new_packet_format() {
    let with = |number, writes, reads: &RangeInclusive<u8>| Settings {
        formats: Formats { writes, reads: reads.clone() },
        ..settings(number)
    };
    let mut network = Network::new(1);
    network.join_all(6, |number| with(number, 1, &(1..=1)));
    // The first upgrade reads the new format, the second also writes it, and the third drops the old format.
    for (writes, reads) in [(1, 1..=2), (2, 1..=2), (2, 2..=2)] {
        for number in 0..6 {
            network.nodes[number].leave();
            network.settle(number);
            network.run(Duration::from_secs(1));
            network.restart(number, with(number, writes, &reads));
            network.nodes[number].set_seeds((0..6).map(address).collect(), None);
            network.run_until("a node is missing after its upgrade", |network| network.are_complete(0..6));
            network.run(Duration::from_secs(10));
            assert!(network.are_complete(0..6), "format {writes}, node {number}");
        }
    }
}
