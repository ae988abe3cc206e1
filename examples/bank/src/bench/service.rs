//! The measured service: deposits to accounts, with and without partitions.

use std::collections::BTreeMap;
use std::process::ExitCode;

use disruptor_server::{Served, Server};
use disruptor_service::{disruptor, state_as_json, stored_as_json};
use serde::{Deserialize, Serialize};

disruptor! {
    struct Whole;
    input: deposit: Deposit;
    reply: balance: u64;
    book(&deposit) -> balance { state: Accounts };
    < journal -> replicate -> book >
}

disruptor! {
    struct Divided;
    input: deposit: Deposit;
    reply: balance: u64;
    partition: |deposit| deposit.account;
    book(&deposit) -> balance { state: Accounts };
    < journal -> replicate -> book >
}

#[derive(Serialize, Deserialize)]
pub(crate) struct Deposit {
    pub(crate) account: u64,
    pub(crate) cents: u64,
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct Accounts(BTreeMap<u64, u64>);

stored_as_json!(Deposit);
state_as_json!(Accounts);

impl Accounts {
    fn book(&mut self, deposit: &Deposit) -> u64 {
        let balance = self.0.entry(deposit.account).or_default();
        *balance += deposit.cents;
        *balance
    }
}

pub(crate) fn serve(partitions: u32) -> ExitCode {
    let book = Accounts::default();
    match partitions {
        0 => Server::builder().service("bank", Served::new(Whole { book }.service())).main(),
        _ => Server::builder()
            .service("bank", Served::new(Divided { book }.service().partitions(partitions)))
            .main(),
    }
}
