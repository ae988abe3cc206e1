//! The servers of `examples/ledger`, or of one of the programs in this directory.

mod binary;
mod client;
mod counter;
mod http;
mod mirrored;

use std::net::SocketAddr;
use std::path::Path;
use std::process::{Command, ExitCode};

use serde_json::value::RawValue;
use serde_json::{Value, json};
use testkit::{Process, free_port};

use crate::load::{Caller, Cluster, Halves};
use crate::plan::{Load, Side};
use crate::process::{retry, spawn};
use crate::{Outcome, PAYEE};
use binary::{Booking, Transfer};
use client::{Call, Calling};
use http::Connection;

pub(crate) const USER_CODE: &str = include_str!("../../../../examples/ledger/src/main.rs");

/// The environment variable that turns the benchmark into a side's server. Its value is the side's name.
pub(crate) const SERVE: &str = "LEDGER_BENCH_SERVE";

pub(crate) fn serve(side: &str) -> Outcome<ExitCode> {
    match Side::ALL.into_iter().find(|it| it.name() == side) {
        Some(Side::Binary) => Ok(binary::serve()),
        Some(Side::Counter) => Ok(counter::serve()),
        Some(Side::Sending) => Ok(mirrored::serve(true)),
        Some(Side::Silent) => Ok(mirrored::serve(false)),
        _ => Err(format!("{SERVE} must be binary, counter, sending or silent").into()),
    }
}

fn transfer() -> Transfer {
    Transfer { from: "bank".into(), to: PAYEE.into(), amount: 1 }
}

pub(crate) struct Ours {
    side: Side,
    servers: Vec<Process>,
    addresses: Vec<SocketAddr>,
    ticket: Option<String>,
}

impl Ours {
    /// Starts one server without replication, or several servers that replicate by Raft.
    pub(crate) fn start(side: Side, program: &Path, directory: &Path, nodes: usize) -> Outcome<Self> {
        let addresses = || (0..nodes).map(|_| SocketAddr::from(([127, 0, 0, 1], free_port()))).collect();
        let [addresses, peers]: [Vec<_>; 2] = [addresses(), addresses()];
        let peers: Vec<_> =
            peers.iter().enumerate().map(|(index, it)| format!("node-{index}={it}")).collect();
        let config = directory.join("config.json");
        let server = json!({"limits": {"requests_per_second": 10_000_000}});
        std::fs::write(&config, json!({"server": server}).to_string())?;
        let mut servers = Vec::new();
        for (index, address) in addresses.iter().enumerate() {
            let node = format!("node-{index}");
            let data = directory.join(&node);
            let mut command = Command::new(program);
            if matches!(side, Side::Binary | Side::Counter | Side::Sending | Side::Silent) {
                command.env(SERVE, side.name());
            }
            if nodes > 1 {
                command.args(["--node", &node, "--peers", &peers.join(",")]);
            }
            command.arg("--bind").arg(address.to_string()).arg("--data").arg(&data);
            command.arg("--config").arg(&config);
            servers.push(spawn(&command, &data.with_extension("log"))?);
        }
        Ok(Self { servers, ..Self::at(side, addresses)? })
    }

    /// Waits until the servers at these addresses have a leader.
    pub(crate) fn at(side: Side, addresses: Vec<SocketAddr>) -> Outcome<Self> {
        let ours = Self { side, servers: Vec::new(), addresses, ticket: None };
        retry("leader", || {
            ours.addresses.iter().try_for_each(|address| balance(*address, "ledger").map(drop))?;
            ours.backlog()?;
            ours.leader_index()
        })?;
        Ok(ours)
    }

    /// Gives all calls an identity.
    pub(crate) fn with_user(self) -> Outcome<Self> {
        let mut leader = Connection::open(self.addresses[self.leader_index()?])?;
        let created =
            leader.request("POST /api/v1/disruptor/ledger/tickets?subject=anna@example.com", "", "")?;
        Ok(Self { ticket: Some(created["ticket"].as_str().ok_or("there is no ticket")?.to_owned()), ..self })
    }

    fn leader_first(&self) -> Outcome<Vec<SocketAddr>> {
        let mut addresses = self.addresses.clone();
        addresses.rotate_left(self.leader_index()?);
        Ok(addresses)
    }

    fn calling(&self) -> Outcome<Box<dyn Calling>> {
        let service = client::connect(&self.leader_first()?, self.ticket.as_deref())?;
        let is_booked = |booking: Booking| booking.ok;
        Ok(match self.side {
            Side::Binary => Box::new(Call { service: service.binary(), input: transfer(), is_booked }),
            Side::Counter => {
                Box::new(Call { service: service.binary(), input: 1_u64, is_booked: |it: u64| it > 0 })
            }
            // The peer's command is encoded only once, too.
            _ => Box::new(Call {
                service,
                input: RawValue::from_string(json!(transfer()).to_string())?,
                is_booked,
            }),
        })
    }

    /// Returns the index of the leader, once every server is a voter.
    fn leader_index(&self) -> Outcome<usize> {
        if self.addresses.len() == 1 {
            return Ok(0);
        }
        let leads = |address: &SocketAddr| -> Outcome<bool> {
            let cluster = Connection::open(*address)?.request("GET /api/v1/cluster", "", "")?;
            let replicas = cluster["pipelines"].as_array().ok_or("there are no pipelines")?;
            let has_all_voters =
                |it: &Value| it["voters"].as_array().map_or(0, Vec::len) == self.addresses.len();
            let leads_ledger = replicas.iter().any(|it| it["name"] == "ledger" && it["role"] == "leader");
            Ok(leads_ledger && replicas.iter().all(has_all_voters))
        };
        let leader = self.addresses.iter().position(|address| leads(address).unwrap_or(false));
        Ok(leader.ok_or("no server leads with all voters")?)
    }
}

impl Cluster for Ours {
    fn callers(&self, load: Load) -> Outcome<Vec<Caller>> {
        if !load.is_http {
            let calling = self.calling()?;
            return Ok((0..load.callers).map(|_| calling.caller(load.depth)).collect());
        }
        let addresses = self.leader_first()?;
        let transfer = json!(transfer()).to_string();
        Ok((0..load.callers)
            .map(|number| http::caller(addresses.clone(), self.ticket.as_deref(), transfer.clone(), number))
            .collect())
    }

    fn halves(&self) -> Outcome<Halves> {
        Ok(self.calling()?.halves())
    }

    fn balance(&self) -> Outcome<i128> {
        balance(self.addresses[retry("leader", || self.leader_index())?], "ledger")
    }

    fn backlog(&self) -> Outcome<i128> {
        if self.side != Side::Sending {
            return Ok(0);
        }
        let delivered = balance(self.addresses[0], "mirror")?;
        Ok(balance(self.addresses[0], "ledger")? - delivered)
    }

    fn leader(&mut self) -> Outcome<&mut Process> {
        let index = self.leader_index()?;
        Ok(&mut self.servers[index])
    }

    fn processes(&self) -> Vec<u32> {
        self.servers.iter().map(|server| server.id()).collect()
    }
}

fn balance(address: SocketAddr, service: &str) -> Outcome<i128> {
    let query = json!({"account": PAYEE}).to_string();
    let target = format!("POST /api/v1/disruptor/{service}/query");
    let response = Connection::open(address)?.request(&target, "", &query)?;
    Ok(response["reply"]["balance"].as_i64().ok_or("the reply has no balance")?.into())
}
