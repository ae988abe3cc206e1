//! Checks that the expansion for editors has the right types, so that completion works and no false errors
//! appear. The functions only have to compile.
#![allow(unused, clippy::all)]

use disruptor_service::__private::declare_for_editor;

use super::{Job, Total};

declare_for_editor! {
    unsafe [disruptor_service]
    pub struct Edited;
    event: Job;
    input: raw: u64;
    reply: result: u64;
    ring: 1 << 4;
    parse(&raw, &mut key, &mut amount) = |raw, key, amount| (*key, *amount) = (raw.count_ones().into(), *raw);
    add(&amount, &mut result) { state: Total, shard: &key };
    check(&amount, context, own: disruptor_service::To<EditedService>) { state: Total, batch: 4 } = |total, amount, context, own| {
        own.send(amount);
        total.0 += context.next_id().pow(2) + amount.pow(2);
    };
    notify(&result: u64, sequence) { effect, on_error: skip };
    confirm(follow_up, &raw, effect_key) { effect } = |follow_up, raw, effect_key| {
        let _: &str = effect_key;
        let _: &mut disruptor_service::FollowUp<u64> = follow_up;
    };
    < journal -> (replicate, parse) -> [add; 2] -> check -> notify -> confirm >
}

declare_for_editor! {
    unsafe [disruptor_service]
    struct WithoutEvent;
    parse(&raw) -> amount: Result<u8, String> = |raw| Ok(u8::try_from(raw.len()).or(Err("too long"))?);
    add(&amount) -> result { state: Total } = |total, amount| amount.clone().map(Into::into);
    round(&result) -> rounded: u64;
    input: raw: Vec<u8>;
    reply: result: Result<u64, String>;
    < journal -> parse -> add -> round >
}

fn start_without_event() {
    let service = WithoutEvent { add: Total(0), round: |_: &Result<u64, String>| 1 }.service();
    service.start("data").unwrap().call(&vec![]).unwrap().value.unwrap().pow(2);
}

fn start() {
    let edited = Edited { add: Total(0), check: Total(0), notify: |result: &u64, _| _ = result.pow(2) };
    let service: EditedService = edited.service().start("data").unwrap();
    service.call(&1).unwrap().value.pow(2);
}

#[test]
fn the_editor_expansion_has_the_topology_of_a_service() {
    assert!(
        Edited::TOPOLOGY.to_text().contains("journal -> (replicate, parse) -> [add; 2] -> check -> notify")
    );
}
