//! A network of hosts on this machine. Each host has a network namespace of its own with one interface, and
//! all packets between hosts pass through this process, which can drop them.
//!
//! The network is isolated and needs no cleanup. The kernel removes a namespace when its last process exits,
//! and an interface when its file descriptor is closed.

use std::process::{Child, Command};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{self, Receiver, Sender};
use std::{fmt, fs, io, thread};

use nix::sched::{CloneFlags, unshare};
use tun_rs::{DeviceBuilder, SyncDevice};

/// The MTU. Jumbo frames use less CPU time.
const MTU: u16 = 9_000;

/// A host that runs either a server or the clients.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Host(u8);

impl Host {
    /// The host of the clients and the checker, which run in this process.
    const CLIENTS: Self = Self(0);
    /// The hosts of the nodes.
    pub(crate) const NODES: [Self; 3] = [Self(1), Self(2), Self(3)];

    const ALL: [Self; 4] = [Self(0), Self(1), Self(2), Self(3)];

    pub(crate) fn address(self) -> String {
        format!("10.0.0.{}", self.0 + 1)
    }

    fn index(self) -> usize {
        usize::from(self.0)
    }
}

impl fmt::Display for Host {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let names = ["clients", "node-a", "node-b", "node-c"];
        f.write_str(names[self.index()])
    }
}

type Job = Box<dyn FnOnce() + Send>;

pub(crate) struct Network {
    switch: Arc<Switch>,
    /// The thread of each host, which runs jobs in the host's namespace.
    hosts: Vec<Sender<Job>>,
}

impl Network {
    /// Creates the network.
    ///
    /// # Errors
    /// Returns an error unless this process is in an isolated network namespace and is allowed to create
    /// namespaces.
    pub(crate) fn new() -> io::Result<Self> {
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
        let switch = Arc::new(Switch { devices, is_unplugged: Default::default() });
        for host in Host::ALL {
            let switch = Arc::clone(&switch);
            thread::Builder::new().name(format!("from {host}")).spawn(move || switch.forward(host))?;
        }
        Ok(Self { switch, hosts })
    }

    /// Starts a program on a host.
    pub(crate) fn spawn(&self, host: Host, mut command: Command) -> io::Result<Child> {
        let (done, result) = mpsc::channel();
        let job = Box::new(move || drop(done.send(command.spawn())));
        self.hosts[host.index()].send(job).map_err(|_| io::Error::other("the thread of a host ended"))?;
        result.recv().map_err(io::Error::other)?
    }

    /// An unplugged host neither sends nor receives.
    pub(crate) fn set_unplugged(&self, host: Host, is_unplugged: bool) {
        self.switch.is_unplugged[host.index()].store(is_unplugged, Ordering::SeqCst);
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

/// Connects the current namespace to the simulated network.
fn attach(host: Host) -> io::Result<SyncDevice> {
    // Make 127.0.0.1 work.
    if !Command::new("ip").args(["link", "set", "lo", "up"]).status()?.success() {
        return Err(io::Error::other("`ip link set lo up` failed"));
    }
    DeviceBuilder::new().name("cluster").ipv4(host.address(), 24, None).mtu(MTU).build_sync()
}

struct Switch {
    devices: Vec<SyncDevice>,
    is_unplugged: [AtomicBool; Host::ALL.len()],
}

impl Switch {
    /// Forwards a host's outgoing packets, forever.
    fn forward(&self, from: Host) {
        let mut packet = [0; MTU as usize];
        loop {
            let Ok(length) = self.devices[from.index()].recv(&mut packet) else { return };
            let packet = &packet[..length];
            let host_at =
                |address: &[u8]| Host::ALL.into_iter().find(|host| address == [10, 0, 0, host.0 + 1]);
            // Forward only IPv4 packets. The IP version is in the first four bits, and the destination
            // address in bytes 16 to 19.
            let Some(to) = packet.get(16..20).filter(|_| packet[0] >> 4 == 4).and_then(host_at) else {
                continue;
            };
            if ![from, to].iter().any(|host| self.is_unplugged[host.index()].load(Ordering::SeqCst)) {
                // On an error the packet is lost, as it would be at a full queue in a real network.
                let _ = self.devices[to.index()].send(packet);
            }
        }
    }
}
