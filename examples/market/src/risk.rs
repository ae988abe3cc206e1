//! The checks that an order must pass before it reaches the book.

use serde::{Deserialize, Serialize};

use crate::message::client::Action;
use crate::message::{Command, MAX_EXPOSURE, MAX_PRICE, MAX_QUANTITY, Order, Refusal, Side, Symbol};
use crate::totals::Totals;

/// The exposure above which an account raises an alert.
pub const HIGH_EXPOSURE: i64 = MAX_EXPOSURE / 5 * 4;

/// Checks the limits that depend only on the command itself.
///
/// # Errors
/// Returns the limit that the command violates.
#[inline]
pub fn check(command: &Command) -> Result<(), Refusal> {
    match command {
        Command::New(order) => check_order(order),
        Command::Move { price, .. } => check_limit_price(*price),
        Command::Twap(twap) if twap.parts == 0 => Err(Refusal::Quantity),
        Command::Twap(twap) => check_order(&twap.part),
        Command::Client(request) => match request.action {
            Action::New | Action::Immediate => check_order(&request.order),
            Action::Replace => check_order(&request.order).and(check_limit_price(request.order.price)),
            Action::Cancel | Action::Status => Ok(()),
        },
        Command::Malformed => Err(Refusal::Malformed),
        Command::Cancel { .. } | Command::Trade(_) | Command::Resume => Ok(()),
    }
}

#[inline]
fn check_order(order: &Order) -> Result<(), Refusal> {
    if !(1..=MAX_QUANTITY).contains(&order.quantity) {
        Err(Refusal::Quantity)
    } else if order.price > MAX_PRICE {
        Err(Refusal::Price)
    } else if order.symbol == Symbol::default() {
        Err(Refusal::Symbol)
    } else {
        Ok(())
    }
}

#[inline]
fn check_limit_price(price: u64) -> Result<(), Refusal> {
    if (1..=MAX_PRICE).contains(&price) { Ok(()) } else { Err(Refusal::Price) }
}

/// The position that each account would have if all its resting orders were filled.
///
/// Exposures belong to the matching stage rather than the risk stage. A cancel reduces the exposure by the
/// order's unfilled quantity, which only the book knows.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Exposures(pub Totals<u32>);

impl Exposures {
    /// Adds a quantity of this order to the exposure of its account. Returns whether the exposure has just
    /// become high.
    ///
    /// # Errors
    /// Returns an error, and adds nothing, if the exposure would grow beyond the limit.
    #[inline]
    pub fn reserve(&mut self, order: &Order, quantity: u64) -> Result<bool, Refusal> {
        let exposure = self.0.of(order.account);
        let (before, after) = (exposure.abs(), *exposure + signed(order, quantity));
        if after.abs() > MAX_EXPOSURE && after.abs() > before {
            return Err(Refusal::Exposure);
        }
        *exposure = after;
        Ok(before <= HIGH_EXPOSURE && after.abs() > HIGH_EXPOSURE)
    }

    /// Removes a quantity of this order that will never trade.
    #[inline]
    pub fn release(&mut self, order: &Order, quantity: u64) {
        *self.0.of(order.account) -= signed(order, quantity);
    }
}

/// Returns the quantity, negated if the order sells.
#[inline]
#[must_use]
pub fn signed(order: &Order, quantity: u64) -> i64 {
    if order.side == Side::Buy { quantity as i64 } else { -(quantity as i64) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_account_with_a_high_exposure_is_reported_once_and_then_refused() {
        let (mut exposures, buy) = (Exposures::default(), Order::default());
        let results: Vec<_> = (0..101).map(|_| exposures.reserve(&buy, MAX_QUANTITY)).collect();
        let reports: Vec<_> = (0..101).filter(|at| results[*at] == Ok(true)).collect();
        assert_eq!((reports, results.iter().filter(|result| result.is_err()).count()), (vec![80], 1));
        assert_eq!(exposures.reserve(&Order { side: Side::Sell, ..buy }, 5), Ok(false), "selling lowers it");
        exposures.release(&buy, 5);
        assert_eq!(exposures.reserve(&buy, 10), Ok(false));
        assert_eq!(exposures.reserve(&buy, 1), Err(Refusal::Exposure));
    }
}
