//! A cluster of an earlier version on NATS is upgraded one server at a time, and then moves to Raft, all
//! under load.

use std::io;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::thread;
use std::time::{Duration, Instant};

use crate::chaos::{compare, prepare, progress, settle, start_workload, wait};
use crate::client::Client;
use crate::load::Shared;
use crate::network::{Host, Hosts};
use crate::servers::Servers;

/// How long each combination of versions runs under each leader.
const TURN: Duration = Duration::from_secs(2);

/// Upgrades each node to the program `new`, and then migrates with the program `cli`. Returns whether the
/// cluster's guarantees held.
pub(crate) fn run(servers: &mut Servers, new: PathBuf, cli: &Path) -> io::Result<bool> {
    let client = prepare(servers)?;
    let workload = start_workload(servers, testkit::seed(0), Instant::now());
    let load = workload.shared();
    settle(&client, load)?;
    servers.programs.replace_node_program(new);
    restart_in_turn(servers, &client, load)?;
    let outcome = leave_nats(servers, &client, load, cli);
    let problems = Vec::from_iter(outcome.err().map(|error| error.to_string()));
    compare(servers, &client, workload, problems, "the upgrade and the migration")
}

/// Restarts one node after the other with the program that is set now.
fn restart_in_turn(servers: &mut Servers, client: &Client, load: &Shared) -> io::Result<()> {
    for (index, node) in Host::NODES.into_iter().enumerate() {
        println!("upgrade {node}");
        // The middle node is killed while it leads. So the two versions must elect a leader without a
        // handover, and one of them opens a log that the other has left between two checkpoints.
        if index == 1 {
            wait("a handover", || client.promote(index))?;
            servers.kill(Hosts::new([node]))?;
        } else {
            servers.stop(node)?;
        }
        progress(client, (index + 1) % 3)?;
        servers.restart(Hosts::new([node]))?;
        // Make each node the leader in turn, so that old servers replicate from new servers and vice versa.
        for leader in 0..3 {
            wait("a handover", || client.promote(leader))?;
            settle(client, load)?;
            thread::sleep(TURN);
        }
    }
    Ok(())
}

fn leave_nats(servers: &mut Servers, client: &Client, load: &Shared, cli: &Path) -> io::Result<()> {
    migrate(servers, cli, 0)?;
    settle(client, load)?;
    println!("stop the nats-servers");
    servers.kill(Hosts::new(Host::NATS))?;
    // A repeated migration must do no harm, and needs no NATS.
    migrate(servers, cli, 1)?;
    // Each node restarts with its old flags.
    for (leader, host) in Host::NODES.into_iter().enumerate() {
        wait("a handover", || client.promote(leader))?;
        println!("kill the leader {host}");
        servers.kill(Hosts::new([host]))?;
        progress(client, (leader + 1) % 3)?;
        servers.restart(Hosts::new([host]))?;
        settle(client, load)?;
    }
    Ok(())
}

fn migrate(servers: &Servers, cli: &Path, node: usize) -> io::Result<()> {
    println!("migrate through {}", Host::NODES[node]);
    let (access, mut command) = (servers.access(), Command::new(cli));
    command.args(["--url", &format!("http://{}", access.nodes[node]), "cluster", "migrate"]);
    // Keep the user's own contexts out of this.
    command.env("XDG_CONFIG_HOME", &servers.programs.directory).env_remove("DISRUPTOR_CONTEXT");
    let status = command.env("DISRUPTOR_TOKEN", &access.token).status()?;
    if status.success() {
        Ok(())
    } else {
        Err(io::Error::other(format!("the migration ended with {status}")))
    }
}
