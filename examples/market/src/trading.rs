//! The agent that matches orders, keeps positions, and spreads large orders over time.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use disruptor_engine::{Agent, BoxError, Context};
use serde::{Deserialize, Serialize};

use crate::book::Book;
use crate::message::{Market, Order, Symbol, Twap};

/// The books and positions, readable by other threads.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct State {
    /// The book of each symbol.
    pub books: BTreeMap<Symbol, Book>,
    /// Each account's position in each symbol. A negative position is short.
    pub positions: BTreeMap<Symbol, BTreeMap<u32, i64>>,
    /// The number of trades.
    pub trades: u64,
    /// The most recently completed orders.
    done: VecDeque<Order>,
}

/// How many completed orders are remembered.
const MAX_DONE_ORDERS: usize = 10_000;

impl State {
    /// Returns a resting or recently completed order.
    #[must_use]
    pub fn order(&self, id: u64) -> Option<&Order> {
        let waiting = self.books.values().find_map(|book| book.find(id));
        waiting.or_else(|| self.done.iter().find(|order| order.id == id))
    }

    /// Whether an order can still trade.
    #[must_use]
    pub fn is_waiting(&self, id: u64) -> bool {
        self.books.values().any(|book| book.find(id).is_some())
    }
}

/// Matches accepted orders.
#[derive(Debug, Default)]
pub struct Trading {
    /// Shared with the code that displays it.
    pub state: Arc<Mutex<State>>,
}

impl Agent<Market> for Trading {
    fn handle(&mut self, message: &Market, context: &mut Context<'_, Market>) -> Result<(), BoxError> {
        match message {
            Market::Accepted(order) => {
                let mut trades = Vec::new();
                let state = &mut *self.state.lock().map_err(|_| "another thread has panicked")?;
                state.books.entry(order.symbol).or_default().submit(
                    order.clone(),
                    |trade| trades.push(trade),
                    |order| state.done.push_back(order),
                );
                let surplus = state.done.len().saturating_sub(MAX_DONE_ORDERS);
                state.done.drain(..surplus);
                let positions = state.positions.entry(order.symbol).or_default();
                for trade in trades {
                    *positions.entry(trade.buyer).or_default() += trade.quantity as i64;
                    *positions.entry(trade.seller).or_default() -= trade.quantity as i64;
                    state.trades += 1;
                    context.publish(Market::Trade(trade))?;
                }
            }
            Market::Twap(Twap { part, parts, pause }) if *parts > 0 => {
                context.publish(Market::Order(part.clone()))?;
                let rest = Twap { part: part.clone(), parts: parts - 1, pause: *pause };
                // The stream's timers are durable, so this also fires after a restart.
                context.publish_at(context.time() + Duration::from_millis(*pause), Market::Twap(rest))?;
            }
            _ => {}
        }
        Ok(())
    }

    fn save(&self) -> Option<Vec<u8>> {
        serde_json::to_vec(&*self.state.lock().ok()?).ok()
    }

    fn load(&mut self, state: &[u8]) -> Result<(), BoxError> {
        *self.state.lock().map_err(|_| "another thread has panicked")? = serde_json::from_slice(state)?;
        Ok(())
    }
}
