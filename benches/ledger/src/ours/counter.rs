//! A program with a counter, which does the same work as the one on Melin.

use std::collections::BTreeMap;
use std::process::ExitCode;

use disruptor_server::{Served, Server};
use disruptor_service::{disruptor, state_as_binary};
use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};

disruptor! {
    struct Counter;
    input: amount: u64;
    reply: total: u64;
    add(&amount) -> total { state: Total } = |total, amount| {
        total.0 += amount;
        total.0
    };
    < journal -> replicate -> add >
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct Total(u64);

state_as_binary!(Total);

pub(super) fn serve() -> ExitCode {
    let counter = Served::new(Counter { add: Total(0) }.service());
    let counter = counter.query(|total: &Total, _: IgnoredAny| BTreeMap::from([("balance", total.0)]));
    Server::builder().service("ledger", counter).main()
}
