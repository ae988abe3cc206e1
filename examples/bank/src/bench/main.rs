//! Counts the work of the busiest server with and without partitions, and times calls with and without a
//! remote standby: `bank-bench [ROUNDS [SECONDS]]`. The servers' data is in the current directory.

mod cluster;
mod service;

use std::collections::{BTreeMap, VecDeque};
use std::process::ExitCode;
use std::time::{Duration, Instant};
use std::{env, thread};

use cluster::{Cluster, SERVE};
use disruptor_client::Service;
use service::Deposit;

const ACCOUNTS: u64 = 6_000;
const IN_FLIGHT: usize = 1_024;
const WARM_UP: Duration = Duration::from_secs(1);

/// After this many calls, a Raft log reuses its files. Until then it fills new ones with zeroes first.
const WARM_UP_CALLS: f64 = 1e6;

/// Returns each partition with its accounts.
fn partitions(cluster: &Cluster) -> Vec<(Service, Vec<u64>)> {
    let bank = cluster.client.service("bank");
    let mut all = BTreeMap::new();
    for account in 0..ACCOUNTS {
        let partition = bank.partition(account).expect("a partition");
        all.entry(partition.log().name().to_owned()).or_insert((partition, Vec::new())).1.push(account);
    }
    all.into_values().collect()
}

/// Returns a client of the leader of a service without partitions, so that no call is relayed.
fn at_leader(cluster: &Cluster) -> Service {
    let url = cluster.client.cluster().expect("a cluster").pipelines.remove(0).url.expect("a leader");
    disruptor_client::Client::new(url).expect("an address").service("bank")
}

/// Keeps calls in flight in each partition, and returns how many were answered.
fn load(partitions: &[(Service, Vec<u64>)], time: Duration) -> f64 {
    let end = Instant::now() + time;
    let call = |(service, accounts): &(Service, Vec<u64>)| {
        let mut flying = VecDeque::new();
        let mut calls = 0;
        for &account in accounts.iter().cycle().take_while(|_| Instant::now() < end) {
            flying.push_back(service.send::<u64>(&Deposit { account, cents: 1 }).expect("sent"));
            if flying.len() == IN_FLIGHT {
                flying.pop_front().expect("it is full").wait().expect("a reply");
            }
            calls += 1;
        }
        flying.into_iter().for_each(|it| _ = it.wait().expect("a reply"));
        calls
    };
    thread::scope(|scope| {
        let threads = Vec::from_iter(partitions.iter().map(|it| scope.spawn(|| call(it))));
        threads.into_iter().map(|it| f64::from(it.join().expect("no call fails"))).sum()
    })
}

/// Returns the busiest server's nanoseconds and bytes for each call, and the same for all servers together.
fn work(servers: usize, count: u32, time: Duration) -> [f64; 4] {
    let cluster = Cluster::start(servers, count, None);
    let mut partitions = partitions(&cluster);
    if count == 0 {
        partitions[0].0 = at_leader(&cluster);
    }
    let mut calls = 0.0;
    while calls < WARM_UP_CALLS * partitions.len() as f64 {
        calls += load(&partitions, WARM_UP);
    }
    let before = cluster.usage();
    let calls = load(&partitions, time);
    let after = cluster.usage();
    let used = |kind: usize| {
        after.iter().zip(&before).map(move |(after, before)| (after[kind] - before[kind]) / calls)
    };
    [used(0).fold(0.0, f64::max), used(1).fold(0.0, f64::max), used(0).sum(), used(1).sum()]
}

/// Returns the median of one caller's microseconds for a call.
fn latency(link: Option<Duration>, time: Duration) -> f64 {
    let cluster = Cluster::start(3, 0, link);
    let bank = at_leader(&cluster);
    let calls = |time| {
        let end = Instant::now() + time;
        let starts = std::iter::repeat_with(Instant::now).take_while(|now| *now < end);
        median(starts.map(|start| {
            bank.call::<u64>(&Deposit { account: 1, cents: 1 }).expect("a reply");
            start.elapsed().as_secs_f64() * 1e6
        }))
    };
    calls(WARM_UP);
    calls(time)
}

fn median(values: impl Iterator<Item = f64>) -> f64 {
    let mut values = Vec::from_iter(values);
    values.sort_by(f64::total_cmp);
    values[values.len() / 2]
}

fn report(name: &str, pairs: &[[f64; 2]]) {
    let ratios = || pairs.iter().map(|[base, other]| other / base);
    let [base, other] = [0, 1].map(|side| median(pairs.iter().map(|pair| pair[side])));
    let [least, most] = [f64::min, f64::max].map(|pick| ratios().reduce(pick).expect("a round"));
    println!("{name:44} {base:8.0} {other:8.0}   {:.2} ({least:.2} to {most:.2})", median(ratios()));
}

fn main() -> ExitCode {
    if let Ok(partitions) = env::var(SERVE) {
        return service::serve(partitions.parse().expect("a number"));
    }
    let argument = |index, default| env::args().nth(index).map_or(Ok(default), |it| it.parse::<u64>());
    let (Ok(rounds @ 1..), Ok(seconds @ 1..)) = (argument(1, 7), argument(2, 3)) else {
        eprintln!("usage: bank-bench [ROUNDS [SECONDS]]");
        return ExitCode::from(2);
    };
    let time = Duration::from_secs(seconds);
    let works = Vec::from_iter((0..rounds).map(|_| [work(3, 0, time), work(6, 6, time)]));
    println!("three servers without partitions; six servers with six; the ratio");
    let names = ["busiest server, ns", "busiest server, bytes", "all servers, ns", "all servers, bytes"];
    for (kind, name) in names.iter().enumerate() {
        report(
            &format!("{name} for each call"),
            &Vec::from_iter(works.iter().map(|pair| pair.map(|it| it[kind]))),
        );
    }
    let link = Some(Duration::from_millis(100));
    let latencies = Vec::from_iter((0..rounds).map(|_| [latency(None, time), latency(link, time)]));
    println!("no remote standby; one behind a link of 100 ms each way; the ratio");
    report("p50 of a call, µs", &latencies);
    ExitCode::SUCCESS
}
