//! Measures how long it takes to move a cache line from one core to another.

use std::hint::spin_loop;
use std::sync::Barrier;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use core_affinity::CoreId;

/// The number of round trips per timed sample. The benchmark takes `TIMES` samples, or fewer if `LIMIT`
/// expires.
const TRIPS: u64 = 250;
const TIMES: u64 = 40;
const LIMIT: Duration = Duration::from_secs(1);
/// Tells the other thread to end.
const END: u64 = u64::MAX;

/// A number on a cache line of its own.
#[repr(align(128))]
struct Line(AtomicU64);

/// The best one-way latency in nanoseconds. Two threads, on the first two cores that this process may use,
/// take turns incrementing a counter. `None` with fewer than two cores.
pub(crate) fn latency() -> Option<f64> {
    let cores = core_affinity::get_core_ids()?;
    let [here, there] = *cores.get(..2)? else { return None };
    // Use a separate thread, because the thread that starts the contenders must stay unpinned.
    thread::spawn(move || between(here, there)).join().ok()
}

fn between(here: CoreId, there: CoreId) -> f64 {
    let (line, ready) = (Line(AtomicU64::new(0)), Barrier::new(2));
    thread::scope(|scope| {
        scope.spawn(|| {
            core_affinity::set_for_current(there);
            ready.wait();
            let mut number = 1;
            while answer(&line, number) {
                number += 2;
            }
        });
        core_affinity::set_for_current(here);
        ready.wait();
        let (started, mut best, mut number) = (Instant::now(), f64::INFINITY, 0);
        for _ in 0..TIMES {
            let begun = Instant::now();
            for _ in 0..TRIPS {
                answer(&line, number);
                number += 2;
            }
            best = best.min(begun.elapsed().as_nanos() as f64 / (2 * TRIPS) as f64);
            if started.elapsed() > LIMIT {
                break;
            }
        }
        // Wait for the other thread's last write before storing `END`, so that `END` isn't overwritten.
        while line.0.load(Ordering::Acquire) != number {
            thread::yield_now();
        }
        line.0.store(END, Ordering::Release);
        best
    })
}

/// Waits for a number, and increments it. Returns false if it gets `END` instead.
fn answer(line: &Line, number: u64) -> bool {
    let mut looks = 0_u32;
    // Acquire and Release pair with those of the other thread, as the cursors of a ring do.
    loop {
        let now = line.0.load(Ordering::Acquire);
        if now == number {
            break;
        }
        if now == END {
            return false;
        }
        looks = looks.wrapping_add(1);
        // On a busy machine, the two threads may have to share a core for a while.
        if looks.is_multiple_of(1 << 14) { thread::yield_now() } else { spin_loop() }
    }
    line.0.store(number + 1, Ordering::Release);
    true
}
