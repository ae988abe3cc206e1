//! The `clear` option: no slot keeps data after the last stages have handled it.

use std::panic::resume_unwind;
use std::sync::Arc;

use crate::common::{Gate, catch, drop_and_join, join_failed, until, within};
use disruptor_pipeline::{Release, Sequence, disruptor};

#[derive(Default)]
struct Trade {
    order: Option<Arc<str>>,
    note: Option<Arc<str>>,
}

const RING: i64 = 8;

/// Publishes several laps of the ring, and counts the remaining references while the pipeline is still
/// running.
macro_rules! check_all_slots_are_cleared {
    ($producers:ident, $($stages:tt)*) => {
        within(stringify!($($stages)*), || {
            let (order, note): (Arc<str>, Arc<str>) = ("buy".into(), "now".into());
            let pipeline = disruptor! {
                event: Trade;
                ring: 8;
                producers: $producers;
                clear: |trade| *trade = Trade::default();
                $($stages)*
            };
            let (mut producer, running) = pipeline.spawn().expect("starts");
            let monitor = running.monitor();
            for round in 0..3 {
                for _ in 0..RING {
                    let (order, note) = (order.clone(), note.clone());
                    let write = |trade: &mut Trade| *trade = Trade { order: Some(order), note: Some(note) };
                    producer.publish(write).map(drop).expect("open");
                }
                until("all is cleared", || {
                    monitor.stage("clear").is_some_and(|clear| clear.cursor == (2 * round + 1) * RING)
                });
                assert_eq!((Arc::strong_count(&order), Arc::strong_count(&note)), (1, 1));
                // The producer gets the cleared slots.
                producer.publish(|trade| assert!(trade.order.is_none())).map(drop).expect("open");
                (1..RING).for_each(|_| producer.publish(|_| {}).map(drop).expect("open"));
                until("all is cleared", || monitor.stages().iter().all(|stage| stage.backlog == 0));
            }
            drop_and_join(producer, running);
            monitor.topology()
        })
    };
}

fn check_fields(trade: &Trade, sequence: Sequence, _: bool) {
    assert_eq!(trade.order.is_some(), sequence / RING % 2 == 0);
    assert_eq!(trade.note.is_some(), trade.order.is_some());
}

#[test]
fn clear_empties_slots_after_the_last_stage() {
    let topology = check_all_slots_are_cleared!(single, a = check_fields; b = check_fields; < a -> b >);
    assert_eq!(topology.stages.last().map(|stage| (stage.name, stage.after)), Some(("clear", &[1][..])));
    check_all_slots_are_cleared!(multi, a = check_fields; b = check_fields; < a + b >);
    check_all_slots_are_cleared!(single, a(&order) = |order| drop(order.clone()); < a >);
}

#[test]
fn clear_empties_slots_after_several_last_stages() {
    let topology = check_all_slots_are_cleared!(
        single,
        a = check_fields;
        b = check_fields;
        c = check_fields;
        d = check_fields;
        < (a, b) -> c > < b -> d >
    );
    let mut gates = topology.stages.iter().filter(|stage| stage.gates).map(|stage| stage.name);
    assert_eq!((gates.next(), gates.next()), (Some("clear"), None));
    check_all_slots_are_cleared!(multi, a = check_fields; b = check_fields; < a -> [b; 2] >);
}

/// `clear` isn't called for an event whose write panicked, or for events after a failure. These events are
/// dropped when the pipeline ends.
#[test]
fn events_that_clear_does_not_get_are_dropped_at_the_end() {
    within("a failure", || {
        let order: Arc<str> = "buy".into();
        let gate = Gate::default();
        let held = gate.clone();
        let pipeline = disruptor! {
            event: Trade;
            ring: 8;
            producers: multi;
            clear: |trade| trade.order = None;
            a(sequence) = move |n| {
                if n == 0 { held.pass() }
                if n == 3 { Err("limit exceeded") } else { Ok(()) }
            };
            < a >
        };
        let (mut producer, running) = pipeline.spawn().expect("starts");
        for n in 0..6 {
            let write = |trade: &mut Trade| {
                trade.order = Some(order.clone());
                if n == 1 {
                    resume_unwind(Box::new("a gap"));
                }
            };
            let told = catch(|| producer.publish(write));
            assert_eq!(told.is_err(), n == 1);
        }
        assert_eq!(Arc::strong_count(&order), 1 + 6);
        gate.open();
        let failure = join_failed(running);
        assert_eq!((failure.stage(), failure.sequence()), ("a", 3));
        assert_eq!(Arc::strong_count(&order), 1);
        drop(producer);
    });
}

/// If a stage releases the first events of its batch early, `clear` receives those events immediately.
#[test]
fn clear_gets_events_that_are_released_early() {
    within("a release", || {
        let order: Arc<str> = "buy".into();
        let (first, middle) = (Gate::default(), Gate::default());
        let (begins, waits) = (first.clone(), middle.clone());
        let pipeline = disruptor! {
            event: Trade;
            ring: 8;
            clear: |trade| trade.order = None;
            a(sequence) = move |n| {
                match n {
                    0 => begins.pass(),
                    5 => waits.pass(),
                    _ => {}
                }
                if n == 3 { Release::Now } else { Release::AtEnd }
            };
            < a >
        };
        let (mut producer, running) = pipeline.spawn().expect("starts");
        let mut publish =
            || producer.publish(|trade| trade.order = Some(order.clone())).map(drop).expect("open");
        publish();
        // The gate blocks the stage at event 0, so that all other events form the next batch.
        first.reached();
        (1..8).for_each(|_| publish());
        first.open();
        middle.reached();
        assert_eq!(Arc::strong_count(&order), 1 + 4);
        middle.open();
        drop_and_join(producer, running);
        assert_eq!(Arc::strong_count(&order), 1);
    });
}

/// In a scoped pipeline the closure can borrow, and its errors end the pipeline.
#[test]
fn clear_can_borrow_and_fail_like_any_stage() {
    let mut cleared = 0;
    let pipeline = disruptor! {
        event: Trade;
        clear: |trade| {
            trade.order = None;
            cleared += 1;
            if cleared == 3 { Err("odd") } else { Ok(()) }
        };
        a = |_: &Trade, _: i64, _: bool| {};
        < a >
    };
    let failed = pipeline.run(|producer| (0..5).for_each(|_| drop(producer.publish(|_| {}))));
    let failure = failed.map(drop).expect_err("the third fails");
    assert_eq!(failure.to_string(), "stage `clear` failed at sequence 2: odd");
    assert_eq!(cleared, 3);
}

disruptor! {
    /// Orders that a function clears.
    struct Orders;
    event: Trade;
    clear: wipe;
    < book >
}

fn wipe(trade: &mut Trade) {
    *trade = Trade::default();
}

#[test]
fn clear_works_in_a_named_pipeline() {
    let order: Arc<str> = "buy".into();
    let (mut producer, running) =
        Orders { book: |_: &Trade, _: i64, _: bool| {} }.pipeline().spawn().expect("starts");
    producer.publish(|trade| trade.order = Some(order.clone())).map(drop).expect("open");
    drop(producer);
    let monitor = running.monitor();
    let Orders { book: _ } = running.join().expect("no failure");
    assert_eq!(monitor.topology().stages.last().map(|stage| stage.name), Some("clear"));
    assert_eq!(Arc::strong_count(&order), 1);
}
