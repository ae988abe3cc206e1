//! An order reserves its price in a wallet, until it is confirmed or times out. See `docs/library/channels.md`.

use std::collections::BTreeMap;
use std::time::Duration;

use disruptor_server::{Served, Server};
use disruptor_service::Input::{Call, Message};
use disruptor_service::{Context, Input, To, disruptor, state_as_json, stored_as_json};
use serde::{Deserialize, Serialize};

disruptor! {
    struct Orders;
    input: input: ForOrders;
    reply: order: Outcome;
    decide(&input, context, wallet: To<WalletService>) -> order { state: Book };
    < journal -> replicate -> decide >
}

disruptor! {
    struct Wallet;
    input: input: ForWallet;
    reply: balance: Outcome;
    book(&input, shop: To<OrdersService>) -> balance { state: Accounts };
    < journal -> replicate -> book >
}

type ForOrders = Input<Order, Answer>;
type ForWallet = Input<Pay, Request>;

#[derive(Serialize, Deserialize)]
enum Order {
    Place { owner: String, cents: u32 },
    Confirm(u64),
    Cancel(u64),
}

#[derive(Serialize, Deserialize)]
enum Pay {
    Deposit { owner: String, cents: u32 },
}

/// What the shop asks of the wallet. No client can send this, nor the wallet's answer.
#[derive(Serialize, Deserialize)]
enum Request {
    Reserve { order: u64, owner: String, cents: u32 },
    Settle { order: u64, is_sold: bool },
}

#[derive(Serialize, Deserialize)]
enum Answer {
    Reserved(u64),
    Declined(u64),
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct Book {
    placed: BTreeMap<u64, u32>,
    reserved: BTreeMap<u64, u32>,
    sold_cents: u64,
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct Accounts {
    cents: BTreeMap<String, u64>,
    reserved: BTreeMap<u64, (String, u32)>,
}

type Outcome = Result<u64, String>;
stored_as_json!(Order, Pay, Request, Answer);
state_as_json!(Book, Accounts);

impl Book {
    fn decide(
        &mut self,
        input: &ForOrders,
        context: &mut Context,
        wallet: &mut To<WalletService>,
    ) -> Outcome {
        match *input {
            Call(Order::Place { ref owner, cents }) => {
                let order = context.next_id();
                self.placed.insert(order, cents);
                wallet.send(&Message(Request::Reserve { order, owner: owner.clone(), cents }));
                let expires_at = context.time() + Duration::from_secs(15 * 60);
                context.schedule(order, expires_at, &ForOrders::Call(Order::Cancel(order)));
                Ok(order)
            }
            Message(Answer::Reserved(order)) => {
                self.reserved.insert(order, self.placed.remove(&order).ok_or("the order is cancelled")?);
                Ok(order)
            }
            Call(Order::Confirm(order)) => {
                self.sold_cents += u64::from(self.reserved.remove(&order).ok_or("nothing is reserved")?);
                wallet.send(&Message(Request::Settle { order, is_sold: true }));
                Ok(order)
            }
            Call(Order::Cancel(order)) | Message(Answer::Declined(order)) => {
                self.placed.remove(&order).or(self.reserved.remove(&order)).ok_or("the order is closed")?;
                wallet.send(&Message(Request::Settle { order, is_sold: false }));
                Ok(order)
            }
        }
    }
}

impl Accounts {
    fn book(&mut self, input: &ForWallet, shop: &mut To<OrdersService>) -> Outcome {
        let (owner, change) = match *input {
            Call(Pay::Deposit { ref owner, cents }) => (owner.clone(), i64::from(cents)),
            Message(Request::Reserve { order, ref owner, cents }) => {
                if self.cents.get(owner) < Some(&cents.into()) {
                    shop.send(&Message(Answer::Declined(order)));
                    return Err("the balance is too low".into());
                }
                self.reserved.insert(order, (owner.clone(), cents));
                shop.send(&Message(Answer::Reserved(order)));
                (owner.clone(), -i64::from(cents))
            }
            Message(Request::Settle { order, is_sold }) => {
                let (owner, cents) = self.reserved.remove(&order).ok_or("nothing is reserved")?;
                (if is_sold { "shop".into() } else { owner }, cents.into())
            }
        };
        let balance = self.cents.entry(owner).or_default();
        *balance = balance.saturating_add_signed(change);
        Ok(*balance)
    }
}

fn main() -> std::process::ExitCode {
    let orders = Served::new(Orders { decide: Book::default() }.service());
    let wallet = Served::new(Wallet { book: Accounts::default() }.service());
    let server = Server::builder().service("shop", orders.query(|book: &Book, (): ()| book.clone()));
    server.service("wallet", wallet.query(|accounts: &Accounts, (): ()| accounts.clone())).main()
}

#[cfg(test)]
mod tests;
