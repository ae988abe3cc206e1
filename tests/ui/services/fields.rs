// Mistakes in a service without an event struct, in `->` and in `follow_up`.
use disruptor_service::disruptor;

disruptor! {
    pub struct Types;
    input: raw: u64;
    reply: result: u64;
    parse(&raw: u32, &mut order) = |_, _| ();
    work(&order) -> result = |_| 1;
    < journal -> parse -> work >
}

disruptor! {
    pub struct WholeEvent;
    input: raw: u64;
    reply: result: u64;
    work(&mut *) = |_| ();
    < journal -> work >
}

disruptor! {
    pub struct Arrows;
    input: raw: u64;
    reply: result: u64;
    parse(&raw) -> Option<u64> = |_| None::<u64>;
    work(&raw) { batch: 4 } -> result;
    < journal -> parse -> work >
}

disruptor! {
    pub struct FollowUps;
    input: raw: u64;
    reply: result: u64;
    work(&raw, follow_up) -> result;
    send(&result, follow_up, end_of_batch) { effect };
    < journal -> work -> send >
}

fn main() {}
