//! Takes over the data of release 0.1, in which risk and matching were agents on the stream `stream`.
//!
//! The migration replays that stream, finishes the agents' outstanding work, and writes the result to the
//! file `opening`. That file holds the initial state of the order path and of the analytics agent. It is
//! written atomically as the last step, so an interrupted migration starts again from the beginning. The old
//! stream keeps its events.

use std::collections::{BTreeMap, VecDeque};
use std::path::Path;
use std::time::{SystemTime, UNIX_EPOCH};

use disruptor_engine::{BoxError, Event, Options, Sequence, Start, files};
use disruptor_journal::{Check, Reader};
use serde::{Deserialize, Serialize};

use crate::analytics::Figures;
use crate::matching::{Matching, Venue};
use crate::message::{Bar, Command, Market, Order, Symbol, Trade, Twap};
use crate::risk::{self, signed};
use crate::storage::Storage;

const FORMAT: u8 = 1;

/// A message of release 0.1.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[expect(missing_docs, reason = "the variants that still exist are documented in `Market` and `Command`")]
pub enum Released {
    Nothing,
    Order(Order),
    Accepted(Order),
    Refused(u64, String),
    Trade(Trade),
    Bar(Bar),
    Twap(Twap),
    Alert(u32, String),
}

/// The state with which an exchange starts when it has no snapshot.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Opening {
    /// The state of the matching stage.
    pub matching: Matching,
    /// The state of the analytics agent.
    pub figures: BTreeMap<Symbol, Figures>,
    /// The first key that is unused in the database.
    pub first_row: i64,
    /// The end of the old stream at the time of the migration.
    migrated_to: Sequence,
}

impl Opening {
    /// Returns the opening state of the exchange in this directory. Migrates old data first, if necessary.
    /// `orders` is the directory of the order path.
    ///
    /// # Errors
    /// Returns an error if the old data can't be read, or if the old and the new release have used the
    /// directory alternately.
    pub fn of(directory: &Path, orders: &Path) -> Result<Self, BoxError> {
        let (path, stream) = (directory.join("opening"), directory.join("stream"));
        let conflict = || {
            let stream = stream.display();
            format!("{stream} has messages that were never migrated; to start without them, move it away")
        };
        if path.try_exists()? {
            let opening: Self = match std::fs::read(&path)?.split_first() {
                Some((&FORMAT, bytes)) => postcard::from_bytes(bytes).ok(),
                _ => None,
            }
            .ok_or_else(|| format!("{} is damaged; restore it from a backup", path.display()))?;
            let end =
                || Reader::open_checked(stream.join("journal"), Check::Tail).map(|it| it.next_sequence());
            if stream.try_exists()? && end()? > opening.migrated_to {
                return Err(conflict().into());
            }
            return Ok(opening);
        }
        if !stream.try_exists()? {
            return Ok(Self::default());
        }
        if orders.try_exists()? {
            return Err(conflict().into());
        }
        let opening = migrate(directory, &stream)
            .map_err(|error| format!("can't migrate {}: {error}", stream.display()))?;
        files::replace(&path, &postcard::serialize_with_flavor(&opening, vec![FORMAT])?)?;
        Ok(opening)
    }
}

/// The outputs that the replay has computed, but not yet found in the old stream.
#[derive(Default)]
struct Unpublished {
    time: u64,
    trades: VecDeque<Trade>,
    bars: VecDeque<Bar>,
    alerts: Vec<Market>,
}

impl Venue for Unpublished {
    fn time(&self) -> u64 {
        self.time
    }

    fn emit(&mut self, output: &Market) {
        match output {
            Market::Trade(trade) => self.trades.push_back(trade.clone()),
            other => self.alerts.push(other.clone()),
        }
    }

    fn set_timer(&mut self, _: u64, _: u64) {
        unreachable!("the replay executes only single orders");
    }
}

#[derive(Default)]
struct Replay {
    opening: Opening,
    unpublished: Unpublished,
    /// The orders that the risk agent hadn't checked.
    unchecked: VecDeque<Order>,
    /// The number of orders that got a temporary id.
    renumbered: u64,
}

impl Replay {
    /// Replays a message. Returns the message if the storage agent stores messages of its type.
    fn apply(&mut self, event: &Event<'_>) -> Result<Option<Market>, BoxError> {
        let (matching, time) = (&mut self.opening.matching, millis(event.time()));
        self.unpublished.time = time;
        let is_from = |agent| event.id().is_some_and(|id| id.split('/').take(2).eq(["agent", agent]));
        match postcard::from_bytes(event.payload())? {
            Released::Nothing => {}
            Released::Order(order) => {
                matching.next_id = matching.next_id.max(order.id + 1);
                if let Some((due, twap)) = matching.twaps.get_mut(&order.id).filter(|_| is_from("trading")) {
                    (*due, twap.parts) = (time.saturating_add(twap.pause), twap.parts.saturating_sub(1));
                }
                self.unchecked.push_back(order);
            }
            // Skip the copies of a large order that the old release's timers republished, with the same id
            // and fewer remaining parts.
            Released::Twap(_) if event.id().is_some() => {}
            Released::Twap(twap) => {
                matching.next_id = matching.next_id.max(twap.part.id + 1);
                if risk::check(&Command::New(twap.part)).is_ok() {
                    matching.twaps.insert(twap.part.id, (time, twap));
                }
            }
            Released::Accepted(order) => {
                self.unchecked.pop_front();
                *matching.exposures.0.of(order.account) += signed(&order, order.quantity);
                self.trade(order);
            }
            Released::Refused(..) => drop(self.unchecked.pop_front()),
            Released::Trade(trade) => {
                if is_from("trading") && self.unpublished.trades.pop_front().as_ref() != Some(&trade) {
                    return Err("its trade doesn't follow from the earlier orders".into());
                }
                self.analyse(&trade);
                return Ok(Some(Market::Trade(trade)));
            }
            Released::Bar(bar) => {
                self.unpublished.bars.pop_front();
                return Ok(Some(Market::Bar(bar)));
            }
            Released::Alert(account, reason) => return Ok(Some(Market::Alert(account, reason))),
        }
        Ok(None)
    }

    fn trade(&mut self, mut order: Order) {
        // In the old release, all parts of a large order shared one id. Give duplicates a temporary id,
        // because the next unused id is known only at the end of the stream.
        if self.opening.matching.books.find(order.id).is_some() {
            order.id = u64::MAX - self.renumbered;
            self.renumbered += 1;
        }
        self.opening.matching.trade(Order { filled: 0, ..order }, &mut self.unpublished);
    }

    fn analyse(&mut self, trade: &Trade) {
        self.unpublished.bars.extend(self.opening.figures.entry(trade.symbol).or_default().add(trade));
    }

    /// Finishes the agents' outstanding work. Returns the messages that the agents would have published.
    fn finish(&mut self) -> Vec<Market> {
        for order in std::mem::take(&mut self.unchecked) {
            let matching = &mut self.opening.matching;
            if risk::check(&Command::New(order)).is_ok()
                && matching.reserve(&order, order.quantity, &mut self.unpublished).is_ok()
            {
                self.trade(order);
            }
        }
        let matching = &mut self.opening.matching;
        matching.twaps.retain(|_, (due, twap)| {
            // Schedule the next part at most one pause from now, because the old stream's times may be ahead
            // of this machine's clock.
            *due = millis(SystemTime::now()).saturating_add(twap.pause).min(*due);
            twap.parts > 0
        });
        let mut orders: Vec<Order> = std::mem::take(&mut matching.books).into();
        for order in orders.iter_mut().filter(|order| order.id > u64::MAX - self.renumbered) {
            order.id = matching.next_id;
            matching.next_id += 1;
        }
        matching.books = orders.into();
        let trades = std::mem::take(&mut self.unpublished.trades);
        trades.iter().for_each(|trade| self.analyse(trade));
        let bars = self.unpublished.bars.drain(..).map(Market::Bar);
        trades.into_iter().map(Market::Trade).chain(bars).chain(self.unpublished.alerts.drain(..)).collect()
    }
}

fn millis(time: SystemTime) -> u64 {
    time.duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as u64
}

fn migrate(directory: &Path, stream: &Path) -> Result<Opening, BoxError> {
    // Open the stream as a standby, so that its timers don't fire. This fails if the old release is still
    // running.
    let stream = Options::new().standby().open(stream)?;
    let stored_to = {
        let mut storage = stream.named("storage", Start::First)?;
        storage.load_snapshot()?.map_or(0, |_| storage.next_sequence())
    };
    let (mut replay, mut storage) = (Replay::default(), Storage::open(directory, 0)?);
    let mut events = stream.consumer(Start::At(0));
    while let Some(event) = events.try_next()? {
        let message = replay.apply(&event).map_err(|error| format!("message {}: {error}", event.sequence))?;
        if let Some(message) = message.filter(|_| event.sequence >= stored_to) {
            storage.add(event.sequence, &message);
        }
    }
    let mut row = stream.committed();
    replay.opening.migrated_to = row;
    for message in replay.finish() {
        storage.add(row, &message);
        row += 1;
    }
    storage.write()?;
    Ok(Opening { first_row: row, ..replay.opening })
}
