//! A cluster of an earlier version that is upgraded one server at a time, under load.

use std::io;
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use crate::chaos::{Workload, begin, compare, settle, wait};
use crate::load::Load;
use crate::network::{Host, Hosts};
use crate::servers::Servers;

/// How long each combination of versions runs under each leader.
const TURN: Duration = Duration::from_secs(2);

/// Upgrades each node to the binary `new`, and returns whether the cluster's guarantees held.
pub(crate) fn run(servers: &mut Servers, new: &Path) -> io::Result<bool> {
    let client = begin(servers, "quorum", "all")?;
    let load = Load::start(servers.access(), 0, Instant::now());
    settle(&client, load.shared())?;
    servers.set_program(new);
    for node in Host::NODES {
        println!("upgrade {node}");
        servers.stop(node)?;
        servers.restart(Hosts::new([node]))?;
        // Make each node the leader in turn, so that old servers replicate from new servers and vice versa.
        for leader in 0..3 {
            wait("a handover", || client.promote(leader))?;
            settle(&client, load.shared())?;
            thread::sleep(TURN);
        }
    }
    compare(servers, &client, Box::new(load), Vec::new(), "the upgrade")
}
