// Two modules that shadow or lack the prelude include this file, so it uses full paths for everything.

use ::disruptor_pipeline::disruptor;

struct Trade {
    raw: u64,
    order: u64,
}

fn trade() -> Trade {
    Trade { raw: 0, order: 0 }
}

fn whole(_: &Trade, _: i64, _: bool) {}

fn changed(trade: &mut Trade) {
    trade.order += 1;
}

disruptor! {
    struct Orders;
    event: Trade = trade();
    wait: Yielding;
    decode(&raw: u64, &mut order: u64);
    audit(&order: u64) { poll: release };
    change(&mut *);
    < decode -> audit -> change -> [book; 2] >
}

#[::core::prelude::v1::test]
fn compiles_and_runs() {
    let mut sum = 0;
    let pipeline = disruptor! {
        event: Trade = trade();
        ring: 8;
        wait: Blocking;
        on_error: retry(3);
        input: raw;
        clear: |trade| trade.raw = 0;
        decode(&raw, &mut order) { start: |_| (), stop: |_| () } = |raw, order| *order = *raw;
        changed(&mut *);
        made(&*) = || |_| {};
        work(&order) { shard: &order } = |_| ();
        keyed { shard: |trade| trade.order } = |_, _, _| ();
        slices(&[*], end_of_batch) = |_, _| ();
        total(&order) = |order| sum += *order;
        < decode -> changed -> ([work; 2], [keyed; 2], slices, made) -> whole + total >
    };
    let ran = pipeline.run(|producer| producer.publish(|trade| trade.raw = 7).is_ok());
    ::std::assert!(ran.is_ok_and(|(published, _)| published));
    ::std::assert_eq!(sum, 8);

    let decode = |raw: &u64, order: &mut u64| *order = *raw;
    let book = |_: &Trade, _: i64, _: bool| {};
    let _pipeline = Orders { decode, change: changed, book }.pipeline();
    let _first_value = disruptor! { event: u64; count(sequence) = |_| (); < count > };
}
