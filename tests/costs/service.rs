//! A served service with the ledger's shape, whose handlers allocate nothing.

use disruptor_engine::WaitStrategy;
use disruptor_server::{Served, Server};
use disruptor_service::{Context, Phase, Service, disruptor, state_as_json};
use serde::{Deserialize, Serialize};
use tempfile::TempDir;
use testkit::{LONG, until};

pub(crate) const NAME: &str = "till";

disruptor! {
    pub(crate) struct Till;
    input: amount: u64;
    reply: total: u64;
    price(&amount) -> cents: u64 = |amount| 100 * amount;
    sum(&cents, &mut total, context) { state: Sum } = add;
    < journal -> (replicate, price) -> sum >
}

#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct Sum(u64);

state_as_json!(Sum);

fn add(sum: &mut Sum, cents: &u64, total: &mut u64, context: &mut Context) {
    sum.0 += cents;
    *total = sum.0;
    context.emit(total);
}

pub(crate) struct Running {
    pub(crate) service: Service<Till<()>>,
    pub(crate) server: Server,
    _directory: TempDir,
}

/// Starts a server whose threads are the same on every machine.
pub(crate) fn start() -> Running {
    // In memory, a write never puts its thread to sleep.
    let directory = tempfile::tempdir_in("/dev/shm").expect("a directory");
    let config = directory.path().join("server.toml");
    std::fs::write(&config, "[server]\nthreads = 1\nidle_timeout = '1 day'").expect("written");
    // SAFETY: the function takes no arguments, and has no preconditions.
    let core = usize::try_from(unsafe { libc::sched_getcpu() }).expect("Linux knows the core");
    // With one core, one thread runs all stages. Any wait that spins would hide hand-overs.
    let builder = Till { sum: Sum::default() }.service().cores([core]).wait(WaitStrategy::Blocking);
    let service = builder.timeout(LONG).detached();
    let server = Server::builder().bind("127.0.0.1:0").data(directory.path().join("data")).config(config);
    let server = server.service(NAME, Served::new(service.clone())).start().expect("started");
    until("the service to take calls", || service.status().phase == Phase::Live);
    Running { service, server, _directory: directory }
}
