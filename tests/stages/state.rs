//! `{ state: T }` and `-> field` in pipelines that aren't services.

use std::collections::BTreeMap;

use disruptor_pipeline::{Elsewhere, RunError, SpawnError, disruptor};

#[derive(Default)]
struct Order {
    symbol: String,
    quantity: u64,
}

#[derive(Default)]
struct Trade {
    raw: String,
    order: Order,
    position: u64,
}

#[derive(Clone, Debug, Default, PartialEq)]
struct Book(BTreeMap<String, u64>);

impl Book {
    fn book(&mut self, order: &Order) -> u64 {
        let position = self.0.entry(order.symbol.clone()).or_default();
        *position += order.quantity;
        *position
    }

    fn whole(&mut self, trade: &Trade) {
        self.book(&trade.order);
    }
}

fn parse(raw: &str) -> Order {
    let (symbol, quantity) = raw.split_once(' ').unwrap();
    Order { symbol: symbol.into(), quantity: quantity.parse().unwrap() }
}

fn both() -> Book {
    Book([("ABC".into(), 7), ("XYZ".into(), 1)].into())
}

macro_rules! run {
    ($pipeline:expr) => {
        $pipeline.run(|producer| {
            let lines = ["ABC 5", "XYZ 1", "ABC 2"];
            let mut claim = producer.claim(lines.len()).unwrap();
            for (at, line) in lines.into_iter().enumerate() {
                claim[at].raw = line.into();
            }
            claim.publish();
        })
    };
}

#[test]
fn results_reach_later_stages_and_the_states_come_back() {
    let (book, whole, positions, count) = (Book::default(), Book::default(), vec![], 0);
    let pipeline = disruptor! {
        event: Trade;
        unmarshal(&raw) -> order = |raw| parse(raw);
        book(&order) -> position { state: Book, shard: &order.symbol };
        whole { state: Book };
        positions(&position) { state: Vec<u64>, start: |_| Ok::<(), String>(()), stop: |all| all.push(0) } =
            |all, position| all.push(*position);
        count(&[*]) { state: usize } = |count, trades| *count += trades.len();
        < unmarshal -> [book; 3] -> (whole, positions + count) >
    };
    let ((), stages) = run!(pipeline).unwrap();
    assert_eq!((stages.positions, stages.count), (vec![5, 1, 7, 0], 3));
    assert_eq!(stages.whole, both());
    assert_eq!(Book(stages.book.into_iter().flat_map(|book| book.0).collect()), both());
}

#[test]
fn a_retry_applies_no_event_to_a_state_twice() {
    let (book, mut failures) = (Book::default(), 2);
    let pipeline = disruptor! {
        event: Trade;
        unmarshal(&raw) -> order = |raw| parse(raw);
        book(&order) { state: Book, on_error: retry(Retry::times(3)) } = |book, order| {
            if order.quantity == 2 && failures > 0 {
                failures -= 1;
                return Err("not yet");
            }
            book.book(order);
            Ok(())
        };
        < unmarshal -> book >
    };
    assert_eq!(run!(pipeline).unwrap().1.book, both());
}

disruptor! {
    struct Exchange;
    event: Trade;
    input: raw: String;
    unmarshal(&raw: String) -> order: Order;
    business(&order) -> position { state: Book } = Book::book;
    < unmarshal -> business >
}

#[test]
fn a_named_pipeline_has_a_field_for_each_state() {
    let exchange = Exchange { unmarshal: |raw: &String| parse(raw), business: Book::default() };
    assert_eq!(run!(exchange.pipeline()).unwrap().1.business, both());
}

#[test]
fn a_state_can_be_elsewhere() {
    let exchange = Exchange { unmarshal: |raw: &String| parse(raw), business: Elsewhere };
    assert!(matches!(
        run!(exchange.pipeline()),
        Err(RunError::Spawn(SpawnError::Elsewhere { stage: "business" }))
    ));
}
