//! The load, which is the same for both sides. Each caller is a thread that makes one call at a time.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Barrier, OnceLock};
use std::thread;
use std::time::{Duration, Instant};

use crate::Outcome;
use crate::process::{Process, retry};

/// Transfers 1 from the bank to the payee exactly once, and returns whether the ledger booked the transfer.
pub(crate) type Caller = Box<dyn FnMut() -> Outcome<bool> + Send>;

/// The running servers of one side.
pub(crate) trait Cluster {
    fn callers(&mut self, count: usize) -> Outcome<Vec<Caller>>;

    /// Reads the payee's balance from the leader.
    fn balance(&self) -> Outcome<i128>;

    fn leader(&mut self) -> Outcome<&mut Process>;
}

/// When a call began, and when its reply arrived.
type Call = (Instant, Instant);

/// Keeps the callers busy while `meanwhile` runs, and then checks that every call was applied exactly once.
/// Each caller reports the start of its completed calls to `on_reply`.
fn run<T>(
    cluster: &mut dyn Cluster,
    callers: Vec<Caller>,
    on_reply: impl Fn(Instant) + Sync,
    meanwhile: impl FnOnce(&mut dyn Cluster) -> Outcome<T>,
) -> Outcome<(Vec<Call>, T)> {
    let (before, stops) = (cluster.balance()?, AtomicBool::new(false));
    let started = Barrier::new(callers.len() + 1);
    let call_until_stopped = |mut caller: Caller| {
        let mut calls = Vec::new();
        started.wait();
        // Relaxed: the flag guards no data.
        while !stops.load(Ordering::Relaxed) {
            let began = Instant::now();
            if !caller()? {
                return Err("the ledger refused a transfer from the bank".into());
            }
            calls.push((began, Instant::now()));
            on_reply(began);
        }
        Ok(calls)
    };
    let (calls, result) = thread::scope(|scope| {
        let threads: Vec<_> = callers.into_iter().map(|it| scope.spawn(|| call_until_stopped(it))).collect();
        started.wait();
        let result = meanwhile(cluster);
        stops.store(true, Ordering::Relaxed);
        let calls = threads.into_iter().map(|thread| thread.join().expect("callers don't panic"));
        (calls.collect::<Outcome<Vec<_>>>(), result)
    });
    let (calls, booked) = (calls?.concat(), cluster.balance()? - before);
    if booked != calls.len() as i128 {
        return Err(format!("{} calls were answered, but {booked} were booked", calls.len()).into());
    }
    Ok((calls, result?))
}

/// Returns the calls per second, and the p50 and the p99 of their latency in milliseconds.
pub(crate) fn speed(cluster: &mut dyn Cluster, callers: Vec<Caller>, length: Duration) -> Outcome<[f64; 3]> {
    let measure = |_: &mut dyn Cluster| {
        thread::sleep(length / 4);
        let warm = Instant::now();
        thread::sleep(length);
        Ok(warm..warm + length)
    };
    let (calls, period) = run(cluster, callers, |_| {}, measure)?;
    let measured = calls.iter().filter(|(_, answered)| period.contains(answered));
    let mut latencies: Vec<_> = measured.map(|(began, answered)| *answered - *began).collect();
    latencies.sort();
    let [p50, p99] = [50, 99].map(|percent| {
        latencies.get(latencies.len() * percent / 100).map_or(f64::NAN, |it| it.as_secs_f64() * 1e3)
    });
    Ok([latencies.len() as f64 / length.as_secs_f64(), p50, p99])
}

/// Kills the leader under load. Returns the milliseconds from the SIGKILL to the first reply to a call that
/// began after the leader had exited.
pub(crate) fn failover(cluster: &mut dyn Cluster, callers: Vec<Caller>) -> Outcome<f64> {
    let (exited, replied) = (OnceLock::<Instant>::new(), OnceLock::new());
    let on_reply = |began| {
        if exited.get().is_some_and(|exited| began > *exited) {
            replied.get_or_init(Instant::now);
        }
    };
    let kill = |cluster: &mut dyn Cluster| {
        thread::sleep(Duration::from_millis(500));
        let leader = cluster.leader()?;
        let killed = Instant::now();
        leader.kill();
        exited.get_or_init(Instant::now);
        retry("failover", || Ok(*replied.get().ok_or("no call was answered")? - killed))
    };
    Ok(run(cluster, callers, on_reply, kill)?.1.as_secs_f64() * 1e3)
}
