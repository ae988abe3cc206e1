//! `examples/ledger`. Each caller has its own HTTP connection, and sends an `Idempotency-Key` with every
//! call.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::process::Command;

use serde_json::{Value, json};
use testkit::{Nats, free_port};

use crate::load::{Caller, Cluster};
use crate::process::{Process, retry};
use crate::{Outcome, PAYEE};

pub(crate) const USER_CODE: &str = include_str!("../../../examples/ledger/src/main.rs");

pub(crate) struct Ours {
    servers: Vec<Process>,
    addresses: Vec<SocketAddr>,
    _nats: Vec<Nats>,
    /// The number of callers so far. Each caller's number makes its idempotency keys unique.
    callers: usize,
}

impl Ours {
    /// Starts one server without replication, or several servers that each have their own nats-server.
    pub(crate) fn start(program: &Path, directory: &Path, nodes: usize) -> Outcome<Self> {
        let addresses = || (0..nodes).map(|_| SocketAddr::from(([127, 0, 0, 1], free_port()))).collect();
        let [addresses, gossip, routes]: [Vec<_>; 3] = [addresses(), addresses(), addresses()];
        let start_nats = |(index, route)| {
            let routes: Vec<_> = routes.iter().map(|route| format!("nats://{route}")).collect();
            let cluster = format!("cluster {{ name: bench, listen: \"{route}\", routes: {routes:?} }}");
            let config = format!("server_name: nats-{index}\n{}\n{cluster}", Nats::JETSTREAM);
            Nats::start(&directory.join(format!("nats-{index}")), &config)
        };
        let nats: Vec<_> = routes.iter().enumerate().filter(|_| nodes > 1).map(start_nats).collect();
        let mut servers = Vec::new();
        for (index, address) in addresses.iter().enumerate() {
            let (data, mut command) = (directory.join(format!("node-{index}")), Command::new(program));
            let mut server = json!({"limits": {"requests_per_second": 10_000_000}});
            if let Some(nats) = nats.get(index) {
                let (node, nats) = (format!("node-{index}"), [nats.url()]);
                server["cluster"] =
                    json!({"node": node, "bind": gossip[index], "seeds": gossip, "nats": nats});
                command.arg("--cluster");
            }
            std::fs::write(data.with_extension("json"), json!({"server": server}).to_string())?;
            command.arg("--bind").arg(address.to_string()).arg("--data").arg(&data);
            command.arg("--config").arg(data.with_extension("json"));
            servers.push(Process::start(&command, &data.with_extension("log"))?);
        }
        let ours = Self { servers, addresses, _nats: nats, callers: 0 };
        retry("leader", || {
            ours.addresses.iter().try_for_each(|address| balance(*address).map(drop))?;
            ours.leader_index()
        })?;
        Ok(ours)
    }

    /// Returns the index of the leader, once every server is a voter.
    fn leader_index(&self) -> Outcome<usize> {
        if self.addresses.len() == 1 {
            return Ok(0);
        }
        let leads = |address: &SocketAddr| -> Outcome<bool> {
            let cluster = Connection::open(*address)?.request("GET /api/v1/cluster", "", "")?;
            let replica = &cluster["pipelines"][0];
            let voters = replica["voters"].as_array().map_or(0, Vec::len);
            Ok(replica["role"] == "leader" && voters == self.addresses.len())
        };
        let leader = self.addresses.iter().position(|address| leads(address).unwrap_or(false));
        Ok(leader.ok_or("no server leads with all voters")?)
    }
}

impl Cluster for Ours {
    fn callers(&mut self, count: usize) -> Outcome<Vec<Caller>> {
        let (leader, first) = (self.leader_index()?, self.callers);
        self.callers += count;
        let caller = |caller| -> Caller {
            let (addresses, mut node, mut connection, mut calls) = (self.addresses.clone(), leader, None, 0);
            let transfer = json!({"from": "bank", "to": PAYEE, "amount": 1}).to_string();
            Box::new(move || {
                calls += 1;
                let key = format!("Idempotency-Key: {caller}-{calls}\r\n");
                // After an error, the caller sends the same call to the next server.
                retry("reply", || {
                    let open = connection.take().map_or_else(|| Connection::open(addresses[node]), Ok);
                    let called = open.and_then(|mut open| {
                        let response = open.request("POST /api/v1/disruptor/ledger/call", &key, &transfer)?;
                        connection = Some(open);
                        Ok(response["reply"]["ok"] == true)
                    });
                    called.inspect_err(|_| node = (node + 1) % addresses.len())
                })
            })
        };
        Ok((first..first + count).map(caller).collect())
    }

    fn balance(&self) -> Outcome<i128> {
        balance(self.addresses[retry("leader", || self.leader_index())?])
    }

    fn leader(&mut self) -> Outcome<&mut Process> {
        let index = self.leader_index()?;
        Ok(&mut self.servers[index])
    }
}

fn balance(address: SocketAddr) -> Outcome<i128> {
    let query = json!({"account": PAYEE}).to_string();
    let response = Connection::open(address)?.request("POST /api/v1/disruptor/ledger/query", "", &query)?;
    Ok(response["reply"]["balance"].as_i64().ok_or("the reply has no balance")?.into())
}

/// A minimal HTTP client, which leaves as much CPU time as possible to the servers.
struct Connection(BufReader<TcpStream>);

impl Connection {
    fn open(address: SocketAddr) -> Outcome<Self> {
        let stream = TcpStream::connect(address)?;
        stream.set_nodelay(true)?;
        Ok(Self(BufReader::new(stream)))
    }

    /// Returns the body of the response. Any status other than 200 is an error.
    fn request(&mut self, target: &str, headers: &str, body: &str) -> Outcome<Value> {
        let request = format!(
            "{target} HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json\r\n{headers}\
             Content-Length: {}\r\n\r\n{body}",
            body.len()
        );
        self.0.get_mut().write_all(request.as_bytes())?;
        let mut head = String::with_capacity(512);
        while self.0.read_line(&mut head)? > "\r\n".len() {}
        head.make_ascii_lowercase();
        let length = head.lines().find_map(|line| line.strip_prefix("content-length: "));
        let mut body = vec![0; length.ok_or("the response has no length")?.parse()?];
        self.0.read_exact(&mut body)?;
        if !head.starts_with("http/1.1 200") {
            return Err(String::from_utf8_lossy(&body).into());
        }
        Ok(serde_json::from_slice(&body)?)
    }
}
