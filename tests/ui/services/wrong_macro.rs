// The macro of `disruptor-pipeline` can't declare a service.
use disruptor_pipeline::disruptor;

#[derive(Default)]
pub struct Request {
    raw: u64,
    command: u64,
    result: u64,
}

disruptor! {
    pub struct Echo;
    event: Request;
    input: raw: u64;
    reply: result: u64;
    echo(&raw, &mut result) = |raw, result| *result = *raw;
    < journal -> echo >
}

fn main() {
    let _: EchoService = Echo {}.service().start("data").unwrap();
}
