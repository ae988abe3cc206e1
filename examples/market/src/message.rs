//! What travels on the stream.

use std::fmt;
use std::str::FromStr;

use disruptor_journal::{BoxError, Decode, Encode, Encoder, from_postcard, with_postcard};
use serde::{Deserialize, Serialize};

/// A message of the exchange.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub enum Market {
    /// The content of a slot before its first message.
    #[default]
    Nothing,
    /// An order, as a client sent it.
    Order(Order),
    /// An order that may trade.
    Accepted(Order),
    /// An order that failed the risk check, with the reason.
    Refused(u64, String),
    /// Two orders have matched.
    Trade(Trade),
    /// The trades of a minute.
    Bar(Bar),
    /// A large order that is spread over time, and how many parts are left.
    Twap(Twap),
    /// An account needs somebody's attention, for this reason.
    Alert(u32, String),
}

impl Encode for Market {
    fn encode(&self, into: &mut Encoder<'_>) -> Result<(), BoxError> {
        with_postcard(self, into)
    }
}

impl Decode for Market {
    fn decode(&mut self, bytes: &[u8]) -> Result<(), BoxError> {
        from_postcard(self, bytes)
    }
}

/// An order. Prices are in hundredths.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Order {
    /// The exchange's number of the order.
    #[serde(default)]
    pub id: u64,
    /// Who trades.
    pub account: u32,
    /// What is traded.
    pub symbol: Symbol,
    /// Whether the account buys.
    pub side: Side,
    /// The limit price, or 0 for a market order.
    pub price: u64,
    /// How much is traded.
    pub quantity: u64,
    /// When the client sent it, in milliseconds since 1970.
    #[serde(default)]
    pub time: u64,
    /// The filled quantity. `quantity` is the remaining quantity.
    #[serde(default)]
    pub filled: u64,
}

/// The side of an order.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Side {
    /// The account buys.
    #[default]
    Buy,
    /// The account sells.
    Sell,
}

/// A match between two orders.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Trade {
    /// What was traded.
    pub symbol: Symbol,
    /// The price, which is that of the resting order.
    pub price: u64,
    /// How much was traded.
    pub quantity: u64,
    /// The account that bought.
    pub buyer: u32,
    /// The account that sold.
    pub seller: u32,
    /// The time of the later order, in milliseconds since 1970.
    pub time: u64,
}

/// The trades of a symbol in a minute.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Bar {
    /// What was traded.
    pub symbol: Symbol,
    /// When the minute began, in milliseconds since 1970.
    pub time: u64,
    /// The first, highest, lowest and last price.
    pub prices: [u64; 4],
    /// How much was traded.
    pub volume: u64,
}

/// A large order that is traded in equal slices at regular intervals.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Twap {
    /// The next part.
    pub part: Order,
    /// The number of remaining parts, including this part.
    pub parts: u64,
    /// The time between two parts, in milliseconds.
    pub pause: u64,
}

/// A ticker symbol: 1 to 8 ASCII letters, digits, dots and dashes.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Symbol([u8; 8]);

impl FromStr for Symbol {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'.' || byte == b'-';
        if !(1..=8).contains(&text.len()) || !text.bytes().all(is_plain) {
            return Err(format!("`{text}` is no symbol: use 1 to 8 letters, digits, dots and dashes"));
        }
        let mut symbol = [0; 8];
        symbol[..text.len()].copy_from_slice(text.as_bytes());
        Ok(Self(symbol))
    }
}

impl TryFrom<String> for Symbol {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        // The placeholder in an empty slot has an empty symbol.
        if text.is_empty() { Ok(Self::default()) } else { text.parse() }
    }
}

impl From<Symbol> for String {
    fn from(symbol: Symbol) -> Self {
        symbol.to_string()
    }
}

impl fmt::Display for Symbol {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let length = self.0.iter().position(|byte| *byte == 0).unwrap_or(8);
        f.pad(str::from_utf8(&self.0[..length]).expect("it is ASCII"))
    }
}

impl fmt::Debug for Symbol {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{self}")
    }
}
