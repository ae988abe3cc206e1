//! Tests stack usage. Large events are constructed directly in their slots, and stage threads get the
//! requested stack size.

use std::cell::Cell;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use disruptor_pipeline::dynamic::{Builder, Stage};
use disruptor_pipeline::{Cause, RunError, SpawnError, disruptor};

use crate::common::{Publishing, catch, drop_and_join, start_built};

const FRAME: usize = 4 << 20;

/// A video frame.
struct Frame([u8; FRAME]);

impl Frame {
    fn of(pixel: u8) -> Self {
        Self([pixel; FRAME])
    }
}

/// A test thread's stack is 2 MiB, which is too small for one of these events.
#[test]
fn an_event_larger_than_the_stack_is_built_in_its_slot() {
    // The event factory borrows and isn't `Send`, so it must run on this thread.
    let (made, here) = (Rc::new(Cell::new(0)), std::thread::current().id());
    let mut sum = 0;
    let pipeline = disruptor! {
        event: Frame = {
            assert_eq!(std::thread::current().id(), here);
            made.set(made.get() + 1);
            Frame::of(made.get())
        };
        ring: 4;
        add(&0) = |pixels| sum += u64::from(pixels[0]) + u64::from(pixels[FRAME - 1]);
        < add >
    };
    let published = pipeline.run(|producer| (0..4).try_for_each(|_| producer.publish(|_| {}).map(drop)));
    published.expect("no stage fails").0.expect("the pipeline is open");
    assert_eq!((sum, made.get()), (2 * (1 + 2 + 3 + 4), 4));
}

#[test]
fn a_built_pipeline_makes_large_events_in_their_slots() {
    let mut builder = Builder::single(2, || Frame::of(7));
    builder.handle_events_with([Stage::new("look", |frame: &Frame, _: i64, _: bool| {
        assert_eq!(frame.0[FRAME - 1], 7);
    })]);
    let (mut producer, running) = start_built(builder);
    producer.publish_blank();
    drop_and_join(producer, running);
}

#[test]
fn a_panic_in_the_event_factory_drops_the_events_made_so_far() {
    struct Counted(Frame, Arc<AtomicU32>);
    impl Drop for Counted {
        fn drop(&mut self) {
            self.1.fetch_add(u32::from(self.0.0[0]), Ordering::Relaxed);
        }
    }
    let (mut made, dropped) = (0, Arc::new(AtomicU32::new(0)));
    let pipeline = disruptor! {
        event: Counted = {
            made += 1;
            assert!(made < 4, "no fourth frame");
            Counted(Frame::of(made), Arc::clone(&dropped))
        };
        ring: 4;
        look(&*) = |_| {};
        < look >
    };
    let panic = catch(|| pipeline.run(|_| ()).map(drop)).expect_err("it panics");
    assert_eq!(panic.downcast_ref(), Some(&"no fourth frame"));
    assert_eq!(dropped.load(Ordering::Relaxed), 1 + 2 + 3);
}

#[test]
fn stage_threads_have_the_requested_stack_size() {
    /// Uses more than the default stack of 2 MiB.
    fn deep(event: &u64) -> u64 {
        let large = std::hint::black_box([*event; 1 << 19]);
        large[large.len() - 1]
    }
    let mut last = 0;
    let pipeline =
        disruptor! { event: u64; stack_size: 32 << 20; work(&*) = |event| last = deep(event); < work > };
    let plan = pipeline.run(|producer| {
        producer.publish_value(7);
        producer.monitor().plan()
    });
    let (plan, _) = plan.expect("no stage fails");
    assert_eq!(plan.stack_size, Some(32 << 20));
    assert!(
        plan.to_string().starts_with("pipeline: 1 thread, a ring of 1024, stacks of 32768 KiB\n"),
        "{plan}"
    );
    assert_eq!(last, 7);
}

#[test]
fn added_stages_have_the_requested_stack_size() {
    let mut builder = Builder::single(8, u64::default);
    builder.stack_size(32 << 20).handle_events_with([Stage::new("first", |_: &u64, _: i64, _: bool| {})]);
    let pipeline = builder.build().expect("a pipeline");
    let stages = pipeline.stages();
    let (mut producer, running) = pipeline.spawn().expect("threads");
    let deep = |event: &u64, _: i64, _: bool| {
        assert_eq!(std::hint::black_box([*event; 1 << 19])[(1 << 19) - 1], 7);
    };
    stages.add(Stage::new("added", deep)).expect("the pipeline runs");
    producer.publish_value(7);
    drop_and_join(producer, running);
}

#[test]
fn the_smallest_stack_is_enough_for_a_stage_that_panics() {
    let pipeline = disruptor! { event: u64; work(&*) = |event| assert_eq!(*event, 0, "no zero"); < work > };
    let ran = pipeline.stack_size(64 << 10).run(|producer| drop(producer.publish(|event| *event = 1)));
    let Err(RunError::Failed(failure)) = ran else { panic!("the stage panics") };
    assert!(matches!(failure.cause(), Cause::Panic(_)), "{failure}");
}

#[test]
fn an_impossible_stack_size_is_an_error() {
    for bytes in [0, (64 << 10) - 1, usize::MAX] {
        let pipeline = disruptor! { event: u64; stack_size: bytes; work(&*) = |_| {}; < work > };
        let Err(RunError::Spawn(error)) = pipeline.run(|_| ()) else { panic!("{bytes}") };
        let text = format!("a stage cannot have a stack of {bytes} bytes: choose 65536 to 1099511627776");
        assert_eq!(error.to_string(), text);
        assert!(matches!(error, SpawnError::StackSize { .. }));
    }
}
