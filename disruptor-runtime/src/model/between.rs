//! Models of multi-process pipelines. They check that no wake-up is lost, even if the process that should
//! send it dies. They also check that recovery from a crash preserves the order of accesses to each slot.
//!
//! Bounds: the same as in `blocking`. The model's memory pretends to be in a segment, so that its signals use
//! the multi-process code paths. The model's threads simulate the processes. A lock simulates the kernel's
//! futex: a thread holds the lock while it compares the count and goes to sleep.

use std::io;

use super::{Event, Model, RING, STAGES, check, join, parks, yields};
use crate::barrier::{After, Head};
use crate::failure::BoxError;
use crate::member::Member;
use crate::memory::{AnyMemory, Memory, RingMemory};
use crate::publication::{Publication, Single};
use crate::segment::{FailureText, News, Segment};
use crate::stage::{event, ring};
use crate::sync::{Arc, AtomicU64, Tally, thread};
use crate::wait::{Blocking, Yielding};

/// A mock segment that maps nothing over the pipeline's memory.
#[derive(Debug, Default)]
struct NoFile([AtomicU64; 2]);

// SAFETY: there is only one process, and it created the memory. The marks are new, and live as long as this
// value.
unsafe impl Segment for NoFile {
    fn take_poller(&self, _: usize) -> bool {
        true
    }

    fn is_new(&self) -> bool {
        true
    }

    unsafe fn map(&self, _: *mut u8, _: usize) -> io::Result<()> {
        Ok(())
    }

    unsafe fn unmap(&self, _: *mut u8, _: usize) -> bool {
        true
    }

    fn marks(&self) -> *const AtomicU64 {
        self.0.as_ptr()
    }

    fn notes(&self) -> &[Tally] {
        &[]
    }

    fn tell(&self, _: News<'_>) {}

    fn failure(&self) -> Option<(FailureText, BoxError)> {
        None
    }

    fn waits_for_nobody(&self) -> bool {
        false
    }
}

fn model<const STAGES_: usize>() -> Model<Single, STAGES_> {
    let (ring, segment) = (ring::<_, RING, STAGES_>(event::<Event>()), Arc::new(NoFile::default()));
    // SAFETY: there is no other process.
    let memory = unsafe { RingMemory::in_segment(ring, &STAGES, &mut Event::default, segment) };
    let memory = memory.expect("nothing is mapped");
    memory.control().end.enter();
    Model(memory)
}

#[test]
fn a_stage_and_its_producer_wake_each_other() {
    check(3, || {
        let model = model::<1>();
        let mut producer = model.producer::<After<0>, Blocking, _>(parks());
        let stage = model.reads::<Head, Blocking>(0, parks());
        producer.send_each(1..=3);
        drop(producer);
        assert_eq!(join(stage), [1, 2, 3]);
        model.ends_well();
    });
}

/// The second stage parks until the first stage advances.
#[test]
fn a_stage_wakes_the_stage_after_it() {
    check(2, || {
        let model = model::<2>();
        let mut producer = model.producer::<After<1>, Blocking, _>(parks());
        let before = model.reads::<Head, Blocking>(0, parks());
        let behind = model.reads::<After<0>, Blocking>(1, parks());
        producer.send(1);
        drop(producer);
        assert_eq!((join(before), join(behind)), (vec![1], vec![1]));
        model.ends_well();
    });
}

/// The producer's process dies after it stores the cursor, but before it sends the wake-up. Another process
/// detects the crash.
#[test]
fn a_stage_goes_on_after_a_death() {
    check(3, || {
        let model = model::<1>();
        let stage = model.reads::<Head, Blocking>(0, parks());
        let head = model.0.head();
        let mut claimant = head.join();
        let claim = head.claim(&mut claimant, 1).expect("there is room");
        head.commit(&mut claimant, claim, 1);
        head.leave(&claimant);
        model.0.signals(&mut |signal| signal.wake_anyway());
        assert_eq!(join(stage), [0]);
        model.ends_well();
    });
}

/// A process dies after it has made two claims and published only the second. Another process takes over
/// while a stage is waiting for the first claim.
#[test]
fn a_stage_omits_what_dead_producers_have_not_published() {
    check(2, || {
        let model = Model::<_, 1>::multi();
        let stage = model.reads::<Head, ()>(0, yields());
        let head = model.0.head();
        let (mut writes, mut has_written) = (head.join(), head.join());
        assert_eq!(head.claim(&mut writes, 1), Ok(0));
        let claim = head.claim(&mut has_written, 1).expect("there is room");
        head.commit(&mut has_written, claim, 1);
        head.take_over(0, &mut |sequence| assert_eq!(sequence, 0));
        let mut producer = model.yielding::<After<0>>();
        producer.send(7);
        drop(producer);
        assert_eq!(join(stage), [0, 7]);
        model.ends_well();
    });
}

/// The process of the first stage has died. A thread of another process advances that stage past the events,
/// and wakes the second stage.
#[test]
fn a_skipped_stage_passes_on_every_event() {
    check(2, || {
        let model = model::<2>();
        let mut producer = model.producer::<After<1>, Yielding, _>(parks());
        let present = Member::new(Arc::clone(&model.0) as _).present().expect("it is there");
        let skips = thread::spawn(move || {
            while !present.stage(0).1 {
                if !present.skip(0) {
                    thread::yield_now();
                }
            }
        });
        let behind = model.reads::<After<0>, Blocking>(1, parks());
        producer.send_each(1..=3);
        drop(producer);
        assert_eq!(join(behind), [1, 2, 3]);
        join(skips);
        model.ends_well();
    });
}

/// The process of the first stage has died, which ends the pipeline while the second stage and the producer
/// are parked.
#[test]
fn the_end_of_a_dead_stage_reaches_all_that_wait() {
    check(2, || {
        let model = model::<2>();
        let mut producer = model.producer::<After<1>, Blocking, _>(parks());
        producer.send_each(1..=2);
        let present = Member::new(Arc::clone(&model.0) as _).present().expect("it is there");
        let behind = model.reads::<After<0>, Blocking>(1, parks());
        let buries = thread::spawn(move || present.end_dead_stage(0));
        assert!(producer.try_send(3).is_err());
        assert_eq!(join(behind), []);
        join(buries);
        model.ends_well();
    });
}
