//! Stages and pollers that are added and removed while the pipeline runs.

use std::time::Duration;

use disruptor_runtime::dynamic::{Builder, OnDrop, Poll, PollError, Stage};
use shuttle::thread;

use super::explore::explore;
use super::{Event, Recorder, check_complete, parks};

const EVENTS: u64 = 8;

/// A timeout that never expires, because time doesn't pass.
const FOREVER: Duration = Duration::from_secs(1 << 32);

fn event(number: u64) -> Event {
    Event { producer: 0, number, doubled: 0 }
}

/// The first stage gets every event. The added stage gets every event from the sequence that `add_after`
/// returned.
#[test]
fn adding_and_removing_stages_loses_no_event() {
    explore("adding_and_removing_stages_loses_no_event", || {
        let mut builder = Builder::single(4, Event::default);
        builder.room_for(4).wait(parks()).producer_wait(parks());
        builder.handle_events_with([
            Stage::new("stays", Recorder(vec![])),
            Stage::new("goes", Recorder(vec![])),
        ]);
        let built = builder.build().expect("a valid pipeline");
        let stages = built.stages();
        let (mut producer, running) = built.spawn().expect("it starts");
        let changes = thread::spawn(move || {
            let from = stages.add_after(["stays"], Stage::new("comes", Recorder(vec![])));
            let gone = stages.remove("goes").map(|mut handlers| handlers.take::<Recorder>("goes"));
            (from.ok(), gone)
        });
        for number in 0..EVENTS {
            producer.publish(|slot| *slot = event(number)).expect("it is open");
        }
        drop(producer);
        let (from, gone) = changes.join().expect("no panic");
        let mut handlers = running.join().expect("no stage fails");
        check_complete(&handlers.take::<Recorder>("stays").expect("it is there").0, 1, EVENTS, false);
        if let Some(from) = from {
            let seen = handlers.take::<Recorder>("comes").expect("it came").0;
            assert_eq!(seen, (from as u64..EVENTS).map(event).collect::<Vec<_>>());
        }
        // The pipeline may have ended before the removal.
        if let Ok(Some(gone)) = gone {
            assert_eq!(gone.0, (0..gone.0.len() as u64).map(event).collect::<Vec<_>>());
        }
    });
}

/// A poller between two stages is dropped while the pipeline runs, and the downstream stage still gets every
/// event.
#[test]
fn dropping_a_poller_between_stages_loses_no_event() {
    explore("dropping_a_poller_between_stages_loses_no_event", || {
        let mut builder = Builder::single(4, Event::default);
        builder.room_for(3).wait(parks()).producer_wait(parks());
        builder
            .handle_events_with([Stage::new("before", Recorder(vec![]))])
            .then([Stage::poller("between", OnDrop::Release)])
            .then([Stage::new("behind", Recorder(vec![]))]);
        let built = builder.build().expect("a valid pipeline");
        let (mut producer, running, mut pollers) = built.spawn_with_pollers().expect("it starts");
        let mut between = pollers.take("between").expect("it is there");
        drop(pollers);
        let polls = thread::spawn(move || {
            let mut seen = Vec::new();
            while seen.len() < 3 {
                match between.poll_within(FOREVER, |event, _, _| seen.push(*event)) {
                    Ok(Poll::Handled(_)) => {}
                    Ok(nothing) => panic!("{nothing:?}: time has passed"),
                    Err(PollError::Closed(_)) => break,
                    Err(error) => panic!("{error}"),
                }
            }
            seen
        });
        for number in 0..EVENTS {
            producer.publish(|slot| *slot = event(number)).expect("it is open");
        }
        drop(producer);
        let polled = polls.join().expect("no panic");
        assert_eq!(polled, (0..polled.len() as u64).map(event).collect::<Vec<_>>());
        let mut handlers = running.join().expect("no stage fails");
        for stage in ["before", "behind"] {
            check_complete(&handlers.take::<Recorder>(stage).expect("it is there").0, 1, EVENTS, false);
        }
    });
}
