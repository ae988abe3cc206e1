//! The ledger on ultima_cluster. All callers share one pipelined connection to its TCP gateway.

mod client;
mod ledger;

use std::path::Path;
use std::process::Command;
use std::thread;

use bincode::config::standard;
use bincode::serde::{decode_from_slice, encode_to_vec};
use testkit::{Process, free_port};
use uc_gateway::{Edge, EdgeConfig, Member};
use uc_node::{Node, config_file};
use uc_remote::{Consistency, RemoteClient, RemoteConfig};

use crate::load::{Caller, Cluster};
use crate::plan::Load;
use crate::process::{retry, spawn};
use crate::{Outcome, PAYEE};
use ledger::Transfer;

/// The first argument with which the benchmark starts itself as a server of the peer.
pub(crate) const SERVE: &str = "serve-peer";

pub(crate) const USER_CODE: &str = include_str!("ledger.rs");

/// The name of the application, and of its only state machine.
const APPLICATION: &str = "ledger";

const PATIENT_TIMEOUTS: &str =
    "election_timeout_min_ns = 1_500_000_000\nelection_timeout_max_ns = 3_000_000_000";

/// Runs a node, its service and its gateway, with default settings apart from the calls in flight. They
/// share a process, so that one SIGKILL stops all three and clients notice the failure at once.
pub(crate) fn serve(config: &Path, gateways: &[String]) -> Outcome<()> {
    let (config, _) = config_file::load_from_path(config)?;
    let directory = config.instance_dir.clone();
    let listen = gateways[config.id as usize].parse()?;
    let _node = Node::start(config)?;
    let _service = ledger::start(&directory)?;
    let members = (0..).zip(gateways).map(|(node_id, gateway)| Member { node_id, gateway: gateway.clone() });
    let _gateway = Edge::start(EdgeConfig {
        instance_dir: directory,
        app_id: APPLICATION.to_owned(),
        listen,
        members: members.collect(),
        // The default admits only a quarter of the deepest load.
        per_conn_inflight: Load::DEEP.depth.try_into()?,
        ..EdgeConfig::defaults()
    })?;
    loop {
        thread::park();
    }
}

pub(crate) struct Peer {
    servers: Vec<Process>,
    gateways: Vec<String>,
}

impl Peer {
    /// On a machine with fewer cores than the nodes have polling threads, the default election timeout causes
    /// needless elections. If `is_patient`, the timeout is therefore as long as our lease.
    pub(crate) fn start(directory: &Path, nodes: usize, is_patient: bool) -> Outcome<Self> {
        let timeouts = if is_patient { PATIENT_TIMEOUTS } else { "" };
        let addresses = || (0..nodes).map(|_| format!("127.0.0.1:{}", free_port())).collect::<Vec<_>>();
        let binds = addresses();
        let gateways = addresses();
        let members = binds.iter().enumerate().map(|(id, bind)| format!("{{ id = {id}, addr = {bind:?} }}"));
        let members = members.collect::<Vec<_>>().join(", ");
        let mut servers = Vec::new();
        for (id, bind) in binds.iter().enumerate() {
            let data = directory.join(format!("node-{id}"));
            let config = format!(
                "id = {id}\nbind = {bind:?}\ninstance_dir = {data:?}\napp_id = {APPLICATION:?}\n\
                 members = [{members}]\nservices.names = [{APPLICATION:?}]\n\
                 crypto.enabled = false\nadmin.auth = \"none\"\n{timeouts}"
            );
            std::fs::create_dir_all(&data)?;
            std::fs::write(data.with_extension("toml"), config)?;
            let mut command = Command::new(std::env::current_exe()?);
            command.arg(SERVE).arg(data.with_extension("toml")).args(&gateways);
            servers.push(spawn(&command, &data.with_extension("log"))?);
        }
        let peer = Self { servers, gateways };
        retry("leader", || peer.balance())?;
        Ok(peer)
    }

    fn client_config(&self) -> RemoteConfig {
        RemoteConfig {
            app_id: APPLICATION.to_owned(),
            members: self.gateways.clone(),
            ..RemoteConfig::default()
        }
    }

    /// Returns the payee's balance, and the client that has found the leader to ask for that balance.
    fn query(&self) -> Outcome<(i128, RemoteClient)> {
        let client = RemoteClient::connect(self.client_config())?;
        let response = client.query(&encode_to_vec(PAYEE, standard())?, Consistency::Linearizable)?.wait()?;
        Ok((decode_from_slice(&response.bytes, standard())?.0, client))
    }
}

impl Cluster for Peer {
    fn callers(&self, load: Load) -> Outcome<Vec<Caller>> {
        let transfer = Transfer { from: "bank".into(), to: PAYEE.into(), amount: 1 };
        let command = encode_to_vec(transfer, standard())?;
        match load.depth {
            1 => client::blocking(self.client_config(), &command, load.callers),
            _ => {
                (0..load.callers).map(|_| client::pipelined(self.client_config(), command.clone())).collect()
            }
        }
    }

    fn balance(&self) -> Outcome<i128> {
        Ok(self.query()?.0)
    }

    fn leader(&mut self) -> Outcome<&mut Process> {
        let address = self.query()?.1.connected_addr();
        let index = self.gateways.iter().position(|gateway| Some(gateway) == address.as_ref());
        Ok(&mut self.servers[index.ok_or("the client isn't connected to a gateway")?])
    }

    fn processes(&self) -> Vec<u32> {
        self.servers.iter().map(|server| server.id()).collect()
    }
}
