// Stages that a replay couldn't repeat.
use disruptor_service::disruptor;

#[derive(Default)]
pub struct Request {
    raw: u64,
    command: u64,
    result: u64,
}

pub struct Ledger;

disruptor! {
    pub struct Batches;
    event: Request;
    input: raw: u64;
    reply: result: u64;
    business(&raw, &mut result, end_of_batch) { state: Ledger };
    < journal -> business >
}

disruptor! {
    pub struct Slices;
    event: Request;
    input: raw: u64;
    reply: result: u64;
    business(&mut [*]) { state: Ledger };
    < journal -> business >
}

disruptor! {
    pub struct Timeout;
    event: Request;
    input: raw: u64;
    reply: result: u64;
    business(&raw, &mut result) { state: Ledger, wait: TimeoutBlocking, timeout: |_| () };
    < journal -> business >
}

disruptor! {
    pub struct Policy;
    event: Request;
    input: raw: u64;
    reply: result: u64;
    parse(&raw: u64, &mut result: u64) { on_error: skip };
    < journal -> parse >
}

disruptor! {
    pub struct Context;
    event: Request;
    input: raw: u64;
    reply: result: u64;
    parse(&raw, &mut result, context) = |_, _, _| ();
    < journal -> parse >
}

disruptor! {
    pub struct NoKey;
    event: Request;
    input: raw: u64;
    reply: result: u64;
    business(&raw, &mut result) { state: Ledger };
    < journal -> [business; 2] >
}

disruptor! {
    pub struct ShardedLog;
    event: Request;
    input: raw: u64;
    reply: result: u64;
    business(&raw, &mut result) { state: Ledger };
    < [journal; 2] -> business >
}

disruptor! {
    pub struct Poller;
    event: Request;
    input: raw: u64;
    reply: result: u64;
    business(&raw, &mut result) { state: Ledger };
    audit(&raw) { poll: release };
    < journal -> business -> audit >
}

disruptor! {
    pub struct Factory;
    event: Request;
    input: raw: u64;
    reply: result: u64;
    parse(&raw, &mut result) = || |_: &u64, _: &mut u64| ();
    < journal -> parse >
}

disruptor! {
    pub struct NoList;
    input: raw: u64;
    reply: result: u64;
    business(&raw, &mut result) { state: Ledger };
    < journal -> business -> notify >
}

disruptor! {
    pub struct OwnJournal;
    event: Request;
    input: raw: u64;
    reply: result: u64;
    journal(&raw) = |_| ();
    business(&raw, &mut result) { state: Ledger };
    < journal -> business >
}

disruptor! {
    pub struct NoStateParameter;
    event: Request;
    input: raw: u64;
    reply: result: u64;
    business(&raw, &mut result) { state: Ledger } = |_, _| ();
    < journal -> business >
}

disruptor! {
    pub struct NoStateType;
    event: Request;
    input: raw: u64;
    reply: result: u64;
    business(&raw, &mut result) { state };
    < journal -> business >
}

disruptor! {
    pub struct EffectWithValue;
    event: Request;
    input: raw: u64;
    reply: result: u64;
    business(&raw, &mut result) { state: Ledger };
    notify(&raw: u64) { effect: true };
    < journal -> business -> notify >
}

disruptor! {
    pub struct Misspelt;
    event: Request;
    input: raw: u64;
    reply: result: u64;
    business(&raw, &mut result) { state: Ledger };
    notify(&raw: u64) { efect };
    < journal -> business -> notify >
}

fn main() {}
