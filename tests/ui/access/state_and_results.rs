use disruptor_pipeline::disruptor;

#[derive(Default)]
struct Trade {
    price: u64,
    fee: u64,
}

fn read_before_written() {
    let _ = disruptor! {
        event: Trade;
        charge(&price) -> fee = |price| price / 100;
        report(&fee) = |_| ();
        < report -> charge >
    };
}

fn state_without_key(sum: u64) {
    let _ = disruptor! { event: Trade; sum(&price) { state: u64 } = |sum, price| *sum += price; < [sum; 2] > };
}

fn state_after_effect(sum: u64) {
    let _ = disruptor! {
        event: Trade;
        send(&price) { effect } = |_| ();
        sum(&price) { state: u64 } = |sum, price| *sum += price;
        < send -> sum >
    };
}

fn element_of_a_field() {
    let _ = disruptor! { event: Trade; risk(&mut price[0]) = |_| (); < risk > };
}

fn main() {}
