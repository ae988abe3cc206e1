//! Runs a node with a real socket, thread and clock.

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
    /// The other nodes, by the hash of their names.
    seen: HashMap<u64, Seen>,
    /// When this node started, or when it left.
    own_state_since: SystemTime,
    had_left: bool,
    /// The number of the last change to this node's own pipeline list.
    seen_own_change: u64,
    /// The revision of its copies of the other nodes' lists.
    seen_copies_revision: u64,
    pub(super) revision: u64,
    pub(super) stopped: bool,
}

impl Inner {
    /// Raises `revision` and returns true if the members or their pipelines have changed since the last call.
    fn observe_members(&mut self) -> bool {
        let before = (self.seen_own_change, self.seen_copies_revision);
        self.seen_own_change = self.node.own_list.last_change;
        self.seen_copies_revision = self.node.copies.revision;
        let mut changed = before != (self.seen_own_change, self.seen_copies_revision);
        let now = SystemTime::now();
        if self.had_left != self.node.has_left() {
            self.had_left = self.node.has_left();
            self.own_state_since = now;
            changed = true;
        }

        let mut count = 0;
        for (node, state) in self.node.others() {
            count += 1;
            let seen = self.seen.get(&node.name_hash);
            if !seen.is_some_and(|seen| seen.session == node.session && seen.state == state) {
                self.seen.insert(node.name_hash, Seen { session: node.session, state, since: now });
                changed = true;
            }
        }
        // `seen` now has every current node. Any further entries are for nodes that the protocol has
        // forgotten.
        if count < self.seen.len() {
            let current_hashes: Vec<u64> = self.node.others().map(|(node, _)| node.name_hash).collect();
            self.seen.retain(|name_hash, _| current_hashes.contains(name_hash));
            changed = true;
        }
        if changed {
            self.revision += 1;
        }
        changed
    }

    pub(super) fn members(&self) -> Members {
        let mut list = Vec::with_capacity(self.seen.len() + 1);
        let own = self.node.identity();
        let state = if self.node.has_left() { State::Left } else { State::Alive };
        let own_list = &self.node.own_list;
        list.push(Member {
            name: own.name.to_string(),
            address: own.address,
            state,
            since: self.own_state_since,
            http: own_list.about.http.clone(),
            version: own_list.about.version.clone(),
            pipelines: Arc::clone(&own_list.pipelines),
        });
        for (node, state) in self.node.others() {
            // The copy is missing or empty until it is fetched.
            let copy = self.node.copies.get(node.session);
            list.push(Member {
                name: node.name.to_string(),
                address: node.address,
                state,
                since: self.seen.get(&node.name_hash).map_or_else(SystemTime::now, |seen| seen.since),
                http: copy.and_then(|copy| copy.about.http.clone()),
                version: copy.map(|copy| copy.about.version.clone()).unwrap_or_default(),
                pipelines: copy.map(|copy| Arc::clone(&copy.pipelines)).unwrap_or_default(),
            });
        }
        list.sort_unstable_by(|one, other| one.name.cmp(&other.name));
        Members { revision: self.revision, list }
    }

    /// A packet that must not be sent, or can't be encrypted, is dropped and counted as unsent.
    fn take_datagrams(&mut self) -> Vec<(SocketAddr, Vec<u8>)> {
        let mut datagrams = Vec::new();
        for (address, packet) in self.node.take_outgoing() {
            // Without a secret, send only to loopback addresses. The destination may have come from an
            // unauthenticated packet.
            let allowed = self.seal.encrypts() || address.ip().is_loopback();
            match self.seal.wrap(&packet) {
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
            own_state_since: SystemTime::now(),
            had_left: false,
            seen_own_change: 0,
            seen_copies_revision: 0,
            revision: 0,
            stopped: false,
        };
        Self { socket, inner: Mutex::new(inner), changed: Condvar::new() }
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, Inner> {
        lock(&self.inner)
    }

    pub(super) fn wait_for_change<'a>(
        &self,
        inner: MutexGuard<'a, Inner>,
        time: Duration,
    ) -> MutexGuard<'a, Inner> {
        self.changed.wait_timeout(inner, time).unwrap_or_else(PoisonError::into_inner).0
    }

    /// Runs an action on the node at the current time, wakes the threads that wait for a change, and sends
    /// the outgoing packets.
    pub(super) fn update_and_send<T>(&self, action: impl FnOnce(&mut Inner, Duration) -> T) -> T {
        let mut inner = self.lock();
        let now = inner.clock.advance(Instant::now());
        let result = action(&mut inner, now);
        let datagrams = inner.take_datagrams();
        let have_members_changed = inner.observe_members();
        // Threads wait for a change of the members, for the result of a join, or for the stop.
        let wake = have_members_changed || inner.node.has_attempt_results() || inner.stopped;
        drop(inner);
        if wake {
            self.changed.notify_all();
        }
        if !datagrams.is_empty() {
            self.send_datagrams(&datagrams);
        }
        result
    }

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

    pub(super) fn run(&self) {
        // This holds any packet, since the setting `packet_size` is at most 1,400 bytes.
        let mut buffer = [0; 2_048];
        while let Some(until_next_timer) = self.run_timers() {
            // Wait at least 1 ms, because a socket rejects a read timeout of zero.
            let limit = until_next_timer.clamp(Duration::from_millis(1), MAX_SLEEP);
            let received =
                self.socket.set_read_timeout(Some(limit)).and_then(|()| self.socket.recv_from(&mut buffer));
            match received {
                Ok((length, source)) => self.handle_datagram(&buffer[..length], source),
                Err(error) if matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut) => {
                }
                // Some operating systems report here that an earlier packet was undeliverable. Ignore the
                // error, but pause, so that a lasting one causes no busy loop.
                Err(_) => std::thread::sleep(Duration::from_millis(1)),
            }
        }
    }

    /// Runs the node's timers. Returns the time until the next one is due, or `None` if the node is stopped.
    fn run_timers(&self) -> Option<Duration> {
        self.update_and_send(|inner, now| {
            inner.node.run_timers(now);
            if inner.stopped { None } else { Some(inner.node.next_deadline().saturating_sub(now)) }
        })
    }

    fn handle_datagram(&self, datagram: &[u8], source: SocketAddr) {
        self.update_and_send(|inner, now| {
            let packet = inner.seal.open(datagram);
            match packet.and_then(|packet| inner.node.receive(source, &packet, now)) {
                Ok(()) => {
                    inner.traffic.received += 1;
                    inner.traffic.received_bytes += datagram.len() as u64;
                }
                Err(reason) => inner.traffic.count_refused(reason),
            }
        });
    }
}

/// This can take seconds with a slow DNS server.
pub(super) fn resolve(seed: &str) -> Result<Vec<SocketAddr>, Error> {
    let wrong = |reason: String| Error::Seed { seed: seed.into(), reason };
    let addresses: Vec<_> = seed.to_socket_addrs().map_err(|error| wrong(error.to_string()))?.collect();
    if addresses.is_empty() { Err(wrong("it has no address".into())) } else { Ok(addresses) }
}

/// Resolves the seeds, and does so again after each `interval` while the node is searching for peers.
pub(super) fn keep_resolving(shared: &Weak<Shared>, seeds: &[String], interval: Duration) {
    let mut addresses = Vec::new();
    loop {
        let mut found = Vec::new();
        let mut seed_error = None;
        for seed in seeds {
            match resolve(seed) {
                Ok(resolved) => found.extend(resolved),
                Err(error) => seed_error = Some(error),
            }
        }

        // If nothing is found, the name server may be down, so keep the addresses that were found before.
        if !found.is_empty() {
            addresses = found;
        }
        // Hold no strong reference during the lookup above, so that slow DNS doesn't delay a shutdown.
        let Some(shared) = shared.upgrade() else { return };
        let mut inner = shared.lock();
        inner.node.set_seeds(addresses.clone(), seed_error);
        let begin = Instant::now();
        while !inner.stopped && (begin.elapsed() < interval || !inner.node.is_searching()) {
            inner = shared.wait_for_change(inner, interval);
        }
        if inner.stopped {
            return;
        }
    }
}
