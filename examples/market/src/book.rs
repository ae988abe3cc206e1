//! Order books with price-time priority: the best price trades first, and the oldest order wins at equal
//! prices.
//!
//! Each side of a book is a sorted list of pages, and a page covers 64 adjacent prices. A bit mask shows
//! which of these prices have orders, so one instruction finds the page's best price. The orders at a price
//! form a circular list. Orders and pages are stored in slabs that reuse their entries, so the books allocate
//! only when they grow beyond their previous size.

use std::collections::HashMap;
use std::hint::select_unpredictable;

use foldhash::fast::RandomState;
use serde::{Deserialize, Serialize};
use slab::Slab;

use crate::message::{Order, Side, Symbol, Trade};

const PAGE_PRICES: u64 = u64::BITS as u64;

/// The resting orders of all symbols.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(from = "Vec<Order>", into = "Vec<Order>")]
pub struct Books {
    nodes: Slab<Node>,
    pages: Slab<Page>,
    /// The pages of each side of each book, as (number, index), with the best page last. The two sides of a
    /// book are adjacent, so `side ^ 1` is the opposite side.
    sides: Vec<Vec<(u64, u32)>>,
    /// The index of each symbol's buy side.
    symbols: HashMap<Symbol, u32, RandomState>,
    /// The node of each order id.
    ids: HashMap<u64, u32, RandomState>,
}

#[derive(Clone, Debug)]
struct Node {
    order: Order,
    page: u32,
    previous: u32,
    next: u32,
}

#[derive(Clone, Debug)]
struct Page {
    side: u32,
    /// Has a bit set for each price that has orders. A page without orders is removed.
    occupied: u64,
    /// The oldest order at each occupied price.
    oldest: [u32; PAGE_PRICES as usize],
}

/// A match, with the state of both orders after the match.
#[derive(Clone, Copy, Debug)]
pub struct Fill<'a> {
    /// The incoming order.
    pub taker: &'a Order,
    /// The resting order, which sets the price.
    pub maker: &'a Order,
    /// The traded quantity.
    pub quantity: u64,
}

impl Fill<'_> {
    /// Returns the trade.
    #[must_use]
    pub fn trade(&self) -> Trade {
        let Self { taker, maker, quantity } = *self;
        let (buyer, seller) = if taker.side == Side::Buy { (taker, maker) } else { (maker, taker) };
        let (buyer, seller) = (buyer.account, seller.account);
        Trade { symbol: taker.symbol, price: maker.price, quantity, buyer, seller, time: taker.time }
    }
}

/// Maps an order's price to a number that is higher for better prices, so that both sides share their code.
fn rank(order: &Order) -> u64 {
    select_unpredictable(order.side == Side::Buy, order.price, !order.price)
}

impl Books {
    /// Matches an order against the resting orders, and returns the order's state after matching. Any
    /// unfilled quantity [rests](Order::rests) in the book, unless the order is a market order.
    #[inline]
    pub fn submit(&mut self, mut order: Order, filled: impl FnMut(Fill<'_>)) -> Order {
        let side = self.side_of(&order);
        self.take(side ^ 1, &mut order, filled);
        if order.rests() {
            let node = self.nodes.insert(Node { order, page: 0, previous: 0, next: 0 }) as u32;
            self.ids.insert(order.id, node);
            self.link(side, node, rank(&order));
        }
        order
    }

    /// Removes a resting order of this account, and returns the order.
    #[inline]
    pub fn cancel(&mut self, id: u64, account: u32) -> Option<Order> {
        let node = self.node_of(id, account)?;
        self.unlink(node, rank(&self.nodes[node as usize].order));
        Some(self.remove(node))
    }

    /// Changes the limit price of one of this account's resting orders, and optionally its remaining
    /// quantity. Returns the order's state after matching. The order keeps its time priority only if its
    /// price is unchanged and its quantity doesn't grow.
    ///
    /// # Panics
    /// Panics if the price or the quantity is 0.
    #[inline]
    pub fn amend(&mut self, change: Change, filled: impl FnMut(Fill<'_>)) -> Option<Order> {
        let Change { id, account, price, quantity, time } = change;
        assert!(price > 0 && quantity != Some(0), "a resting order needs a price and a quantity");
        let node = self.node_of(id, account)?;
        let Node { order, page, .. } = &mut self.nodes[node as usize];
        let quantity = quantity.unwrap_or(order.quantity);
        if price == order.price && quantity <= order.quantity {
            order.quantity = quantity;
            return Some(*order);
        }
        let (side, old_rank) = (self.pages[*page as usize].side, rank(order));
        (order.price, order.quantity, order.time) = (price, quantity, time);
        let (new_rank, mut order) = (rank(order), Order { price, quantity, time, ..*order });
        self.unlink(node, old_rank);
        if self.crosses(side ^ 1, !new_rank) {
            self.take(side ^ 1, &mut order, filled);
            self.nodes[node as usize].order = order;
        }
        if order.rests() {
            self.link(side, node, new_rank);
        } else {
            self.remove(node);
        }
        Some(order)
    }

    /// Returns a resting order.
    #[must_use]
    pub fn find(&self, id: u64) -> Option<&Order> {
        Some(&self.nodes[*self.ids.get(&id)? as usize].order)
    }

    /// Returns the resting orders. The orders of each side of a book are in the order of their priority.
    pub fn orders(&self) -> impl Iterator<Item = &Order> {
        let mut sides: Vec<_> = self.sides.iter().filter(|pages| !pages.is_empty()).collect();
        // Sort by symbol, so that the order is the same after restoring a snapshot. `sides` is in order of
        // each symbol's first use, which a snapshot doesn't record.
        sides.sort_by_key(|pages| {
            let best = &self.nodes[self.best_of(pages[0].1) as usize].order;
            (best.symbol, best.side == Side::Sell)
        });
        let pages = sides.into_iter().flat_map(|pages| pages.iter().rev());
        let levels = pages.flat_map(|(_, page)| {
            let page = &self.pages[*page as usize];
            (0..page.oldest.len()).rev().filter(|at| page.occupied >> at & 1 == 1).map(|at| page.oldest[at])
        });
        let nodes = levels.flat_map(move |oldest| {
            let next = move |node: &u32| Some(self.nodes[*node as usize].next).filter(|next| *next != oldest);
            std::iter::successors(Some(oldest), next)
        });
        nodes.map(|node| &self.nodes[node as usize].order)
    }

    /// Returns the number of resting orders.
    #[must_use]
    pub fn len(&self) -> usize {
        self.nodes.len()
    }

    /// Whether there are no resting orders.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.nodes.is_empty()
    }

    #[inline]
    fn side_of(&mut self, order: &Order) -> u32 {
        let buys = self.symbols.entry(order.symbol).or_insert_with(|| {
            self.sides.extend([Vec::new(), Vec::new()]);
            self.sides.len() as u32 - 2
        });
        *buys + u32::from(order.side == Side::Sell)
    }

    #[inline]
    fn node_of(&self, id: u64, account: u32) -> Option<u32> {
        self.ids.get(&id).copied().filter(|node| self.nodes[*node as usize].order.account == account)
    }

    /// Returns the node that trades first among the orders of a page.
    #[inline]
    fn best_of(&self, page: u32) -> u32 {
        let page = &self.pages[page as usize];
        page.oldest[page.occupied.ilog2() as usize]
    }

    /// Whether `side` has an order whose rank is `worst` or better.
    #[inline]
    fn crosses(&self, side: u32, worst: u64) -> bool {
        self.sides[side as usize].last().is_some_and(|&(number, page)| {
            number * PAGE_PRICES + u64::from(self.pages[page as usize].occupied.ilog2()) >= worst
        })
    }

    /// Trades an incoming order against the orders of `side` for as long as the prices cross.
    #[inline]
    fn take(&mut self, side: u32, taker: &mut Order, mut filled: impl FnMut(Fill<'_>)) {
        // The two sides rank prices in opposite directions.
        let worst = if taker.price == 0 { 0 } else { !rank(taker) };
        while taker.quantity > 0
            && let Some(&(_, page)) = self.sides[side as usize].last()
        {
            let node = self.best_of(page);
            let maker = &mut self.nodes[node as usize].order;
            let rank = rank(maker);
            if rank < worst {
                break;
            }
            let quantity = taker.quantity.min(maker.quantity);
            for order in [&mut *taker, &mut *maker] {
                order.quantity -= quantity;
                order.filled += quantity;
            }
            filled(Fill { taker, maker, quantity });
            if maker.quantity == 0 {
                self.unlink(node, rank);
                self.remove(node);
            }
        }
    }

    /// Frees a node that is in no list, and returns its order.
    #[inline]
    fn remove(&mut self, node: u32) -> Order {
        let order = self.nodes.remove(node as usize).order;
        self.ids.remove(&order.id);
        order
    }

    /// Appends a node to the list of its price.
    #[inline]
    fn link(&mut self, side: u32, node: u32, rank: u64) {
        let (number, at) = (rank / PAGE_PRICES, (rank % PAGE_PRICES) as usize);
        let pages = &mut self.sides[side as usize];
        let index = match pages.binary_search_by_key(&number, |(number, _)| *number) {
            Ok(found) => pages[found].1,
            Err(gap) => {
                let index = self.pages.insert(Page { side, occupied: 0, oldest: [0; _] }) as u32;
                pages.insert(gap, (number, index));
                index
            }
        };
        let page = &mut self.pages[index as usize];
        // Avoid a branch on whether this price already has orders, because the CPU can't predict it. If the
        // price has none, the same code links the node to itself.
        let oldest = select_unpredictable(page.occupied >> at & 1 == 0, node, page.oldest[at]);
        (page.oldest[at], page.occupied) = (oldest, page.occupied | 1 << at);
        self.nodes[node as usize].previous = node;
        let newest = std::mem::replace(&mut self.nodes[oldest as usize].previous, node);
        self.nodes[newest as usize].next = node;
        let node = &mut self.nodes[node as usize];
        (node.page, node.previous, node.next) = (index, newest, oldest);
    }

    /// Takes a node out of the list of its price.
    #[inline]
    fn unlink(&mut self, node: u32, rank: u64) {
        let Node { page: index, previous, next, .. } = self.nodes[node as usize];
        let (page, at) = (&mut self.pages[index as usize], (rank % PAGE_PRICES) as usize);
        page.oldest[at] = select_unpredictable(page.oldest[at] == node, next, page.oldest[at]);
        page.occupied &= !(u64::from(next == node) << at);
        self.nodes[previous as usize].next = next;
        self.nodes[next as usize].previous = previous;
        if page.occupied == 0 {
            let pages = &mut self.sides[page.side as usize];
            pages.remove(pages.partition_point(|(number, _)| *number < rank / PAGE_PRICES));
            self.pages.remove(index as usize);
        }
    }
}

/// A change to a resting order.
#[derive(Clone, Copy, Debug)]
pub struct Change {
    /// The order's id.
    pub id: u64,
    /// The account that owns the order.
    pub account: u32,
    /// The new limit price.
    pub price: u64,
    /// The new remaining quantity, if the quantity changes.
    pub quantity: Option<u64>,
    /// The time of the change, in milliseconds since 1970.
    pub time: u64,
}

impl From<Vec<Order>> for Books {
    fn from(orders: Vec<Order>) -> Self {
        let mut books = Self::default();
        for order in orders {
            books.submit(order, |_| unreachable!("resting orders don't cross"));
        }
        books
    }
}

impl From<Books> for Vec<Order> {
    fn from(books: Books) -> Self {
        books.orders().copied().collect()
    }
}

impl PartialEq for Books {
    fn eq(&self, other: &Self) -> bool {
        self.orders().eq(other.orders())
    }
}
