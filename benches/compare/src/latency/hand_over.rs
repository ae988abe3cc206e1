//! The time that one event takes between two spinning threads, when events are dense and when they are sparse.
//!
//! A run is short, so that the contenders of a round meet the same distance between two virtual cores.

use std::hint;
use std::marker::PhantomData;
use std::sync::mpsc::channel;

use disruptor_pipeline::wait::{BusySpin, PhasedBackoff, SpinHint};
use quanta::Clock;

use super::{DisruptorRs, Latencies, Limit, Link, Own, Queued, clock, ping_pong};
use crate::queues::{Crossbeam, Rtrb};
use crate::shape::Hint;

/// About how long a run lasts.
const RUN_NANOS: i64 = 20_000_000;

/// How the events follow each other.
#[derive(Clone, Copy, Debug)]
pub struct Pace {
    /// Its name in tables.
    pub name: &'static str,
    is_round_trip: bool,
    /// The time from a reply to the next ping, or between two events.
    pause_nanos: i64,
}

/// All paces.
pub const PACES: [Pace; 4] = [
    Pace { name: "round trip", is_round_trip: true, pause_nanos: 200 },
    Pace { name: "after 5 µs", is_round_trip: true, pause_nanos: 5_000 },
    Pace { name: "one way, 1 M/s", is_round_trip: false, pause_nanos: 1_000 },
    Pace { name: "50,000/s", is_round_trip: false, pause_nanos: 20_000 },
];

/// Whose ring a contender uses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Team {
    /// This project's.
    Own,
    /// Another library's.
    Peer,
    /// One that is written by hand.
    Floor,
}

/// A ring with a wait.
#[derive(Debug)]
pub struct Spinner {
    /// Its name in tables.
    pub name: &'static str,
    /// Whose ring it is.
    pub team: Team,
    /// Measures one run.
    pub run: fn(Pace) -> Result<Latencies, String>,
}

/// All contenders.
pub static SPINNERS: [Spinner; 8] = [
    Spinner { name: "the default", team: Team::Own, run: |pace| run(&Own(PhasedBackoff::default()), pace) },
    Spinner { name: "BusySpin", team: Team::Own, run: |pace| run(&Own(BusySpin), pace) },
    Spinner { name: "SpinHint", team: Team::Own, run: |pace| run(&Own(SpinHint), pace) },
    Spinner { name: "floor", team: Team::Floor, run: |pace| run(&Limit(Hint), pace) },
    Spinner {
        name: "disruptor-rs",
        team: Team::Peer,
        run: |pace| run(&DisruptorRs(disruptor::BusySpin), pace),
    },
    Spinner {
        name: "the same with a hint",
        team: Team::Peer,
        run: |pace| run(&DisruptorRs(disruptor::BusySpinWithSpinLoopHint), pace),
    },
    Spinner { name: "rtrb", team: Team::Peer, run: |pace| run(&Queued::<Rtrb, _>(Hint, PhantomData), pace) },
    Spinner {
        name: "crossbeam",
        team: Team::Peer,
        run: |pace| run(&Queued::<Crossbeam, _>(Hint, PhantomData), pace),
    },
];

fn run(link: &impl Link, pace: Pace) -> Result<Latencies, String> {
    let events = RUN_NANOS / pace.pause_nanos.max(1_000);
    if pace.is_round_trip {
        ping_pong::measured(link, events, pace.pause_nanos)
    } else {
        one_way(link, events, pace.pause_nanos)
    }
}

/// Each event holds the time at which it was sent. After a stall, the sender keeps its pace, and doesn't catch up.
fn one_way(link: &impl Link, events: i64, pause_nanos: i64) -> Result<Latencies, String> {
    let warm_up = events / 10;
    let clock = Clock::new();
    let stage_clock = clock.clone();
    let (done, result) = channel();
    let mut latencies = Latencies::new();
    let mut handled = 0;
    let (mut send, join) = link.start(warm_up + events, move |sent| {
        let arrived = clock::now(&stage_clock);
        handled += 1;
        if handled > warm_up {
            latencies.record(arrived - sent);
        }
        if handled == warm_up + events {
            drop(done.send(latencies.clone()));
        }
    });
    let mut now = clock::now(&clock);
    for event in 0..warm_up + events {
        // The jitter is 128 ns on average.
        let due = now + pause_nanos - 128 + ping_pong::delay(event);
        while now < due {
            hint::spin_loop();
            now = clock::now(&clock);
        }
        send(now);
    }
    drop(send);
    join();
    result.recv().map_err(|_| "the last event never came".to_owned())
}
