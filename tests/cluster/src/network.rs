//! A network of hosts on this machine. Each host has a network namespace of its own with one interface, and
//! all packets between hosts pass through this process, which can drop and delay them.
//!
//! The network is isolated and needs no cleanup. The kernel removes a namespace when its last process exits,
//! and an interface when its file descriptor is closed.

use std::collections::BinaryHeap;
use std::fmt;
use std::fs;
use std::io;
use std::process::{Child, Command};
use std::sync::mpsc::{self, Receiver, Sender};
use std::sync::{Arc, Condvar, Mutex, PoisonError, RwLock};
use std::thread;
use std::time::{Duration, Instant};

use nix::sched::{CloneFlags, unshare};
use tun_rs::{DeviceBuilder, SyncDevice};

/// The MTU. Jumbo frames use less CPU time.
const MTU: u16 = 9_000;

/// A host that runs either a server or the clients.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Host(u8);

impl Host {
    /// The host of the clients and the checker, which run in this process.
    pub(crate) const CLIENTS: Self = Self(0);
    /// The hosts of the `disruptor` nodes.
    pub(crate) const NODES: [Self; 3] = [Self(1), Self(2), Self(3)];
    /// The hosts of the nats-servers.
    pub(crate) const NATS: [Self; 3] = [Self(4), Self(5), Self(6)];

    const ALL: [Self; 7] = [Self(0), Self(1), Self(2), Self(3), Self(4), Self(5), Self(6)];

    pub(crate) fn address(self) -> String {
        format!("10.0.0.{}", self.0 + 1)
    }

    fn from_address(address: &[u8]) -> Option<Self> {
        Self::ALL.into_iter().find(|host| address == [10, 0, 0, host.0 + 1])
    }

    pub(crate) fn index(self) -> usize {
        usize::from(self.0)
    }
}

impl fmt::Display for Host {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let names = ["clients", "node-a", "node-b", "node-c", "nats-a", "nats-b", "nats-c"];
        f.write_str(names[self.index()])
    }
}

/// A set of hosts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Hosts(u8);

impl Hosts {
    pub(crate) fn new(hosts: impl IntoIterator<Item = Host>) -> Self {
        Self(hosts.into_iter().fold(0, |set, host| set | 1 << host.0))
    }

    pub(crate) fn contains(self, host: Host) -> bool {
        self.0 & 1 << host.0 != 0
    }

    pub(crate) fn others(self) -> Self {
        Self(!self.0)
    }

    pub(crate) fn iter(self) -> impl Iterator<Item = Host> {
        Host::ALL.into_iter().filter(move |host| self.contains(*host))
    }
}

impl fmt::Display for Hosts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let names: Vec<_> = self.iter().map(|host| host.to_string()).collect();
        f.write_str(&names.join("+"))
    }
}

/// What happens to packets.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Effect {
    Drop { percent: u8 },
    Delay(Duration),
}

/// A fault of the network.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Condition {
    pub(crate) from: Hosts,
    pub(crate) to: Hosts,
    /// Whether packets in the other direction are affected, too.
    pub(crate) both_ways: bool,
    pub(crate) effect: Effect,
}

impl Condition {
    fn covers(&self, from: Host, to: Host) -> bool {
        self.from.contains(from) && self.to.contains(to)
            || self.both_ways && self.from.contains(to) && self.to.contains(from)
    }
}

type Job = Box<dyn FnOnce() + Send>;

pub(crate) struct Network {
    conditions: Arc<RwLock<Vec<Condition>>>,
    /// The thread of each host, which runs jobs in the host's namespace.
    hosts: Vec<Sender<Job>>,
}

impl Network {
    /// Creates the network. `seed` chooses the packets that get lost.
    ///
    /// # Errors
    /// Returns an error unless this process is in an isolated network namespace and is allowed to create
    /// namespaces.
    pub(crate) fn new(seed: u64) -> io::Result<Self> {
        let interfaces = fs::read_to_string("/proc/thread-self/net/dev")?;
        if interfaces.lines().skip(2).any(|line| !line.trim_start().starts_with("lo:")) {
            let text = "there are other networks here; start this program with `ci/cluster`";
            return Err(io::Error::other(text));
        }
        let mut devices = vec![attach(Host::CLIENTS)?];
        let mut hosts = vec![host_thread(|| Ok(()))?.0];
        for host in &Host::ALL[1..] {
            let (jobs, device) = host_thread(|| {
                unshare(CloneFlags::CLONE_NEWNET)?;
                attach(*host)
            })?;
            hosts.push(jobs);
            devices.push(device);
        }
        let conditions = Arc::new(RwLock::new(Vec::new()));
        let switch = Arc::new(Switch {
            devices,
            conditions: Arc::clone(&conditions),
            delayed: Mutex::default(),
            changed: Condvar::new(),
        });
        for host in Host::ALL {
            let switch = Arc::clone(&switch);
            let random = fastrand::Rng::with_seed(seed ^ u64::from(host.0));
            thread::Builder::new()
                .name(format!("from {host}"))
                .spawn(move || switch.forward(host, random))?;
        }
        thread::Builder::new().name("delay".to_owned()).spawn(move || switch.deliver_delayed())?;
        Ok(Self { conditions, hosts })
    }

    /// Starts a program on a host.
    pub(crate) fn spawn(&self, host: Host, mut command: Command) -> io::Result<Child> {
        let (done, result) = mpsc::channel();
        let job = Box::new(move || drop(done.send(command.spawn())));
        self.hosts[host.index()].send(job).map_err(|_| io::Error::other("the thread of a host ended"))?;
        result.recv().map_err(io::Error::other)?
    }

    pub(crate) fn begin(&self, condition: Condition) {
        self.conditions.write().unwrap_or_else(PoisonError::into_inner).push(condition);
    }

    pub(crate) fn end(&self, condition: &Condition) {
        let mut conditions = self.conditions.write().unwrap_or_else(PoisonError::into_inner);
        if let Some(index) = conditions.iter().position(|other| other == condition) {
            conditions.remove(index);
        }
    }
}

/// Starts a thread that runs jobs in the namespace that `begin` sets up. Returns the result of `begin`.
fn host_thread<T: Send>(begin: impl FnOnce() -> io::Result<T> + Send) -> io::Result<(Sender<Job>, T)> {
    let (jobs, queue): (_, Receiver<Job>) = mpsc::channel();
    // The job thread outlives `begin`, so it can't borrow `begin`. Instead, a scoped thread runs `begin` and
    // spawns the job thread, which inherits the namespace.
    let begun = thread::scope(|scope| {
        let begun = scope.spawn(move || {
            let begun = begin()?;
            thread::Builder::new().spawn(move || queue.into_iter().for_each(|job| job()))?;
            io::Result::Ok(begun)
        });
        begun.join().map_err(|_| io::Error::other("the thread of a host panicked"))?
    })?;
    Ok((jobs, begun))
}

/// Makes 127.0.0.1 work in the current namespace.
pub(crate) fn enable_loopback() -> io::Result<()> {
    let status = Command::new("ip").args(["link", "set", "lo", "up"]).status()?;
    if status.success() { Ok(()) } else { Err(io::Error::other("`ip link set lo up` failed")) }
}

/// Connects the current namespace to the simulated network.
fn attach(host: Host) -> io::Result<SyncDevice> {
    enable_loopback()?;
    DeviceBuilder::new().name("cluster").ipv4(host.address(), 24, None).mtu(MTU).build_sync()
}

struct Switch {
    devices: Vec<SyncDevice>,
    conditions: Arc<RwLock<Vec<Condition>>>,
    delayed: Mutex<BinaryHeap<Delayed>>,
    changed: Condvar,
}

impl Switch {
    /// Forwards a host's outgoing packets, forever.
    fn forward(&self, from: Host, mut random: fastrand::Rng) {
        let mut packet = [0; MTU as usize];
        let mut sent = 0;
        loop {
            let Ok(length) = self.devices[from.index()].recv(&mut packet) else { return };
            let packet = &packet[..length];
            // Forward only IPv4 packets. The IP version is in the first four bits, and the destination
            // address in bytes 16 to 19.
            let Some(to) = packet.get(16..20).filter(|_| packet[0] >> 4 == 4).and_then(Host::from_address)
            else {
                continue;
            };
            let mut delay = Duration::ZERO;
            let mut lost = false;
            for condition in &*self.conditions.read().unwrap_or_else(PoisonError::into_inner) {
                match condition.effect {
                    _ if !condition.covers(from, to) => {}
                    Effect::Drop { percent } => lost |= random.u8(..100) < percent,
                    Effect::Delay(time) => delay += time,
                }
            }
            if lost {
                continue;
            }
            if delay.is_zero() {
                self.deliver(to, packet);
            } else {
                sent += 1;
                let packet = Delayed { due: Instant::now() + delay, order: sent, to, packet: packet.into() };
                self.delayed.lock().unwrap_or_else(PoisonError::into_inner).push(packet);
                self.changed.notify_one();
            }
        }
    }

    fn deliver(&self, to: Host, packet: &[u8]) {
        // On an error the packet is lost, as it would be at a full queue in a real network.
        let _ = self.devices[to.index()].send(packet);
    }

    fn deliver_delayed(&self) {
        let mut delayed = self.delayed.lock().unwrap_or_else(PoisonError::into_inner);
        loop {
            let now = Instant::now();
            let wait = match delayed.peek() {
                Some(next) if next.due <= now => {
                    let next = delayed.pop().expect("it was there");
                    drop(delayed);
                    self.deliver(next.to, &next.packet);
                    delayed = self.delayed.lock().unwrap_or_else(PoisonError::into_inner);
                    continue;
                }
                Some(next) => next.due - now,
                None => Duration::from_secs(3_600),
            };
            delayed = self.changed.wait_timeout(delayed, wait).unwrap_or_else(PoisonError::into_inner).0;
        }
    }
}

/// A packet in flight. The ordering is reversed, so that the packet that is due first is the greatest.
struct Delayed {
    due: Instant,
    order: u64,
    to: Host,
    packet: Box<[u8]>,
}

impl Ord for Delayed {
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        (other.due, other.order).cmp(&(self.due, self.order))
    }
}

impl PartialOrd for Delayed {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for Delayed {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other).is_eq()
    }
}

impl Eq for Delayed {}
