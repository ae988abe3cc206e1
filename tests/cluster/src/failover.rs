//! The ledger's failover time, throughput and latency on three nodes. Each run also checks the replies.

use std::io;
use std::thread;
use std::time::{Duration, Instant};

use super::{Mix, Target, Transfers, begin};
use crate::chaos::{settle, wait};
use crate::failover::report;
use crate::plan::Fault;
use crate::servers::Servers;

/// Injects the fault into the current leader `times` times while `clients` call without a pause. Prints the
/// time from each fault to the first reply to a request that was sent after the fault.
pub(crate) fn failover(
    servers: &mut Servers,
    times: usize,
    clients: u16,
    fault: impl Fn(usize) -> Fault,
) -> io::Result<bool> {
    let client = begin(servers.access())?;
    let load = Transfers::start(
        servers.access(),
        Mix { clients, pause: Duration::ZERO, target: Target::Connection },
        0,
    );
    let mut faults = Vec::new();
    for _ in 0..times {
        settle(&client, &load.shared)?;
        // A restarted node needs a moment to replay its log.
        thread::sleep(Duration::from_secs(1));
        let fault = fault(client.leader(0).ok_or_else(|| io::Error::other("there is no leader"))?.0);
        let start = Instant::now();
        fault.begin(servers)?;
        faults.push((fault, start, Instant::now()));
        // Wait for two more replies per client, because the first may still come from the former leader.
        let enough = load.shared.acknowledged() + 2 * u64::from(clients);
        let has_replies = || load.shared.acknowledged() > enough;
        wait("the next leader", || if has_replies() { Ok(()) } else { Err("no reply".to_owned()) })?;
        fault.end(servers)?;
    }
    let (seen, problems) = load.stop(&client);
    let gap = |(index, (fault, start, injected)): (usize, (Fault, Instant, Instant))| {
        let later = seen.calls.iter().filter(|call| call.sent > injected);
        let gap = later.map(|call| call.answered - start).min().unwrap_or(Duration::MAX);
        println!("{:3}  {fault}: {:.3} s", index + 1, gap.as_secs_f64());
        gap
    };
    let is_fast = report(faults.into_iter().enumerate().map(gap).collect());
    Ok(is_clean(seen.calls.len(), &problems) && is_fast)
}

/// Prints the throughput and the latency of `clients` that call the leader without a pause.
pub(crate) fn calls(servers: &Servers, clients: u16, length: Duration) -> io::Result<bool> {
    let client = begin(servers.access())?;
    wait("the first node to lead", || client.promote(0))?;
    let load =
        Transfers::start(servers.access(), Mix { clients, pause: Duration::ZERO, target: Target::First }, 0);
    thread::sleep(length / 5);
    let start = Instant::now();
    thread::sleep(length);
    let (seen, problems) = load.stop(&client);
    let measured = seen.calls.iter().filter(|call| (start..start + length).contains(&call.answered));
    let mut latencies: Vec<_> = measured.map(|call| call.answered - call.begun).collect();
    latencies.sort();
    let [p50, p99, p999] = [500, 990, 999].map(|permille| {
        latencies.get(latencies.len() * permille / 1000).map_or(f64::NAN, |it| it.as_secs_f64() * 1e3)
    });
    let rate = latencies.len() as f64 / length.as_secs_f64();
    println!(
        "{clients} clients: {rate:.0} calls a second; p50 {p50:.2} ms, p99 {p99:.2} ms, p99.9 {p999:.2} ms"
    );
    Ok(is_clean(seen.calls.len(), &problems))
}

fn is_clean(calls: usize, problems: &[String]) -> bool {
    problems.iter().take(20).for_each(|problem| println!("{problem}"));
    println!("{calls} calls were checked against the model, with {} violations", problems.len());
    problems.is_empty()
}
