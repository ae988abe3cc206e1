//! An order book with price-time priority: the best price trades first, and the oldest order wins at equal
//! prices.

use std::collections::{BTreeMap, VecDeque};

use serde::{Deserialize, Serialize};

use crate::message::{Order, Side, Trade};

/// The resting orders for one symbol.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Book {
    /// Buy orders by price. The highest price is the best.
    buys: BTreeMap<u64, VecDeque<Order>>,
    /// Sell orders by price. The lowest price is the best.
    sells: BTreeMap<u64, VecDeque<Order>>,
}

impl Book {
    /// Matches an order against the resting orders. Any remainder is added to the book, unless the order is a
    /// market order. Calls `done` for each order that is filled or cancelled.
    pub fn submit(&mut self, mut order: Order, mut traded: impl FnMut(Trade), mut done: impl FnMut(Order)) {
        while order.quantity > 0 {
            let (best, is_good) = match order.side {
                Side::Buy => {
                    let best = self.sells.first_entry();
                    let is_good =
                        best.as_ref().is_some_and(|best| order.price == 0 || *best.key() <= order.price);
                    (best, is_good)
                }
                Side::Sell => {
                    let best = self.buys.last_entry();
                    let is_good = best.as_ref().is_some_and(|best| *best.key() >= order.price);
                    (best, is_good)
                }
            };
            let Some(mut level) = best.filter(|_| is_good) else { break };
            let first = level.get_mut().front_mut().expect("there are no empty levels");
            let quantity = order.quantity.min(first.quantity);
            let (buyer, seller) = match order.side {
                Side::Buy => (order.account, first.account),
                Side::Sell => (first.account, order.account),
            };
            traded(Trade {
                symbol: order.symbol,
                price: first.price,
                quantity,
                buyer,
                seller,
                time: order.time,
            });
            for order in [&mut order, &mut *first] {
                order.quantity -= quantity;
                order.filled += quantity;
            }
            if first.quantity == 0 {
                done(level.get_mut().pop_front().expect("it has just traded"));
                if level.get().is_empty() {
                    level.remove();
                }
            }
        }
        if order.quantity > 0 && order.price > 0 {
            let side = if order.side == Side::Buy { &mut self.buys } else { &mut self.sells };
            side.entry(order.price).or_default().push_back(order);
        } else {
            done(order);
        }
    }

    /// Returns the best prices for a buyer and for a seller.
    #[must_use]
    pub fn best(&self) -> (Option<u64>, Option<u64>) {
        (self.sells.keys().next().copied(), self.buys.keys().next_back().copied())
    }

    /// Returns a resting order.
    #[must_use]
    pub fn find(&self, id: u64) -> Option<&Order> {
        self.buys.values().chain(self.sells.values()).flatten().find(|order| order.id == id)
    }

    /// Returns the number of resting orders.
    #[must_use]
    pub fn len(&self) -> usize {
        self.buys.values().chain(self.sells.values()).map(VecDeque::len).sum()
    }

    /// Whether the book has no resting orders.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.buys.is_empty() && self.sells.is_empty()
    }
}
