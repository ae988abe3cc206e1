//! Closures that change events that their stage may only read.

use disruptor_pipeline::disruptor;

#[derive(Default)]
struct Trade {
    order: u64,
}

fn main() {
    let _pipeline = disruptor! {
        event: Trade;
        field(&order) = |order| *order = 1;
        whole(&*) = |event| event.order = 1;
        < field -> whole >
    };
}
