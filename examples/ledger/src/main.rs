//! A durable ledger behind HTTP: `cargo run --release -p ledger -- --bind 127.0.0.1:8080 --data data`

use std::collections::BTreeMap;

use compact_str::CompactString;
use disruptor_service::{Context, disruptor, state_as_json, stored_as_json};
use serde::{Deserialize, Serialize};

disruptor! {
    struct Bank;
    input: raw: Vec<u8>;
    reply: outcome: Outcome;
    unmarshal(&raw) -> transfer: serde_json::Result<Transfer> = |raw| serde_json::from_slice(raw);
    business(&transfer, &mut outcome, context) { state: Ledger } = book;
    < journal -> (replicate, unmarshal) -> business >
}

/// A `CompactString` is a `String` that needs no allocation for up to 24 bytes.
#[derive(Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Transfer {
    from: CompactString,
    to: CompactString,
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
    account: CompactString,
}

/// A 128-bit balance can absorb 2^63 transfers of the largest amount.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Ledger(BTreeMap<CompactString, i128>);

// The simulation checks that these read back.
stored_as_json!(unchecked: Transfer, Outcome);
state_as_json!(Ledger);

fn book(ledger: &mut Ledger, parsed: &serde_json::Result<Transfer>, outcome: &mut Outcome, cx: &mut Context) {
    outcome.error = parsed.as_ref().err().map(|error| format!("invalid transfer: {error}"));
    let Ok(transfer @ Transfer { from, to, amount }) = parsed else { return };
    outcome.ok = from == "bank" || ledger.0.get(from).copied().unwrap_or(0) >= i128::from(*amount);
    if outcome.ok {
        *ledger.0.entry(from.clone()).or_default() -= i128::from(*amount);
        *ledger.0.entry(to.clone()).or_default() += i128::from(*amount);
        cx.emit(transfer);
    }
}

fn balance(ledger: &Ledger, query: Query) -> BTreeMap<&'static str, i128> {
    BTreeMap::from([("balance", ledger.0.get(&query.account).copied().unwrap_or(0))])
}

fn main() -> std::process::ExitCode {
    let bank = disruptor_server::Served::new(Bank { business: Ledger::default() }.service()).query(balance);
    disruptor_server::Server::builder().service("ledger", bank).main()
}

#[cfg(test)]
mod simulation;
