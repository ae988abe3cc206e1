//! The commands, replies and outputs of the order path (the service that journals, checks and matches
//! orders).
//!
//! Commands and outputs are stored with postcard, which numbers variants and fields by their position. So add
//! new variants at the end, and never change an existing variant.

pub mod client;
pub mod packet;

use std::fmt;
use std::str::FromStr;

use disruptor_journal::{BoxError, Decode, Encode, Encoder, from_postcard, with_unchecked_postcard};
use serde::{Deserialize, Serialize, Serializer, de};

/// The largest quantity of an order.
pub const MAX_QUANTITY: u64 = 10_000;
/// The highest price of an order, in hundredths.
pub const MAX_PRICE: u64 = 1_000_000_000_000;
/// The largest exposure of an account: its position plus its resting orders, where selling counts as
/// negative.
pub const MAX_EXPOSURE: i64 = 1_000_000;

/// An input of the order path.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Command {
    /// Represents bytes that are not a valid command.
    Malformed,
    /// A new order. The exchange assigns its id.
    New(Order),
    /// Removes a resting order. The id of a large order also cancels the parts that aren't placed yet.
    Cancel {
        /// The order's id.
        id: u64,
        /// The account that owns the order.
        account: u32,
    },
    /// Changes the price of a resting order. The order loses its time priority, and may trade.
    Move {
        /// The order's id.
        id: u64,
        /// The account that owns the order.
        account: u32,
        /// The new limit price.
        price: u64,
    },
    /// A large order. Its first part is placed immediately, and each part gets its own id.
    Twap(Box<Twap>),
    /// Reports a trade at another venue to the agents.
    Trade(Trade),
    /// A request from a FIX client.
    Client(Box<client::Request>),
    /// Restarts the timers of large orders that were still unfinished when the data of release 0.1 was
    /// migrated.
    Resume,
}

/// The result of a command.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Reply {
    /// The order's id.
    pub id: u64,
    /// The quantity that the order has traded so far.
    pub filled: u64,
    /// The quantity that rests in the book.
    pub resting: u64,
    /// Why the command was refused, if it was.
    pub refusal: Option<Refusal>,
}

/// Tells a session that one of its orders has traded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct Filled {
    /// The order's id.
    #[serde(rename = "fill")]
    pub id: u64,
    /// The id of the large order, if the order is a part of one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub part_of: Option<u64>,
    /// The price of the trade.
    pub price: u64,
    /// The quantity of the trade.
    pub quantity: u64,
    /// The order's unfilled quantity.
    pub left: u64,
}

/// The reason for refusing a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Refusal {
    /// The journaled bytes are not a command.
    Malformed,
    /// The quantity is out of range.
    Quantity,
    /// The price is out of range.
    Price,
    /// The account's exposure would exceed its limit.
    Exposure,
    /// The account or session has no such order.
    Unknown,
    /// The order is already filled or canceled.
    TooLate,
    /// The session has used this ClOrdID before.
    Duplicate,
    /// The request's symbol or side differs from the order's.
    Mismatch,
    /// The new quantity isn't above the filled quantity.
    AlreadyFilled,
    /// The order has no symbol.
    Symbol,
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Malformed => f.write_str("the command can't be decoded"),
            Self::Quantity => write!(f, "the quantity must be from 1 to {MAX_QUANTITY}"),
            Self::Price => write!(f, "a limit price must be from 0.01 to {}", MAX_PRICE / 100),
            Self::Exposure => write!(f, "the account's exposure would exceed {MAX_EXPOSURE}"),
            Self::Unknown => f.write_str("there is no such order"),
            Self::TooLate => f.write_str("the order is already filled or canceled"),
            Self::Duplicate => f.write_str("this ClOrdID was used before"),
            Self::Mismatch => f.write_str("the symbol and the side must be those of the order"),
            Self::AlreadyFilled => f.write_str("the new quantity must be above the filled quantity"),
            Self::Symbol => f.write_str("the order has no symbol"),
        }
    }
}

/// An output of the order path, or a message of an agent.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub enum Market {
    /// A slot holds this value before its first message.
    #[default]
    Nothing,
    /// Two orders have matched.
    Trade(Trade),
    /// The trades of a minute.
    Bar(Bar),
    /// An account needs an operator's attention, for this reason.
    Alert(u32, String),
    /// A report for a FIX client.
    Report(Box<client::Report>),
}

impl Encode for Market {
    fn encode(&self, into: &mut Encoder<'_>) -> Result<(), BoxError> {
        with_unchecked_postcard(self, into)
    }
}

impl Decode for Market {
    fn decode(&mut self, bytes: &[u8]) -> Result<(), BoxError> {
        from_postcard(self, bytes)
    }
}

/// An order. Prices are in hundredths.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Order {
    /// The id that the exchange has assigned.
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
    /// When the client sent the order, in milliseconds since 1970. A value of 0 is replaced with the
    /// journal's time.
    #[serde(default)]
    pub time: u64,
    /// The filled quantity. `quantity` is the remaining quantity.
    #[serde(default)]
    pub filled: u64,
}

impl Order {
    /// Whether the order rests in the book after matching.
    #[must_use]
    pub fn rests(&self) -> bool {
        self.quantity > 0 && self.price > 0
    }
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
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Symbol([u8; 8]);

impl Symbol {
    /// Returns the symbol's text, which is empty for the default value.
    #[must_use]
    pub fn as_str(&self) -> &str {
        let length = self.0.iter().position(|byte| *byte == 0).unwrap_or(8);
        str::from_utf8(&self.0[..length]).expect("a symbol is ASCII")
    }
}

impl FromStr for Symbol {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'.' || byte == b'-';
        if !(1..=8).contains(&text.len()) || !text.bytes().all(is_plain) {
            return Err(format!("`{text}` is not a symbol: use 1 to 8 letters, digits, dots and dashes"));
        }
        let mut symbol = [0; 8];
        symbol[..text.len()].copy_from_slice(text.as_bytes());
        Ok(Self(symbol))
    }
}

// `Serialize` and `Deserialize` are implemented by hand, because converting through `String` would allocate
// for each order.
impl Serialize for Symbol {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(self.as_str())
    }
}

impl<'de> Deserialize<'de> for Symbol {
    fn deserialize<D: de::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct Text;

        impl de::Visitor<'_> for Text {
            type Value = Symbol;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a symbol")
            }

            fn visit_str<E: de::Error>(self, text: &str) -> Result<Symbol, E> {
                if text.is_empty() { Ok(Symbol::default()) } else { text.parse().map_err(E::custom) }
            }
        }

        deserializer.deserialize_str(Text)
    }
}

impl fmt::Display for Symbol {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.as_str())
    }
}

impl fmt::Debug for Symbol {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{self}")
    }
}
