//! The calls on TCP and UDP sockets, which become Unix sockets of the virtual [network](super::network).

use std::fs::File;
use std::io::{Read, Write};
use std::net::{Ipv4Addr, SocketAddrV4};
use std::os::fd::{AsFd, AsRawFd};
use std::os::unix::net::{UnixListener, UnixStream};

use nix::errno::Errno;
use nix::fcntl::OFlag;
use nix::libc;
use nix::poll::PollFlags;
use nix::sys::socket::{self, Backlog, MsgFlags, SockType, UnixAddr, sockopt};

use super::calls::{Answer, DONE, Outcome};
use super::network::{Network, SEND_BUFFER_BYTES, address_in, bound_name, new_stream_socket};
use super::tasks::{is_ready, spawn};
use super::thread::Thread;
use super::waits::status_flags;

const SOCKADDR_BYTES: usize = size_of::<libc::sockaddr_in>();
const MAX_DATAGRAM_BYTES: usize = 66_000;

/// A Unix socket doesn't poll as writable while a quarter of its buffer is taken. So until the tracer reads
/// this much filling, the socket looks like one whose handshake is under way.
const FILLING_BYTES: usize = SEND_BUFFER_BYTES * 2 / 3;

fn own_address(socket: &File) -> Option<SocketAddrV4> {
    address_in(&socket::getsockname::<UnixAddr>(socket.as_raw_fd()).ok()?)
}

fn peer_address(socket: &File) -> Option<SocketAddrV4> {
    address_in(&socket::getpeername::<UnixAddr>(socket.as_raw_fd()).ok()?)
}

impl Thread {
    fn network(&self) -> &'static Network {
        &self.host().machines.network
    }

    fn own_socket(&self) -> Result<File, Errno> {
        self.process.borrow(self.arguments()[0])
    }

    /// Returns `None` for another family than IPv4.
    fn read_address(&self, address: u64) -> Result<Option<SocketAddrV4>, Errno> {
        let bytes = self.read(address, 8)?;
        let ip = Ipv4Addr::new(bytes[4], bytes[5], bytes[6], bytes[7]);
        let is_ipv4 = bytes[..2] == (libc::AF_INET as u16).to_ne_bytes();
        Ok(is_ipv4.then(|| SocketAddrV4::new(ip, u16::from_be_bytes([bytes[2], bytes[3]]))))
    }

    fn write_address(&self, value: SocketAddrV4, address: u64, length_address: u64) -> Result<(), Errno> {
        let family = (libc::AF_INET as u16).to_ne_bytes();
        let fields = [&family[..], &value.port().to_be_bytes(), &value.ip().octets(), &[0; 8]];
        self.write(address, &fields.concat())?;
        self.write(length_address, &(SOCKADDR_BYTES as u32).to_ne_bytes())
    }

    pub(super) fn socket(&self) -> Outcome {
        let [family, kind, ..] = self.arguments();
        match family as i32 {
            libc::AF_UNIX => Ok(Answer::ByKernel),
            libc::AF_INET => {
                let fd = self.perform_instead(libc::SYS_socket, [libc::AF_UNIX as u64, kind, 0, 0, 0, 0])?;
                self.limit_buffer(fd)?;
                Ok(Answer::Value(fd))
            }
            _ => Err(Errno::EAFNOSUPPORT),
        }
    }

    fn limit_buffer(&self, fd: i64) -> Result<File, Errno> {
        let socket = self.process.borrow(fd.cast_unsigned())?;
        socket::setsockopt(&socket, sockopt::SndBuf, &SEND_BUFFER_BYTES)?;
        Ok(socket)
    }

    pub(super) fn bind(&self) -> Outcome {
        let Some(address) = self.read_address(self.arguments()[1])? else { return Ok(Answer::ByKernel) };
        let ip = address.ip();
        if !ip.is_loopback() && !ip.is_unspecified() && *ip != self.host().address.get() {
            return Err(Errno::EADDRNOTAVAIL);
        }
        self.bind_to(&self.own_socket()?, address)?;
        DONE
    }

    /// The ephemeral ports wrap around, so a socket that has lasted may still have the next one.
    fn bind_to_any_port(&self, socket: &File, ip: Ipv4Addr) -> Result<SocketAddrV4, Errno> {
        for _ in 0..u16::MAX {
            match self.bind_to(socket, SocketAddrV4::new(ip, self.network().ephemeral_port())) {
                Err(Errno::EADDRINUSE) => {}
                bound => return bound,
            }
        }
        Err(Errno::EADDRINUSE)
    }

    fn bind_to(&self, socket: &File, address: SocketAddrV4) -> Result<SocketAddrV4, Errno> {
        if address.port() == 0 {
            return self.bind_to_any_port(socket, *address.ip());
        }
        let name = bound_name(self.host(), socket::getsockopt(socket, sockopt::SockType)?, address);
        socket::bind(socket.as_raw_fd(), &name)?;
        Ok(address)
    }

    pub(super) async fn connect(&self) -> Outcome {
        let Some(target) = self.read_address(self.arguments()[1])? else { return Ok(Answer::ByKernel) };
        let (socket, network, host) = (self.own_socket()?, self.network(), self.host());
        let source = match own_address(&socket) {
            Some(source) => source,
            None => self.bind_to_any_port(&socket, *network.source(host, target).ip())?,
        };
        // Programs connect a UDP socket only to learn their own address.
        if socket::getsockopt(&socket, sockopt::SockType)? == SockType::Datagram {
            return DONE;
        }
        if network.reach(host, target).is_some() || !status_flags(&socket)?.contains(OFlag::O_NONBLOCK) {
            let to = network.handshake(host, target).await?;
            let far = network.dial(source, to, target)?;
            network.relay(host, self.attach(&socket, target)?, to, far);
            return DONE;
        }
        let near = self.attach(&socket, target)?;
        (&socket).write_all(&vec![0; FILLING_BYTES]).expect("the buffer has room");
        spawn(async move {
            // If this ends early, the unread filling gives the program the error ECONNRESET.
            let Ok(to) = network.handshake(host, target).await else { return };
            if is_ready(near.as_fd(), PollFlags::POLLHUP) {
                return;
            }
            let Ok(far) = network.dial(source, to, target) else { return };
            (&near).read_exact(&mut vec![0; FILLING_BYTES]).expect("the filling is there");
            network.relay(host, near, to, far);
        });
        Err(Errno::EINPROGRESS)
    }

    /// Connects the program's socket to a new one of the tracer, which has the name of `target`.
    fn attach(&self, socket: &File, target: SocketAddrV4) -> Result<UnixStream, Errno> {
        let (listener, name) = (new_stream_socket()?, self.network().unique_name(target));
        socket::bind(listener.as_raw_fd(), &name)?;
        socket::listen(&listener, Backlog::MAXCONN)?;
        socket::connect(socket.as_raw_fd(), &name)?;
        let (near, _) = UnixListener::from(listener).accept().expect("the connection is waiting");
        near.set_nonblocking(true).expect("it is a socket");
        socket::setsockopt(&near, sockopt::SndBuf, &SEND_BUFFER_BYTES)?;
        Ok(near)
    }

    pub(super) async fn accept(&self) -> Outcome {
        let [_, address, length_address, ..] = self.arguments();
        self.wait_if_blocking(&self.own_socket()?, 0, PollFlags::POLLIN).await?;
        let fd = self.perform()?;
        if let Some(peer) = peer_address(&self.limit_buffer(fd)?) {
            self.write_address(peer, address, length_address)?;
        }
        Ok(Answer::Value(fd))
    }

    pub(super) fn socket_name(&self) -> Outcome {
        let [_, address, length_address, ..] = self.arguments();
        let socket = self.own_socket()?;
        let is_own = self.call() == libc::SYS_getsockname;
        let Some(found) = (if is_own { own_address(&socket) } else { peer_address(&socket) }) else {
            return Ok(Answer::ByKernel);
        };
        self.write_address(found, address, length_address)?;
        DONE
    }

    pub(super) async fn send_to(&self) -> Outcome {
        let [_, buffer, length, flags, address, _] = self.arguments();
        let socket = self.own_socket()?;
        let target = if address == 0 { None } else { self.read_address(address)? };
        let Some(target) = target else { return self.write_without_blocking(&socket, flags).await };
        let usual = self.network().source(self.host(), target);
        let mut source =
            own_address(&socket).map_or_else(|| self.bind_to_any_port(&socket, *usual.ip()), Ok)?;
        if source.ip().is_unspecified() {
            source.set_ip(*usual.ip());
        }
        if source.ip().is_loopback() && !target.ip().is_loopback() {
            return Err(Errno::EINVAL);
        }
        self.network().send_datagram(self.host(), source, target, &self.read(buffer, length as usize)?);
        Ok(Answer::Value(length.cast_signed()))
    }

    pub(super) async fn receive_from(&self) -> Outcome {
        let [_, buffer, length, flags, address, length_address] = self.arguments();
        let socket = self.own_socket()?;
        self.wait_if_blocking(&socket, flags, PollFlags::POLLIN).await?;
        let is_datagram = socket::getsockopt(&socket, sockopt::SockType)? == SockType::Datagram;
        if !is_datagram || own_address(&socket).is_none() {
            return Ok(Answer::ByKernel);
        }
        let mut datagram = vec![0; MAX_DATAGRAM_BYTES];
        let flags = MsgFlags::from_bits_truncate(flags as i32) | MsgFlags::MSG_DONTWAIT;
        let received = socket::recv(socket.as_raw_fd(), &mut datagram, flags)?;
        let line_end = datagram.iter().position(|byte| *byte == b'\n').expect("it begins with its source");
        let source = String::from_utf8_lossy(&datagram[..line_end]).parse().expect("that is an address");
        let payload = &datagram[line_end + 1..received.min(line_end + 1 + length as usize)];
        self.write(buffer, payload)?;
        self.write_address(source, address, length_address)?;
        Ok(Answer::Value(payload.len() as i64))
    }
}
