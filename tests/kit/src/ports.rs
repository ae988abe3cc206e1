//! Ports for servers, which no other test gets. The rigs in Python and JavaScript keep the same rule.
//!
//! A port that the kernel has chosen is free again as soon as its socket is closed, so the next test or an
//! outgoing connection could take it before its server starts, or while that is down. Instead, a process
//! claims a block of ports by listening on the first one until it exits, and gives out each other one once.

use std::collections::BTreeSet;
use std::fs;
use std::net::{Ipv4Addr, TcpListener};
use std::ops::Range;
use std::sync::{Mutex, PoisonError};

/// Linux, macOS and Windows choose only higher ports by themselves.
const FIRST_PORT: u16 = 10_000;
const BLOCKS: u16 = 200;
const BLOCK_PORTS: u16 = 100;

#[derive(Default)]
struct Ports {
    claims: Vec<TcpListener>,
    unused: Range<u16>,
}

impl Ports {
    fn take(&mut self) -> u16 {
        let used = used_ports();
        loop {
            match self.unused.next() {
                Some(port) if used.contains(&port) => {}
                Some(port) => return port,
                None => self.claim_block(),
            }
        }
    }

    fn claim_block(&mut self) {
        // The servers of a test that has just ended may still be stopping, so processes begin apart.
        let start = (std::process::id() % u32::from(BLOCKS)) as u16;
        for block in (start..BLOCKS).chain(0..start) {
            let first = FIRST_PORT + block * BLOCK_PORTS;
            if let Ok(claim) = TcpListener::bind((Ipv4Addr::LOCALHOST, first)) {
                self.claims.push(claim);
                self.unused = first + 1..first + BLOCK_PORTS;
                return;
            }
        }
        panic!("tests have taken all {BLOCKS} blocks of ports from {FIRST_PORT} on, or loopback is down");
    }
}

/// Returns the ports of all sockets that Linux lists, because other programs don't know of the blocks.
///
/// Trying to bind a port would make it busy: a process that another thread starts at that moment holds a copy
/// of the socket until it has called `exec`.
fn used_ports() -> BTreeSet<u16> {
    let mut ports = BTreeSet::new();
    for protocol in ["tcp", "tcp6", "udp", "udp6"] {
        let sockets = fs::read_to_string(format!("/proc/net/{protocol}")).unwrap_or_default();
        ports.extend(sockets.lines().filter_map(local_port));
    }
    ports
}

/// Parses a line such as `0: 0100007F:1F90 00000000:0000 0A …`.
fn local_port(socket: &str) -> Option<u16> {
    let address = socket.split_whitespace().nth(1)?;
    let (_, port) = address.split_once(':')?;
    u16::from_str_radix(port, 16).ok()
}

/// Returns a port on loopback that is free for TCP and UDP. No test gets it again while this process runs.
///
/// # Panics
/// If there is none.
#[must_use]
pub fn free_port() -> u16 {
    static PORTS: Mutex<Ports> = Mutex::new(Ports { claims: Vec::new(), unused: 0..0 });
    PORTS.lock().unwrap_or_else(PoisonError::into_inner).take()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn two_processes_never_get_the_same_port_although_no_server_has_started() {
        let mut processes = [Ports::default(), Ports::default()];
        let mut taken = BTreeSet::new();
        for _ in 0..3 * BLOCK_PORTS {
            for ports in &mut processes {
                assert!(taken.insert(ports.take()));
            }
        }
    }

    #[test]
    #[cfg(target_os = "linux")]
    fn a_port_that_another_program_uses_is_passed_over() {
        let mut ports = Ports::default();
        let next = ports.take() + 1;
        let _other = std::net::UdpSocket::bind((Ipv4Addr::LOCALHOST, next));
        assert_ne!(ports.take(), next);
    }
}
