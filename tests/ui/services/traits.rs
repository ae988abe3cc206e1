// Types that lack a trait, and handlers with wrong types. Each mistake has one error.
use std::rc::Rc;

use disruptor_service::{BoxError, Decode, Encode, Encoder, disruptor};

#[derive(Clone)]
pub struct Plain;

/// Neither `Clone`, `Default` nor `FromBytes`.
#[derive(Debug)]
pub struct Manual;

impl Encode for Manual {
    fn encode(&self, _: &mut Encoder<'_>) -> Result<(), BoxError> {
        Ok(())
    }
}

impl Decode for Manual {
    fn decode(&mut self, _: &[u8]) -> Result<(), BoxError> {
        Ok(())
    }
}

disruptor! {
    pub struct InputIsNotStored;
    input: command: Plain;
    reply: result: u64;
    work(&command) -> result = |_| 1;
    < journal -> work >
}

disruptor! {
    pub struct ErrorIsNotStored;
    input: raw: u64;
    reply: result: Result<u64, Plain>;
    work(&raw) -> result = |raw| Ok(*raw);
    < journal -> work >
}

disruptor! {
    pub struct InputIsNotCreated;
    input: command: Manual;
    reply: result: u64;
    work(&command) -> result = |_| 1;
    < journal -> work >
}

pub struct Request {
    raw: u64,
    result: Manual,
}

disruptor! {
    pub struct ReplyIsNotClone;
    event: Request = Request { raw: 0, result: Manual };
    input: raw: u64;
    reply: result: Manual;
    work(&raw) -> result = |_| Manual;
    < journal -> work >
}

disruptor! {
    pub struct ReplyIsNotDefault;
    input: raw: u64;
    reply: result: Result<u64, String>;
    work(&raw, &mut result) = |raw, result| *result = Ok(*raw);
    < journal -> work >
}

disruptor! {
    pub struct FieldIsNotSend;
    input: raw: u64;
    reply: result: u64;
    work(&mut shared: Rc<u8>) -> result = |_| 1;
    < journal -> work >
}

fn narrow(raw: &u64) -> u32 {
    *raw as u32
}

disruptor! {
    pub struct ReturnsAnotherType;
    input: raw: u64;
    reply: result: u64;
    work(&raw) -> result = narrow;
    < journal -> work >
}

disruptor! {
    pub struct TakesAnotherType;
    input: raw: u16;
    reply: result: u32;
    work(&raw) -> result = narrow;
    < journal -> work >
}

fn main() {
    let service = InputIsNotStored {}.service().start("data").unwrap();
    let _ = service.call(&Plain);
}
