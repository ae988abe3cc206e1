//! Clusters in a simulated network, with simulated time.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::ops::Range;
use std::time::Duration;

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use super::identity::Identity;
use super::node::Node;
use super::packet::{Head, Kind};
use super::seal::SEAL_BYTES;
use super::services::{About, Ask, ListCopy, OwnList};
use super::traffic::Refused;
use super::{Error, Pipeline, Role, Settings, State};

/// The due time of timers that aren't scheduled.
const NEVER: Duration = Duration::MAX;

enum Event {
    /// A node has something to do.
    RunTimers(usize),
    /// A packet arrives.
    Packet { from: usize, to: usize, packet: Vec<u8> },
}

/// Nodes, and the packets between them. The seed decides everything that happens. A node's number is its
/// index in `nodes`, and determines its address.
struct Network {
    nodes: Vec<Node>,
    /// Scheduled events, ordered by time, then by insertion.
    events: BTreeMap<(Duration, u64), Event>,
    events_scheduled: u64,
    /// When each node's timers run next, in the network's time.
    timers_due_at: Vec<Duration>,
    /// Nodes that neither send nor receive packets.
    dead: Vec<bool>,
    /// Each node's partition. Nodes in different partitions can't reach each other.
    partitions: Vec<u8>,
    /// The share of packets that get lost.
    loss: f64,
    /// How far each node's clock is behind the network's, because it was suspended or has restarted.
    clock_lag: Vec<Duration>,
    /// All packets sent, if recording is enabled.
    recorded: Option<Vec<(usize, usize, Vec<u8>)>>,
    now: Duration,
    /// How many packets each node has sent.
    packets_sent: Vec<u64>,
    packet_size: usize,
    rng: SmallRng,
}

fn address(number: usize) -> SocketAddr {
    let [_, _, high, low] = u32::try_from(number).unwrap().to_be_bytes();
    SocketAddr::new(Ipv4Addr::new(10, 0, high, low).into(), 7_946)
}

fn node_at(address: SocketAddr) -> usize {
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
            events_scheduled: 0,
            timers_due_at: Vec::new(),
            dead: Vec::new(),
            partitions: Vec::new(),
            loss: 0.0,
            clock_lag: Vec::new(),
            recorded: None,
            now: Duration::ZERO,
            packets_sent: Vec::new(),
            packet_size: settings(0).packet_size,
            rng: SmallRng::seed_from_u64(seed),
        }
    }

    /// Creates the `Node` for a new process, without adding it to the network.
    fn new_node(&mut self, number: usize, settings: Settings) -> Node {
        // Of two identities with one name, the higher generation wins. Using the time makes a restarted node
        // replace its former self.
        let generation = u64::try_from(self.now.as_millis()).unwrap();
        Node::new(settings, address(number), generation, SmallRng::from_rng(&mut self.rng))
    }

    fn add(&mut self, settings: Settings) -> usize {
        let number = self.nodes.len();
        let node = self.new_node(number, settings);
        self.nodes.push(node);
        self.timers_due_at.push(NEVER);
        self.dead.push(false);
        self.partitions.push(0);
        self.packets_sent.push(0);
        self.clock_lag.push(Duration::ZERO);
        self.schedule_timers(number);
        number
    }

    /// Starts another process at the address of a node.
    fn restart(&mut self, number: usize, settings: Settings) {
        self.nodes[number] = self.new_node(number, settings);
        // The new process's clock starts at zero.
        self.clock_lag[number] = self.now;
        self.wake(number, Duration::ZERO);
    }

    /// Resumes a process that was suspended for some time.
    fn wake(&mut self, number: usize, stopped: Duration) {
        self.clock_lag[number] += stopped;
        self.dead[number] = false;
        self.timers_due_at[number] = NEVER;
        self.schedule_timers(number);
    }

    /// Adds nodes that join one at a time, with the first as their seed.
    fn join_all(&mut self, count: usize, settings: impl Fn(usize) -> Settings) {
        for number in 0..count {
            self.add(settings(number));
            self.nodes[number].set_seeds(vec![address(0)], None);
            self.run_for(Duration::from_millis(50));
        }
        self.run_until_only(0..count);
    }

    fn run_until_only(&mut self, numbers: Range<usize>) -> Duration {
        self.run_until("the nodes see other members", |network| network.see_only_each_other(numbers.clone()))
    }

    /// Returns nodes that all know each other from the start, without simulating how they join.
    fn with_members(seed: u64, count: usize) -> Self {
        let mut network = Self::new(seed);
        for number in 0..count {
            network.add(settings(number));
        }
        let members: Vec<Identity> = network.nodes.iter().map(|node| node.identity().clone()).collect();
        // Each node needs a copy of every other node's list of pipelines. All lists are empty, so build one
        // `copy` for all nodes, from an empty list's reply to a request for the `whole_list`.
        let about = About { http: None, version: "1.0".into() };
        let mut copy = ListCopy::default();
        let whole_list = Ask { copied_until: 0, last_removal: 0 };
        let max_bytes = 1_000;
        copy.apply(&OwnList::new(about).encode_part(whole_list, max_bytes)).unwrap();
        for node in &mut network.nodes {
            // Each node's timers count from a random time, so that the nodes don't probe in lockstep.
            let timers_start = Duration::from_secs(1).mul_f64(network.rng.random());
            node.preset(members.iter(), &copy, timers_start);
        }
        (0..count).for_each(|number| network.schedule_timers(number));
        network
    }

    fn schedule(&mut self, at: Duration, event: Event) {
        self.events_scheduled += 1;
        self.events.insert((at, self.events_scheduled), event);
    }

    /// Schedules a run of the node's timers for its next deadline, unless one is already scheduled by then.
    fn schedule_timers(&mut self, number: usize) {
        let deadline = self.nodes[number].next_deadline() + self.clock_lag[number];
        let next = deadline.max(self.now);
        if next < self.timers_due_at[number] {
            self.timers_due_at[number] = next;
            self.schedule(next, Event::RunTimers(number));
        }
    }

    /// Sends a node's outgoing packets, and schedules its timers. A packet is dropped between partitions, or
    /// at random.
    fn send_and_reschedule(&mut self, from: usize) {
        for (to_address, packet) in self.nodes[from].take_outgoing() {
            let encrypted_bytes = packet.len() + SEAL_BYTES;
            assert!(encrypted_bytes <= self.packet_size, "a packet has {encrypted_bytes} bytes");
            self.packets_sent[from] += 1;
            let to = node_at(to_address);
            if let Some(recorded) = &mut self.recorded {
                recorded.push((from, to, packet.clone()));
            }
            if self.partitions[from] == self.partitions[to] && !self.rng.random_bool(self.loss) {
                let delay = Duration::from_micros(self.rng.random_range(100..2_000));
                self.schedule(self.now + delay, Event::Packet { from, to, packet });
            }
        }
        self.schedule_timers(from);
    }

    fn run_for(&mut self, time: Duration) {
        let end = self.now + time;
        while let Some(entry) = self.events.first_entry()
            && entry.key().0 <= end
        {
            self.now = entry.key().0;
            match entry.remove() {
                Event::RunTimers(number) => self.run_timers(number),
                Event::Packet { from, to, packet } => self.deliver(from, to, &packet),
            }
        }
        self.now = end;
    }

    fn run_timers(&mut self, number: usize) {
        // Rescheduling doesn't cancel the old event, so that event still arrives here.
        if self.timers_due_at[number] != self.now {
            return;
        }
        self.timers_due_at[number] = NEVER;
        if self.dead[number] {
            return;
        }
        let node_time = self.now - self.clock_lag[number];
        self.nodes[number].run_timers(node_time);
        self.send_and_reschedule(number);
    }

    fn deliver(&mut self, from: usize, to: usize, packet: &[u8]) {
        if self.dead[to] {
            return;
        }
        let node_time = self.now - self.clock_lag[to];
        // An error is normal: nodes reject late and foreign packets, as on a real network.
        let _ = self.nodes[to].receive(address(from), packet, node_time);
        self.send_and_reschedule(to);
    }

    /// Advances in steps of 100 ms until the condition holds, and returns the elapsed time. After ten
    /// simulated minutes, it panics with `what`, which says what is wrong if the condition never holds.
    fn run_until(&mut self, what: &str, mut holds: impl FnMut(&mut Self) -> bool) -> Duration {
        let begin = self.now;
        while !holds(self) {
            assert!(self.now - begin < Duration::from_secs(600), "after ten minutes: {what}");
            self.run_for(Duration::from_millis(100));
        }
        self.now - begin
    }

    fn replay(&mut self, packets: &[(usize, usize, Vec<u8>)]) {
        for (from, to, packet) in packets {
            self.schedule(self.now, Event::Packet { from: *from, to: *to, packet: packet.clone() });
        }
    }

    /// Returns the state in which the node `seen_by` sees the node `number`, or `None` if it doesn't know it.
    fn state(&self, seen_by: usize, number: usize) -> Option<State> {
        let name_hash = self.nodes[number].identity().name_hash;
        self.nodes[seen_by].others().find(|(node, _)| node.name_hash == name_hash).map(|(_, state)| state)
    }

    /// Returns whether these nodes see each other, and no others, as alive.
    fn see_only_each_other(&self, numbers: Range<usize>) -> bool {
        numbers.clone().all(|seen_by| {
            let seen_alive = self.nodes[seen_by].others().filter(|(_, state)| *state == State::Alive).count();
            let mut peers = numbers.clone().filter(|number| *number != seen_by);
            let peer_count = numbers.len() - 1;
            seen_alive == peer_count && peers.all(|peer| self.state(seen_by, peer) == Some(State::Alive))
        })
    }
}

/// The time and packets that the other nodes need to detect a node's death.
#[derive(Debug)]
struct Cost {
    /// How many probe intervals pass until all other nodes have detected the death.
    intervals: f64,
    /// How many packets a node sends in that time.
    mean_packets: f64,
    /// How many packets the busiest node sends in that time.
    max_packets: u64,
}

/// Kills a node, and returns the cost of detecting its death.
fn cost_of_death(network: &mut Network, victim: usize) -> Cost {
    let living: Vec<usize> =
        (0..network.nodes.len()).filter(|&node| node != victim && !network.dead[node]).collect();
    network.packets_sent.fill(0);
    network.dead[victim] = true;
    let mut unaware = living.clone();
    let time = network.run_until("a node takes a dead one for alive", |network| {
        unaware.retain(|&node| network.state(node, victim) != Some(State::Down));
        unaware.is_empty()
    });
    let dead = network.dead.iter().filter(|dead| **dead).count();
    for seen_by in &living {
        let down = network.nodes[*seen_by].others().filter(|(_, state)| *state == State::Down).count();
        assert_eq!(down, dead, "node {seen_by} takes a living node for dead");
    }
    let mean_packets = network.packets_sent.iter().sum::<u64>() as f64 / living.len() as f64;
    let max_packets = *network.packets_sent.iter().max().unwrap();
    // The default probe interval is one second.
    Cost { intervals: time.as_secs_f64(), mean_packets, max_packets }
}

/// Asserts the limits that `docs/operating/membership.md` states. To see the variance, use more seeds:
/// `SEEDS=20 cargo test … -- --nocapture`.
#[test]
#[ignore = "a stress run"]
fn a_thousand_nodes_know_a_dead_one_within_the_stated_intervals_and_packets() {
    let seeds = std::env::var("SEEDS").map_or(1, |seeds| seeds.parse().unwrap());
    for seed in testkit::seeds(0..seeds) {
        let mut network = Network::with_members(seed, 1_000);
        network.run_for(Duration::from_secs(2));
        // Packets for each node and probe interval: 1,000 nodes have run for two intervals.
        let idle = network.packets_sent.iter().sum::<u64>() as f64 / 2_000.0;
        let calm = cost_of_death(&mut network, 7);
        network.loss = 0.05;
        let lossy = cost_of_death(&mut network, 8);
        println!("seed {seed}: {idle} packets in an interval without news\n  {calm:?}\n  {lossy:?}");
        assert!(idle <= 3.0);
        assert!(calm.intervals <= 12.0 && calm.mean_packets <= 60.0 && calm.max_packets <= 200);
        assert!(lossy.intervals <= 12.0 && lossy.mean_packets <= 200.0 && lossy.max_packets <= 400);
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
    network.run_for(Duration::from_secs(10));
    assert!(matches!(network.nodes[1].join_problem, Some(Error::NoAnswer { .. })));
    network.wake(0, Duration::from_secs(10));
    network.run_until_only(0..40);
    assert!(network.nodes[1].join_problem.is_none());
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
        network.nodes[3].own_list.set(Pipeline::new(name, Role::Leader)).unwrap();
    }
    let session = network.nodes[3].identity().session;
    network.run_until("nodes miss pipelines", |network| {
        (0..20).filter(|number| *number != 3).all(|number| {
            network.nodes[number].copies.get(session).is_some_and(|copy| {
                copy.pipelines.len() == 100 && copy.about.http.as_ref().is_some_and(|http| http.len() == 200)
            })
        })
    });
}

#[test]
fn two_halves_of_a_cluster_join_again_after_a_partition() {
    let mut network = Network::with_members(1, 12);
    network.partitions[6..].fill(1);
    network.run_until("a half still sees the other", |network| {
        network.see_only_each_other(0..6) && network.see_only_each_other(6..12)
    });
    network.partitions.fill(0);
    network.run_until_only(0..12);
}

#[test]
fn a_change_whose_requests_a_partition_has_swallowed_is_copied_afterwards() {
    let mut network = Network::with_members(1, 12);
    let session = network.nodes[11].identity().session;
    let has_change = |network: &Network, number: usize| {
        network.nodes[number].copies.get(session).is_some_and(|copy| !copy.pipelines.is_empty())
    };
    let is_request = |mut packet: &[u8]| {
        Head::read(&mut packet, crate::wire::VERSION).is_ok_and(|head| head.kind == Kind::AskPipelines)
    };
    network.nodes[11].own_list.set(Pipeline::new("orders", Role::Leader)).unwrap();
    // Find the first node that asks node 11 for the change. A packet travels for at least 100 µs, so after a
    // step of 50 µs, the request is still unanswered.
    let asker = loop {
        assert!(network.now < Duration::from_secs(60), "no node asks for the change");
        network.recorded = Some(Vec::new());
        network.run_for(Duration::from_micros(50));
        let sent = network.recorded.take().unwrap();
        if let Some((from, ..)) = sent.iter().find(|(_, to, packet)| *to == 11 && is_request(packet)) {
            break *from;
        }
    };
    // Cut the asker off from node 11: all nodes with a higher number than the asker move to partition 1.
    network.partitions[asker + 1..].fill(1);
    network.run_for(Duration::from_secs(30));
    assert!(!has_change(&network, asker));
    network.partitions.fill(0);
    network.run_until("the copy stays stale", |network| has_change(network, asker));
}

#[test]
fn a_node_whose_process_was_stopped_comes_back() {
    let mut network = Network::with_members(1, 5);
    network.dead[4] = true;
    let stopped = network.run_until_only(0..4);
    network.run_for(Duration::from_secs(10));
    network.wake(4, stopped + Duration::from_secs(10));
    network.run_until_only(0..5);
}

#[test]
fn of_two_nodes_with_one_name_that_join_at_once_one_stays_out_and_says_why() {
    for seed in testkit::seeds(0..10) {
        let mut network = Network::with_members(seed, 5);
        for (number, known) in [(5, 0), (6, 1)] {
            network.add(Settings::new("twin", address(number)));
            network.nodes[number].set_seeds(vec![address(known)], None);
        }
        let refused = |network: &Network| -> Vec<usize> {
            let is_refused = |number: &usize| {
                let node = &network.nodes[*number];
                node.is_searching() && matches!(node.join_problem, Some(Error::NameTaken { .. }))
            };
            [5, 6].into_iter().filter(is_refused).collect()
        };
        network.run_for(Duration::from_secs(30));
        let out = refused(&network);
        assert_eq!(out.len(), 1, "seed {seed}");
        let admitted = if out[0] == 5 { 6 } else { 5 };
        let kept = address(admitted);
        for _ in 0..30 {
            network.run_for(Duration::from_secs(1));
            assert_eq!(refused(&network), out, "seed {seed}");
            for observer in &network.nodes[..5] {
                let twin = observer.others().find(|(node, _)| &*node.name == "twin").unwrap();
                assert_eq!((twin.0.address, twin.1), (kept, State::Alive), "seed {seed}");
            }
        }
        // The name is free again when the other node leaves.
        network.nodes[admitted].leave();
        network.send_and_reschedule(admitted);
        network.run_until("the second node stays out", |network| refused(network).is_empty());
        network.run_until("nobody knows the second node", |network| {
            network.state(0, out[0]) == Some(State::Alive)
        });
    }
}

#[test]
fn recorded_packets_neither_revive_a_dead_node_nor_reach_one_that_restarted() {
    let mut network = Network::with_members(1, 2);
    network.recorded = Some(Vec::new());
    // Probe numbers wrap around after 255. Run long enough to record a response for every possible number.
    network.run_for(Duration::from_secs(300));
    let mut recorded = network.recorded.take().unwrap();
    recorded.retain(|(from, ..)| *from == 1);
    network.dead[1] = true;
    for _ in 0..60 {
        network.replay(&recorded);
        network.run_for(Duration::from_millis(300));
    }
    assert_eq!(network.state(0, 1), Some(State::Down));

    // Also replay the packets to a restarted node. It has forgotten which packets it has seen, but must still
    // reject them.
    network.dead[0] = true;
    network.restart(0, settings(0));
    network.replay(&recorded);
    network.run_for(Duration::from_secs(1));
    assert_eq!(network.nodes[0].others().count(), 0);
}

#[test]
fn a_node_that_has_heard_too_many_senders_takes_a_new_session() {
    let mut network = Network::with_members(1, 5);
    let before = network.nodes[0].identity().session;
    // A node remembers at most 100,000 senders, so send it packets from that many sessions. It refuses each
    // empty packet as malformed, but only after it has recorded the sender.
    for from_session in 1..=100_000 {
        let head = Head {
            format: crate::wire::VERSION,
            kind: Kind::Gossip,
            to_session: before,
            from_session,
            counter: 1,
        };
        assert_eq!(
            network.nodes[0].receive(address(1), &head.to_packet(&[]), Duration::ZERO),
            Err(Refused::Malformed)
        );
    }
    network.run_for(Duration::from_secs(5));
    assert_ne!(network.nodes[0].identity().session, before);
    assert!(network.see_only_each_other(0..5));
}
