// Types that a service refuses.
use std::cell::Cell;

use disruptor_service::disruptor;

#[derive(Default)]
pub struct Request {
    raw: u64,
    price: f64,
    cell: Cell<u64>,
    result: u64,
}

disruptor! {
    pub struct Filters;
    event: Request;
    input: raw: u64;
    reply: result: u64;
    check(&raw, &mut result) = |_, _| disruptor_pipeline::Filter::Withhold;
    < journal -> check >
}

disruptor! {
    pub struct FloatKey;
    event: Request;
    input: raw: u64;
    reply: result: u64;
    parse(&mut price) = |_| ();
    work(&mut result) { shard: &price } = |_| ();
    < journal -> parse -> [work; 2] >
}

disruptor! {
    pub struct NotSync;
    event: Request;
    input: raw: u64;
    reply: result: u64;
    parse(&mut cell) = |_| ();
    left(&cell, &mut result) = |_, _| ();
    right(&cell) = |_| ();
    < journal -> parse -> (left, right) >
}

disruptor! {
    pub struct Unsafe;
    event: Request;
    input: raw: u64;
    reply: result: u64;
    work(&raw, &mut result) = dangerous;
    < journal -> work >
}

unsafe fn dangerous(_: &u64, _: &mut u64) {}

disruptor! {
    pub struct WrongInput;
    event: Request;
    input: raw: u32;
    reply: result: u64;
    work(&mut result) = |_| ();
    < journal -> work >
}

disruptor! {
    pub struct Given;
    event: Request;
    input: raw: u64;
    reply: result: u64;
    work(&raw: u64, &mut result: u64);
    < journal -> work >
}

disruptor! {
    pub struct NoState;
    event: Request;
    input: raw: u64;
    reply: result: u64;
    business(&raw, &mut result) { state: u64 } = |_, _, _| ();
    < journal -> business >
}

fn main() {
    let _ = Given { work: 5 }.service();
    let _ = NoState { business: 0_u64 }.service();
}
