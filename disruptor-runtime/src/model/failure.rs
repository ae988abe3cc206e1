//! When a stage fails, upstream stages handle every published event, downstream stages stop where the stage
//! failed, and producers get the reason.
//!
//! Bounds: a ring of two slots, two stages, and one or two producers that publish until the pipeline closes.
//! The wait strategies park, so loom detects a shutdown that fails to wake a thread.

use super::{Model, check, join, parks, yields};
use crate::barrier::{After, Head};
use crate::sync::thread;
use crate::wait::{Blocking, Yielding};

fn fails_at_two(value: u64) -> Result<(), &'static str> {
    if value == 2 { Err("two") } else { Ok(()) }
}

#[test]
fn a_failure_ends_later_stages_and_the_producer() {
    check(2, || {
        let model = Model::<_, 2>::single();
        let mut producer = model.producer::<After<1>, Blocking, _>(parks());
        let fails = model.handles::<Head, Blocking, _>(0, parks(), fails_at_two);
        let behind = model.reads::<After<0>, Blocking>(1, parks());
        let closed = producer.send_until_refused();
        assert!(closed.failure().is_some_and(|failure| failure.sequence() == 1), "{closed}");
        drop(producer);
        assert_eq!(join(fails), [1, 2]);
        // If both events were in the batch that failed, the downstream stage sees neither of them.
        assert!([1].starts_with(&join(behind)));
        assert_eq!(model.failure().expect("it failed").stage(), "a");
    });
}

/// A downstream stage may miss all of the failed stage's progress updates except the final one. Even then, it
/// must see the failed stage's writes to the events.
#[test]
fn later_stages_see_the_events_before_a_failure() {
    check(2, || {
        let model = Model::<_, 2>::single();
        let mut producer = model.yielding::<After<1>>();
        let memory = crate::sync::Arc::clone(&model.0);
        let fails = thread::spawn(move || {
            let handler = |event: &mut super::Event| {
                let value = event.get();
                event.set(value * 10);
                fails_at_two(value)
            };
            super::run_writing_stage::<_, Head, Yielding, _, _>(&*memory, 0, handler, yields());
        });
        let behind = model.reads::<After<0>, ()>(1, yields());
        for value in 1..=2 {
            if producer.try_send(value).is_err() {
                break;
            }
        }
        drop(producer);
        join(fails);
        let seen = join(behind);
        assert!([10].starts_with(&seen), "{seen:?}");
        assert!(model.failure().is_some());
    });
}

/// Claims that never get a slot are aborted, and no thread waits for them.
#[test]
fn a_failure_ends_several_producers() {
    check(2, || {
        let model = Model::<_, 1>::multi();
        let mut first = model.producer::<After<0>, Blocking, _>(parks());
        let mut second = first.clone();
        let stage = model.handles::<Head, Blocking, _>(0, parks(), |_| Err::<(), _>("always"));
        let other = thread::spawn(move || second.send_until_refused().failure().is_some());
        assert!(first.send_until_refused().failure().is_some());
        assert!(join(other));
        assert_eq!(join(stage).len(), 1);
        assert!(model.failure().is_some());
    });
}
