//! Begins and ends faults.

use std::io;
use std::thread;
use std::time::Duration;

use nix::sys::signal::Signal;

use crate::chaos::{progress, wait};
use crate::client::Client;
use crate::jetstream::shorten_logs;
use crate::network::{Condition, Effect, Host, Hosts};
use crate::plan::Fault;
use crate::servers::Servers;

/// How long a machine stays stalled after another machine has lost power. This is long enough for NATS to
/// elect new leaders.
const STALL: Duration = Duration::from_secs(12);

/// How long two nodes that lack events run without the third. This is long enough for several elections.
const TEMPTATION: Duration = Duration::from_secs(10);

/// After this time, the running nodes store checkpoints from which the shortened log continues.
const CHECKPOINT_TIME: Duration = Duration::from_secs(2);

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
            Self::Blackout => servers.back_up(Hosts::new(Host::NATS))?,
            Self::Rollback { forgets, stalls } => {
                servers.kill(Hosts::new([Host::NATS[3 - forgets - stalls]]))?;
                servers.back_up(Hosts::new([Host::NATS[*forgets]]))?;
            }
            Self::Wipe(hosts) => {
                servers.kill(*hosts)?;
                hosts.iter().try_for_each(|host| servers.wipe(host))?;
            }
            Self::FullDisk(node) => servers.fill_disk(*node)?,
            Self::Restore { source, .. } => servers.back_up(Hosts::new([*source]))?,
            Self::Recreate(node) => servers.kill(Hosts::new([*node]))?,
            Self::HungDisk(node) => servers.hang_disk(*node)?,
            Self::Leave { node, is_replaced } => {
                let client = Client::new(servers.access(), Duration::from_secs(30));
                wait(&format!("{node} to leave"), || client.leave(index_of(*node)))?;
                servers.stop(*node)?;
                if *is_replaced {
                    servers.wipe(*node)?;
                }
            }
            Self::Lag { lags, forgets, has_backup } => {
                servers.kill(Hosts::new([Host::NODES[*lags]]))?;
                if *has_backup {
                    servers.back_up(Hosts::new([Host::NODES[*forgets]]))?;
                }
            }
        }
        Ok(())
    }

    pub(crate) fn end(&self, servers: &mut Servers) -> io::Result<()> {
        match self {
            Self::Kill(hosts) | Self::Wipe(hosts) => servers.restart(*hosts)?,
            Self::Pause(hosts) => servers.signal(*hosts, Signal::SIGCONT)?,
            Self::PowerOff(hosts) => {
                servers.network().end(&unplugged(*hosts));
                servers.restart(*hosts)?;
            }
            Self::Network(condition) => servers.network().end(condition),
            Self::Promote(_) => {}
            Self::Blackout => {
                let all = Hosts::new(Host::NODES.into_iter().chain(Host::NATS));
                servers.kill(all)?;
                Host::NATS.into_iter().try_for_each(|nats| servers.restore(nats, nats))?;
                servers.restart(all)?;
            }
            Self::Rollback { forgets, stalls } => {
                let machine = |index: usize| Hosts::new([Host::NODES[index], Host::NATS[index]]);
                servers.signal(machine(*stalls), Signal::SIGSTOP)?;
                servers.kill(machine(*forgets))?;
                servers.restore(Host::NATS[*forgets], Host::NATS[*forgets])?;
                servers.restart(Hosts::new(
                    machine(*forgets).iter().chain([Host::NATS[3 - forgets - stalls]]),
                ))?;
                thread::sleep(STALL);
                servers.signal(machine(*stalls), Signal::SIGCONT)?;
            }
            Self::FullDisk(node) => servers.free_disk(*node)?,
            Self::Restore { node, source } => {
                servers.kill(Hosts::new([*node]))?;
                servers.restore(*node, *source)?;
                servers.restart(Hosts::new([*node]))?;
            }
            Self::Recreate(node) | Self::Leave { node, .. } => servers.restart(Hosts::new([*node]))?,
            Self::HungDisk(node) => {
                let client = Client::new(servers.access(), Duration::from_secs(5));
                let reported =
                    wait(&format!("{node} to report its disk"), || client.reports_disk(index_of(*node)));
                servers.release_disk();
                reported?;
            }
            Self::Lag { lags, forgets, has_backup } => end_lag(servers, *lags, *forgets, *has_backup)?,
        }
        Ok(())
    }
}

fn end_lag(servers: &mut Servers, lags: usize, forgets: usize, has_backup: bool) -> io::Result<()> {
    let (client, complete) = (Client::new(servers.access(), Duration::from_secs(5)), 3 - lags - forgets);
    progress(&client, complete)?;
    let (nats, pipeline) = (servers.address(Host::NATS[0], 4_222), servers.access().pipeline);
    wait("JetStream to shorten the log", || shorten_logs(&nats, pipeline).map_err(|it| it.to_string()))?;
    thread::sleep(CHECKPOINT_TIME);
    progress(&client, complete)?;
    let [lags, forgets, complete] = [lags, forgets, complete].map(|index| Host::NODES[index]);
    servers.kill(Hosts::new([forgets, complete]))?;
    if has_backup { servers.restore(forgets, forgets) } else { servers.wipe(forgets) }?;
    servers.restart(Hosts::new([lags, forgets]))?;
    thread::sleep(TEMPTATION);
    servers.restart(Hosts::new([complete]))
}

fn index_of(node: Host) -> usize {
    Host::NODES.iter().position(|host| *host == node).unwrap_or(0)
}

fn unplugged(hosts: Hosts) -> Condition {
    Condition { from: hosts, to: hosts.others(), both_ways: true, effect: Effect::Drop { percent: 100 } }
}
