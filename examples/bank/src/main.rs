//! A bank whose accounts are divided among six partitions.

use std::collections::BTreeMap;

use disruptor_server::{Served, Server};
use disruptor_service::{Input, To, disruptor, state_as_json, stored_as_json};
use serde::{Deserialize, Serialize};

disruptor! {
    struct Bank;
    input: input: Input<Transfer, Credit>;
    reply: outcome: Result<(), String>;
    partition: |input| match input {
        Input::Call(transfer) => &transfer.from,
        Input::Message(credit) => &credit.to,
    };
    book(&input, bank: To<BankService>) -> outcome { state: Accounts };
    < journal -> replicate -> book >
}

#[derive(Serialize, Deserialize)]
struct Transfer {
    from: String,
    to: String,
    cents: u32,
}

#[derive(Serialize, Deserialize)]
struct Credit {
    to: String,
    cents: u32,
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct Accounts(BTreeMap<String, i64>);

stored_as_json!(Transfer, Credit);
state_as_json!(Accounts);

impl Accounts {
    fn book(&mut self, input: &Input<Transfer, Credit>, bank: &mut To<BankService>) -> Result<(), String> {
        match input {
            Input::Call(Transfer { from, to, cents }) => {
                if from != "bank" && self.balance(from) < i64::from(*cents) {
                    return Err(format!("{from} lacks the money"));
                }
                *self.0.entry(from.clone()).or_default() -= i64::from(*cents);
                bank.send(&Input::Message(Credit { to: to.clone(), cents: *cents })); // arrives exactly once
            }
            Input::Message(Credit { to, cents }) => {
                *self.0.entry(to.clone()).or_default() += i64::from(*cents)
            }
        }
        Ok(())
    }

    fn balance(&self, account: &str) -> i64 {
        self.0.get(account).copied().unwrap_or(0)
    }
}

fn bank() -> BankBuilder {
    Bank { book: Accounts::default() }.service().partitions(6)
}

fn main() -> std::process::ExitCode {
    let bank = Served::new(bank())
        .query(|accounts: &Accounts, account: String| accounts.balance(&account))
        .named_query("total", |accounts: &Accounts, (): ()| accounts.0.values().sum::<i64>());
    Server::builder().service("bank", bank).main()
}

#[cfg(test)]
mod tests;
