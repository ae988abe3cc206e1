use disruptor_pipeline::disruptor;

#[derive(Default)]
struct Quote {
    symbol: u16,
    price: f64,
}

#[derive(Default)]
struct Tick {
    quote: Quote,
    boxed: Box<Quote>,
    top: u64,
}

// A `Deref` is the user's code, and could give each worker another key.
fn behind_deref() {
    let _ = disruptor! { event: Tick; book(&mut top) { shard: &boxed.symbol } = |_| (); < [book; 2] > };
}

fn not_hash() {
    let _ = disruptor! { event: Tick; book(&mut top) { shard: &quote.price } = |_| (); < [book; 2] > };
    let _ = disruptor! { event: Tick; book(&top) { shard: &quote } = |_| (); < [book; 2] > };
}

fn written() {
    let _ = disruptor! { event: Tick; book(&mut quote) { shard: (&top, &quote.symbol) } = |_| (); < [book; 2] > };
}

fn not_a_field() {
    let _ = disruptor! { event: Tick; book(&top) { shard: &quote.symbol.pow(2) } = |_| (); < [book; 2] > };
}

fn main() {}
