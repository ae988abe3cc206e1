//! The gateway: it accepts orders in three formats, validates them, and publishes them. It runs on the
//! connections' threads. A full ring blocks publishing, which applies backpressure to the clients.

pub mod csv;
pub mod fix;
pub mod websocket;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use disruptor_engine::{Message, PublishError, Receipt, TypedPublisher};

use crate::message::{Market, Order, Twap};

/// Publishes orders, and gives each a number.
#[derive(Clone, Debug)]
pub struct Gate {
    publisher: TypedPublisher<Market>,
    next: Arc<AtomicU64>,
}

impl Gate {
    /// Creates a gate. The first order gets the number `first`.
    #[must_use]
    pub fn new(publisher: TypedPublisher<Market>, first: u64) -> Self {
        Self { publisher, next: Arc::new(first.into()) }
    }

    /// Publishes a new order, and returns its number.
    ///
    /// # Errors
    /// Returns an error if the exchange isn't accepting orders.
    pub fn submit(&mut self, order: Order) -> Result<(u64, Receipt), PublishError> {
        let id = self.next.fetch_add(1, Ordering::Relaxed);
        Ok((id, self.repeat(Order { id, ..order })?))
    }

    /// Splits a large order into parts that are sent over time. Returns the order number that all parts
    /// share.
    ///
    /// # Errors
    /// As [`submit`](Self::submit).
    pub fn spread(&mut self, twap: Twap) -> Result<(u64, Receipt), PublishError> {
        let id = self.next.fetch_add(1, Ordering::Relaxed);
        let twap = Twap { part: Order { id, ..twap.part }, ..twap };
        Ok((id, self.publisher.publish(Market::Twap(twap))?))
    }

    /// Publishes a row of a file: a new order, or a trade from another venue.
    ///
    /// # Errors
    /// As [`submit`](Self::submit).
    pub fn import(&mut self, message: Market) -> Result<Receipt, PublishError> {
        match message {
            Market::Order(order) => self.submit(order).map(|(_, receipt)| receipt),
            other => self.publisher.publish(other),
        }
    }

    /// Publishes an order that already has a number. A duplicate is ignored.
    ///
    /// # Errors
    /// As [`submit`](Self::submit).
    pub fn repeat(&mut self, order: Order) -> Result<Receipt, PublishError> {
        let id = format!("order/{}", order.id);
        self.publisher.publish_as(Market::Order(order), Message::default().id(&id))
    }
}

/// Parses a price such as `101.25` into hundredths. A decimal comma is also accepted.
///
/// # Errors
/// Returns what is wrong with the text.
pub fn price(text: &str) -> Result<u64, String> {
    let wrong = || format!("`{text}` is no price: write it like 1012.50, without separators or units");
    let (whole, part) = text.trim().split_once(['.', ',']).unwrap_or((text.trim(), ""));
    let is_number = |digits: &str| digits.bytes().all(|digit| digit.is_ascii_digit());
    if whole.is_empty() || !is_number(whole) || !is_number(part) {
        return Err(wrong());
    }
    if part.bytes().skip(2).any(|digit| digit != b'0') {
        return Err(format!("`{text}` has more than two decimals"));
    }
    let hundredths = format!("{part:0<2}")[..2].parse::<u64>().map_err(|_| wrong())?;
    let whole = whole.parse::<u64>().ok().and_then(|whole| whole.checked_mul(100)).ok_or_else(wrong)?;
    whole.checked_add(hundredths).ok_or_else(wrong)
}

#[cfg(test)]
mod tests {
    use super::price;

    #[test]
    fn prices_are_read_as_hundredths_or_refused() {
        for (text, expected) in [("101.25", 10_125), ("7", 700), ("0,5", 50), (" 3.1000 ", 310)] {
            assert_eq!(price(text), Ok(expected), "{text}");
        }
        for text in ["", "1.234", "-5", "1e3", "1.2.3", "1,234.50", "1.aé", ".5", "99999999999999999999"] {
            assert!(price(text).is_err(), "{text}");
        }
    }
}
