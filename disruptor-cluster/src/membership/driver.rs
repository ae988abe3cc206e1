//! Runs a node with a real socket, thread and clock.
//!
//! A `Node` is the gossip protocol's state, and does no I/O. A *seed* is a configured address at which the
//! node looks for its cluster. A *revision* is a counter that rises with each change.

use std::collections::HashMap;
use std::io;
use std::net::{SocketAddr, ToSocketAddrs, UdpSocket};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError, Weak};
use std::time::{Duration, Instant, SystemTime};

use disruptor_engine::lock;

use super::clock::Clock;
use super::node::Node;
use super::seal::Seal;
use super::traffic::Traffic;
use super::{Error, Member, Members, State};

/// The maximum time that the thread sleeps. It bounds how late the thread notices shutdown and callers'
/// requests.
const MAX_SLEEP: Duration = Duration::from_millis(100);

/// A member's state, and when this node first saw it.
struct Seen {
    /// A random number that identifies the member's process, so a restart changes it.
    session: u64,
    state: State,
    since: SystemTime,
}

/// The state shared between the gossip thread and callers.
pub(super) struct Shared {
    socket: UdpSocket,
    inner: Mutex<Inner>,
    changed: Condvar,
}

pub(super) struct Inner {
    pub(super) node: Node,
    pub(super) seal: Seal,
    pub(super) traffic: Traffic,
    clock: Clock,
    /// The other nodes, by the key of their names.
    seen: HashMap<u64, Seen>,
    /// When this node started, or when it left.
    since: SystemTime,
    had_left: bool,
    /// The revision of this node's own pipeline list.
    own_revision: u64,
    /// The revision of its copies of the other nodes' lists.
    copies_revision: u64,
    pub(super) revision: u64,
    pub(super) stopped: bool,
}

impl Inner {
    /// Compares the members and their pipelines with what the last call saw. If anything has changed, this
    /// raises `revision` and returns true.
    fn observe(&mut self) -> bool {
        let mut changed = self.observe_pipelines();
        let now = SystemTime::now();
        changed |= self.observe_leaving(now);
        changed |= self.observe_others(now);
        if changed {
            self.revision += 1;
        }
        changed
    }

    /// Returns whether a list of pipelines has changed since the last call: this node's own list, or its copy
    /// of another node's list.
    fn observe_pipelines(&mut self) -> bool {
        let before = (self.own_revision, self.copies_revision);
        // `services` is this node's list of pipelines, and `last` is the number of its last change.
        self.own_revision = self.node.services().last();
        self.copies_revision = self.node.copies().revision();
        before != (self.own_revision, self.copies_revision)
    }

    /// Notes whether this node has left, and returns whether that has changed.
    fn observe_leaving(&mut self, now: SystemTime) -> bool {
        if self.had_left == self.node.has_left() {
            return false;
        }
        self.had_left = self.node.has_left();
        self.since = now;
        true
    }

    /// Brings `seen` up to date with the other nodes, and returns whether that has changed it.
    fn observe_others(&mut self, now: SystemTime) -> bool {
        let mut changed = false;
        let mut count = 0;
        for (node, state) in self.node.others() {
            count += 1;
            let seen = self.seen.get(&node.key);
            if seen.is_none_or(|seen| (seen.session, seen.state) != (node.session, state)) {
                self.seen.insert(node.key, Seen { session: node.session, state, since: now });
                changed = true;
            }
        }
        // `seen` now has every current node. Any further entries are for nodes that the protocol has
        // forgotten.
        let has_forgotten_nodes = count < self.seen.len();
        if has_forgotten_nodes {
            let known: Vec<u64> = self.node.others().map(|(node, _)| node.key).collect();
            self.seen.retain(|key, _| known.contains(key));
            changed = true;
        }
        changed
    }

    /// Returns all members, including this node, sorted by name.
    pub(super) fn members(&self) -> Members {
        let mut list = Vec::with_capacity(self.seen.len() + 1);
        let own = self.node.identity();
        let state = if self.node.has_left() { State::Left } else { State::Alive };
        // `services` has this node's own details and pipelines. It is unrelated to durable services.
        let services = self.node.services();
        list.push(Member {
            name: own.name.to_string(),
            address: own.address,
            state,
            since: self.since,
            http: services.about().http.clone(),
            version: services.about().version.clone(),
            pipelines: Arc::clone(services.pipelines()),
        });
        for (node, state) in self.node.others() {
            // This node's copy of the other node's details and pipelines. It is missing or empty until it is
            // fetched.
            let copy = self.node.copies().get(node.session);
            list.push(Member {
                name: node.name.to_string(),
                address: node.address,
                state,
                since: self.seen.get(&node.key).map_or_else(SystemTime::now, |seen| seen.since),
                http: copy.and_then(|copy| copy.about().http.clone()),
                version: copy.map(|copy| copy.about().version.clone()).unwrap_or_default(),
                pipelines: copy.map(|copy| Arc::clone(copy.pipelines())).unwrap_or_default(),
            });
        }
        list.sort_unstable_by(|one, other| one.name.cmp(&other.name));
        Members { revision: self.revision, list }
    }

    /// Takes the node's outgoing packets, and returns them as datagrams, which are encrypted if the node has
    /// a secret. A packet that must not be sent, or can't be encrypted, is dropped and counted as unsent.
    fn take_datagrams(&mut self) -> Vec<(SocketAddr, Vec<u8>)> {
        let mut datagrams = Vec::new();
        for (address, packet) in self.node.take_outgoing() {
            // Without a secret, send only to loopback addresses. The destination may have come from an
            // unauthenticated packet.
            let allowed = self.seal.encrypts() || address.ip().is_loopback();
            // `close` seals the packet into a datagram.
            match self.seal.close(&packet) {
                Some(datagram) if allowed => datagrams.push((address, datagram)),
                _ => self.traffic.unsent += 1,
            }
        }
        datagrams
    }
}

impl Shared {
    pub(super) fn new(socket: UdpSocket, node: Node, seal: Seal) -> Self {
        let inner = Inner {
            node,
            seal,
            traffic: Traffic::default(),
            clock: Clock::new(Instant::now()),
            seen: HashMap::new(),
            since: SystemTime::now(),
            had_left: false,
            own_revision: 0,
            copies_revision: 0,
            revision: 0,
            stopped: false,
        };
        Self { socket, inner: Mutex::new(inner), changed: Condvar::new() }
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, Inner> {
        lock(&self.inner)
    }

    /// Waits until something may have changed.
    pub(super) fn wait<'a>(&self, inner: MutexGuard<'a, Inner>, time: Duration) -> MutexGuard<'a, Inner> {
        self.changed.wait_timeout(inner, time).unwrap_or_else(PoisonError::into_inner).0
    }

    /// Runs an action on the node at the current time, wakes the threads that wait for a change, and sends
    /// the outgoing packets.
    pub(super) fn act<T>(&self, action: impl FnOnce(&mut Inner, Duration) -> T) -> T {
        let mut inner = self.lock();
        let now = inner.clock.advance(Instant::now());
        let result = action(&mut inner, now);
        let datagrams = inner.take_datagrams();
        // Threads wait for a change of the members, for the result of a join, or for the stop. `observe` must
        // always run, because it also records the changes.
        let wake = inner.observe() || inner.node.has_results() || inner.stopped;
        drop(inner);
        if wake {
            self.changed.notify_all();
        }
        if !datagrams.is_empty() {
            self.send_datagrams(&datagrams);
        }
        result
    }

    /// Sends the datagrams, and then takes the lock to count them.
    fn send_datagrams(&self, datagrams: &[(SocketAddr, Vec<u8>)]) {
        let mut sent = 0;
        let mut bytes = 0;
        let mut unsent = 0;
        for (address, datagram) in datagrams {
            // SWIM retransmits important messages, so send errors such as a full buffer or a missing route
            // are only counted.
            match self.socket.send_to(datagram, address) {
                Ok(_) => {
                    sent += 1;
                    bytes += datagram.len() as u64;
                }
                Err(_) => unsent += 1,
            }
        }
        let traffic = &mut self.lock().traffic;
        traffic.sent += sent;
        traffic.sent_bytes += bytes;
        traffic.unsent += unsent;
    }

    /// Receives packets and runs the node's timers until it is stopped.
    pub(super) fn run(&self) {
        // This holds any packet, since the setting `packet_size` is at most 1,400 bytes.
        let mut buffer = [0; 2_048];
        while let Some(until_next_timer) = self.run_timers() {
            // Wait at least 1 ms, because a socket rejects a read timeout of zero.
            self.receive(&mut buffer, until_next_timer.clamp(Duration::from_millis(1), MAX_SLEEP));
        }
    }

    /// Runs the node's timers. Returns the time until the next one is due, or `None` if the node is stopped.
    fn run_timers(&self) -> Option<Duration> {
        self.act(|inner, now| {
            inner.node.run_timers(now);
            if inner.stopped { None } else { Some(inner.node.next_deadline().saturating_sub(now)) }
        })
    }

    /// Waits up to `limit` for one datagram, and handles it.
    fn receive(&self, buffer: &mut [u8], limit: Duration) {
        let received = self.socket.set_read_timeout(Some(limit)).and_then(|()| self.socket.recv_from(buffer));
        match received {
            Ok((length, source)) => self.handle_datagram(&buffer[..length], source),
            // Nothing has arrived.
            Err(error) if matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut) => {}
            // Some operating systems report here that an earlier packet was undeliverable. Ignore the error,
            // but pause, so that a lasting one causes no busy loop.
            Err(_) => std::thread::sleep(Duration::from_millis(1)),
        }
    }

    /// Decrypts and handles a received datagram, and counts it as accepted or refused.
    fn handle_datagram(&self, datagram: &[u8], source: SocketAddr) {
        self.act(|inner, now| {
            let packet = inner.seal.open(datagram);
            match packet.and_then(|packet| inner.node.receive(source, &packet, now)) {
                Ok(()) => {
                    inner.traffic.received += 1;
                    inner.traffic.received_bytes += datagram.len() as u64;
                }
                Err(reason) => inner.traffic.refuse(reason),
            }
        });
    }
}

/// Resolves a seed's addresses. This can take seconds with a slow DNS server.
pub(super) fn resolve(seed: &str) -> Result<Vec<SocketAddr>, Error> {
    let wrong = |reason: String| Error::Seed { seed: seed.into(), reason };
    let addresses: Vec<_> = seed.to_socket_addrs().map_err(|error| wrong(error.to_string()))?.collect();
    if addresses.is_empty() { Err(wrong("it has no address".into())) } else { Ok(addresses) }
}

/// Resolves the seeds once, and again after each `interval` while the node is searching for peers. This holds
/// no reference to the node during a lookup, so slow DNS doesn't delay shutdown.
pub(super) fn keep_resolving(shared: &Weak<Shared>, seeds: &[String], interval: Duration) {
    let mut addresses = Vec::new();
    loop {
        let (found, problem) = resolve_all(seeds);
        // If nothing is found, the name server may be down, so keep the addresses that were found before.
        if !found.is_empty() {
            addresses = found;
        }
        let Some(shared) = shared.upgrade() else { return };
        let mut inner = shared.lock();
        inner.node.set_seeds(addresses.clone(), problem);
        inner = wait_for_next_lookup(&shared, inner, interval);
        if inner.stopped {
            return;
        }
    }
}

/// Returns the addresses of all seeds that resolve, and the error of the last seed that doesn't.
fn resolve_all(seeds: &[String]) -> (Vec<SocketAddr>, Option<Error>) {
    let mut found = Vec::new();
    let mut problem = None;
    for seed in seeds {
        match resolve(seed) {
            Ok(resolved) => found.extend(resolved),
            Err(error) => problem = Some(error),
        }
    }
    (found, problem)
}

/// Waits until `interval` has passed and the node is searching for peers, or until the node is stopped.
fn wait_for_next_lookup<'a>(
    shared: &Shared,
    mut inner: MutexGuard<'a, Inner>,
    interval: Duration,
) -> MutexGuard<'a, Inner> {
    let begin = Instant::now();
    loop {
        if inner.stopped || (begin.elapsed() >= interval && inner.node.is_searching()) {
            return inner;
        }
        inner = shared.wait(inner, interval);
    }
}
