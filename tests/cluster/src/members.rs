//! Changes of the members of a cluster on Raft: a fourth node, and the loss of a majority.

use std::io;
use std::time::Duration;

use serde_json::Value;

use crate::chaos::{progress, wait};
use crate::client::Client;
use crate::network::{Host, Hosts};
use crate::servers::{Access, Servers};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

/// Returns a client that reaches the spare node under every index.
fn spare_client(servers: &Servers) -> Client {
    let nodes = [Host::SPARE; 3].map(|spare| servers.address(spare, 8_080));
    Client::new(&Access { nodes, ..servers.access().clone() }, REQUEST_TIMEOUT)
}

/// Checks that each pipeline of a node has a leader and this many voters.
fn has_voters(client: &Client, node: usize, count: usize) -> Result<(), String> {
    let cluster = client.cluster(node).ok_or("no response")?;
    let is_led =
        |it: &Value| it["leader"].is_string() && it["voters"].as_array().map(Vec::len) == Some(count);
    let pipelines = cluster["pipelines"].as_array().filter(|all| !all.is_empty());
    if pipelines.is_some_and(|all| all.iter().all(is_led)) { Ok(()) } else { Err(cluster.to_string()) }
}

/// Starts the spare node, and makes it the leader once it votes.
pub(crate) fn add_spare(servers: &mut Servers) -> io::Result<()> {
    servers.restart(Hosts::new([Host::SPARE]))?;
    let client = spare_client(servers);
    // It may need minutes for a long history, so the wait goes on while it copies events.
    let copied = || client.replica(0).and_then(|replica| replica["next"].as_u64());
    let mut before = None;
    while let Err(error) = wait("the fourth node to vote", || has_voters(&client, 0, 4)) {
        let now = copied();
        if now <= std::mem::replace(&mut before, now) {
            return Err(error);
        }
    }
    wait("the fourth node to lead", || client.promote(0))?;
    progress(&client, 0)
}

pub(crate) fn remove_spare(servers: &mut Servers, leaves: bool) -> io::Result<()> {
    if leaves {
        let client = spare_client(servers);
        wait("the fourth node to leave", || client.leave(0))?;
        servers.stop(Host::SPARE)?;
    } else {
        servers.kill(Hosts::new([Host::SPARE]))?;
    }
    servers.wipe(Host::SPARE)
}

/// Destroys the two nodes other than `survivor`, recovers, and starts them with empty disks. The node `first`
/// is down already.
pub(crate) fn recover(servers: &mut Servers, survivor: usize, first: usize) -> io::Result<()> {
    let client = Client::new(servers.access(), REQUEST_TIMEOUT);
    // The survivor is now part of every majority. Once it has committed more, it has every acknowledged
    // event, so the recovery may lose none.
    progress(&client, survivor)?;
    let lost = Hosts::new([first, 3 - survivor - first].map(|index| Host::NODES[index]));
    servers.kill(lost)?;
    lost.iter().try_for_each(|host| servers.wipe(host))?;
    wait("the recovery", || {
        has_voters(&client, survivor, 1).or_else(|state| client.recover(survivor).and(Err(state)))
    })?;
    progress(&client, survivor)?;
    servers.restart(lost)
}
