//! Begins and ends faults.

use std::io;
use std::thread;
use std::time::Duration;

use nix::sys::signal::Signal;

use crate::client::Client;
use crate::network::{Condition, Effect, Host, Hosts};
use crate::plan::Fault;
use crate::servers::Servers;

impl Fault {
    pub(crate) fn begin(&self, servers: &mut Servers) -> io::Result<()> {
        match self {
            Self::Kill(hosts) => servers.kill(*hosts)?,
            Self::Pause(hosts) => servers.signal(*hosts, Signal::SIGSTOP)?,
            Self::PowerOff(hosts) => {
                // Cut the network before killing the processes. Otherwise the kernel would close their
                // connections, which doesn't happen in a real power failure.
                servers.network().begin(unplugged(*hosts));
                servers.kill(*hosts)?;
            }
            Self::Network(condition) => servers.network().begin(*condition),
            Self::Promote(node) => {
                let client = Client::new(servers.access(), Duration::from_secs(5));
                let index = index_of(*node);
                // Promote in the background, because other faults may make the promotion fail or take a long
                // time.
                thread::spawn(move || client.promote(index));
            }
        }
        Ok(())
    }

    pub(crate) fn end(&self, servers: &mut Servers) -> io::Result<()> {
        match self {
            Self::Kill(hosts) => servers.restart(*hosts)?,
            Self::Pause(hosts) => servers.signal(*hosts, Signal::SIGCONT)?,
            Self::PowerOff(hosts) => {
                servers.network().end(&unplugged(*hosts));
                servers.restart(*hosts)?;
            }
            Self::Network(condition) => servers.network().end(condition),
            Self::Promote(_) => {}
        }
        Ok(())
    }
}

fn index_of(node: Host) -> usize {
    Host::NODES.iter().position(|host| *host == node).unwrap_or(0)
}

fn unplugged(hosts: Hosts) -> Condition {
    Condition { from: hosts, to: hosts.others(), both_ways: true, effect: Effect::Drop { percent: 100 } }
}
