//! Random faults under load, followed by a consistency check.

use std::collections::BTreeMap;
use std::io;
use std::thread;
use std::time::{Duration, Instant};

use crate::check::{Events, History};
use crate::client::Client;
use crate::load::Load;
use crate::network::Host;
use crate::plan::{Fault, Planned, plan};
use crate::recreate::Recreated;
use crate::servers::{Servers, panics};

/// How long the cluster may take to recover from the last fault. Recovery normally takes seconds; the margin
/// is for busy machines.
const RECOVERY: Duration = Duration::from_secs(120);

/// Injects the faults of `seed` into a cluster, and returns whether its guarantees held.
pub(crate) fn run(servers: &mut Servers, seed: u64, length: Duration) -> io::Result<bool> {
    let client = begin(servers, "quorum", "all")?;
    let mut recreated = Recreated::new(servers.access());
    recreated.again(0)?;
    let start = Instant::now();
    let log = |text: &str| println!("{:7.1} s  {text}", start.elapsed().as_secs_f64());
    log(&format!("seed {seed}: {} s of faults", length.as_secs()));
    let load = Load::start(servers.access(), seed, start);

    let plan = plan(seed, length);
    let mut steps: Vec<(Duration, bool, Planned)> = Vec::new();
    for one in &plan {
        steps.extend([(one.begins, true, *one), (one.ends, false, *one)]);
    }
    steps.sort_by_key(|(time, ..)| *time);
    let mut problems = Vec::new();
    let mut looked = (Duration::ZERO, 0);
    // How far the fault schedule has slipped because of waits for the cluster.
    let mut delay = Duration::ZERO;
    let (mut begun, mut ended) = (0, 0);
    for (time, begins, planned) in steps {
        let time = time + delay;
        if begun == ended && time > length {
            break;
        }
        *if begins { &mut begun } else { &mut ended } += 1;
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
        let is_alone = planned.fault.is_alone();
        let whole = || settle(&client, &load).and_then(|()| recreated.check());
        let mut recovered = if begins && is_alone { whole() } else { Ok(()) };
        if begins && recovered.is_ok() {
            let duration = (planned.ends - planned.begins).as_secs_f64();
            log(&format!("{} for {duration:.1} s", planned.fault));
            planned.fault.begin(servers)?;
            if let Fault::Recreate(down) = planned.fault {
                recovered = recreated.again(usize::from(down == Host::NODES[0]));
            }
        } else if !begins && !matches!(planned.fault, Fault::Promote(_)) {
            log(&format!("end: {}", planned.fault));
            planned.fault.end(servers)?;
            recovered = if is_alone { whole() } else { Ok(()) };
        }
        if let Err(error) = recovered {
            problems.push(error.to_string());
            break;
        }
        if is_alone {
            delay += start.elapsed().saturating_sub(time);
        }
    }
    log("all faults are over");
    if problems.is_empty() {
        problems.extend(recreated.check().err().map(|error| error.to_string()));
    }
    compare(servers, &client, load, problems, &format!("seed {seed}, {begun} faults"))
}

/// Waits until events are being acknowledged, and all nodes have the events published before this call.
pub(crate) fn settle(client: &Client, load: &Load) -> io::Result<()> {
    let (before, mut target) = (load.acknowledged(), None);
    wait("the cluster to be whole again", || {
        let replicas: Vec<_> = (0..3).map(|node| client.replica(node).unwrap_or_default()).collect();
        let ends = replicas.iter().map(|replica| replica["next"].as_u64());
        let target = *target.get_or_insert(ends.clone().max().flatten());
        let is_whole = replicas.iter().all(|it| it["problem"].is_null()) && ends.min().flatten() > target;
        if is_whole && load.acknowledged() > before { Ok(()) } else { Err(format!("{replicas:?}")) }
    })
}

/// Stops the load, and compares the acks that clients got with the nodes' events. Returns whether they match
/// and there are no other problems.
pub(crate) fn compare(
    servers: &Servers,
    client: &Client,
    load: Load,
    mut problems: Vec<String>,
    run: &str,
) -> io::Result<bool> {
    let before = load.acknowledged();
    let recovered = wait("requests to be acknowledged again", || match load.acknowledged() {
        now if now > before + 20 => Ok(()),
        now => Err(format!("{} since the last fault", now - before)),
    });
    if recovered.is_err() {
        load.abandon();
    }
    println!("{} requests were acknowledged", load.acknowledged());
    let (mut history, wrong) = load.stop();
    history.nodes = final_events(client, &history)?;
    problems.extend(recovered.err().map(|error| error.to_string()));
    for host in Host::NODES {
        problems.extend(panics(&servers.log(host))?.into_iter().map(|line| format!("{host}: {line}")));
    }
    let mut kinds = BTreeMap::new();
    wrong.into_iter().for_each(|text| *kinds.entry(text).or_insert(0) += 1);
    problems.extend(kinds.into_iter().map(|(text, count)| format!("{count} times: {text}")));
    let report = history.check();
    print!("{report}");
    problems.iter().take(20).for_each(|problem| println!("{problem}"));
    let events = history.nodes.first().map_or(0, |(_, events)| events.len());
    let is_right = report.is_clean() && problems.is_empty();
    let verdict = if is_right { "held" } else { "BROKE" };
    println!("{run}: the cluster {verdict} its promises, with {events} events");
    Ok(is_right)
}

/// Waits until all nodes have the same number of events or stop receiving events, then reads every node's
/// events.
fn final_events(client: &Client, history: &History) -> io::Result<Vec<(String, Events)>> {
    let told = history.requests.iter().flatten().filter_map(|request| request.told);
    let last = told.max().unwrap_or(0);
    let mut nodes: Vec<(String, Events)> =
        Host::NODES.iter().map(|host| (host.to_string(), Events::new())).collect();
    let complete = wait("all nodes to have all events", || {
        for (index, (name, events)) in nodes.iter_mut().enumerate() {
            let from = events.last().map_or(0, |(sequence, _)| sequence + 1);
            let result = client.read(index, from, false, events);
            let end = events.last().map(|(sequence, _)| *sequence);
            if end < Some(last) {
                return Err(format!("{name} has events up to {end:?}, not {last} ({result:?})"));
            }
        }
        let ends = nodes.iter().map(|(_, events)| events.len());
        let (least, most) = (ends.clone().min(), ends.max());
        if least == most { Ok(()) } else { Err(format!("one has {least:?} events, another {most:?}")) }
    });
    // The comparison will report which events are missing.
    if let Err(error) = complete {
        println!("{error}");
    }
    Ok(nodes)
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
