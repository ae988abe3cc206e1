//! How pipelines end: by a failure, a drain or a halt, and with aborted claims.

use disruptor_runtime::dynamic::{Builder, Many, Stage};
use disruptor_runtime::{Closed, Handler, HandlerResult};
use shuttle::thread;

use super::explore::explore;
use super::{Event, Recorder, check_complete, parks};

/// Fails at its fourth event.
struct FailsAtFourth(u64);

impl Handler<Event> for FailsAtFourth {
    fn on_event(&mut self, _: &Event, _: i64, _: bool) -> HandlerResult {
        self.0 += 1;
        if self.0 == 4 { Err("the fourth".into()) } else { Ok(()) }
    }
}

fn builder() -> Builder<Event, Many> {
    let mut builder = Builder::multi(4, Event::default);
    builder.room_for(4).wait(parks()).producer_wait(parks());
    builder
}

/// Publishes until the pipeline closes. Returns the number of published events and the reason.
macro_rules! publish_until_closed {
    ($producer:expr, $number:expr) => {{
        let (mut producer, of, mut number) = ($producer, $number, 0);
        let refused: Closed = loop {
            match producer.publish(|event| *event = Event { producer: of, number, doubled: 0 }) {
                Ok(_) => number += 1,
                Err(closed) => break closed,
            }
        };
        (number, refused)
    }};
}

#[test]
fn a_failure_ends_all_stages_and_producers() {
    explore("a_failure_ends_all_stages_and_producers", || {
        let mut builder = builder();
        builder
            .handle_events_with([Stage::new("before", Recorder(vec![]))])
            .then([Stage::new("fails", FailsAtFourth(0)), Stage::new("beside", Recorder(vec![]))])
            .then([Stage::new("behind", Recorder(vec![]))]);
        let (first, running) = builder.build().expect("a valid pipeline").spawn().expect("it starts");
        let second = first.clone();
        let other = thread::spawn(move || publish_until_closed!(second, 1));
        let (own, refused) = publish_until_closed!(first, 0);
        assert!(refused.failure().is_some(), "{refused}");
        let (theirs, refused) = other.join().expect("no panic");
        assert!(refused.failure().is_some(), "{refused}");
        let (mut handlers, ended) = running.finish();
        assert_eq!(ended.expect_err("it failed").stage(), "fails");
        // Stages upstream of the failed stage handle every event whose claim was granted.
        assert!(handlers.take::<Recorder>("before").expect("it is there").0.len() as u64 <= own + theirs);
        // Downstream stages end before the event that failed.
        assert!(handlers.take::<Recorder>("behind").expect("it is there").0.len() <= 3);
    });
}

/// The maximum number of events for a producer that another thread must stop. The limit is needed because the
/// scheduler may not run the stopping thread in time.
const AT_MOST: u64 = 12;

/// Publishes up to `AT_MOST` events. Returns their number, and whether a halt or this limit stopped the
/// producer.
macro_rules! publish_up_to_limit {
    ($producer:expr, $number:expr) => {{
        let (mut producer, of, mut number) = ($producer, $number, 0);
        loop {
            if number == AT_MOST {
                break (number, true);
            }
            match producer.publish(|event| *event = Event { producer: of, number, doubled: 0 }) {
                Ok(_) => number += 1,
                Err(closed) => break (number, closed.is_halted()),
            }
        }
    }};
}

#[test]
fn a_drain_handles_all_granted_claims() {
    explore("a_drain_handles_all_granted_claims", || {
        let mut builder = builder();
        builder
            .handle_events_with([Stage::new("before", Recorder(vec![]))])
            .then([Stage::new("behind", Recorder(vec![]))]);
        let (first, running) = builder.build().expect("a valid pipeline").spawn().expect("it starts");
        let second = first.clone();
        let one = thread::spawn(move || publish_up_to_limit!(first, 0).0);
        let other = thread::spawn(move || publish_up_to_limit!(second, 1).0);
        let mut handlers = running.drain().expect("no stage fails");
        let published = [one, other].map(|thread| thread.join().expect("no panic"));
        for stage in ["before", "behind"] {
            let seen = handlers.take::<Recorder>(stage).expect("it is there").0;
            for (producer, each) in (0..).zip(published) {
                let of_it: Vec<_> = seen.iter().filter(|event| event.producer == producer).copied().collect();
                let numbers: Vec<_> = of_it.iter().map(|event| event.number).collect();
                assert_eq!(numbers, (0..each).collect::<Vec<_>>(), "{stage} of {producer}");
            }
        }
    });
}

#[test]
fn a_halt_ends_all_producers() {
    explore("a_halt_ends_all_producers", || {
        let mut builder = builder();
        builder
            .handle_events_with([Stage::new("before", Recorder(vec![]))])
            .then([Stage::new("behind", Recorder(vec![]))]);
        let (first, running) = builder.build().expect("a valid pipeline").spawn().expect("it starts");
        let second = first.clone();
        let one = thread::spawn(move || publish_up_to_limit!(first, 0).1);
        let other = thread::spawn(move || publish_up_to_limit!(second, 1).1);
        drop(running.halt().expect("no stage fails"));
        assert!(one.join().expect("no panic") && other.join().expect("no panic"));
    });
}

/// One producer aborts every second claim.
#[test]
fn no_stage_handles_an_aborted_claim() {
    explore("no_stage_handles_an_aborted_claim", || {
        let mut builder = builder();
        builder
            .handle_events_with([Stage::new("before", Recorder(vec![]))])
            .then([Stage::new("left", Recorder(vec![])), Stage::new("right", Recorder(vec![]))]);
        let (mut first, running) = builder.build().expect("a valid pipeline").spawn().expect("it starts");
        let mut second = first.clone();
        let gives_up = thread::spawn(move || {
            for number in 0..3 {
                let mut claim = second.claim(2).expect("it is open");
                claim[0].producer = 99;
                claim[1].producer = 99;
                drop(claim);
                second
                    .publish(|event| *event = Event { producer: 1, number, doubled: 0 })
                    .expect("it is open");
            }
        });
        for number in 0..3 {
            first.publish(|event| *event = Event { producer: 0, number, doubled: 0 }).expect("it is open");
        }
        drop(first);
        gives_up.join().expect("no panic");
        let mut handlers = running.join().expect("no stage fails");
        for stage in ["before", "left", "right"] {
            check_complete(&handlers.take::<Recorder>(stage).expect("it is there").0, 2, 3, false);
        }
    });
}
