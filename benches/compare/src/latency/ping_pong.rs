//! Round trips, as in LMAX's `PingPongSequencedLatencyTest`. One stage sends a number into a ring, and a
//! second stage sends it back through another ring. The first stage records how long that took, spins for a
//! pause, and sends the next number.
//!
//! Each number is sent after a random-looking delay of up to 255 ns, because the receiving thread polls in a
//! loop. If numbers always arrived at the same point in that loop, the benchmark would measure only that
//! point, and results would vary by a third from day to day.
//!
//! Nothing is corrected for coordinated omission. With a ping due every microsecond, that correction would measure
//! for how long the machine's host takes a core away.

use std::hint;
use std::sync::mpsc::channel;

use quanta::Clock;

use super::links::{Link, Send};
use super::{Latencies, clock};

/// Returns a jitter of up to 255 ns, which varies between pings but is the same for every contender. It uses
/// Fibonacci hashing (Knuth, The Art of Computer Programming, 6.4).
pub(super) fn delay(question: i64) -> i64 {
    (question as u64).wrapping_mul(0x9E37_79B9_7F4A_7C15).wrapping_shr(56) as i64
}

/// Returns the latencies of `events` round trips in nanoseconds, after a warm-up with a tenth as many.
///
/// # Errors
/// Returns an error message if the contender answers with a wrong number.
pub(super) fn measured(link: &impl Link, events: i64, pause_nanos: i64) -> Result<Latencies, String> {
    let warm_up = events / 10 + 1;
    let all = warm_up + events;
    let (hand_over, handed_over) = channel::<Send>();
    let (done, result) = channel();
    let clock = Clock::new();
    let mut latencies = Latencies::new();
    let (mut ask, mut asked, mut answers) = (None::<Send>, 0, 0_i64);
    let pinger = move |number: i64| {
        let answered = clock::now(&clock);
        if number != answers {
            drop(done.send(Err(format!("wrong answer: {number} where {answers} was expected"))));
        }
        if answers >= warm_up {
            latencies.record(answered - asked);
        }
        answers += 1;
        let ask = ask.get_or_insert_with(|| handed_over.recv().expect("it was handed over"));
        if answers < all {
            let due = answered + pause_nanos + delay(answers);
            while clock::now(&clock) < due {
                hint::spin_loop();
            }
            asked = clock::now(&clock);
            ask(answers);
        } else if answers == all {
            drop(done.send(Ok((latencies.clone(), std::mem::replace(ask, Box::new(|_| ()))))));
        }
    };
    let (answer, back) = link.start(all, pinger);
    let (mut first, there) = link.start(all, answer);
    first(0);
    hand_over.send(first).expect("the receiver still waits");
    // The shutdown order matters. Close the outbound ring first. Then join its stage, which owns the return
    // ring. Finally, join the return ring's stage.
    let (latencies, ask) = result.recv().map_err(|_| "the last answer never came".to_owned())??;
    drop(ask);
    there();
    back();
    Ok(latencies)
}
