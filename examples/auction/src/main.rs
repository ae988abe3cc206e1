//! An auction with a web page: `cargo run --release -p auction`

mod backend;
mod cluster;

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};

use disruptor_server::{Served, WithCaller};
use disruptor_service::{BoxError, Caller, Context, FollowUp, Session, SessionEvent};
use disruptor_service::{disruptor, state_as_json, stored_as_json};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

disruptor! {
    struct Auction;
    input: command: Command;
    reply: lot: Result<Lot, String>;
    decide(&command, context) -> lot { state: House };
    charge(&command, &lot, follow_up) { effect } = charge;
    < journal -> replicate -> decide -> charge >
}

/// Clients offer and bid. `Close` comes from a lot's timer, and `Paid` from the payment.
#[derive(Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
enum Command {
    Offer { item: String, seconds: u16 },
    Bid { lot: u64, amount: u32 },
    Close { lot: u64 },
    Paid { lot: u64 },
}

/// A private message. `Changed` goes to everyone, and the others go to one bidder.
#[derive(Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(tag = "kind", rename_all = "snake_case")]
enum Notice {
    Changed,
    Outbid { item: String, amount: u32 },
    Won { item: String, amount: u32 },
}

/// A lot is sold once a bid has stood for its `seconds`.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
struct Lot {
    id: u64,
    item: String,
    seconds: u16,
    price: u32,
    leader: Option<Caller>,
    is_sold: bool,
    is_paid: bool,
}

#[derive(Clone, Default, Serialize, Deserialize, JsonSchema)]
struct House {
    lots: BTreeMap<u64, Lot>,
    /// A bidder has a session for each open page.
    present: BTreeMap<Session, Caller>,
    /// When each lot that has a bid will be sold.
    #[serde(default)]
    closes: BTreeMap<u64, SystemTime>,
}

/// A lot as a page shows it.
#[derive(Serialize, JsonSchema)]
struct Listing {
    #[serde(flatten)]
    lot: Lot,
    /// The time until it is sold. A point in time would depend on the page's clock.
    millis_left: Option<u64>,
}

stored_as_json!(Command, Lot);
state_as_json!(House);

impl House {
    fn decide(&mut self, command: &Command, context: &mut Context) -> Result<Lot, String> {
        let lot = match *command {
            Command::Close { .. } | Command::Paid { .. } if context.is_from_client() => {
                return Err("only the service sends this command".into());
            }
            Command::Offer { ref item, seconds } if (1..=100).contains(&item.chars().count()) => {
                Lot { id: context.next_id(), item: item.clone(), seconds, ..Lot::default() }
            }
            Command::Offer { .. } => return Err("an item's name has 1 to 100 characters".into()),
            Command::Bid { lot, amount } => self.bid(lot, amount, context)?,
            Command::Close { lot } => {
                let lot = self.for_sale(lot)?;
                self.closes.remove(&lot.id);
                self.tell_leader(&lot, Notice::Won { item: lot.item.clone(), amount: lot.price }, context);
                Lot { is_sold: true, ..lot }
            }
            Command::Paid { lot } => Lot { is_paid: true, ..self.lots[&lot].clone() },
        };
        self.lots.insert(lot.id, lot.clone());
        self.present.keys().for_each(|session| context.send(*session, &Notice::Changed));
        Ok(lot)
    }

    fn bid(&mut self, id: u64, amount: u32, context: &mut Context) -> Result<Lot, String> {
        let (bidder, lot) = (context.caller().ok_or("log in to bid")?, self.for_sale(id)?);
        if amount <= lot.price {
            return Err(format!("bid more than {}", lot.price));
        }
        if lot.leader.as_ref() != Some(&bidder) {
            self.tell_leader(&lot, Notice::Outbid { item: lot.item.clone(), amount }, context);
        }
        // This replaces the timer of the previous bid, because it has the same id.
        let due = context.time() + Duration::from_secs(lot.seconds.into());
        context.schedule(id, due, &Command::Close { lot: id });
        self.closes.insert(id, due);
        Ok(Lot { price: amount, leader: Some(bidder), ..lot })
    }

    fn for_sale(&self, id: u64) -> Result<Lot, &'static str> {
        self.lots.get(&id).filter(|lot| !lot.is_sold).cloned().ok_or("this lot isn't for sale")
    }

    fn tell_leader(&self, lot: &Lot, notice: Notice, context: &mut Context) {
        let sessions = self.present.iter().filter(|(_, bidder)| lot.leader.as_ref() == Some(bidder));
        sessions.for_each(|(session, _)| context.send(*session, &notice));
    }

    fn attend(&mut self, event: SessionEvent, context: &mut Context) {
        match (event, context.caller()) {
            (SessionEvent::Opened(session), Some(bidder)) => self.present.insert(session, bidder),
            (SessionEvent::Closed(session, _), _) => self.present.remove(&session),
            _ => None,
        };
    }

    /// Hides who leads, unless it is the asker.
    fn list(&self, WithCaller { caller, .. }: WithCaller<()>) -> Vec<Listing> {
        // A query changes nothing, so it may read the clock.
        let now = SystemTime::now();
        let listing = |lot: &Lot| {
            let leader = caller.clone().filter(|_| lot.leader == caller);
            let left = self.closes.get(&lot.id).map(|due| due.duration_since(now).unwrap_or_default());
            Listing {
                lot: Lot { leader, ..lot.clone() },
                millis_left: left.map(|left| left.as_millis() as u64),
            }
        };
        self.lots.values().map(listing).collect()
    }
}

/// Stands in for a payment provider. An effect can run twice, so use the lot's id as an idempotency key.
fn charge(command: &Command, lot: &Result<Lot, String>, follow_up: &mut FollowUp<Command>) {
    if let (Command::Close { .. }, Ok(Lot { id, price, leader: Some(buyer), .. })) = (command, lot) {
        println!("charging {buyer} {price} for lot {id}");
        follow_up.call(&Command::Paid { lot: *id });
    }
}

fn auction() -> AuctionBuilder {
    let service = Auction { decide: House::default() }.service().on_session(House::attend);
    service.schemas().message_schema::<Notice>()
}

fn main() -> Result<(), BoxError> {
    backend::run(Served::new(auction()).typed_query("lots", House::list))
}

#[cfg(test)]
mod tests;
