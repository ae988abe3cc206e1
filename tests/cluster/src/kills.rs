//! Random faults under load, followed by a consistency check.

use std::io;
use std::thread;
use std::time::{Duration, Instant};

use serde_json::Value;

use crate::client::Client;
use crate::ledger::{self, Mix, Transfers};
use crate::load::{Load, Shared};
use crate::network::Host;
use crate::plan::{Fault, Planned};
use crate::servers::{Servers, panics};

/// How long the cluster may take to recover from the last fault. Recovery normally takes seconds; the margin
/// is for busy machines.
const RECOVERY: Duration = Duration::from_secs(120);

/// Clients that send requests while faults are injected.
pub(crate) trait Workload {
    fn shared(&self) -> &Shared;

    /// Stops the clients, and compares what they saw with what the nodes have. Returns a summary of what was
    /// compared, and the violations.
    fn check(self: Box<Self>, client: &Client) -> io::Result<(String, Vec<String>)>;
}

/// Waits until the ledger or the pipeline works.
pub(crate) fn prepare(servers: &mut Servers) -> io::Result<Client> {
    if servers.programs.ledger { ledger::begin(servers.access()) } else { begin(servers, "quorum", "all") }
}

/// Starts the clients of the ledger or the pipeline.
fn start_workload(servers: &Servers, seed: u64, start: Instant) -> Box<dyn Workload> {
    let access = servers.access();
    if servers.programs.ledger {
        Box::new(Transfers::start(access, Mix::CHAOS, seed).logged(access, start))
    } else {
        Box::new(Load::start(access, seed, start))
    }
}

/// Injects the planned faults, and returns whether the cluster's guarantees held.
pub(crate) fn run(servers: &mut Servers, seed: u64, plan: &[Planned]) -> io::Result<bool> {
    let client = prepare(servers)?;
    let start = Instant::now();
    let log = |text: &str| println!("{:7.1} s  {text}", start.elapsed().as_secs_f64());
    log(&format!("seed {seed}: {} faults are planned on {:?}", plan.len(), servers.access().backend));
    let workload = start_workload(servers, seed, start);
    let load = workload.shared();

    let mut steps: Vec<(Duration, bool, Planned)> = Vec::new();
    for one in plan {
        steps.extend([(one.begins, true, *one), (one.ends, false, *one)]);
    }
    steps.sort_by_key(|(time, ..)| *time);
    let mut problems = Vec::new();
    let mut looked = (Duration::ZERO, 0);
    for (time, begins, planned) in steps {
        while start.elapsed() < time {
            thread::sleep(time.saturating_sub(start.elapsed()).min(Duration::from_millis(200)));
            for (host, status) in servers.ended()? {
                problems.push(format!("{host} ended by itself with {status}"));
                log(&problems[problems.len() - 1]);
            }
            if start.elapsed() > looked.0 + Duration::from_secs(10) {
                let acknowledged = load.acknowledged();
                log(&format!("{} requests acknowledged since the last such line", acknowledged - looked.1));
                looked = (start.elapsed(), acknowledged);
            }
        }
        if begins {
            let duration = (planned.ends - planned.begins).as_secs_f64();
            log(&format!("{} for {duration:.1} s", planned.fault));
            planned.fault.begin(servers)?;
        } else if !matches!(planned.fault, Fault::Promote(_)) {
            log(&format!("end: {}", planned.fault));
            planned.fault.end(servers)?;
        }
    }
    log("all faults are over");
    compare(servers, &client, workload, problems, &format!("seed {seed}, {} faults", plan.len()))
}

/// Waits until events are being acknowledged, and all nodes vote and have the events published before this
/// call. An emptied node may need minutes for a long history, so the wait goes on while the lag shrinks.
pub(crate) fn settle(client: &Client, load: &Shared) -> io::Result<()> {
    let (before, mut target) = (load.acknowledged(), None);
    loop {
        let mut lags = Vec::new();
        let result = wait("the cluster to be whole again", || {
            let replicas: Vec<_> = (0..3).map(|node| client.replica(node).unwrap_or_default()).collect();
            let ends = replicas.iter().map(|replica| replica["next"].as_u64());
            let (least, most) = (ends.clone().min().flatten(), ends.max().flatten());
            lags.extend(most.zip(least).map(|(most, least)| most - least));
            let votes = |it: &Value| it["voters"].as_array().is_some_and(|all| all.len() == 3);
            let is_whole = least > *target.get_or_insert(most)
                && replicas.iter().all(|it| it["problem"].is_null() && votes(it));
            if is_whole && load.acknowledged() > before {
                all_vote(client)
            } else {
                Err(format!("{replicas:?}"))
            }
        });
        // A healthy replica's lag varies by a few batches, which doesn't count as progress.
        let has_caught_up = lags.first().zip(lags.last()).is_some_and(|(first, last)| *first > last + 10_000);
        if result.is_ok() || !has_caught_up {
            return result;
        }
    }
}

/// On Raft, checks that each pipeline's voters are the three nodes, under their current names. A count of
/// three could include a node's former self.
fn all_vote(client: &Client) -> Result<(), String> {
    let views: Vec<_> = (0..3).map(|node| client.cluster(node).unwrap_or_default()).collect();
    let names: Value = views.iter().map(|view| view["node"].clone()).collect();
    let on_raft = views.iter().filter(|view| view["raft"] == true);
    let mut pipelines = on_raft.flat_map(|view| view["pipelines"].as_array().into_iter().flatten());
    pipelines
        .find(|it| it["voters"] != names)
        .map_or(Ok(()), |it| Err(format!("{names} should vote in {it}")))
}

/// Stops the load, and compares the responses that clients got with the nodes' data. Returns whether they
/// match and there are no other problems.
fn compare(
    servers: &Servers,
    client: &Client,
    workload: Box<dyn Workload>,
    mut problems: Vec<String>,
    run: &str,
) -> io::Result<bool> {
    let load = workload.shared();
    let before = load.acknowledged();
    let recovered = wait("requests to be acknowledged again", || match load.acknowledged() {
        now if now > before + 20 => Ok(()),
        now => Err(format!("{} since the last fault", now - before)),
    });
    if recovered.is_err() {
        load.abandon();
    }
    println!("{} requests were acknowledged", load.acknowledged());
    let (compared, violations) = workload.check(client)?;
    problems.extend(violations);
    problems.extend(recovered.err().map(|error| error.to_string()));
    for host in Host::NODES {
        problems.extend(panics(&servers.log(host))?.into_iter().map(|line| format!("{host}: {line}")));
    }
    problems.iter().take(20).for_each(|problem| println!("{problem}"));
    let is_right = problems.is_empty();
    let verdict = if is_right { "held" } else { "BROKE" };
    println!("{run}: the cluster {verdict} its promises, with {compared}");
    Ok(is_right)
}

/// Waits until the servers work, and creates the pipeline.
pub(crate) fn begin(servers: &mut Servers, consistency: &str, retention: &str) -> io::Result<Client> {
    let client = Client::new(servers.access(), Duration::from_secs(30));
    let mut ended = Vec::new();
    wait("the cluster to begin", || {
        ended = servers.ended().map_err(|error| error.to_string())?;
        if ended.is_empty() { client.create(consistency, retention) } else { Ok(()) }
    })?;
    match ended.first() {
        None => Ok(client),
        Some((host, _)) => {
            let log = std::fs::read_to_string(servers.log(*host))?;
            Err(io::Error::other(format!("{host} doesn't start:\n{log}")))
        }
    }
}

/// Retries `attempt` until it succeeds, for at most two minutes.
pub(crate) fn wait(what: &str, mut attempt: impl FnMut() -> Result<(), String>) -> io::Result<()> {
    let start = Instant::now();
    loop {
        match attempt() {
            Ok(()) => return Ok(()),
            Err(error) if start.elapsed() > RECOVERY => {
                let text = format!("waited {} s for {what}: {error}", RECOVERY.as_secs());
                return Err(io::Error::other(text));
            }
            Err(_) => thread::sleep(Duration::from_millis(200)),
        }
    }
}
