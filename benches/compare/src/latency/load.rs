//! An open-loop load: events are scheduled at a fixed rate, whether or not earlier events have been handled.
//! Latency is measured from an event's scheduled time, so it needs no correction for coordinated omission.

use std::hint;
use std::sync::mpsc::channel;

use quanta::Clock;

use super::links::Link;
use super::{Latencies, clock};

/// Sends `rate` events per second for this many seconds, and returns their latencies in nanoseconds. The
/// first tenth of a second isn't counted.
///
/// # Errors
/// Returns an error message if the contender changes the order of the events.
pub(super) fn measured(link: &impl Link, rate: i64, seconds: i64) -> Result<Latencies, String> {
    let warm_up = rate / 10 + 1;
    let all = warm_up + rate * seconds;
    let interval = 1e9 / rate as f64;
    let clock = Clock::new();
    let (done, result) = channel();
    let (mut latencies, mut handled, mut last) = (Latencies::new(), 0_i64, i64::MIN);
    let handler_clock = clock.clone();
    let (mut send, join) = link.start(all, move |due| {
        if due < last {
            drop(done.send(Err(format!("the event due at {due} came after the one due at {last}"))));
        }
        last = due;
        if handled >= warm_up {
            latencies.record(clock::now(&handler_clock) - due);
        }
        handled += 1;
        if handled == all {
            drop(done.send(Ok(latencies.clone())));
        }
    });
    let begun = clock::now(&clock);
    let mut now = begun;
    for event in 0..all {
        let due = begun + (event as f64 * interval) as i64;
        // Read the clock only while waiting for the next event. A sender that is behind schedule then sends
        // without that overhead.
        while now < due {
            hint::spin_loop();
            now = clock::now(&clock);
        }
        send(due);
    }
    drop(send);
    join();
    result.recv().map_err(|_| "the last event never came".to_owned())?
}
