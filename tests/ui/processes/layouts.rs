use disruptor_ipc::Shareable;

#[derive(Shareable)]
enum Side {
    Buy,
    Sell,
}

#[derive(Shareable)]
#[repr(C, packed)]
struct Packed(u8, u64);

#[derive(Shareable)]
struct Generic<T>(T);

#[derive(Shareable)]
union Either {
    number: u64,
    flag: bool,
}

fn main() {}
