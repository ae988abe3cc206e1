use disruptor_ipc::{Elsewhere, Processes};
use disruptor_pipeline::disruptor;

#[derive(Default)]
struct Order {
    price: u64,
}

disruptor! { struct Orders; event: Order; < risk > }

fn main() {
    let _ = Orders { risk: Elsewhere }.pipeline().create("orders");
}
