//! Checks that the macro's expansion for editors has the right types, so that completion works and no false
//! errors appear. This file only has to compile.
#![allow(unused, clippy::all)]

use disruptor_pipeline::__private::declare_for_editor;
use disruptor_pipeline::Decision;

#[derive(Default)]
struct Order {
    account: u32,
    amount: u64,
}

#[derive(Default)]
struct Trade {
    raw: Vec<u8>,
    order: Order,
    score: u64,
}

fn decode(raw: &Vec<u8>, order: &mut Order) {
    order.amount = raw.len() as u64;
}

fn reply(trade: &Trade, _: i64, _: bool) {}

/// The declarations determine all types.
fn pipelines() {
    let (mut written, mut book, limit) = (vec![], 0, 5);
    let pipeline = declare_for_editor! {
        unsafe [disruptor_pipeline]
        event: Trade = Trade::default();
        ring: 1 << 10;
        wait: Yielding::default();
        producer_wait: PhasedBackoff::before(Blocking::default());
        producers: multi;
        overflow: drop_newest;
        on_error: retry(3);
        input: raw, score;
        cores: auto;
        clear: |trade| trade.score = 0;
        journal(&raw, end_of_batch) { batch: 512, start: |_| (), wait: BusySpin } =
            |raw, end| written.push((raw.len(), end));
        unmarshal(&raw, &mut order) = decode;
        risk(&order: Order, &mut score) = |order, score| *score = order.amount / 2 + limit;
        check(&order) { shard: &score } = || {
            move |order| if order.amount > 3 { Err("large") } else { Ok(()) }
        };
        business(&*, sequence) {
            on_error: |fault| { fault.sequence; Decision::Skip }
        } = |trade, _| book += trade.score;
        < journal -> unmarshal -> risk -> [check; 2] -> business -> reply >
    };
    let (published, handlers) = pipeline.run(|producer| producer.publish(|trade| trade.raw.clear())).unwrap();
    let _ = (published, handlers.journal, handlers.check.len(), handlers.reply);
}

/// A handler can determine the type of the events.
fn inferred() {
    let last = |trade: &Trade, _: i64, _: bool| ();
    let pipeline = declare_for_editor! { unsafe [disruptor_pipeline] < reply -> last > };
    pipeline.run(|producer| producer.publish(|trade| trade.raw.clear())).unwrap();
}

/// The hooks and `join` get a state, and a returned field has its type.
fn stateful() {
    let (sum, audit) = (0, |trade: &mut Trade| ());
    let pipeline = declare_for_editor! {
        unsafe [disruptor_pipeline]
        event: Trade;
        latency: true;
        sum(&order, replayed) -> score {
            state: u64, shard: (&order.account, &raw), stop: |sum| *sum += 1
        } = |sum, order, replayed| *sum + order.amount + u64::from(replayed);
        send(&score) { effect } = |score| assert!(score.is_power_of_two());
        < audit -> [sum; 2] -> send >
    };
    let _: Vec<u64> = pipeline.run(|_| ()).unwrap().1.sum;
}

fn polled() {
    let pipeline = declare_for_editor! {
        unsafe [disruptor_pipeline]
        event: Trade;
        tail(&raw) { poll: release };
        all { poll: end, wait: Blocking };
        < reply -> (tail, all) >
    };
    let (producer, running, mut pollers) = pipeline.spawn_with_pollers().unwrap();
    let _ = pollers.tail.poll(|raw, _, _| {
        raw.len();
    });
    let _ = pollers.all.poll(|trade, _, _| {
        trade.raw.len();
    });
}

declare_for_editor! {
    unsafe [disruptor_pipeline]
    /// Orders, from the gateway to the book.
    struct Orders;
    event: Trade;
    wait: Blocking::default();
    journal(&raw: Vec<u8>, end_of_batch);
    unmarshal(&raw, &mut order) = |raw, order| order.amount = raw.len() as u64;
    < (journal, unmarshal) -> book >
}

struct Gateway {
    producer: OrdersProducer,
    running: OrdersRunning<fn(&Vec<u8>, bool), fn(&Trade, i64, bool)>,
}

fn named() -> Gateway {
    let orders = Orders { journal: (|_, _| ()) as fn(&Vec<u8>, bool), book: reply as fn(&Trade, i64, bool) };
    let (producer, running) = orders.pipeline().spawn().unwrap();
    Gateway { producer, running }
}

#[test]
fn the_editor_expansion_has_the_topology_of_a_named_pipeline() {
    let names: Vec<_> = Orders::TOPOLOGY.stages.iter().map(|stage| stage.name).collect();
    assert_eq!(names, ["journal", "unmarshal", "book"]);
}
