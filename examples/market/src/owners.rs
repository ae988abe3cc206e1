//! Which session owns which order. Orders that were placed without a session don't appear here.

use std::collections::BTreeMap;

use disruptor_service::Session;
use serde::{Deserialize, Serialize};

use crate::matching::Venue;
use crate::message::client::Execution;
use crate::message::{Filled, Order};

/// The session that has placed an order.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Owner {
    pub(crate) session: Session,
    /// The id of the large order, if the order is a part of one. The client knows only that id.
    pub(crate) part_of: Option<u64>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Owners {
    /// The open orders, by id.
    pub(crate) orders: BTreeMap<u64, Owner>,
    /// The large orders that have parts left, by id.
    pub(crate) twaps: BTreeMap<u64, Session>,
}

impl Owners {
    #[inline]
    pub(crate) fn is_empty(&self) -> bool {
        self.orders.is_empty() && self.twaps.is_empty()
    }

    /// Whether the order belongs to a session other than this one.
    #[inline]
    pub(crate) fn is_foreign(&self, id: u64, session: Option<Session>) -> bool {
        let owner = || self.orders.get(&id).map(|owner| &owner.session).or_else(|| self.twaps.get(&id));
        !self.is_empty() && owner().is_some_and(|owner| Some(*owner) != session)
    }

    /// Returns the ids of a session's large orders and open orders.
    pub(crate) fn ids_of(&self, session: Session) -> Vec<u64> {
        let twaps = self.twaps.iter().filter(|(_, owner)| **owner == session).map(|(id, _)| *id);
        let orders = self.orders.iter().filter(|(_, owner)| owner.session == session).map(|(id, _)| *id);
        twaps.chain(orders).collect()
    }

    /// Tells an order's owner about a fill, and forgets the order once it is finished.
    #[inline]
    pub(crate) fn update(&mut self, order: &Order, event: Execution, venue: &mut impl Venue) {
        let Some(&Owner { session, part_of }) = self.orders.get(&order.id) else { return };
        if let Execution::Fill { price, quantity } = event {
            venue
                .send_fill(session, &Filled { id: order.id, part_of, price, quantity, left: order.quantity });
        }
        if order.quantity == 0 || event == Execution::Canceled {
            self.orders.remove(&order.id);
        }
    }
}
