// A handler can't keep a reference into the ring.
use disruptor_service::disruptor;

#[derive(Default)]
pub struct Request {
    raw: u64,
    result: u64,
}

fn keep(_: &'static u64, _: &mut u64) {}

disruptor! {
    pub struct Keeps;
    event: Request;
    input: raw: u64;
    reply: result: u64;
    work(&raw, &mut result) = keep;
    < journal -> work >
}

fn keep_all(_: &'static mut Request) {}

disruptor! {
    pub struct KeepsAll;
    event: Request;
    input: raw: u64;
    reply: result: u64;
    work(&mut *) = keep_all;
    < journal -> work >
}

fn main() {}
