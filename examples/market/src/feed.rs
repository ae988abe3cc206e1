//! Orders that are the same in each run, for demonstrations and tests.

use crate::message::{Order, Side, Symbol};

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

/// The last steps of SplitMix64.
fn mix(number: u64) -> u64 {
    let number = number.wrapping_add(1).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    let number = (number ^ (number >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let number = (number ^ (number >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    number ^ (number >> 31)
}
