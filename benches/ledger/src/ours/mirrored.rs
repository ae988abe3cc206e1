//! A program with two ledgers. Each call to `ledger` can send one message, which `mirror` books too.
//!
//! Its stages do less than those of `examples/ledger`, so that little hides the cost of the message.

use std::collections::BTreeMap;
use std::process::ExitCode;

use compact_str::CompactString;
use disruptor_server::{Served, Server};
use disruptor_service::{To, disruptor, state_as_json, stored_as_json};
use serde::{Deserialize, Serialize};

disruptor! {
    struct Front;
    input: transfer: Transfer;
    reply: booking: Booking;
    book(&transfer, mirror: To<MirrorService>) -> booking { state: Accounts } = |accounts, transfer, mirror| {
        if accounts.is_mirrored {
            mirror.send(transfer);
        }
        accounts.transfer(transfer)
    };
    < journal -> replicate -> book >
}

disruptor! {
    struct Mirror;
    input: transfer: Transfer;
    reply: booking: Booking;
    book(&transfer) -> booking { state: Accounts } = |accounts, transfer| accounts.transfer(transfer);
    < journal -> replicate -> book >
}

#[derive(Default, Serialize, Deserialize)]
struct Transfer {
    from: CompactString,
    to: CompactString,
    amount: i64,
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct Booking {
    ok: bool,
}

#[derive(Deserialize)]
struct Query {
    account: CompactString,
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct Accounts {
    balances: BTreeMap<CompactString, i64>,
    is_mirrored: bool,
}

stored_as_json!(Transfer, Booking);
state_as_json!(Accounts);

impl Accounts {
    fn transfer(&mut self, transfer: &Transfer) -> Booking {
        *self.balances.entry(transfer.from.clone()).or_default() -= transfer.amount;
        *self.balances.entry(transfer.to.clone()).or_default() += transfer.amount;
        Booking { ok: true }
    }
}

fn balance(accounts: &Accounts, query: Query) -> BTreeMap<&'static str, i64> {
    BTreeMap::from([("balance", accounts.balances.get(&query.account).copied().unwrap_or(0))])
}

pub(super) fn serve(is_mirrored: bool) -> ExitCode {
    let front = Front { book: Accounts { is_mirrored, ..Accounts::default() } };
    let mirror = Mirror { book: Accounts::default() };
    Server::builder()
        .service("ledger", Served::new(front.service()).query(balance))
        .service("mirror", Served::new(mirror.service()).query(balance))
        .main()
}
