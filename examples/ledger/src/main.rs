//! A durable ledger behind HTTP: `cargo run --release -p ledger -- --bind 127.0.0.1:8080 --data data`

use std::collections::BTreeMap;

use disruptor_server::{Served, Server};
use disruptor_service::{Context, disruptor, state_as_json, stored_as_json};
use serde::{Deserialize, Serialize};

disruptor! {
    struct Bank;
    event: Request;
    input: raw: Vec<u8>;
    reply: outcome: Outcome;
    unmarshal(&raw, &mut transfer, &mut outcome) = parse;
    business(&transfer, &mut outcome, context) { state: Ledger } = Ledger::book;
    < journal -> (replicate, unmarshal) -> business >
}

#[derive(Default)]
struct Request {
    raw: Vec<u8>,
    transfer: Option<Transfer>,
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

/// A 128-bit balance can absorb 2^63 transfers of the largest amount.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Ledger(BTreeMap<String, i128>);

stored_as_json!(Transfer, Outcome);
state_as_json!(Ledger);

fn parse(raw: &[u8], transfer: &mut Option<Transfer>, outcome: &mut Outcome) {
    let parsed = serde_json::from_slice(raw);
    *transfer = parsed.inspect_err(|error| outcome.error = Some(format!("invalid transfer: {error}"))).ok();
}

impl Ledger {
    fn balance(&self, account: &str) -> i128 {
        self.0.get(account).copied().unwrap_or(0)
    }

    fn book(&mut self, transfer: &Option<Transfer>, outcome: &mut Outcome, context: &mut Context) {
        let Some(transfer) = transfer else { return };
        outcome.ok = transfer.from == "bank" || self.balance(&transfer.from) >= transfer.amount.into();
        if outcome.ok {
            *self.0.entry(transfer.from.clone()).or_default() -= i128::from(transfer.amount);
            *self.0.entry(transfer.to.clone()).or_default() += i128::from(transfer.amount);
            context.emit(transfer);
        }
    }
}

fn main() -> std::process::ExitCode {
    let bank = Served::new(Bank { business: Ledger::default() }.service())
        .query(|ledger: &Ledger, query: Query| BTreeMap::from([("balance", ledger.balance(&query.account))]));
    Server::builder().service("ledger", bank).main()
}

#[cfg(test)]
mod simulation;
