//! The agent that checks orders before they reach the book.

use std::collections::BTreeMap;

use disruptor_engine::{Agent, BoxError, Context};

use crate::message::{Market, Order, Side};

/// The largest order.
const MAX_QUANTITY: u64 = 10_000;
/// The maximum net exposure: the difference between an account's buy and sell orders.
const MAX_EXPOSURE: i64 = 1_000_000;
/// The exposure at which an account raises an alert.
const HIGH_EXPOSURE: i64 = MAX_EXPOSURE / 5 * 4;

/// Accepts or refuses each order.
#[derive(Debug, Default)]
pub struct Risk {
    /// The position that each account would have if all its orders were filled.
    exposures: BTreeMap<u32, i64>,
}

impl Risk {
    /// Returns whether the account's exposure has become high, or why the order is refused.
    fn check(&mut self, order: &Order) -> Result<bool, String> {
        if order.quantity == 0 || order.quantity > MAX_QUANTITY {
            return Err(format!("the quantity must be from 1 to {MAX_QUANTITY}"));
        }
        let quantity = order.quantity as i64;
        let exposure = self.exposures.entry(order.account).or_default();
        let after = *exposure + if order.side == Side::Buy { quantity } else { -quantity };
        if after.abs() > MAX_EXPOSURE && after.abs() > exposure.abs() {
            return Err(format!("the account would have {after}, and {MAX_EXPOSURE} is the most"));
        }
        let was_high = exposure.abs() > HIGH_EXPOSURE;
        *exposure = after;
        Ok(!was_high && after.abs() > HIGH_EXPOSURE)
    }
}

impl Agent<Market> for Risk {
    fn handle(&mut self, message: &Market, context: &mut Context<'_, Market>) -> Result<(), BoxError> {
        let Market::Order(order) = message else { return Ok(()) };
        let is_high = match self.check(order) {
            Ok(is_high) => {
                context.publish(Market::Accepted(order.clone()))?;
                is_high
            }
            Err(reason) => {
                context.publish(Market::Refused(order.id, reason))?;
                false
            }
        };
        if is_high {
            let reason = format!("its orders come to more than {HIGH_EXPOSURE}");
            context.publish(Market::Alert(order.account, reason))?;
        }
        Ok(())
    }

    fn save(&self) -> Option<Vec<u8>> {
        serde_json::to_vec(&self.exposures).ok()
    }

    fn load(&mut self, state: &[u8]) -> Result<(), BoxError> {
        self.exposures = serde_json::from_slice(state)?;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_account_with_a_high_exposure_is_reported_once_and_then_refused() {
        let mut risk = Risk::default();
        let order = Order { quantity: MAX_QUANTITY, ..Order::default() };
        let results: Vec<_> = (0..101).map(|_| risk.check(&order)).collect();
        let reports: Vec<_> = (0..101).filter(|at| results[*at] == Ok(true)).collect();
        assert_eq!((reports, results.iter().filter(|result| result.is_err()).count()), (vec![80], 1));
        assert_eq!(risk.check(&Order { side: Side::Sell, ..order }), Ok(false), "selling lowers it");
    }
}
