//! Closures with another number of parameters than their argument list.
use disruptor_pipeline::disruptor;

#[derive(Default)]
struct Trade {
    raw: u64,
    order: u64,
}

fn main() {
    let _pipeline = disruptor! {
        event: Trade;
        unmarshal(&raw, &mut order) = |raw| drop(*raw);
        business = |event, _| drop(event.order);
        < unmarshal -> business >
    };
}
