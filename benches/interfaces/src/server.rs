//! The rows that need a server, which runs in a process of its own.

use std::path::Path;
use std::process::{Command, ExitCode};
use std::thread;
use std::time::Duration;

use disruptor_client::{Client, Definition, Error, Pending, Service, Stage};
use disruptor_server::{Served, Server};
use nix::time::ClockId;
use nix::unistd::Pid;
use serde_json::json;
use testkit::Process;

use crate::bank::{self, ACCOUNTS, Balances, Deposit};
use crate::{Outcome, check};

/// The environment variable that turns the benchmark into the server.
pub(crate) const SERVE: &str = "INTERFACES_SERVE";

const HERE: &str = env!("CARGO_MANIFEST_DIR");
const BATCH_EVENTS: usize = 1_000;

pub(crate) fn serve() -> ExitCode {
    let bank = Served::new(bank::builder()).query(|it: &Balances, account: usize| it.0[account]);
    Server::builder().service("bank", bank).main()
}

struct Running {
    process: Process,
    client: Client,
}

impl Running {
    fn start(directory: &Path) -> Outcome<Self> {
        let config = directory.join("config.json");
        std::fs::write(
            &config,
            json!({"server": {"limits": {"requests_per_second": 10_000_000}}}).to_string(),
        )?;
        let mut command = Process::tied_to_thread(std::env::current_exe()?);
        command.env(SERVE, "1").args(["--bind", "127.0.0.1:0", "--config"]).arg(config);
        let (process, address) = Process::serve(command.arg("--data").arg(directory.join("data")));
        let client = Client::builder(address.to_string()).build()?;
        client.service("bank").query::<u64>(&0)?;
        Ok(Self { process, client })
    }

    /// Returns the server's processor time for each of the operations of `work`.
    fn cost(&self, operations: usize, work: impl FnOnce() -> Outcome<()>) -> Outcome<f64> {
        let clock = ClockId::pid_cpu_clock_id(Pid::from_raw(self.process.id().cast_signed()))?;
        let before = clock.now()?;
        work()?;
        Ok(Duration::from(clock.now()? - before).as_secs_f64() / operations as f64)
    }
}

type Send = fn(&Service, usize) -> Result<Pending<u64>, Error>;

fn bursts(directory: &Path, in_flight: usize, send: Send) -> Outcome<f64> {
    const BURSTS: usize = 1_000;
    let server = Running::start(directory)?;
    let bank = server.client.service("bank");
    server.cost(BURSTS * in_flight, || {
        for _ in 0..BURSTS {
            let burst = (0..in_flight).map(|number| send(&bank, number)).collect::<Result<Vec<_>, _>>()?;
            burst.into_iter().try_for_each(|request| request.wait().map(drop))?;
        }
        Ok(())
    })
}

pub(crate) fn calls(directory: &Path, in_flight: usize) -> Outcome<f64> {
    bursts(directory, in_flight, |bank, number| bank.send(&Deposit::number(number)))
}

pub(crate) fn queries(directory: &Path, in_flight: usize) -> Outcome<f64> {
    bursts(directory, in_flight, |bank, number| bank.send_query(&(number % ACCOUNTS)))
}

/// The cost of the filters alone: the events are published before the stages start.
pub(crate) fn filters<const COUNT: usize>(directory: &Path, events: usize) -> Outcome<f64> {
    let server = Running::start(directory)?;
    server.client.create(&Definition::new("orders"))?;
    let orders = server.client.pipeline("orders");
    for first in (0..events).step_by(BATCH_EVENTS) {
        let order =
            |it: usize| json!({"id": it, "customer": format!("c{}", it % 977), "amount": 10 + it % 500});
        orders.publish_all((first..first + BATCH_EVENTS).map(order))?;
    }
    let names = Vec::from_iter((0..COUNT).map(|index| format!("above{index}")));
    let mut definition = Definition::new("orders").flow(format!("< journal -> {} >", names.join(" -> ")));
    for (index, name) in names.iter().enumerate() {
        definition = definition.stage(name, Stage::filter(&format!(".amount > {index}")));
    }
    server.cost(events, || {
        orders.force().change(&definition)?;
        while orders.get()?.status.stages.iter().any(|stage| stage.position < events as u64) {
            thread::sleep(Duration::from_millis(10));
        }
        Ok(())
    })
}

/// Pulls and acknowledges single events, while other workers hold this many. Every event has its own key.
pub(crate) fn leases(directory: &Path, leased: usize) -> Outcome<f64> {
    let server = Running::start(directory)?;
    server.client.create(&Definition::new("orders"))?;
    let orders = server.client.pipeline("orders");
    let group = orders.group("workers");
    group.create(&serde_json::from_value(json!({"max_pending": 100_000, "ack_wait": "1 h"}))?)?;
    for first in (0..=leased).step_by(BATCH_EVENTS) {
        let event = |it: usize| json!({"specversion": "1.0", "id": it.to_string(), "source": "s", "type": "t", "partitionkey": it.to_string(), "data": it});
        let batch = serde_json::to_vec(&Vec::from_iter((first..first + BATCH_EVENTS).map(event)))?;
        orders.message().publish_bytes("application/cloudevents-batch+json", &batch)?;
    }
    let pull = |max| group.pull::<serde::de::IgnoredAny>(max, Duration::from_secs(5));
    for _ in 0..leased / BATCH_EVENTS {
        check(pull(BATCH_EVENTS)?.events.len(), BATCH_EVENTS)?;
    }
    server.cost(BATCH_EVENTS, || {
        for sequence in leased..leased + BATCH_EVENTS {
            let pulled = pull(1)?;
            check(pulled.sequences(), vec![sequence as i64])?;
            group.ack(&pulled.sequences(), pulled.lease)?;
        }
        Ok(())
    })
}

/// Runs a script, which makes deposits of 1 to account 0, and prints its own processor time in seconds.
fn script(directory: &Path, mut command: Command, in_flight: usize, is_plain: bool) -> Outcome<f64> {
    const CALLS: usize = 50_000;
    let server = Running::start(directory)?;
    command.args([server.client.url(), &CALLS.to_string(), &in_flight.to_string()]);
    let output = command.arg(if is_plain { "plain" } else { "client" }).output()?;
    if !output.status.success() {
        return Err(format!("{command:?} has failed: {}", String::from_utf8_lossy(&output.stderr)).into());
    }
    check(server.client.service("bank").query::<usize>(&0)?.reply, CALLS)?;
    Ok(String::from_utf8(output.stdout)?.trim().parse::<f64>()? / CALLS as f64)
}

pub(crate) fn python<const IS_PLAIN: bool>(directory: &Path, in_flight: usize) -> Outcome<f64> {
    let mut command = Command::new(format!("{HERE}/../../target/tools/python/bin/python"));
    command
        .args(["-B", &format!("{HERE}/calls.py")])
        .env("PYTHONPATH", format!("{HERE}/../../clients/python"));
    script(directory, command, in_flight, IS_PLAIN)
}

pub(crate) fn node<const IS_PLAIN: bool>(directory: &Path, in_flight: usize) -> Outcome<f64> {
    let mut command = Command::new("node");
    command
        .arg(format!("{HERE}/calls.mjs"))
        .env("NODE_PATH", format!("{HERE}/../../target/tools/node_modules"));
    script(directory, command, in_flight, IS_PLAIN)
}
