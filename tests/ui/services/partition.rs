use disruptor_service::disruptor;

disruptor! {
    struct Prices;
    input: cents: u64;
    reply: same: u64;
    partition: |cents| *cents as f64;
    echo(&cents) -> same = |cents| *cents;
    < journal -> echo >
}

disruptor! {
    struct Names;
    input: cents: u64;
    reply: same: u64;
    partition: String::len;
    echo(&cents) -> same = |cents| *cents;
    < journal -> echo >
}

fn main() {}
