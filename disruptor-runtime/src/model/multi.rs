//! Several producers: claim, publish, wrap around.
//!
//! Bounds: two producers, one stage, a ring of two slots, and three events. With two producers, claims can
//! overlap and can be published out of order. The third event reuses a slot. Two of the models have different
//! bounds. All threads use a yielding wait strategy.

use super::{Model, check, join, parks, yields};
use crate::barrier::{After, Head};
use crate::publication::{Multi, Publication};
use crate::sync::{Arc, AtomicI64, AtomicU32, Ordering, thread};
use crate::wait::Blocking;

#[test]
fn claims_do_not_overlap_and_each_event_is_handled_once() {
    check(1, || {
        let model = Model::<_, 1>::multi();
        let mut first = model.yielding::<After<0>>();
        let mut second = first.clone();
        let stage = model.reads::<Head, ()>(0, yields());
        let other = thread::spawn(move || second.send(10));
        let own = [1, 2].map(|value| first.send(value));
        drop(first);
        let theirs = join(other);
        let seen = join(stage);
        assert_eq!(seen.len(), 3);
        assert_eq!([seen[own[0] as usize], seen[own[1] as usize], seen[theirs as usize]], [1, 2, 10]);
        model.ends_well();
    });
}

/// `try_publish` must claim a sequence only if its slot is free.
#[test]
fn a_refused_try_publish_leaves_no_gap() {
    check(1, || {
        let model = Model::<_, 1>::multi();
        let mut first = model.yielding::<After<0>>();
        let mut second = first.clone();
        let stage = model.reads::<Head, ()>(0, yields());
        let other = thread::spawn(move || second.try_publish(|event| event.set(10)).is_ok());
        let mut published: usize = 0;
        for value in 1..=2 {
            published += usize::from(first.try_publish(|event| event.set(value)).is_ok());
        }
        drop(first);
        published += usize::from(join(other));
        assert_eq!(join(stage).len(), published);
        model.ends_well();
    });
}

/// A stage must not handle a batch until the producer has stored all of its stamps. Otherwise a slot could be
/// reused too early, and the late stamp could be confused with the stamp of the slot's next event.
#[test]
fn a_batch_is_visible_when_all_its_slots_are_stamped() {
    check(2, || {
        let model = Model::<_, 1>::multi();
        let mut first = model.producer::<After<0>, (), _>(parks());
        let mut second = first.clone();
        let stage = model.reads::<Head, Blocking>(0, yields());
        let both = thread::spawn(move || second.send_pair(10));
        let own = [1, 2].map(|value| first.send(value));
        drop(first);
        let theirs = join(both);
        let seen = join(stage);
        assert_eq!(seen.len(), 4);
        assert_eq!(own.map(|sequence| seen[sequence as usize]), [1, 2]);
        assert_eq!(seen[theirs.start as usize..theirs.end as usize], [10, 11]);
        model.ends_well();
    });
}

/// One reader stops in the middle of a batch, at a slot that has no stamp of its own. A second reader starts
/// at that slot, and must find the rest of the batch and see its contents.
#[test]
fn a_stage_that_begins_in_the_middle_of_a_batch_finds_the_rest() {
    check(3, || {
        let mut words = Box::<Multi<4>>::new_uninit();
        Multi::init(&mut words, 4);
        // SAFETY: `init` has initialised it.
        let words = Arc::new(unsafe { words.assume_init() });
        let events = Arc::new([0; 4].map(AtomicU32::new));
        let place = Arc::new(AtomicI64::new(0));
        let producer = {
            let (words, events) = (Arc::clone(&words), Arc::clone(&events));
            thread::spawn(move || {
                let mut claimant = words.join();
                let claim = words.claim(&mut claimant, 4).expect("there is room");
                events.iter().zip(1..).for_each(|(event, value)| event.store(value, Ordering::Relaxed));
                words.commit(&mut claimant, claim, 4);
            })
        };
        let first = {
            let (words, place) = (Arc::clone(&words), Arc::clone(&place));
            thread::spawn(move || {
                if words.poll(0, 1) > 0 {
                    place.store(1, Ordering::Release);
                }
            })
        };
        let next = place.load(Ordering::Acquire);
        let found = words.poll(next, 4);
        assert!(found == 4 || next == 0 && found == 0, "{found} from {next} on");
        for event in &events[..found as usize] {
            assert_ne!(event.load(Ordering::Relaxed), 0);
        }
        join(producer);
        join(first);
    });
}
