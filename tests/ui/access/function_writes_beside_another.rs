use disruptor_pipeline::disruptor;

#[derive(Default)]
struct Trade {
    price: u64,
    fee: u64,
}

fn journal(_: &Trade) {}

fn business(trade: &mut Trade) {
    trade.fee = trade.price / 100;
}

disruptor! { struct Named; event: Trade; < (first, second) > }

fn main() {
    let _ = disruptor! { < (journal, business) > };
    let _ = disruptor! { event: Trade; business { shard: &price }; < [business; 2] > };
    let _ = disruptor! { event: Trade; charge = |trade| trade.fee = 1; < (journal, charge) > };
    let _ = Named { first: journal, second: business }.pipeline();
}
