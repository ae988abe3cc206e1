//! Compares the order book with a naive implementation that scans all orders each time. Also counts the order
//! book's allocations.

use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;

use market::book::{Books, Change};
use market::feed::Mix;
use market::message::{Command, Order, Side, Trade};
use proptest::prelude::*;

/// These prices are at the edges of pages, and 0 makes a market order.
const PRICES: &[u64] = &[0, 1, 62, 63, 64, 65, 127, 128, 900, u64::MAX];

/// Matches against the best-priced resting order, taking the oldest first.
fn naive(resting: &mut Vec<Order>, mut order: Order) -> Vec<Trade> {
    let mut trades = Vec::new();
    while order.quantity > 0 {
        let buys = order.side == Side::Buy;
        let is_match = |other: &&mut Order| {
            let crosses = if buys { other.price <= order.price } else { other.price >= order.price };
            other.symbol == order.symbol && other.side != order.side && (order.price == 0 || crosses)
        };
        let price = |other: &&mut Order| if buys { other.price as i128 } else { -(other.price as i128) };
        // `min_by_key` returns the first of equals, which is the oldest.
        let Some(best) = resting.iter_mut().filter(is_match).min_by_key(price) else { break };
        let quantity = order.quantity.min(best.quantity);
        let (buyer, seller) =
            if buys { (order.account, best.account) } else { (best.account, order.account) };
        let (symbol, price, time) = (order.symbol, best.price, order.time);
        trades.push(Trade { symbol, price, quantity, buyer, seller, time });
        for order in [&mut order, best] {
            (order.quantity, order.filled) = (order.quantity - quantity, order.filled + quantity);
        }
        resting.retain(|order| order.quantity > 0);
    }
    if order.quantity > 0 && order.price > 0 {
        resting.push(order);
    }
    trades
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(100))]

    #[test]
    fn the_books_trade_cancel_and_move_like_naive_books(
        steps in prop::collection::vec(
            (0..8, any::<[bool; 2]>(), prop::sample::select(PRICES), 1_u64..20, 0_u32..2, 1_u64..12),
            0..150,
        ),
    ) {
        let (mut books, mut resting) = (Books::default(), Vec::<Order>::new());
        for (time, (kind, [buys, is_other], price, quantity, account, age)) in (0_u64..).zip(steps) {
            let (id, mut trades, mut expected) = (time.saturating_sub(age), Vec::new(), Vec::new());
            let found = resting.iter().position(|order| (order.id, order.account) == (id, account));
            match kind {
                0 => prop_assert_eq!(books.cancel(id, account), found.map(|at| resting.remove(at))),
                1..=3 if price > 0 => {
                    let quantity = is_other.then_some(quantity);
                    let change = Change { id, account, price, quantity, time };
                    let changed = books.amend(change, |fill| trades.push(fill.trade()));
                    prop_assert_eq!(changed.is_some(), found.is_some());
                    if let Some(at) = found {
                        let (old, quantity) = (resting[at], quantity.unwrap_or(resting[at].quantity));
                        if price == old.price && quantity <= old.quantity {
                            resting[at].quantity = quantity;
                        } else {
                            resting.remove(at);
                            expected = naive(&mut resting, Order { price, quantity, time, ..old });
                        }
                    }
                }
                // A snapshot must keep the priority of the orders.
                4 => books = Vec::from(books).into(),
                _ => {
                    let side = if buys { Side::Buy } else { Side::Sell };
                    let symbol = if is_other && age < 4 { "B" } else { "A" }.parse().expect("a symbol");
                    let order = Order { id: time, account, symbol, side, price, quantity, time, filled: 0 };
                    books.submit(order, |fill| trades.push(fill.trade()));
                    expected = naive(&mut resting, order);
                }
            }
            prop_assert_eq!(trades, expected);
            prop_assert_eq!(books.len(), resting.len());
            prop_assert!(resting.iter().all(|order| books.find(order.id) == Some(order)));
        }
    }
}

thread_local!(static ALLOCATIONS: Cell<u64> = const { Cell::new(0) });

struct Counting;

// SAFETY: every call is passed unchanged to the system's allocator.
unsafe impl GlobalAlloc for Counting {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        ALLOCATIONS.set(ALLOCATIONS.get() + 1);
        // SAFETY: the caller's guarantees are those that `System` requires.
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, pointer: *mut u8, layout: Layout) {
        // SAFETY: `alloc` got the pointer from `System`, with this layout.
        unsafe { System.dealloc(pointer, layout) }
    }
}

#[global_allocator]
static ALLOCATOR: Counting = Counting;

#[test]
fn a_book_of_steady_size_does_not_allocate_for_each_order() {
    let commands: Vec<Command> = Mix::default().take(60_000).collect();
    let (mut books, mut trading) = (Books::default(), 0);
    let mut run = |commands: &[Command]| {
        let before = ALLOCATIONS.get();
        trading = commands.iter().filter(|command| Mix::apply(&mut books, command) > 0).count();
        ALLOCATIONS.get() - before
    };
    assert!(run(&commands[..20_000]) > 0, "the empty book must grow");
    // Allow a few allocations, because a hash table may still double in size once.
    assert!(run(&commands[20_000..]) <= 4);
    assert!((900..1_100).contains(&books.len()), "{} orders rest", books.len());
    assert!((800..3_200).contains(&trading), "{trading} of 40,000 commands have traded");
}
