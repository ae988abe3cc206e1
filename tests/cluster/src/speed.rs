//! Measures batch throughput at each consistency level.

use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};
use std::{fs, io, thread};

use crate::chaos::{begin, wait};
use crate::client::{Answer, Client};
use crate::cores::Cores;
use crate::network::{Host, Hosts};
use crate::servers::{Programs, Servers};
use testkit::median;

#[derive(clap::Args)]
pub(crate) struct Options {
    /// The kinds of consistency, which take turns
    ///
    /// `earlier` is `quorum` on NATS with the program of `--earlier`. `earlier-synced` is the same with
    /// nats-servers that sync each message, which that version needs to survive a power failure.
    #[arg(required = true, value_parser = ["local", "async", "quorum", "earlier", "earlier-synced"])]
    consistency: Vec<String>,
    /// The `disruptor` binary of an earlier version
    #[arg(long)]
    earlier: Option<PathBuf>,
    /// The events in a request
    #[arg(long, default_value_t = 1_000)]
    batch: usize,
    /// How many turns each has, with new servers
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u8).range(1..))]
    rounds: u8,
    /// How many clients publish
    #[arg(long, default_value_t = 16)]
    clients: usize,
    /// The seconds before the measurement, in which connections and files grow
    #[arg(long, default_value_t = 2)]
    warm_up: u64,
    /// How long to measure, in seconds
    #[arg(long, default_value_t = 10)]
    seconds: u64,
    /// Which events the nodes keep
    #[arg(long, default_value = "all")]
    retention: String,
    /// How many standbys run. `quorum` needs at least one
    #[arg(long, default_value_t = 2, value_parser = clap::value_parser!(u8).range(..=2))]
    standbys: u8,
    /// Give half of the cores to the leader's pipeline and the clients, and the other half to replication
    #[arg(long)]
    apart: bool,
    /// A directory on another disk, for the data of all servers but the leader
    #[arg(long)]
    other_disk: Option<PathBuf>,
}

/// Prints the median rate of each consistency level, and its median ratio to the first level's rate.
pub(crate) fn run(programs: &Programs, options: &Options) -> io::Result<()> {
    let mut rates = vec![Vec::new(); options.consistency.len()];
    for _ in 0..options.rounds {
        for (consistency, rates) in options.consistency.iter().zip(&mut rates) {
            // Use a new thread, so that the next round's servers don't inherit a restricted affinity.
            let turn = || turn(programs, options, consistency);
            rates.push(thread::scope(|scope| scope.spawn(turn).join().expect("no panic"))?);
        }
    }
    for (consistency, own) in options.consistency.iter().zip(&rates) {
        let ratio = median(own.iter().zip(&rates[0]).map(|(own, first)| own / first).collect());
        let (rate, first) = (median(own.clone()), &options.consistency[0]);
        println!("median of {consistency}: {rate:.4} M events of 128 bytes a second, {ratio:.2} of {first}");
    }
    Ok(())
}

/// Starts a cluster that the first node leads, measures it, and removes it.
fn turn(programs: &Programs, options: &Options, consistency: &str) -> io::Result<f64> {
    let [leader, standbys @ ..] = Host::NODES;
    let other_disk = options.other_disk.as_ref().map(tempfile::tempdir_in).transpose()?;
    fs::create_dir_all(&programs.directory)?;
    if let Some(disk) = &other_disk {
        for name in standbys.iter().chain(&Host::NATS).map(Host::to_string) {
            fs::create_dir(disk.path().join(&name))?;
            std::os::unix::fs::symlink(disk.path().join(&name), programs.directory.join(&name))?;
        }
    }
    let (mut own, mut kind) = (programs.clone(), consistency);
    if let Some(variant) = consistency.strip_prefix("earlier") {
        let missing = || io::Error::other(format!("`{consistency}` needs the option --earlier"));
        own.disruptor = options.earlier.clone().ok_or_else(missing)?;
        (own.nats, own.sync_nats, kind) = (true, !variant.is_empty(), "quorum");
    }
    let mut servers = Servers::start(own, None)?;
    let client = begin(&mut servers, kind, &options.retention)?;
    if consistency != "local" {
        wait("the first node to lead", || client.promote(0))?;
    }
    servers.kill(Hosts::new(standbys.into_iter().skip(options.standbys.into())))?;
    if options.apart {
        Cores::new()?.divide(&servers, leader)?;
    }
    let rate = measure(&servers, &client, options, consistency)?;
    drop(servers);
    let directories = Host::NODES.iter().chain(&Host::NATS).map(|it| programs.directory.join(it.to_string()));
    directories.filter(|it| it.exists()).try_for_each(fs::remove_dir_all)?;
    Ok(rate)
}

/// Returns the rate in million acknowledged events per second. Prints the cost per event, and the replicas'
/// final lag.
fn measure(servers: &Servers, client: &Client, options: &Options, consistency: &str) -> io::Result<f64> {
    let (warm_up, length) = (Duration::from_secs(options.warm_up), Duration::from_secs(options.seconds));
    let (body, end) = (batch(options.batch), Instant::now() + warm_up + length);
    // Relaxed: it is only a count.
    let published = AtomicU64::new(0);
    let publish = || {
        let client = Client::new(servers.access(), Duration::from_secs(30));
        while Instant::now() < end {
            match client.try_publish(0, "", &body) {
                Answer::Acknowledged(_) => drop(published.fetch_add(options.batch as u64, Ordering::Relaxed)),
                other => return Err(io::Error::other(format!("a request failed: {other:?}"))),
            }
        }
        Ok(())
    };
    thread::scope(|scope| {
        let publishers: Vec<_> = (0..options.clients).map(|_| scope.spawn(publish)).collect();
        thread::sleep(warm_up);
        let (first, start, before) =
            (published.load(Ordering::Relaxed), Instant::now(), servers.processor_times()?);
        thread::sleep(length);
        let (last, time, after) =
            (published.load(Ordering::Relaxed), start.elapsed(), servers.processor_times()?);
        let copied = (0..3).filter_map(|node| client.cluster(node)?["pipelines"][0]["next"].as_u64()).min();
        publishers.into_iter().try_for_each(|publisher| publisher.join().expect("no panic"))?;
        let events = (last - first) as f64;
        let rate = events / time.as_secs_f64() / 1e6;
        print!("{consistency}: {rate:.4} M/s; ns of processor time for each event:");
        for ((host, before), (_, after)) in before.into_iter().zip(after) {
            print!(" {host} {:.0}", (after - before).as_nanos() as f64 / events);
        }
        let behind = copied.map(|next| format!("; the last copy lacks {} events", last.saturating_sub(next)));
        println!("{}", behind.unwrap_or_default());
        Ok(rate)
    })
}

/// Returns a request with varied orders, which compress like real data.
fn batch(events: usize) -> String {
    let mut random = fastrand::Rng::with_seed(1);
    let mut event = || {
        let start = format!(
            r#"{{"order":"{:016x}","account":"{:05}","symbol":"{}","side":"{}","price":{}.{:04},"quantity":{},"note":""#,
            random.u64(..),
            random.u32(..100_000),
            random.choice(["ACME", "BOLT", "CRUX", "DYNE"]).unwrap_or_default(),
            random.choice(["buy", "sell"]).unwrap_or_default(),
            random.u32(100..200),
            random.u32(..10_000),
            random.u32(1..100) * 100,
        );
        format!(r#"{start}{:x<1$}"}}"#, "", 128 - 2 - start.len())
    };
    format!("[{}]", (0..events).map(|_| event()).collect::<Vec<_>>().join(","))
}
