// A state, an effect or a reply that doesn't wait for the log.
use disruptor_service::disruptor;

#[derive(Default)]
pub struct Request {
    raw: u64,
    command: u64,
    result: u64,
}

pub struct Ledger;

disruptor! {
    pub struct StateFirst;
    event: Request;
    input: raw: u64;
    reply: result: u64;
    business(&raw, &mut result) { state: Ledger };
    < business -> journal >
}

disruptor! {
    pub struct StateInParallel;
    event: Request;
    input: raw: u64;
    reply: result: u64;
    business(&raw, &mut result) { state: Ledger };
    < (journal, business) >
}

disruptor! {
    pub struct EffectBeforeJournal;
    event: Request;
    input: raw: u64;
    reply: result: u64;
    business(&raw, &mut result) { state: Ledger };
    notify(&raw: u64) { effect };
    < journal -> business > < notify >
}

disruptor! {
    pub struct EffectBesideReplicate;
    event: Request;
    input: raw: u64;
    reply: result: u64;
    business(&raw, &mut result) { state: Ledger };
    notify(&raw: u64) { effect };
    < journal -> replicate -> business > < journal -> notify >
}

disruptor! {
    pub struct ReplyBesideJournal;
    event: Request;
    input: raw: u64;
    reply: result: u64;
    echo(&raw: u64, &mut result: u64);
    < (journal, echo) >
}

disruptor! {
    pub struct ReplyBesideReplicate;
    event: Request;
    input: raw: u64;
    reply: result: u64;
    business(&raw, &mut result) { state: Ledger };
    < journal -> (replicate, business) >
}

disruptor! {
    pub struct ChangedInput;
    event: Request;
    input: raw: u64;
    reply: result: u64;
    trim(&mut raw: u64);
    business(&raw, &mut result) { state: Ledger };
    < trim -> journal -> business >
}

disruptor! {
    pub struct NoJournal;
    event: Request;
    input: raw: u64;
    reply: result: u64;
    business(&raw, &mut result) { state: Ledger };
    < business >
}

disruptor! {
    pub struct NoReply;
    event: Request;
    input: raw: u64;
    reply: result: u64;
    business(&raw) { state: Ledger };
    < journal -> business >
}

disruptor! {
    pub struct Unfilled;
    event: Request;
    input: raw: u64;
    reply: result: u64;
    business(&command, &mut result) { state: Ledger };
    < journal -> business >
}

fn main() {}
