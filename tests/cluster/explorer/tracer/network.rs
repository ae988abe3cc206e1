//! Carries bytes between hosts, and applies the faults of their links.
//!
//! A program's TCP or UDP socket is really a Unix socket, because those have no timers. Its abstract name
//! holds its address. A connection is two pairs of sockets, between which a task relays.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::net::{Ipv4Addr, Shutdown, SocketAddrV4};
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::net::{UnixDatagram, UnixStream};
use std::ptr;
use std::time::Duration;

use futures_util::future::try_join;
use nix::errno::Errno;
use nix::sys::socket::{self, AddressFamily, MsgFlags, SockFlag, SockType, UnixAddr, sockopt};

use super::host::Host;
use super::tasks::{now, sleep, spawn, up_to};
use super::{stream, trace};

const MIN_LATENCY: Duration = Duration::from_micros(50);
const MAX_JITTER: Duration = Duration::from_micros(200);

/// TCP sends lost data again after this time, and doubles it with each loss.
const MIN_RETRANSMIT_TIME: Duration = Duration::from_millis(200);
const MAX_RETRANSMIT_TIME: Duration = Duration::from_millis(3_200);

/// Linux waits for so many seconds between the attempts to connect.
const CONNECT_RETRY_SECONDS: [u64; 7] = [1, 2, 4, 8, 16, 32, 64];

/// After this time, a silent connection to a host that has lost its power breaks.
const KEEPALIVE_TIME: Duration = Duration::from_secs(120);

/// A connection has one segment under way in each direction.
const SEGMENT_BYTES: usize = 32 << 10;

/// The kernel doubles this. It is below the default of `net.core.wmem_max`, so it is the same everywhere.
pub(super) const SEND_BUFFER_BYTES: usize = 100_000;

const FIRST_EPHEMERAL_PORT: u16 = 32_768;

#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Effect {
    /// Nothing arrives.
    Cut,
    Delay(Duration),
    Limit {
        bytes_per_second: u64,
    },
    /// Each segment may break its connection.
    Resets {
        percent: u8,
    },
}

/// A fault of the link from one host to another.
pub(crate) struct Condition {
    pub(crate) from: &'static Host,
    pub(crate) to: &'static Host,
    pub(crate) effect: Effect,
    pub(crate) end: Duration,
}

pub(crate) struct Network {
    pub(crate) conditions: RefCell<Vec<Condition>>,
    /// Until when each limited link is busy, by the names of its hosts.
    busy: RefCell<BTreeMap<(&'static str, &'static str), Duration>>,
    names_given: Cell<u64>,
    datagrams: UnixDatagram,
}

/// Returns the name of a socket. The `owner` makes it unique.
pub(super) fn socket_name(owner: &str, address: SocketAddrV4) -> UnixAddr {
    UnixAddr::new_abstract(format!("{owner} {address}").as_bytes()).expect("the name is short")
}

/// Returns the name of a socket at which a host receives.
pub(super) fn bound_name(host: &Host, kind: SockType, address: SocketAddrV4) -> UnixAddr {
    socket_name(&format!("{}/{kind:?}", host.name), address)
}

pub(super) fn address_in(name: &UnixAddr) -> Option<SocketAddrV4> {
    str::from_utf8(name.as_abstract()?).ok()?.rsplit_once(' ')?.1.parse().ok()
}

/// Returns the names that a socket may have which receives at this address.
fn receivers(host: &Host, kind: SockType, address: SocketAddrV4) -> [UnixAddr; 2] {
    let wildcard = SocketAddrV4::new(Ipv4Addr::UNSPECIFIED, address.port());
    [address, wildcard].map(|address| bound_name(host, kind, address))
}

pub(super) fn new_stream_socket() -> Result<OwnedFd, Errno> {
    let flags = SockFlag::SOCK_NONBLOCK | SockFlag::SOCK_CLOEXEC;
    let socket = socket::socket(AddressFamily::Unix, SockType::Stream, flags, None)?;
    socket::setsockopt(&socket, sockopt::SndBuf, &SEND_BUFFER_BYTES)?;
    Ok(socket)
}

/// Returns the host that has an address, as `from` sees it.
fn route(from: &'static Host, address: SocketAddrV4) -> Option<&'static Host> {
    if address.ip().is_loopback() || address.ip().is_unspecified() {
        return Some(from);
    }
    from.machines.hosts.borrow().iter().copied().find(|host| host.address.get() == *address.ip())
}

impl Network {
    pub(super) fn new() -> io::Result<Self> {
        let datagrams = UnixDatagram::unbound()?;
        socket::setsockopt(&datagrams, sockopt::SndBuf, &SEND_BUFFER_BYTES)?;
        Ok(Self {
            conditions: RefCell::default(),
            busy: RefCell::default(),
            names_given: 0.into(),
            datagrams,
        })
    }

    fn effects(&self, from: &Host, to: &Host) -> Vec<Effect> {
        let applies = |it: &&Condition| ptr::eq(it.from, from) && ptr::eq(it.to, to) && now() < it.end;
        self.conditions.borrow().iter().filter(applies).map(|it| it.effect).collect()
    }

    pub(crate) fn is_open(&self, from: &Host, to: &Host) -> bool {
        from.has_power.get() && to.has_power.get() && !self.effects(from, to).contains(&Effect::Cut)
    }

    /// Returns the host at an address, if a handshake with it is possible now.
    pub(super) fn reach(&self, from: &'static Host, address: SocketAddrV4) -> Option<&'static Host> {
        route(from, address).filter(|to| self.is_open(from, to) && self.is_open(to, from))
    }

    pub(super) async fn handshake(
        &self,
        from: &'static Host,
        to: SocketAddrV4,
    ) -> Result<&'static Host, Errno> {
        for seconds in CONNECT_RETRY_SECONDS {
            if let Some(host) = self.reach(from, to) {
                return Ok(host);
            }
            sleep(Duration::from_secs(seconds)).await;
        }
        Err(Errno::ETIMEDOUT)
    }

    /// Returns a name that no other socket has.
    pub(super) fn unique_name(&self, address: SocketAddrV4) -> UnixAddr {
        self.names_given.update(|count| count + 1);
        socket_name(&self.names_given.get().to_string(), address)
    }

    pub(super) fn ephemeral_port(&self) -> u16 {
        self.names_given.update(|count| count + 1);
        FIRST_EPHEMERAL_PORT | self.names_given.get() as u16
    }

    /// Returns a new address from which a host reaches `target`.
    pub(super) fn source(&self, from: &Host, target: SocketAddrV4) -> SocketAddrV4 {
        let ip = if target.ip().is_loopback() { Ipv4Addr::LOCALHOST } else { from.address.get() };
        SocketAddrV4::new(ip, self.ephemeral_port())
    }

    /// Connects to a program's listener, which sees a connection from `source`.
    pub(super) fn dial(
        &self,
        source: SocketAddrV4,
        to: &Host,
        target: SocketAddrV4,
    ) -> Result<UnixStream, Errno> {
        let socket = new_stream_socket()?;
        socket::bind(socket.as_raw_fd(), &self.unique_name(source))?;
        let names = receivers(to, SockType::Stream, target);
        if names.iter().any(|name| socket::connect(socket.as_raw_fd(), name).is_ok()) {
            Ok(socket.into())
        } else {
            Err(Errno::ECONNREFUSED)
        }
    }

    /// Opens a connection for a client that runs in the tracer.
    pub(crate) async fn connect(
        &'static self,
        from: &'static Host,
        to: SocketAddrV4,
    ) -> io::Result<UnixStream> {
        let host = self.handshake(from, to).await?;
        let far = self.dial(self.source(from, to), host, to)?;
        let (own, near) = UnixStream::pair()?;
        for socket in [&own, &near] {
            socket.set_nonblocking(true)?;
            socket::setsockopt(socket, sockopt::SndBuf, &SEND_BUFFER_BYTES)?;
        }
        self.relay(from, near, host, far);
        Ok(own)
    }

    /// Carries bytes in both directions, until both have ended or one fails.
    pub(super) fn relay(
        &'static self,
        from: &'static Host,
        near: UnixStream,
        to: &'static Host,
        far: UnixStream,
    ) {
        // A descriptor can be watched only once, and both directions may wait for the same socket.
        let copies = [&near, &far].map(|socket| socket.try_clone().expect("a descriptor"));
        let there = self.carry(from, near, to, far);
        let [near, far] = copies;
        let back = self.carry(to, far, from, near);
        // An error closes both sockets, which is all that the programs need to know.
        spawn(async { drop(try_join(there, back).await) });
    }

    async fn carry(
        &self,
        from: &'static Host,
        source: UnixStream,
        to: &'static Host,
        sink: UnixStream,
    ) -> io::Result<()> {
        let power_failures = from.power_failures.get();
        let mut buffer = vec![0; SEGMENT_BYTES];
        loop {
            let read = stream::read(&source, &mut buffer).await;
            let mut retransmit_time = MIN_RETRANSMIT_TIME;
            while !self.is_open(from, to) {
                sleep(retransmit_time).await;
                retransmit_time = (retransmit_time * 2).min(MAX_RETRANSMIT_TIME);
            }
            if from.power_failures.get() != power_failures {
                // The peer notices only when it sends something, which fails in the other direction.
                sleep(KEEPALIVE_TIME).await;
                return Err(ErrorKind::TimedOut.into());
            }
            self.travel(from, to, *read.as_ref().unwrap_or(&0)).await?;
            let segment = &buffer[..read?];
            if segment.is_empty() {
                return sink.shutdown(Shutdown::Write);
            }
            trace::note_bytes(segment);
            stream::write_all(&sink, segment).await?;
        }
    }

    /// Takes as long as the link needs for so many bytes.
    async fn travel(&self, from: &'static Host, to: &'static Host, bytes: usize) -> io::Result<()> {
        let mut time = MIN_LATENCY + up_to(MAX_JITTER);
        for effect in self.effects(from, to) {
            match effect {
                Effect::Delay(delay) => time += delay,
                Effect::Limit { bytes_per_second } => {
                    let mut busy = self.busy.borrow_mut();
                    let end = busy.entry((&from.name, &to.name)).or_default();
                    *end = now().max(*end) + Duration::from_secs_f64(bytes as f64 / bytes_per_second as f64);
                    time += *end - now();
                }
                Effect::Resets { percent } if fastrand::u8(..100) < percent => {
                    return Err(ErrorKind::ConnectionReset.into());
                }
                Effect::Resets { .. } | Effect::Cut => {}
            }
        }
        sleep(time).await;
        Ok(())
    }

    /// The datagram arrives with a line that holds its source.
    pub(super) fn send_datagram(
        &'static self,
        from: &'static Host,
        source: SocketAddrV4,
        target: SocketAddrV4,
        bytes: &[u8],
    ) {
        let Some(to) = route(from, target).filter(|to| self.is_open(from, to)) else { return };
        let datagram = [format!("{source}\n").as_bytes(), bytes].concat();
        trace::note_bytes(&datagram);
        spawn(async move {
            if self.travel(from, to, datagram.len()).await.is_ok() {
                let fd = self.datagrams.as_raw_fd();
                let deliver = |name: &UnixAddr| socket::sendto(fd, &datagram, name, MsgFlags::MSG_DONTWAIT);
                // As with UDP, it is lost if nobody listens or the receiver's queue is full.
                let _ = receivers(to, SockType::Datagram, target).iter().any(|name| deliver(name).is_ok());
            }
        });
    }
}
