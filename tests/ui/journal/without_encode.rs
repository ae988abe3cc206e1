//! The journal's stages need `Encode`.
use disruptor_journal::Journal;
use disruptor_pipeline::disruptor;

#[derive(Default)]
struct Price;

#[derive(Default)]
struct Order {
    price: Price,
}

fn field(mut journal: Journal) {
    let _ = disruptor! { event: Order; journal(&price, end_of_batch) = journal.stage(); < journal > };
}

fn event(journal: Journal) {
    let _ = disruptor! { event: Order; journal(&*, end_of_batch) = journal.into_stage(); < journal > };
}

fn without_a_list(journal: Journal) {
    let _ = disruptor! { event: Order; journal = journal.into_stage(); < journal > };
}

fn handler(journal: Journal) {
    let _ = disruptor! { event: Order; < journal > };
}

fn main() {}
