//! An open loop: calls are due at a fixed rate, whether or not earlier ones are answered. A call's latency counts
//! from the moment at which it was due, so it needs no correction for coordinated omission.

use std::num::NonZero;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::thread;
use std::time::{Duration, Instant};

use crate::Outcome;
use crate::load::{Calls, Halves};

/// The sender sleeps at least this long, and then sends all calls that are due. A sender that spun would take half
/// of a machine with two cores. This adds up to as much to each latency, on every side.
const MIN_SLEEP: Duration = Duration::from_micros(50);

/// Calls at this rate until `stops` is set, and then waits for the replies.
pub(crate) fn call_until(stops: &AtomicBool, halves: Halves, calls_per_second: u32) -> Outcome<Vec<Calls>> {
    let Halves { mut send, mut receive } = halves;
    let (sender, due_times) = channel();
    thread::scope(|scope| {
        let receiving = scope.spawn(move || receive_all(&mut receive, &due_times));
        let sent = send_all(stops, &mut send, sender, calls_per_second);
        let calls = receiving.join().expect("callers don't panic")?;
        sent.map(|()| calls)
    })
}

fn send_all(
    stops: &AtomicBool,
    send: &mut dyn FnMut(usize) -> Outcome<()>,
    due_times: Sender<Instant>,
    calls_per_second: u32,
) -> Outcome<()> {
    rustix::thread::set_current_timer_slack(NonZero::new(1))?;
    let interval = Duration::from_secs(1) / calls_per_second;
    let mut next_due = Instant::now();
    // Relaxed: the flag guards no data.
    while !stops.load(Ordering::Relaxed) {
        thread::sleep(next_due.saturating_duration_since(Instant::now()).max(MIN_SLEEP));
        let count = (next_due.elapsed().as_nanos() / interval.as_nanos()) as usize + 1;
        // The receiver must be reading before a large write can block.
        for _ in 0..count {
            due_times.send(next_due)?;
            next_due += interval;
        }
        send(count)?;
    }
    Ok(())
}

fn receive_all(
    receive: &mut dyn FnMut() -> Outcome<usize>,
    due_times: &Receiver<Instant>,
) -> Outcome<Vec<Calls>> {
    let mut done = Vec::new();
    while let Ok(oldest) = due_times.recv() {
        let replies = receive()?;
        let answered = Instant::now();
        for began in std::iter::once(oldest).chain(due_times).take(replies) {
            done.push(Calls { began, answered, count: 1 });
        }
    }
    Ok(done)
}
