//! A program with the ledger of `examples/ledger`, whose inputs, replies and outputs are binary.

use std::collections::BTreeMap;
use std::process::ExitCode;

use compact_str::CompactString;
use disruptor_server::{Served, Server};
use disruptor_service::{Context, disruptor, state_as_binary, stored_as_binary};
use serde::{Deserialize, Serialize};

disruptor! {
    struct Bank;
    input: transfer: Transfer;
    reply: booking: Booking;
    business(&transfer, &mut booking, context) { state: Ledger } = book;
    < journal -> replicate -> business >
}

#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Transfer {
    pub(super) from: CompactString,
    pub(super) to: CompactString,
    pub(super) amount: u64,
}

#[derive(Clone, Default, Serialize, Deserialize)]
pub(super) struct Booking {
    pub(super) ok: bool,
}

#[derive(Deserialize)]
struct Query {
    account: CompactString,
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct Ledger(BTreeMap<CompactString, i128>);

stored_as_binary!(unchecked: Transfer, Booking);
state_as_binary!(Ledger);

fn book(ledger: &mut Ledger, transfer: &Transfer, booking: &mut Booking, context: &mut Context) {
    let Transfer { from, to, amount } = transfer;
    booking.ok = from == "bank" || ledger.0.get(from).copied().unwrap_or(0) >= i128::from(*amount);
    if booking.ok {
        *ledger.0.entry(from.clone()).or_default() -= i128::from(*amount);
        *ledger.0.entry(to.clone()).or_default() += i128::from(*amount);
        context.emit(transfer);
    }
}

fn balance(ledger: &Ledger, query: Query) -> BTreeMap<&'static str, i128> {
    BTreeMap::from([("balance", ledger.0.get(&query.account).copied().unwrap_or(0))])
}

pub(super) fn serve() -> ExitCode {
    let bank = Served::new(Bank { business: Ledger::default() }.service()).query(balance);
    Server::builder().service("ledger", bank).main()
}
