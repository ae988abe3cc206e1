//! Puts a load on a side. Each caller is a thread that starts a new call for each reply.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Barrier, OnceLock};
use std::thread;
use std::time::{Duration, Instant};

use testkit::Process;

use crate::plan::Load;
use crate::process::retry;
use crate::usage::Usage;
use crate::{Outcome, paced};

/// Starts the given number of calls, and waits until at least the oldest call in flight has its reply.
/// Returns the number of replies. Each call transfers 1 from the bank to the payee, exactly once.
pub(crate) type Caller = Box<dyn FnMut(usize) -> Outcome<usize> + Send>;

/// A connection on which one thread can start calls while another waits for replies.
pub(crate) struct Halves {
    /// Starts this many calls.
    pub(crate) send: Box<dyn FnMut(usize) -> Outcome<()> + Send>,
    /// Waits until at least the oldest call in flight has its reply. Returns the number of replies.
    pub(crate) receive: Box<dyn FnMut() -> Outcome<usize> + Send>,
}

impl Halves {
    pub(crate) fn into_caller(mut self) -> Caller {
        Box::new(move |new| {
            (self.send)(new)?;
            (self.receive)()
        })
    }
}

/// Counts a reply, which must say that the transfer was booked.
pub(crate) fn booked(is_booked: bool) -> Outcome<usize> {
    if is_booked { Ok(1) } else { Err("the ledger refused a transfer from the bank".into()) }
}

/// The running servers of one side.
pub(crate) trait Cluster {
    fn callers(&self, load: Load) -> Outcome<Vec<Caller>>;

    fn halves(&self) -> Outcome<Halves> {
        Err("this side takes no calls at a fixed rate".into())
    }

    /// Reads the payee's balance from the leader.
    fn balance(&self) -> Outcome<i128>;

    /// Counts the answered calls whose message hasn't been applied yet.
    fn backlog(&self) -> Outcome<i128> {
        Ok(0)
    }

    fn leader(&mut self) -> Outcome<&mut Process>;

    /// Returns the ids of all processes that serve calls.
    fn processes(&self) -> Vec<u32>;
}

/// Calls that began together, and whose replies arrived together.
#[derive(Clone, Copy)]
pub(crate) struct Calls {
    pub(crate) began: Instant,
    pub(crate) answered: Instant,
    pub(crate) count: usize,
}

/// Keeps `depth` calls in flight until `stops` is set, and then waits for their replies.
fn call_until(
    stops: &AtomicBool,
    mut caller: Caller,
    depth: usize,
    on_reply: impl Fn(Instant),
) -> Outcome<Vec<Calls>> {
    let mut in_flight = VecDeque::with_capacity(depth);
    let mut done = Vec::new();
    let mut now = Instant::now();
    loop {
        // Relaxed: the flag guards no data.
        let new = if stops.load(Ordering::Relaxed) { 0 } else { depth - in_flight.len() };
        in_flight.extend(std::iter::repeat_n(now, new));
        if in_flight.is_empty() {
            return Ok(done);
        }
        let replies = caller(new)?;
        now = Instant::now();
        for began in in_flight.drain(..replies) {
            match done.last_mut() {
                Some(Calls { began: same, answered, count }) if (*same, *answered) == (began, now) => {
                    *count += 1
                }
                _ => done.push(Calls { began, answered: now, count: 1 }),
            }
            on_reply(began);
        }
    }
}

/// Keeps the callers busy while `meanwhile` runs, and then checks that every call was applied exactly once.
/// Each caller reports the start of its completed calls to `on_reply`.
fn run<T>(
    cluster: &mut dyn Cluster,
    load: Load,
    on_reply: impl Fn(Instant) + Sync,
    meanwhile: impl FnOnce(&mut dyn Cluster) -> Outcome<T>,
) -> Outcome<(Vec<Calls>, T)> {
    type Job<'a> = Box<dyn FnOnce() -> Outcome<Vec<Calls>> + Send + 'a>;
    let before = cluster.balance()?;
    let stops = AtomicBool::new(false);
    let stops = &stops;
    let on_reply = &on_reply;
    let mut callers: Vec<Job<'_>> = Vec::new();
    if let Some(rate) = load.calls_per_second {
        let halves = cluster.halves()?;
        callers.push(Box::new(move || paced::call_until(stops, halves, rate)));
    } else {
        for caller in cluster.callers(load)? {
            callers.push(Box::new(move || call_until(stops, caller, load.depth, on_reply)));
        }
    }
    let started = Barrier::new(callers.len() + 1);
    let call = |job: Job<'_>| {
        started.wait();
        job()
    };
    let (calls, result) = thread::scope(|scope| {
        let threads: Vec<_> = callers.into_iter().map(|it| scope.spawn(|| call(it))).collect();
        started.wait();
        let result = meanwhile(cluster);
        stops.store(true, Ordering::Relaxed);
        let calls = threads.into_iter().map(|thread| thread.join().expect("callers don't panic"));
        (calls.collect::<Outcome<Vec<_>>>(), result)
    });
    let calls = calls?.concat();
    let booked = cluster.balance()? - before;
    retry("delivery", || match cluster.backlog()? {
        0 => Ok(()),
        backlog => Err(format!("the backlog stays at {backlog} messages").into()),
    })?;
    let answered: usize = calls.iter().map(|calls| calls.count).sum();
    if booked != answered as i128 {
        return Err(format!("{answered} calls were answered, but {booked} were booked").into());
    }
    Ok((calls, result?))
}

/// The figures of one run.
#[derive(Clone, Copy)]
pub(crate) struct Speed {
    pub(crate) calls_per_second: f64,
    pub(crate) p50_millis: f64,
    pub(crate) p99_millis: f64,
    pub(crate) p999_millis: f64,
    pub(crate) steal_percent: f64,
    /// The processor time of all servers for each call.
    pub(crate) processor_micros: f64,
}

/// The measured part of a run.
struct Interval {
    start: Usage,
    end: Usage,
    backlog_growth: i128,
}

/// Measures for `length`, after a warm-up.
pub(crate) fn speed(cluster: &mut dyn Cluster, load: Load, length: Duration) -> Outcome<Speed> {
    let measure = |cluster: &mut dyn Cluster| {
        let processes = cluster.processes();
        thread::sleep(length / 4);
        let backlog = cluster.backlog()?;
        let start = Usage::of(&processes)?;
        thread::sleep(length);
        let end = Usage::of(&processes)?;
        Ok(Interval { start, end, backlog_growth: cluster.backlog()? - backlog })
    };
    let (calls, Interval { start, end, backlog_growth }) = run(cluster, load, |_| {}, measure)?;
    let measured = calls.iter().filter(|calls| (start.at..end.at).contains(&calls.answered));
    let mut latencies: Vec<_> =
        measured.flat_map(|it| std::iter::repeat_n(it.answered - it.began, it.count)).collect();
    if latencies.is_empty() {
        return Err("no call was answered in the measured time".into());
    }
    latencies.sort_unstable();
    let count = latencies.len();
    let [p50_millis, p99_millis, p999_millis] =
        [500, 990, 999].map(|per_mille| latencies[count * per_mille / 1000].as_secs_f64() * 1e3);
    // A call whose message only waits hasn't paid for it.
    let finished = count as f64 - backlog_growth.max(0) as f64;
    Ok(Speed {
        calls_per_second: finished / (end.at - start.at).as_secs_f64(),
        p50_millis,
        p99_millis,
        p999_millis,
        steal_percent: end.steal_percent(&start),
        processor_micros: (end.servers - start.servers).as_secs_f64() * 1e6 / finished,
    })
}

/// Kills the leader under load. Returns the time from the SIGKILL to the first reply to a call that began
/// after the leader had exited.
pub(crate) fn failover(cluster: &mut dyn Cluster, load: Load) -> Outcome<Duration> {
    let exited = OnceLock::<Instant>::new();
    let replied = OnceLock::new();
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
    Ok(run(cluster, load, on_reply, kill)?.1)
}
