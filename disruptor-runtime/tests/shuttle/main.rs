//! Whole pipelines in random interleavings of their threads, with shuttle: `ci/shuttle`, or `RUSTFLAGS="--cfg
//! disruptor_shuttle" cargo test -p disruptor-runtime --release --test shuttle`.
//!
//! These pipelines are too large for an exhaustive search with loom: two producers, up to five stages, and
//! waits that park. Each interleaving is determined by a seed, which a failing test prints. Add that seed to
//! `seeds.txt`, and later runs try it first. Shuttle treats every memory ordering as `SeqCst`, so only the
//! loom models check weaker ones. Time doesn't pass, so no wait times out.
#![cfg(disruptor_shuttle)]

mod changes;
mod ends;
mod explore;
mod flows;

use disruptor_runtime::wait::Blocking;

/// An event that records its producer and its index among that producer's events. It also has a field for a
/// stage to write.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Event {
    producer: u64,
    number: u64,
    doubled: u64,
}

/// A wait strategy that parks immediately, so that a lost wake-up makes the test hang.
fn parks() -> Blocking {
    Blocking::after(0)
}

/// A handler that records its events.
pub struct Recorder(pub Vec<Event>);

impl disruptor_runtime::Handler<Event> for Recorder {
    fn on_event(&mut self, event: &Event, _: i64, _: bool) -> disruptor_runtime::HandlerResult {
        self.0.push(*event);
        Ok(())
    }
}

/// Asserts that `seen` contains `each` events from every producer, exactly once and in order. If `doubled` is
/// true, also asserts that a stage has doubled each event's number.
fn check_complete(seen: &[Event], producers: u64, each: u64, doubled: bool) {
    for producer in 0..producers {
        let of_it: Vec<_> = seen.iter().filter(|event| event.producer == producer).collect();
        let numbers: Vec<_> = of_it.iter().map(|event| event.number).collect();
        assert_eq!(numbers, (0..each).collect::<Vec<_>>(), "of producer {producer}");
        assert!(!doubled || of_it.iter().all(|event| event.doubled == 2 * event.number), "{of_it:?}");
    }
    assert_eq!(seen.len() as u64, producers * each);
}
