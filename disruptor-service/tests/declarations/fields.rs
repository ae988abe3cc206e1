//! Services without an event struct, and handlers that return a field.
#![expect(unreachable_pub, reason = "a public service needs public types for its input and reply")]

use std::sync::mpsc::channel;

use disruptor_service::{BoxError, Declaration, Decode, Encode, Encoder, disruptor, stored_as_json};
use serde::{Deserialize, Serialize};

use super::{Job, PATIENCE, Total, calls, directory};

// None of these types is `Default`.
#[derive(Serialize, Deserialize)]
pub struct Bid {
    lot: u64,
    amount: String,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Accepted(u64);

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Refusal {
    NoNumber,
    TooLow,
}

stored_as_json!(Bid, Accepted, Refusal);

/// Private, although the service is public. It is neither `Clone` nor `Default`.
struct Amount(u64);

type Outcome = Result<Accepted, Refusal>;

impl Total {
    fn bid(&mut self, amount: &Result<Amount, Refusal>, notes: &[u64]) -> Outcome {
        let Amount(amount) = amount.as_ref().map_err(Refusal::clone)?;
        assert_eq!(notes.len(), 1, "nothing is left of an earlier call");
        if *amount <= self.0 {
            return Err(Refusal::TooLow);
        }
        self.0 = *amount;
        Ok(Accepted(*amount))
    }
}

disruptor! {
    pub struct House;
    input: command: Bid;
    reply: result: Result<Accepted, Refusal>;
    ring: 4;
    parse(&command, &mut r#type: u64, &mut notes: Vec<u64>) -> amount: Result<Amount, Refusal> =
        |command, kind, notes| {
            *kind = command.lot;
            notes.push(command.lot);
            Ok(Amount(command.amount.parse().or(Err(Refusal::NoNumber))?))
        };
    bid(&amount, &notes) -> result { state: Total, shard: &r#type };
    add_fee(&mut result) = |result| result.iter_mut().for_each(|accepted| accepted.0 += 1);
    charge(&result) { effect };
    < journal -> parse -> [bid; 2] -> add_fee -> charge >
}

fn bid(amount: &str) -> Bid {
    Bid { lot: 1, amount: amount.to_owned() }
}

#[test]
fn a_result_is_a_reply_without_an_event_struct_or_default_values() {
    let (directory, (to, from)) = (directory(), channel());
    let charge = move |result: &Outcome| to.send(result.clone()).expect("the test listens");
    let start =
        || House { bid: Total(0), charge: charge.clone() }.service().ignore_snapshots().start(&directory);
    let service = start().unwrap();
    let expected = [Ok(Accepted(6)), Err(Refusal::TooLow), Err(Refusal::NoNumber), Ok(Accepted(8))];
    assert_eq!(calls(&service, &["5", "5", "five", "7"].map(bid)), expected);
    assert_eq!(expected.clone().map(|_| from.recv_timeout(PATIENCE).unwrap()), expected);
    let first = service.request().id("once").call(&bid("9")).unwrap();
    assert_eq!(first.value, Ok(Accepted(10)));
    service.stop().unwrap();

    let service = start().unwrap();
    assert_eq!(service.request().id("once").call(&bid("9")).unwrap(), first);
    assert_eq!(calls(&service, &[bid("8")]), [Err(Refusal::TooLow)]);
}

#[test]
fn a_reply_without_a_default_is_missing_until_a_stage_returns_it() {
    type Marker = House<(), ()>;
    let mut event = Marker::event();
    assert_eq!(Marker::written_reply(&mut event), None);
    for amount in ["5", "6"] {
        Marker::decode_input(&mut event, format!(r#"{{"lot":1,"amount":"{amount}"}}"#).as_bytes()).unwrap();
        assert_eq!(Marker::input(&mut event).amount, amount);
    }
    assert_eq!(Marker::decode_reply(b"-\"TooLow\"").unwrap(), Err(Refusal::TooLow));
}

/// Has `Default` instead of `FromBytes`.
#[derive(Clone, Debug, Default, PartialEq)]
struct Count(u64);

impl Encode for Count {
    fn encode(&self, into: &mut Encoder<'_>) -> Result<(), BoxError> {
        self.0.encode(into)
    }
}

impl Decode for Count {
    fn decode(&mut self, bytes: &[u8]) -> Result<(), BoxError> {
        self.0.decode(bytes)
    }
}

disruptor! {
    struct Counts;
    input: count: Count;
    reply: sum: Count;
    step() -> step: u64 = || 10;
    add(&count, &step) -> sum;
    < journal -> step + add >
}

disruptor! {
    struct WithStruct;
    event: Job;
    input: raw: u64;
    reply: result: u64;
    parse(&raw) -> amount = |raw| (*raw as u8).into();
    add(&amount: u64) -> result;
    < journal -> parse + add >
}

#[test]
fn a_handler_in_the_struct_can_return_a_field_of_either_kind_of_event() {
    let (first, second) = (directory(), directory());
    let counts = Counts { add: |count: &Count, step: &u64| Count(count.0 + step) }.service();
    assert_eq!(calls(&counts.start(&first).unwrap(), &[Count(1), Count(2)]), [Count(11), Count(12)]);
    assert_eq!(<Counts<()>>::decode_reply(&7_u64.to_le_bytes()).unwrap(), Count(7));
    let with_struct = WithStruct { add: |amount: &u64| amount + 1 }.service();
    assert_eq!(calls(&with_struct.start(&second).unwrap(), &[258]), [3]);
}
