use disruptor_pipeline::disruptor;

#[derive(Default)]
struct Trade {
    price: u64,
    fee: u64,
}

fn by_value(_: Trade) {}

fn of_fields(price: &u64, fee: &mut u64) {
    *fee = *price;
}

fn returns(trade: &Trade) -> u64 {
    trade.price + trade.fee
}

fn main() {
    let _ = disruptor! { event: Trade; < by_value > };
    let _ = disruptor! { event: Trade; < of_fields > };
    let _ = disruptor! { event: Trade; < returns > };
}
