//! The time from the loss of the leader to the next acknowledged event.

use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use crate::chaos::{begin, wait};
use crate::client::{Answer, Client};
use crate::plan::Fault;
use crate::servers::Servers;

/// Injects the fault into the current leader `times` times, and prints for how long no event was
/// acknowledged.
pub(crate) fn run(servers: &mut Servers, times: usize, fault: impl Fn(usize) -> Fault) -> io::Result<bool> {
    let client = begin(servers, "quorum", "all")?;
    let mut gaps = Vec::new();
    for time in 0..times {
        let mut leader = 0;
        wait("all nodes to know the leader and to have its events", || {
            leader = settled(&client)?;
            Ok(())
        })?;
        let fault = fault(leader);
        let gap = measure(servers, leader, time, &fault)?;
        println!("{:3}  {fault}: {:.3} s", time + 1, gap.as_secs_f64());
        gaps.push(gap);
        fault.end(servers)?;
    }
    Ok(report(gaps))
}

/// Prints a summary of the failover times. Returns whether 99 % of them are below 3 s.
pub(crate) fn report(mut gaps: Vec<Duration>) -> bool {
    let times = gaps.len();
    gaps.sort();
    let seconds = |share: usize| gaps[(gaps.len() * share / 100).min(gaps.len() - 1)].as_secs_f64();
    let below = gaps.iter().filter(|gap| gap.as_secs() < 3).count();
    println!(
        "from the loss to the next acknowledged event: median {:.3} s, p90 {:.3} s, slowest \
         {:.3} s; {below} of {times} in less than 3 s",
        seconds(50),
        seconds(90),
        seconds(100),
    );
    below * 100 >= times * 99
}

/// Returns the leader if all nodes agree on it and have its last event.
fn settled(client: &Client) -> Result<usize, String> {
    let (leader, epoch) = client.leader(0).ok_or("there is no leader")?;
    for node in 0..3 {
        if client.leader(node) != Some((leader, epoch)) {
            return Err(format!("node {node} doesn't know the leader"));
        }
    }
    let Answer::Acknowledged(last) = client.try_publish(leader, "", r#"{"client": 0, "number": 0}"#) else {
        return Err("the leader takes no events".to_owned());
    };
    for node in 0..3 {
        let mut events = Vec::new();
        client.read(node, last, false, &mut events)?;
        if events.is_empty() {
            return Err(format!("node {node} has no event {last} yet"));
        }
    }
    Ok(leader)
}

/// Returns the time from the fault to the first event that another node acknowledges. One client per
/// remaining node retries continuously.
fn measure(servers: &mut Servers, leader: usize, time: usize, fault: &Fault) -> io::Result<Duration> {
    let access = servers.access().clone();
    let first = Mutex::new(None);
    let stops = AtomicBool::new(false);
    let body = r#"{"client": 0, "number": 0}"#;
    thread::scope(|scope| {
        for node in (0..3).filter(|node| *node != leader) {
            let (access, first, stops) = (&access, &first, &stops);
            scope.spawn(move || {
                let client = Client::new(access, Duration::from_secs(1));
                for attempt in 0.. {
                    let key = format!("{time}-{node}-{attempt}");
                    let is_acknowledged =
                        matches!(client.try_publish(node, &key, body), Answer::Acknowledged(_));
                    if is_acknowledged {
                        first.lock().unwrap_or_else(PoisonError::into_inner).get_or_insert_with(Instant::now);
                    }
                    if is_acknowledged || stops.load(Ordering::Relaxed) {
                        return;
                    }
                    thread::sleep(Duration::from_millis(5));
                }
            });
        }
        thread::sleep(Duration::from_millis(100));
        let begin = Instant::now();
        let result = fault.begin(servers).and_then(|()| {
            wait("the next leader", || match *first.lock().unwrap_or_else(PoisonError::into_inner) {
                Some(_) => Ok(()),
                None => Err("no event was acknowledged".to_owned()),
            })
        });
        stops.store(true, Ordering::Relaxed);
        result?;
        let first = first.lock().unwrap_or_else(PoisonError::into_inner).unwrap_or(begin);
        Ok(first.saturating_duration_since(begin))
    })
}
