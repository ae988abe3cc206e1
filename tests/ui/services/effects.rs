// Stages that depend on an effect, which a replay skips.
use disruptor_service::disruptor;

#[derive(Default)]
pub struct Request {
    raw: u64,
    command: u64,
    result: u64,
}

pub struct Ledger;

disruptor! {
    pub struct StateReadsEffect;
    event: Request;
    input: raw: u64;
    reply: result: u64;
    fetch(&mut command: u64) { effect };
    business(&command, &mut result) { state: Ledger };
    < journal -> fetch -> business >
}

disruptor! {
    pub struct ThroughAnotherStage;
    event: Request;
    input: raw: u64;
    reply: result: u64;
    fetch(&mut command: u64) { effect };
    copy(&command: u64, &mut raw: u64);
    business(&raw, &mut result) { state: Ledger };
    < journal -> fetch -> copy -> business >
}

disruptor! {
    pub struct WholeEvent;
    event: Request;
    input: raw: u64;
    reply: result: u64;
    fetch(&mut command: u64) { effect };
    business(&mut *) { state: Ledger };
    < journal -> fetch -> business >
}

disruptor! {
    pub struct EffectReadsEffect;
    event: Request;
    input: raw: u64;
    reply: result: u64;
    business(&raw, &mut result) { state: Ledger };
    fetch(&mut command: u64) { effect };
    send(&command: u64) { effect };
    < journal -> business -> fetch -> send >
}

disruptor! {
    pub struct EffectReplies;
    event: Request;
    input: raw: u64;
    reply: result: u64;
    send(&raw: u64, &mut result: u64) { effect };
    < journal -> send >
}

disruptor! {
    pub struct StateAfterEffect;
    event: Request;
    input: raw: u64;
    reply: result: u64;
    notify(&raw: u64) { effect };
    business(&raw, &mut result) { state: Ledger };
    < journal -> notify -> business >
}

disruptor! {
    pub struct Both;
    event: Request;
    input: raw: u64;
    reply: result: u64;
    business(&raw, &mut result) { state: Ledger, effect };
    < journal -> business >
}

disruptor! {
    pub struct ShardOfEffects;
    event: Request;
    input: raw: u64;
    reply: result: u64;
    business(&raw, &mut result) { state: Ledger };
    notify(&raw: u64) { effect };
    < journal -> business -> [notify; 2] >
}

fn main() {}
