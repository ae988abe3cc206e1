//! Two services that send to each other, and whose inputs hold both calls and messages.

use std::collections::BTreeMap;
use std::time::Duration;

use disruptor_server::{Served, Server};
use disruptor_service::{Context, To, disruptor, state_as_json, stored_as_json};
use serde::{Deserialize, Serialize};

disruptor! {
    struct Orders;
    input: command: Order;
    reply: order: Outcome;
    decide(&command, context, wallet: To<WalletService>) -> order { state: Book };
    < journal -> replicate -> decide >
}

disruptor! {
    struct Wallet;
    input: command: Pay;
    reply: balance: Outcome;
    book(&command, context, shop: To<OrdersService>) -> balance { state: Accounts };
    < journal -> replicate -> book >
}

#[derive(Serialize, Deserialize)]
enum Order {
    Place { owner: String, cents: u32 },
    Confirm(u64),
    Reserved(u64),
    Cancel(u64),
}

#[derive(Serialize, Deserialize)]
enum Pay {
    Deposit { owner: String, cents: u32 },
    Reserve { order: u64, owner: String, cents: u32 },
    Settle { order: u64, is_sold: bool },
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
stored_as_json!(Order, Pay);
state_as_json!(Book, Accounts);

impl Book {
    fn decide(&mut self, command: &Order, context: &mut Context, wallet: &mut To<WalletService>) -> Outcome {
        match *command {
            Order::Place { ref owner, cents } => {
                let order = context.next_id();
                self.placed.insert(order, cents);
                wallet.send(&Pay::Reserve { order, owner: owner.clone(), cents });
                context.schedule(order, context.time() + Duration::from_secs(15 * 60), &Order::Cancel(order));
                Ok(order)
            }
            Order::Reserved(_) if context.is_from_client() => Err("only the wallet reserves".into()),
            Order::Reserved(order) => {
                self.reserved.insert(order, self.placed.remove(&order).ok_or("the order is cancelled")?);
                Ok(order)
            }
            Order::Confirm(order) => {
                self.sold_cents += u64::from(self.reserved.remove(&order).ok_or("nothing is reserved")?);
                wallet.send(&Pay::Settle { order, is_sold: true });
                Ok(order)
            }
            Order::Cancel(order) => {
                self.placed.remove(&order).or(self.reserved.remove(&order)).ok_or("the order is closed")?;
                wallet.send(&Pay::Settle { order, is_sold: false });
                Ok(order)
            }
        }
    }
}

impl Accounts {
    fn book(&mut self, command: &Pay, context: &mut Context, shop: &mut To<OrdersService>) -> Outcome {
        let (owner, change) = match *command {
            Pay::Deposit { ref owner, cents } => (owner.clone(), i64::from(cents)),
            _ if context.is_from_client() => return Err("only the shop reserves and settles".into()),
            Pay::Reserve { order, ref owner, cents } if self.cents.get(owner) >= Some(&cents.into()) => {
                self.reserved.insert(order, (owner.clone(), cents));
                shop.send(&Order::Reserved(order));
                (owner.clone(), -i64::from(cents))
            }
            Pay::Reserve { order, .. } => {
                shop.send(&Order::Cancel(order));
                return Err("the balance is too low".into());
            }
            Pay::Settle { order, is_sold } => {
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
