//! Stages without a list: the handler's signature says what it gets.

use std::sync::atomic::{AtomicU64, Ordering};

use disruptor_pipeline::{Cause, Filter, Handler, HandlerResult, RunError, disruptor};

#[derive(Default)]
struct Trade {
    price: u64,
}

fn double(trade: &mut Trade) {
    trade.price *= 2;
}

fn number(trade: &mut Trade, sequence: i64, _: bool) {
    trade.price += sequence as u64;
}

fn only_large(trade: &Trade) -> Filter {
    if trade.price > 2 { Filter::Pass } else { Filter::Withhold }
}

/// Publishes the prices 1, 2 and 3.
macro_rules! run {
    ($pipeline:expr) => {
        $pipeline.run(|producer| {
            for price in 1..=3 {
                let _ = producer.publish(|trade| trade.price = price);
            }
        })
    };
}

#[test]
fn four_functions_make_the_projects_line() {
    static SEEN: AtomicU64 = AtomicU64::new(0);
    fn journal(trade: &Trade) {
        SEEN.fetch_add(trade.price, Ordering::Relaxed);
    }
    fn replicate(trade: &Trade) -> std::io::Result<()> {
        SEEN.fetch_add(trade.price * 10, Ordering::Relaxed);
        Ok(())
    }
    fn unmarshal(trade: &Trade, _: i64, _: bool) {
        SEEN.fetch_add(trade.price * 100, Ordering::Relaxed);
    }
    fn business(trade: &mut Trade) {
        trade.price *= 1000;
        SEEN.fetch_add(trade.price, Ordering::Relaxed);
    }
    run!(disruptor! { < journal -> (replicate, unmarshal) -> business > }).unwrap();
    assert_eq!(SEEN.load(Ordering::Relaxed), 6666);
}

#[test]
fn functions_write_and_filter_also_when_fused_or_sharded() {
    let mut prices = vec![];
    let last = |trade: &Trade| prices.push(trade.price);
    run!(disruptor! { < [double; 2] -> only_large + number -> last > }).unwrap();
    assert_eq!(prices, [5, 8]);
}

#[test]
fn closures_and_factories_need_no_list() {
    let mut prices = vec![];
    let pipeline = disruptor! {
        event: Trade;
        add = |trade| trade.price += 10;
        count = || {
            let mut count = 0;
            move |trade: &mut Trade| {
                count += 100;
                trade.price += count;
            }
        };
        last = |trade| prices.push(trade.price);
        < add -> count -> last >
    };
    run!(pipeline).unwrap();
    assert_eq!(prices, [111, 212, 313]);
}

#[test]
fn the_events_before_a_functions_error_go_downstream() {
    let refuse = |trade: &Trade| if trade.price == 3 { Err("too large") } else { Ok(()) };
    let mut prices = vec![];
    let last = |trade: &Trade| prices.push(trade.price);
    let Err(RunError::Failed(failure)) = run!(disruptor! { < refuse -> last > }) else {
        panic!("no failure")
    };
    assert!(matches!(failure.cause(), Cause::Error(_)));
    assert_eq!((failure.sequence(), prices), (2, vec![1, 2]));
}

disruptor! {
    struct Desk;
    event: Trade;
    < first -> (left, [right; 2]) -> last >
}

#[test]
fn a_named_pipeline_takes_plain_functions() {
    let mut prices = vec![];
    let last = |trade: &mut Trade| prices.push(trade.price);
    run!(Desk { first: double, left: only_large, right: |_: &Trade| (), last }.pipeline()).unwrap();
    assert_eq!(prices, [4, 6]);
}

#[test]
#[deny(non_snake_case)]
fn a_unit_struct_names_its_stage() {
    struct Audit;
    impl Handler<Trade> for Audit {
        fn on_event(&mut self, trade: &Trade, _: i64, _: bool) -> HandlerResult {
            if trade.price == 4 { Err("four".into()) } else { Ok(()) }
        }
    }
    let Err(RunError::Failed(failure)) = run!(disruptor! { < double -> Audit > }) else {
        panic!("no failure")
    };
    assert_eq!((failure.stage(), failure.sequence()), ("Audit", 1));
}
