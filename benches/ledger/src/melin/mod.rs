//! A counter on Melin, whose licence (BUSL 1.1) allows this use. Two nodes of three sync a call before its reply.
//!
//! Its threads aren't pinned, so they yield while they wait. It takes no snapshots, and writes no ticks.

mod client;
mod counter;

use std::fs;
use std::net::SocketAddr;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::Command;
use std::thread;
use std::time::Duration;

use clap::Parser;
use melin_client::SigningKey;
use melin_client::key::authorized_keys_line;
use melin_server_runtime::StartupEvents;
use melin_server_runtime::server::{self, ServerConfig};
use testkit::{Process, free_port};

use crate::Outcome;
use crate::load::{Caller, Cluster, Halves};
use crate::plan::Load;
use crate::process::{retry, spawn};

/// The first argument with which the benchmark starts itself as a node. A directory and Melin's options follow.
pub(crate) const SERVE: &str = "serve-melin";

/// The counter guards nothing, so every machine makes the same keys.
const CLIENT_SEED: [u8; 32] = [1; 32];
const REPLICA_SEED: [u8; 32] = [2; 32];

/// A node fills its next journal file with zeros when it starts. That shouldn't fall into the measurement.
const SETTLING_TIME: Duration = Duration::from_millis(1_500);

pub(crate) fn serve(directory: &Path, options: &[String]) -> Outcome<()> {
    fs::create_dir_all(directory)?;
    std::env::set_current_dir(directory)?;
    let line = |role, seed| authorized_keys_line(role, &SigningKey::from_bytes(seed).verifying_key(), role);
    let keys = [line("operator", &CLIENT_SEED), line("replication", &REPLICA_SEED)];
    fs::write("authorized_keys", keys.join("\n"))?;
    fs::write("replica.key", REPLICA_SEED)?;
    let fixed =
        "melin --cores none --snapshot-interval-ms 0 --tick-interval-ms 0 --replication-key replica.key";
    let config = ServerConfig::parse_from(fixed.split(' ').chain(options.iter().map(String::as_str)));
    server::run::<counter::Total>(config, StartupEvents::none(), (), counter::Wire, counter::Wire, None)
        .map_err(|error| error.to_string().into())
}

/// Writes an idle node's journal over itself. Melin only allocates its first file, so each sync would also log the
/// file system's metadata. Its later files, which a long run has, are filled with zeros in advance.
fn write_over(journal: &Path) -> Outcome<()> {
    let file = fs::File::options().read(true).write(true).open(journal)?;
    let mut chunk = vec![0; 1 << 20];
    for offset in (0..file.metadata()?.len()).step_by(chunk.len()) {
        let bytes = file.read_at(&mut chunk, offset)?;
        file.write_all_at(&chunk[..bytes], offset)?;
    }
    Ok(file.sync_all()?)
}

pub(crate) struct Melin {
    /// The leader is the first.
    servers: Vec<Process>,
    leader: SocketAddr,
}

impl Melin {
    pub(crate) fn start(directory: &Path, nodes: usize) -> Outcome<Self> {
        let address = || format!("127.0.0.1:{}", free_port());
        let leader = address();
        let replication = address();
        let mut servers = Vec::new();
        for index in 0..nodes {
            let data = directory.join(format!("node-{index}"));
            let mut command = Command::new(std::env::current_exe()?);
            command.arg(SERVE).arg(&data).args(["--health-bind", &address()]);
            if nodes == 1 {
                command.args(["--bind", &leader, "--standalone", "--ack-policy", "disk"]);
            } else if index == 0 {
                command.args(["--bind", &leader, "--replication-bind", &replication]);
                command.args(["--ack-policy", "two-disks", "--no-degraded-acks"]);
            } else {
                command.args([
                    "--bind",
                    &address(),
                    "--replica-of",
                    &replication,
                    "--ack-policy",
                    "two-disks",
                ]);
            }
            servers.push(spawn(&command, &data.with_extension("log"))?);
        }
        let melin = Self { servers, leader: leader.parse()? };
        retry("leader", || melin.balance())?;
        thread::sleep(SETTLING_TIME);
        for index in 0..nodes {
            write_over(&directory.join(format!("node-{index}/melin.journal")))?;
        }
        Ok(melin)
    }

    pub(crate) fn at(leader: SocketAddr) -> Self {
        Self { servers: Vec::new(), leader }
    }
}

impl Cluster for Melin {
    fn callers(&self, load: Load) -> Outcome<Vec<Caller>> {
        (0..load.callers).map(|_| Ok(self.halves()?.into_caller())).collect()
    }

    fn halves(&self) -> Outcome<Halves> {
        client::connect(self.leader, &SigningKey::from_bytes(&CLIENT_SEED))
    }

    fn balance(&self) -> Outcome<i128> {
        client::total(self.leader, &SigningKey::from_bytes(&CLIENT_SEED))
    }

    fn leader(&mut self) -> Outcome<&mut Process> {
        Ok(&mut self.servers[0])
    }

    fn processes(&self) -> Vec<u32> {
        self.servers.iter().map(|server| server.id()).collect()
    }
}
