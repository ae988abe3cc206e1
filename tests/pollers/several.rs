//! One thread that polls several pipelines (`poll_all_within`).

use std::ops::ControlFlow;
use std::thread;
use std::time::{Duration, Instant};

use crate::common::{LONG, Publishing, nothing, within};
use disruptor_pipeline::{Poll, PollError, Poller, disruptor};

/// Starts `$count` pipelines with one poller each. Returns producers, running pipelines and pollers.
macro_rules! start_pipelines {
    ($count:expr, $wait:ident) => {{
        let (mut producers, mut runnings, mut pollers) = (Vec::new(), Vec::new(), Vec::new());
        for _ in 0..$count {
            let pipeline = disruptor! { event: i64; ring: 8; all { poll: release, wait: $wait }; < all > };
            let (producer, running, polled) = pipeline.spawn_with_pollers().expect("it starts");
            producers.push(producer);
            runnings.push(running);
            pollers.push(polled.all);
        }
        (producers, runnings, pollers)
    }};
}

/// This applies both to pollers whose wait strategy never parks, and to pollers that would normally park.
#[test]
fn poll_all_keeps_the_order_of_each_pipeline() {
    macro_rules! check {
        ($wait:ident) => {
            within(stringify!($wait), || {
                let (producers, runnings, mut pollers) = start_pipelines!(3, $wait);
                thread::scope(|scope| {
                    for (mut producer, lane) in producers.into_iter().zip(0..) {
                        scope.spawn(move || {
                            for number in 0..10_000 {
                                producer.publish_value(10 * number + lane);
                            }
                        });
                    }
                    let mut nexts = [0; 3];
                    let mut handled = 0;
                    let closed = loop {
                        let polled = Poller::poll_all_within(&mut pollers, LONG, |event, sequence, _| {
                            let next = &mut nexts[(*event % 10) as usize];
                            assert_eq!((*event / 10, sequence), (*next, *next));
                            *next += 1;
                        });
                        match polled {
                            Ok(Poll::Handled(count)) => handled += count,
                            Ok(nothing) => panic!("{nothing:?} within a minute"),
                            Err(error) => break error,
                        }
                    };
                    assert_eq!((nexts, handled), ([10_000; 3], 30_000));
                    assert!(matches!(closed, PollError::Closed(why) if why.failure().is_none()));
                });
                drop(pollers);
                runnings.into_iter().for_each(|running| running.join().map(drop).expect("nothing failed"));
            });
        };
    }
    check!(Yielding);
    check!(Blocking);
}

#[test]
fn poll_all_returns_idle_after_its_time_limit() {
    within("limit", || {
        let (mut producers, _runnings, mut pollers) = start_pipelines!(2, Yielding);
        let begun = Instant::now();
        let limit = Duration::from_millis(20);
        assert_eq!(Poller::poll_all_within(&mut pollers, limit, nothing).expect("it is open"), Poll::Idle);
        assert!(begun.elapsed() >= limit);
        // Published events are handled immediately, regardless of which pipeline they are in.
        producers[1].publish_value(7);
        let polled =
            Poller::poll_all_within(&mut pollers, Duration::ZERO, |event, _, _| assert_eq!(*event, 7));
        assert_eq!(polled.expect("it is open"), Poll::Handled(1));
        // The last event of each poller ends a batch.
        for producer in &mut producers {
            (0..2).for_each(|number| {
                producer.publish_value(number);
            });
        }
        let mut ends = Vec::new();
        let polled = Poller::poll_all_within(&mut pollers, limit, |event, _, end| ends.push((*event, end)));
        assert_eq!(polled.expect("it is open"), Poll::Handled(4));
        assert_eq!(ends, [(0, false), (1, true), (0, false), (1, true)]);
    });
}

#[test]
fn poll_all_stops_with_its_closure_and_returns_the_other_events_later() {
    within("stops", || {
        let (mut producers, _runnings, mut pollers) = start_pipelines!(2, Yielding);
        for (producer, lane) in producers.iter_mut().zip(0..) {
            (0..3).for_each(|number| {
                producer.publish_value(10 * lane + number);
            });
        }
        let mut seen = Vec::new();
        let mut poll = |last: i64| {
            seen.clear();
            let polled = Poller::poll_all_within(&mut pollers, Duration::ZERO, |event, _, _| {
                seen.push(*event);
                match *event {
                    event if event == last => Ok(ControlFlow::Break(())),
                    11 => Err("no"),
                    _ => Ok(ControlFlow::Continue(())),
                }
            });
            (polled, seen.clone())
        };
        let (polled, seen) = poll(1);
        assert_eq!((polled.expect("it is open"), seen), (Poll::Handled(2), vec![0, 1]));
        let (failed, seen) = poll(20);
        assert!(matches!(failed, Err(PollError::Failed { poller: "all", sequence: 1, .. })), "{failed:?}");
        assert_eq!(seen, [2, 10, 11]);
        let (polled, seen) = poll(11);
        assert_eq!((polled.expect("it is open"), seen), (Poll::Handled(1), vec![11]));
        let (polled, seen) = poll(20);
        assert_eq!((polled.expect("it is open"), seen), (Poll::Handled(1), vec![12]));
    });
}

/// The end of one pipeline doesn't end the others. When all have ended, the call returns the reason.
#[test]
fn poll_all_closes_with_a_reason_when_every_pipeline_has_ended() {
    within("ends", || {
        let (mut producers, mut runnings, mut pollers) = start_pipelines!(2, Yielding);
        let mut last = producers.pop().expect("there are two");
        drop(producers);
        last.publish_value(7);
        let polled = Poller::poll_all_within(&mut pollers, LONG, |event, _, _| assert_eq!(*event, 7));
        assert_eq!(polled.expect("one is open"), Poll::Handled(1));
        assert_eq!(
            Poller::poll_all_within(&mut pollers, Duration::ZERO, nothing).expect("one is open"),
            Poll::Idle
        );
        runnings.pop().expect("there are two").halt().map(drop).expect("nothing failed");
        // One pipeline has ended normally, and the other was halted. The result doesn't depend on their order
        // in the list.
        for _ in 0..2 {
            let Err(PollError::Closed(closed)) = Poller::poll_all_within(&mut pollers, LONG, nothing) else {
                panic!("both have ended");
            };
            assert!(closed.is_halted(), "{closed}");
            pollers.reverse();
        }
        // An empty list reports `Closed` immediately, so a loop that removes closed pollers terminates.
        pollers.clear();
        let Err(PollError::Closed(closed)) = Poller::poll_all_within(&mut pollers, LONG, nothing) else {
            panic!("there are none");
        };
        assert!(closed.failure().is_none());
    });
}

#[test]
fn poll_all_reports_a_failure_rather_than_a_normal_end() {
    within("failure", || {
        let mut start_pipelines = [(); 2].map(|()| {
            let pipeline = disruptor! {
                event: i64;
                ring: 8;
                check(&*) = |event: &i64| if *event < 0 { Err("negative") } else { Ok(()) };
                all { poll: release };
                < check -> all >
            };
            pipeline.spawn_with_pollers().expect("it starts")
        });
        start_pipelines[1].0.publish_value(-1);
        let [(one, _first, one_polled), (other, _second, other_polled)] = start_pipelines;
        drop((one, other));
        let mut pollers = [one_polled.all, other_polled.all];
        for _ in 0..2 {
            let Err(PollError::Closed(closed)) = Poller::poll_all_within(&mut pollers, LONG, nothing) else {
                panic!("no event was passed on");
            };
            assert!(
                closed.failure().is_some_and(|failure| failure.to_string().contains("negative")),
                "{closed}"
            );
            pollers.reverse();
        }
    });
}
