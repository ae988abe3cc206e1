use disruptor_ipc::Shareable;

#[derive(Shareable)]
struct Order {
    price: u64,
    symbol: String,
}

#[derive(Shareable)]
#[repr(u8)]
enum Message {
    Empty,
    Next(&'static u64),
}

fn main() {}
