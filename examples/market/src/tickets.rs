//! The orders of FIX clients, under the ids that the clients chose.
//!
//! The tickets are part of the matching stage's state. They therefore survive a crash together with the
//! books, and every change to an order produces its report exactly once.

use std::collections::{BTreeMap, VecDeque};

use serde::{Deserialize, Serialize};

use crate::message::client::{Execution, Report, Request, Serial, Ticket};
use crate::message::{Market, Order, Refusal};

/// How many ClOrdIDs of finished or replaced orders are remembered, over all sessions.
const MAX_RETIRED_IDS: usize = 100_000;

/// A session's name and a ClOrdID.
type Key = (String, String);

/// The open and the recently finished orders of all FIX sessions.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Tickets {
    /// The last message that each session had executed.
    serials: BTreeMap<String, Serial>,
    by_id: BTreeMap<u64, Ticket>,
    /// The order that each ClOrdID belongs to.
    ids: BTreeMap<Key, u64>,
    /// The ClOrdIDs that no open order uses, oldest first.
    retired: VecDeque<(Key, u64)>,
}

fn key(session: &str, client_id: &str) -> Key {
    (session.to_owned(), client_id.to_owned())
}

/// Returns a report on a ticket.
#[must_use]
pub(crate) fn report(event: Execution, ticket: Ticket, original_id: Option<String>) -> Market {
    Market::Report(Box::new(Report { event, ticket, original_id }))
}

impl Tickets {
    /// Records a request, and returns whether it is new. After a crash, a client may resend a request that
    /// was journaled but not yet recorded in the session's store.
    pub(crate) fn admit(&mut self, request: &Request) -> bool {
        let (last, serial) = (self.serials.entry(request.session.clone()).or_default(), request.serial);
        let is_new = !request.is_resent || serial.epoch != last.epoch || serial.number > last.number;
        if is_new {
            *last = serial;
        }
        is_new
    }

    /// Checks that the request's ClOrdID is unused.
    ///
    /// # Errors
    /// Returns [`Refusal::Duplicate`].
    pub(crate) fn check_id(&self, request: &Request) -> Result<(), Refusal> {
        let is_used = self.ids.contains_key(&key(&request.session, &request.client_id));
        if is_used && !request.may_reuse_id { Err(Refusal::Duplicate) } else { Ok(()) }
    }

    /// Returns the ticket of an order, whichever session owns the order.
    #[inline]
    #[must_use]
    pub(crate) fn get(&self, id: u64) -> Option<&Ticket> {
        self.by_id.get(&id)
    }

    /// Returns the ticket that a request refers to, if the request's session owns that ticket.
    #[must_use]
    pub(crate) fn find(&self, request: &Request) -> Option<&Ticket> {
        let client_id = request.original_id.as_ref().unwrap_or(&request.client_id);
        let id = request.order_id.or_else(|| self.ids.get(&key(&request.session, client_id)).copied())?;
        self.get(id).filter(|ticket| ticket.session == request.session)
    }

    /// Adds an accepted order, and returns its report.
    pub(crate) fn open(&mut self, request: &Request, order: Order) -> Market {
        let (session, client_id) = (request.session.clone(), request.client_id.clone());
        self.ids.insert(key(&session, &client_id), order.id);
        let ticket = Ticket { session, client_id, order, value: 0, is_canceled: false };
        self.by_id.insert(order.id, ticket.clone());
        report(Execution::New, ticket, None)
    }

    /// Records an event of an order, and returns a report if a FIX client owns the order. `new_id` is the
    /// ClOrdID of the request that caused the event.
    #[inline]
    pub(crate) fn update(&mut self, order: &Order, event: Execution, new_id: Option<&str>) -> Option<Market> {
        if self.by_id.is_empty() { None } else { self.update_ticket(order, event, new_id) }
    }

    fn update_ticket(&mut self, order: &Order, event: Execution, new_id: Option<&str>) -> Option<Market> {
        let ticket = self.by_id.get_mut(&order.id)?;
        ticket.order = *order;
        ticket.is_canceled = event == Execution::Canceled;
        if let Execution::Fill { price, quantity } = event {
            ticket.value += u128::from(price) * u128::from(quantity);
        }
        let original_id = new_id.map(|new_id| std::mem::replace(&mut ticket.client_id, new_id.to_owned()));
        let ticket = ticket.clone();
        if let Some(original_id) = original_id.as_ref().filter(|original| **original != ticket.client_id) {
            self.ids.insert(key(&ticket.session, &ticket.client_id), order.id);
            self.retire(key(&ticket.session, original_id), order.id);
        }
        if !ticket.is_open() {
            self.retire(key(&ticket.session, &ticket.client_id), order.id);
        }
        Some(report(event, ticket, original_id))
    }

    fn retire(&mut self, key: Key, id: u64) {
        self.retired.push_back((key, id));
        if self.retired.len() > MAX_RETIRED_IDS
            && let Some((key, id)) = self.retired.pop_front()
        {
            if self.get(id).is_some_and(|ticket| !ticket.is_open() && ticket.client_id == key.1) {
                self.by_id.remove(&id);
            }
            if self.ids.get(&key) == Some(&id) {
                self.ids.remove(&key);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_oldest_ids_of_finished_orders_are_forgotten() {
        let mut tickets = Tickets::default();
        let request = |id: u64| Request { client_id: id.to_string(), ..Request::default() };
        let order = |id| Order { id, quantity: 1, ..Order::default() };
        (0..3).for_each(|id| drop(tickets.open(&request(id), order(id))));
        tickets.update(&order(1), Execution::Replaced, Some("7"));
        tickets.update(&order(2), Execution::Canceled, None);
        let known = |tickets: &Tickets| [0, 1, 7, 2].map(|id| tickets.check_id(&request(id)).is_err());
        (2..MAX_RETIRED_IDS).for_each(|_| tickets.retire(Key::default(), 9));
        assert_eq!(known(&tickets), [true; 4]);
        (0..2).for_each(|_| tickets.retire(Key::default(), 9));
        assert_eq!(known(&tickets), [true, false, true, false]);
        assert!(tickets.by_id.keys().eq(&[0, 1]));
    }
}
