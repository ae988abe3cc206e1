//! Orders that are the same in each run, for demonstrations, tests and benchmarks.

use crate::book::{Books, Change};
use crate::message::{Command, Order, Side, Symbol};

const SYMBOLS: [&str; 4] = ["ACME", "BOLT", "CORE", "DUNE"];
/// When the feed's day begins: on 2026-01-05 at 09:00 UTC, in milliseconds since 1970.
const OPENING: u64 = 1_767_603_600_000;
/// The length of the day, in milliseconds.
const DAY: u64 = 8 * 3_600_000;

/// Returns order `id` of a day with `orders` orders. Prices wander around 100.00.
#[must_use]
pub fn order(id: u64, orders: u64) -> Order {
    let random = mix(id);
    let pick = |shift: u32, values: u64| (random >> shift) % values;
    let symbol = pick(0, SYMBOLS.len() as u64) as usize;
    // The mid price drifts slowly, and differs for each symbol.
    let wave = ((id as f64 / 50_000.0 + symbol as f64).sin() * 500.0) as i64;
    let middle = (10_000 * (symbol as u64 + 1)).saturating_add_signed(wave);
    let side = if pick(8, 2) == 0 { Side::Buy } else { Side::Sell };
    // Half of the orders cross the mid price.
    let price = if side == Side::Buy { middle + pick(16, 41) - 20 } else { middle + 20 - pick(16, 41) };
    Order {
        id,
        filled: 0,
        account: pick(24, 1_000) as u32,
        symbol: SYMBOLS[symbol].parse::<Symbol>().expect("it is short"),
        side,
        // One in 50 is a market order.
        price: if pick(34, 50) == 0 { 0 } else { price },
        quantity: 1 + pick(40, 500),
        time: OPENING + id * DAY / orders.max(1),
    }
}

/// An endless flow of commands for one symbol, like that of a market with many market makers.
///
/// Out of 100 commands, about 82 move an order, 12 place an order and 6 cancel an order. About 5 of the
/// commands cause a trade. The book holds close to 1,000 orders from 1,000 accounts, within 750 price levels.
/// The generator keeps its own copy of the book, so an exchange that starts empty accepts every command.
#[derive(Debug, Default)]
pub struct Mix {
    books: Books,
    /// The ids of the resting orders, and of some orders that were filled since.
    ids: Vec<u64>,
    next_id: u64,
    random: u64,
}

impl Mix {
    const RESTING_ORDERS: usize = 1_000;
    const MID_PRICE: u64 = 10_000;
    const PRICES_PER_SIDE: u64 = 375;

    /// Executes a command of the flow on a bare book, and returns the number of trades.
    #[inline]
    pub fn apply(books: &mut Books, command: &Command) -> u64 {
        let mut trades = 0;
        let order = match *command {
            Command::New(order) => Some(books.submit(order, |_| trades += 1)),
            Command::Cancel { id, account } => books.cancel(id, account),
            Command::Move { id, account, price } => {
                books.amend(Change { id, account, price, quantity: None, time: 0 }, |_| trades += 1)
            }
            _ => None,
        };
        order.expect("the flow has only commands that the book accepts");
        trades
    }

    fn below(&mut self, limit: u64) -> u64 {
        self.random += 1;
        mix(self.random) % limit
    }

    /// Returns a price on this side of the mid price. One price in 50 is just across the mid price.
    fn price(&mut self, side: Side) -> u64 {
        let depth = if self.below(50) == 0 { -5 } else { 1 + self.below(Self::PRICES_PER_SIDE) as i64 };
        Self::MID_PRICE.saturating_add_signed(if side == Side::Buy { -depth } else { depth })
    }

    fn new_order(&mut self, is_market: bool) -> Command {
        let (id, side) = (self.next_id, if self.below(2) == 0 { Side::Buy } else { Side::Sell });
        self.next_id += 1;
        self.ids.push(id);
        Command::New(Order {
            id,
            account: self.below(1_000) as u32,
            symbol: SYMBOLS[0].parse().expect("a valid symbol"),
            side,
            price: if is_market { 0 } else { self.price(side) },
            quantity: 1 + self.below(if is_market { 50 } else { 100 }),
            ..Order::default()
        })
    }

    fn resting_order(&mut self) -> Order {
        loop {
            let at = self.below(self.ids.len() as u64) as usize;
            match self.books.find(self.ids[at]) {
                Some(order) => return *order,
                None => self.ids.swap_remove(at),
            };
        }
    }
}

impl Iterator for Mix {
    type Item = Command;

    fn next(&mut self) -> Option<Command> {
        let resting = self.books.len();
        let command = match self.below(100) {
            _ if resting < Self::RESTING_ORDERS / 10 * 9 => self.new_order(false),
            0..3 => self.new_order(true),
            3..18 if resting < Self::RESTING_ORDERS => self.new_order(false),
            3..18 => {
                let Order { id, account, .. } = self.resting_order();
                Command::Cancel { id, account }
            }
            _ => {
                let Order { id, account, side, .. } = self.resting_order();
                Command::Move { id, account, price: self.price(side) }
            }
        };
        Self::apply(&mut self.books, &command);
        Some(command)
    }
}

/// Returns a pseudorandom number for each input, with the last steps of SplitMix64.
#[must_use]
pub fn mix(number: u64) -> u64 {
    let number = number.wrapping_add(1).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    let number = (number ^ (number >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let number = (number ^ (number >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    number ^ (number >> 31)
}
