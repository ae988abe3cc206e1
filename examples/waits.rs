//! Measures the cost of each wait strategy: `waits [EVENTS]`.
//!
//! For each wait strategy, a stage first gets a sparse stream, with an event about every 250 µs, and records
//! each event's latency. Next it gets a few events after longer pauses, and finally events at full speed.
//! Idle CPU use is measured with twenty other stages for one second. Every result is checked. Its figures are
//! in `docs/reference/performance.md`.

use std::collections::HashMap;
use std::ffi::OsString;
use std::fs::{self, DirEntry};
use std::process::ExitCode;
use std::thread;
use std::time::{Duration, Instant};

use disruptor_pipeline::wait::{
    Blocking, BusySpin, LiteBlocking, PhasedBackoff, Sleeping, SpinHint, TimeoutBlocking, Wait, Yielding,
};
use disruptor_pipeline::{Closed, disruptor};

/// The default number of events in the sparse stream.
const EVENTS: usize = 4_000;
const PAUSE: Duration = Duration::from_micros(200);
/// The length of a long pause. One event after a long pause is measured for every `SELDOM` events of the
/// sparse stream.
const LONG_PAUSE: Duration = Duration::from_millis(30);
const SELDOM: usize = 50;
const IDLE: Duration = Duration::from_secs(1);
const IDLE_STAGES: usize = 20;
/// The ratio of events in the dense stream to events in the sparse stream.
const DENSE: i64 = 2_500;
const ROUNDS: usize = 3;

/// The figures of a wait.
struct Figures {
    median: Duration,
    high: Duration,
    /// Medians for events that follow an idle period: the latency to the stage, and the duration of
    /// `publish`.
    after_idle: Duration,
    publish_after_idle: Duration,
    /// The process's CPU use as a fraction of one core, both with the sparse stream and with only idle
    /// stages.
    sparse: Share,
    idle: Share,
    /// Events a second.
    dense: f64,
}

fn main() -> ExitCode {
    let events = match std::env::args().nth(1).map(|events| events.parse()) {
        None => EVENTS,
        Some(Ok(events @ 1..=1_000_000)) => events,
        Some(_) => {
            eprintln!(
                "usage: waits [EVENTS]\n  EVENTS  of the sparse stream, 1 to 1000000 (default {EVENTS})"
            );
            return ExitCode::from(2);
        }
    };
    println!(
        "| wait | latency p50 | p99 | after idle, p50 | its publication | processor, sparse \
         | {IDLE_STAGES} idle stages | M events/s |"
    );
    println!("|---|---|---|---|---|---|---|---|");
    let timeout = TimeoutBlocking::with_limit(Duration::from_millis(10));
    let all = row("BusySpin", BusySpin, events)
        .and_then(|()| row("SpinHint", SpinHint, events))
        .and_then(|()| row("Yielding", Yielding::default(), events))
        .and_then(|()| row("Sleeping", Sleeping::default(), events))
        .and_then(|()| row("Blocking", Blocking::default(), events))
        .and_then(|()| row("LiteBlocking", LiteBlocking::default(), events))
        .and_then(|()| row("TimeoutBlocking::with_limit(10 ms)", timeout, events))
        .and_then(|()| row("PhasedBackoff (before Sleeping)", PhasedBackoff::default(), events))
        .and_then(|()| {
            row("PhasedBackoff::before(Yielding)", PhasedBackoff::before(Yielding::default()), events)
        })
        .and_then(|()| {
            row("PhasedBackoff::before(Blocking)", PhasedBackoff::before(Blocking::default()), events)
        })
        .and_then(|()| {
            row("PhasedBackoff::before(LiteBlocking)", PhasedBackoff::before(LiteBlocking::default()), events)
        });
    match all {
        Ok(()) => ExitCode::SUCCESS,
        Err(wrong) => {
            eprintln!("waits: {wrong}");
            ExitCode::FAILURE
        }
    }
}

/// Measures a wait strategy, and prints its row.
fn row<W: Wait + Clone>(name: &str, wait: W, events: usize) -> Result<(), String> {
    let (mut latencies, sparse) = sparse(wait.clone(), events, PAUSE)?;
    let (mut after_idle, _) = self::sparse(wait.clone(), events.div_ceil(SELDOM), LONG_PAUSE)?;
    let idle = idle(&wait)?;
    latencies.taken.sort_unstable();
    after_idle.taken.sort_unstable();
    after_idle.publications.sort_unstable();
    let mut dense = 0_f64;
    for _ in 0..ROUNDS {
        dense = dense.max(self::dense(wait.clone(), events as i64 * DENSE)?);
    }
    let figures = Figures {
        median: latencies.taken[events / 2],
        high: latencies.taken[events * 99 / 100],
        after_idle: after_idle.taken[after_idle.taken.len() / 2],
        publish_after_idle: after_idle.publications[after_idle.publications.len() / 2],
        sparse,
        idle,
        dense,
    };
    println!("{}", figures.line(name));
    Ok(())
}

impl Figures {
    fn line(&self, name: &str) -> String {
        let micros = |time: Duration| format!("{:.1} µs", time.as_nanos() as f64 / 1e3);
        let part = |part: Share, digits: usize| {
            part.map_or("–".to_owned(), |part| format!("{:.digits$} %", part * 100.0))
        };
        format!(
            "| `{name}` | {} | {} | {} | {} | {} | {} | {:.0} |",
            micros(self.median),
            micros(self.high),
            micros(self.after_idle),
            micros(self.publish_after_idle),
            part(self.sparse, 0),
            part(self.idle, 1),
            self.dense / 1e6
        )
    }
}

/// A share of a core's time. It is `None` if the OS doesn't report it.
type Share = Option<f64>;

/// The times of a sparse stream, with one entry for each event.
struct Latencies {
    /// The times from the publication of an event to its handler.
    taken: Vec<Duration>,
    /// The times that `publish` took.
    publications: Vec<Duration>,
}

/// Publishes an event after each pause. Returns the times, and the share of a core that the process used.
fn sparse<W: Wait + Clone>(wait: W, events: usize, pause: Duration) -> Result<(Latencies, Share), String> {
    let (mut taken, mut publications) = (Vec::with_capacity(events), Vec::with_capacity(events));
    let pipeline = disruptor! {
        event: Instant = Instant::now();
        wait: wait;
        work(&*) = |published| taken.push(published.elapsed());
        < work >
    };
    let (share, _) = pipeline
        .run(|producer| {
            share_of_a_core(|| {
                (0..events).try_for_each(|_| {
                    thread::sleep(pause);
                    let begun = Instant::now();
                    producer.publish(|published| *published = begun)?;
                    publications.push(begun.elapsed());
                    Ok::<_, Closed>(())
                })
            })
        })
        .map_err(|error| error.to_string())?;
    let share = share.map_err(|closed| closed.to_string())?;
    if taken.len() == events {
        Ok((Latencies { taken, publications }, share))
    } else {
        Err(format!("only {} of {events} events arrived", taken.len()))
    }
}

/// Returns the share of a core that stages without events use.
fn idle<W: Wait + Clone>(wait: &W) -> Result<Share, String> {
    let idle = (0..IDLE_STAGES).map(|_| {
        let pipeline = disruptor! { event: i64; ring: 8; wait: wait.clone(); work(&*) = |_| {}; < work > };
        pipeline.spawn().map_err(|error| error.to_string())
    });
    let idle = idle.collect::<Result<Vec<_>, _>>()?;
    // By then the stages have reached their steady idle state.
    thread::sleep(IDLE / 10);
    let share = share_of_a_core(|| {
        thread::sleep(IDLE);
        Ok::<_, String>(())
    })?;
    for (producer, running) in idle {
        drop(producer);
        running.join().map_err(|failure| failure.to_string())?;
    }
    Ok(share)
}

/// Returns how many events a second the stage can handle.
fn dense<W: Wait + Clone>(wait: W, events: i64) -> Result<f64, String> {
    let (mut sum, mut ended) = (0, None);
    let pipeline = disruptor! {
        event: i64;
        ring: 1 << 16;
        wait: wait.clone();
        producer_wait: wait;
        work(&*) = |value| {
            sum += value;
            if *value == events - 1 {
                ended = Some(Instant::now());
            }
        };
        < work >
    };
    let begun = Instant::now();
    let (fed, _) = pipeline
        .run(|producer| (0..events).try_for_each(|n| producer.publish(|value| *value = n).map(drop)))
        .map_err(|error| error.to_string())?;
    fed.map_err(|closed| closed.to_string())?;
    match ended {
        Some(ended) if sum == events * (events - 1) / 2 => Ok(events as f64 / (ended - begun).as_secs_f64()),
        _ => Err(format!("the sum of {events} events is wrong: {sum}")),
    }
}

/// Returns the process's CPU use while `busy` runs, where 1 means one full core. Returns `None` if the OS
/// doesn't report CPU time.
fn share_of_a_core<E>(busy: impl FnOnce() -> Result<(), E>) -> Result<Share, E> {
    let (begun, before) = (Instant::now(), processor_times());
    busy()?;
    let (wall, after) = (begun.elapsed(), processor_times());
    Ok(before.zip(after).map(|(before, after)| {
        // Threads that have exited in the meantime aren't counted.
        let taken = after.iter().map(|(thread, time)| time - before.get(thread).unwrap_or(&0));
        taken.sum::<u64>() as f64 / wall.as_nanos() as f64
    }))
}

/// Returns the CPU time of each thread of this process, in nanoseconds, if the OS is Linux and counts it.
fn processor_times() -> Option<HashMap<OsString, u64>> {
    let time = |thread: DirEntry| {
        let times = fs::read_to_string(thread.path().join("schedstat")).ok()?;
        Some((thread.file_name(), times.split(' ').next()?.parse().ok()?))
    };
    let times: HashMap<_, _> = fs::read_dir("/proc/self/task").ok()?.flatten().filter_map(time).collect();
    (!times.is_empty()).then_some(times)
}
