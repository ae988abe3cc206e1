//! Workers of a shard that write, and that all take one event for theirs.
//!
//! Bounds: one event, and two or three workers, which are called without the stage loop.

use std::panic::{AssertUnwindSafe, catch_unwind};

use super::{Event, check};
use crate::stage::{ByMut, Share, Worker, event, for_writers, given, project, ring};
use crate::sync::{Arc, UnsafeCell, thread};

struct Slot(UnsafeCell<Event>);

// SAFETY: loom fails a model in which two threads access the event at the same time.
unsafe impl Sync for Slot {}

/// Lets each worker append its number to the event, as often as `tries` says, and returns the digits.
fn digits(mut share: impl Share<Event> + 'static, tries: &[usize]) -> u64 {
    share.prepare(super::RING, tries.len());
    let slot = Arc::new(Slot(UnsafeCell::default()));
    let start = |(index, &tries): (usize, &usize)| {
        let (share, slot) = (share.clone(), Arc::clone(&slot));
        thread::spawn(move || {
            let mut apply =
                ByMut::new(given(|event: &mut Event| event.set(event.get() * 10 + index as u64 + 1)));
            let events = std::ptr::slice_from_raw_parts_mut(slot.0.get(), 1);
            for _ in 0..tries {
                // SAFETY: the event is valid, and only the workers use it.
                let handle = || unsafe { share.apply((&mut apply, index), events, 0, true, &mut 0) };
                if let Err(panic) = catch_unwind(AssertUnwindSafe(handle)) {
                    assert!(
                        panic.downcast_ref::<&str>().is_some_and(|text| text.contains("different hashes"))
                    );
                    break;
                }
            }
            share.leave(index);
        })
    };
    let workers: Vec<_> = tries.iter().enumerate().map(start).collect();
    for worker in workers {
        worker.join().expect("no race");
    }
    Arc::into_inner(slot).expect("the workers have ended").0.into_inner().get()
}

macro_rules! share {
    ($key:expr) => {
        // SAFETY: the key isn't part of the event.
        unsafe { for_writers(project(ring::<_, 2, 1>(event::<Event>()), |_| $key)) }.disruptor_share()
    };
}

#[test]
fn an_event_for_all_passes_the_workers_in_order() {
    check(3, || assert_eq!(digits(share!(&Worker::All), &[1, 1, 1]), 123));
}

#[test]
fn a_worker_that_leaves_passes_its_turn_on() {
    check(3, || assert_eq!(digits(share!(&Worker::All), &[0, 1]), 2));
}

#[test]
fn a_retry_does_not_meet_the_next_worker() {
    check(3, || assert!([112, 121].contains(&digits(share!(&Worker::All), &[2, 1]))));
}

#[test]
fn only_one_worker_claims_an_event() {
    check(3, || assert!([1, 11, 2].contains(&digits(share!(&Some(0)), &[2, 1]))));
}
