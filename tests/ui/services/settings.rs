// Settings that a service lacks, or can't have.
use disruptor_service::disruptor;

#[derive(Default)]
pub struct Request {
    raw: u64,
    command: u64,
    result: u64,
}

pub struct Ledger;

disruptor! {
    pub struct WithoutReply;
    event: Request;
    input: raw: u64;
    business(&raw, &mut result, context) { state: Ledger };
    < journal -> business >
}

disruptor! {
    pub struct WithoutInput;
    event: Request;
    reply: result: u64;
    business(&raw, &mut result) { state: Ledger };
    < journal -> business >
}

disruptor! {
    pub struct Untyped;
    event: Request;
    input: raw;
    reply: result;
    business(&raw, &mut result) { state: Ledger };
    < journal -> business >
}

disruptor! {
    pub struct TwoInputs;
    event: Request;
    input: raw, command;
    reply: result: u64;
    business(&raw, &mut result) { state: Ledger };
    < journal -> business >
}

disruptor! {
    pub struct TwoTypedInputs;
    event: Request;
    input: raw: u64, command;
    reply: result: u64;
    business(&raw, &mut result) { state: Ledger };
    < journal -> business >
}

disruptor! {
    pub struct OneField;
    event: Request;
    input: raw: u64;
    reply: raw: u64;
    business(&raw, &mut result) { state: Ledger };
    < journal -> business >
}

disruptor! {
    pub struct Producers;
    event: Request;
    input: raw: u64;
    reply: result: u64;
    producers: multi;
    overflow: drop_newest;
    on_error: skip;
    business(&raw, &mut result) { state: Ledger };
    < journal -> business >
}

fn main() {
    // The errors of a declaration cause no errors where the service is used.
    let _: UntypedService = Untyped { business: Ledger }.service().start("data").unwrap();
    let unnamed = disruptor! {
        event: Request;
        input: raw: u64;
        reply: result: u64;
        business(&raw, &mut result) { state: Ledger };
        < journal -> business >
    };
    unnamed.spawn().unwrap();
}
