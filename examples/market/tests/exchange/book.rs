//! Compares the order book with a naive one, which scans all orders each time.

use market::book::Book;
use market::message::{Order, Side, Trade};
use proptest::prelude::*;

/// Matches against the best-priced resting order, taking the oldest first.
fn naive(waiting: &mut Vec<Order>, mut order: Order) -> Vec<Trade> {
    let mut trades = Vec::new();
    while order.quantity > 0 {
        let is_match = |other: &&mut Order| {
            other.side != order.side
                && (order.price == 0
                    || if order.side == Side::Buy {
                        other.price <= order.price
                    } else {
                        other.price >= order.price
                    })
        };
        let price = |other: &&mut Order| {
            if order.side == Side::Buy { other.price as i64 } else { -(other.price as i64) }
        };
        // `min_by_key` returns the first of equals, which is the oldest.
        let Some(best) = waiting.iter_mut().filter(is_match).min_by_key(price) else { break };
        let quantity = order.quantity.min(best.quantity);
        let (buyer, seller) = if order.side == Side::Buy {
            (order.account, best.account)
        } else {
            (best.account, order.account)
        };
        let (symbol, price, time) = (order.symbol, best.price, order.time);
        trades.push(Trade { symbol, price, quantity, buyer, seller, time });
        order.quantity -= quantity;
        best.quantity -= quantity;
        waiting.retain(|order| order.quantity > 0);
    }
    if order.quantity > 0 && order.price > 0 {
        waiting.push(order);
    }
    trades
}

proptest! {
    #[test]
    fn book_trades_like_a_naive_one(
        orders in prop::collection::vec((any::<bool>(), 0_u64..12, 1_u64..20, 0_u32..5), 0..200),
    ) {
        let (mut book, mut waiting) = (Book::default(), Vec::new());
        for (time, (buys, price, quantity, account)) in (0..).zip(orders) {
            let side = if buys { Side::Buy } else { Side::Sell };
            let order = Order { id: time, account, side, price, quantity, time, ..Order::default() };
            let mut trades = Vec::new();
            book.submit(order.clone(), |trade| trades.push(trade), |_| ());
            prop_assert_eq!(trades, naive(&mut waiting, order));
            prop_assert_eq!(book.len(), waiting.len());
        }
    }
}
