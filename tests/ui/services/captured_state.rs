// Snapshots don't store what a closure captures, so only an effect may change captured values.
use disruptor_service::disruptor;

#[derive(Default)]
pub struct Request {
    raw: u64,
    command: u64,
    result: u64,
}

disruptor! {
    pub struct InAClosure;
    event: Request;
    input: raw: u64;
    reply: result: u64;
    count(&mut result) = {
        let mut total = 0;
        move |result: &mut u64| {
            total += 1;
            *result = total;
        }
    };
    < journal -> count >
}

disruptor! {
    pub struct InAField;
    event: Request;
    input: raw: u64;
    reply: result: u64;
    count(&mut result: u64);
    < journal -> count >
}

fn main() {
    let mut total = 0;
    let count = move |result: &mut u64| {
        total += 1;
        *result = total;
    };
    let _ = InAField { count }.service();
}
