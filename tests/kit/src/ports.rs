//! Ports for servers, which no other test gets. `tests/python/testkit.py` takes its ports by the same rule.
//!
//! A port that the kernel has chosen is free again as soon as its socket is closed, so the next test or an
//! outgoing connection could take it before its server starts, or while that is down. Instead, a process
//! claims a block of ports by listening on the first one until it exits, and gives out each other one once.

use std::net::{Ipv4Addr, TcpListener, UdpSocket};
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
        loop {
            match self.unused.next() {
                Some(port) if is_free(port) => return port,
                Some(_) => {}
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

/// Programs other than tests don't know of the blocks.
fn is_free(port: u16) -> bool {
    let address = (Ipv4Addr::LOCALHOST, port);
    TcpListener::bind(address).is_ok() && UdpSocket::bind(address).is_ok()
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
    use std::collections::BTreeSet;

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
    fn a_port_that_another_program_uses_is_passed_over() {
        let mut ports = Ports::default();
        let next = ports.take() + 1;
        let _other = UdpSocket::bind((Ipv4Addr::LOCALHOST, next));
        assert_ne!(ports.take(), next);
    }
}
