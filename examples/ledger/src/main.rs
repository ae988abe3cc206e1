//! A durable ledger behind HTTP: `cargo run --release -p ledger -- --bind 127.0.0.1:8080 --data data`

use std::collections::BTreeMap;

use disruptor_server::{Served, Server};
use disruptor_service::{Context, disruptor, state_as_json, stored_as_json};
use serde::{Deserialize, Serialize};

disruptor! {
    struct Bank;
    event: Request = Request { raw: Vec::new(), transfer: Err(String::new()), outcome: Outcome::default() };
    input: raw: Vec<u8>;
    reply: outcome: Outcome;
    unmarshal(&raw, &mut transfer) = parse;
    business(&transfer, &mut outcome, context) { state: Ledger } = Ledger::transfer;
    < journal -> (replicate, unmarshal) -> business >
}

struct Request {
    raw: Vec<u8>,
    transfer: Result<Transfer, String>,
    outcome: Outcome,
}

#[derive(Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Transfer {
    from: String,
    to: String,
    amount: u64,
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct Outcome {
    ok: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    error: Option<String>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Query {
    account: String,
}

/// Balances have 128 bits, so that no number of 64-bit transfers can overflow them in practice.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Ledger(BTreeMap<String, i128>);

stored_as_json!(Transfer, Outcome);
state_as_json!(Ledger);

fn parse(raw: &[u8], transfer: &mut Result<Transfer, String>) {
    *transfer = serde_json::from_slice(raw).map_err(|error| format!("invalid transfer: {error}"));
}

impl Ledger {
    fn balance(&self, account: &str) -> i128 {
        self.0.get(account).copied().unwrap_or(0)
    }

    fn transfer(
        &mut self,
        transfer: &Result<Transfer, String>,
        outcome: &mut Outcome,
        context: &mut Context,
    ) {
        let covered =
            transfer.iter().find(|it| it.from == "bank" || self.balance(&it.from) >= it.amount.into());
        if let Some(transfer) = covered {
            *self.0.entry(transfer.from.clone()).or_default() -= i128::from(transfer.amount);
            *self.0.entry(transfer.to.clone()).or_default() += i128::from(transfer.amount);
            context.emit(transfer);
        }
        *outcome = Outcome { ok: covered.is_some(), error: transfer.as_ref().err().cloned() };
    }
}

fn main() -> std::process::ExitCode {
    let bank = Served::new(Bank { business: Ledger::default() }.service())
        .query(|ledger: &Ledger, query: Query| BTreeMap::from([("balance", ledger.balance(&query.account))]));
    Server::builder().service("ledger", bank).main()
}
