//! The exchange's state machine: books, exposures and positions.
//!
//! The same commands must always lead to the same state and outputs. So this code gets the time from its
//! [`Venue`], and never iterates over a hash map.

use std::collections::BTreeMap;

use disruptor_service::Session;
use serde::{Deserialize, Serialize};

use crate::book::{Books, Change, Fill};
use crate::message::client::{Action, Execution, Request, Ticket};
use crate::message::{Command, Filled, Market, Order, Refusal, Reply, Symbol, Twap};
use crate::owners::{Owner, Owners};
use crate::risk::{Exposures, HIGH_EXPOSURE};
use crate::tickets::{Tickets, report};
use crate::totals::Totals;

/// What matching needs from its surroundings. The service's context provides it.
pub trait Venue {
    /// Returns the journal's time of the current command, in milliseconds since 1970.
    fn time(&self) -> u64;

    /// Publishes an output.
    fn emit(&mut self, output: &Market);

    /// Schedules a call to [`Matching::place_part`] with this id. `due` is in milliseconds since 1970.
    fn set_timer(&mut self, id: u64, due: u64);

    /// Sends a fill to the session that owns the order. A venue without sessions needn't implement this.
    fn send_fill(&mut self, _owner: Session, _fill: &Filled) {}
}

/// The state of the matching stage.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Matching {
    /// The resting orders.
    pub books: Books,
    /// The results of all trades.
    pub accounts: Accounts,
    /// The exposure of each account.
    pub exposures: Exposures,
    /// The id of the next order. A refused order also takes an id.
    pub next_id: u64,
    /// The remaining parts of each large order, by the id of its first part, with the due time of the next
    /// part.
    pub twaps: BTreeMap<u64, (u64, Twap)>,
}

/// The state that trades change, apart from the books.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Accounts {
    /// Each account's position in each symbol. A negative position is short.
    pub positions: Totals<(Symbol, u32)>,
    /// The number of trades.
    pub trades: u64,
    tickets: Tickets,
    /// A snapshot stores these separately, so that a state without sessions keeps its bytes and its hash.
    #[serde(skip)]
    pub(crate) owners: Owners,
}

impl Accounts {
    #[inline(never)]
    fn settle(&mut self, fill: Fill<'_>, venue: &mut impl Venue) {
        let trade = fill.trade();
        *self.positions.of((trade.symbol, trade.buyer)) += trade.quantity as i64;
        *self.positions.of((trade.symbol, trade.seller)) -= trade.quantity as i64;
        self.trades += 1;
        let event = Execution::Fill { price: trade.price, quantity: trade.quantity };
        venue.emit(&Market::Trade(trade));
        self.report(fill.taker, event, None, venue);
        self.report(fill.maker, event, None, venue);
    }

    #[inline]
    fn report(&mut self, order: &Order, event: Execution, new_id: Option<&str>, venue: &mut impl Venue) {
        if let Some(report) = self.tickets.update(order, event, new_id) {
            venue.emit(&report);
        }
        self.owners.update(order, event, venue);
    }
}

fn accepted(order: &Order) -> Reply {
    let resting = if order.rests() { order.quantity } else { 0 };
    Reply { id: order.id, filled: order.filled, resting, refusal: None }
}

fn refused(id: u64, refusal: Refusal) -> Reply {
    Reply { id, refusal: Some(refusal), ..Reply::default() }
}

impl Matching {
    /// Executes a command, unless the risk stage has refused the command.
    #[inline]
    pub fn execute(&mut self, command: &Command, refusal: Option<Refusal>, venue: &mut impl Venue) -> Reply {
        self.execute_in(None, command, refusal, venue)
    }

    /// Like [`execute`](Self::execute), but new orders belong to the session, if there is one.
    #[inline]
    pub fn execute_in(
        &mut self,
        session: Option<Session>,
        command: &Command,
        refusal: Option<Refusal>,
        venue: &mut impl Venue,
    ) -> Reply {
        match (command, refusal) {
            (Command::New(order), _) => {
                let owner = session.map(|session| Owner { session, part_of: None });
                self.place(order, refusal, None, owner, venue)
            }
            (Command::Twap(twap), None) => self.spread(self.next_id, twap, session, venue),
            (Command::Twap(twap), Some(_)) => self.place(&twap.part, refusal, None, None, venue),
            (Command::Client(request), _) => self.serve(request, refusal, venue),
            (&(Command::Cancel { id, .. } | Command::Move { id, .. }), None)
                if self.accounts.owners.is_foreign(id, session) =>
            {
                refused(id, Refusal::Unknown)
            }
            (&Command::Cancel { id, account }, None) => self.cancel(id, account, None, venue),
            (&Command::Move { id, account, price }, None) => {
                self.amend(Change { id, account, price, quantity: None, time: venue.time() }, None, venue)
            }
            (Command::Move { id, .. }, Some(refusal)) => refused(*id, refusal),
            (_, Some(refusal)) => refused(0, refusal),
            (Command::Trade(trade), None) => {
                venue.emit(&Market::Trade(trade.clone()));
                Reply::default()
            }
            (Command::Resume, None) => {
                self.twaps.iter().for_each(|(id, (due, _))| venue.set_timer(*id, *due));
                Reply::default()
            }
            (Command::Malformed, None) => refused(0, Refusal::Malformed),
        }
    }

    /// Cancels the open orders of a session, and the parts of its large orders that aren't placed yet.
    pub fn close_session(&mut self, session: Session, venue: &mut impl Venue) {
        for id in self.accounts.owners.ids_of(session) {
            let order = self.twaps.get(&id).map(|(_, twap)| &twap.part).or_else(|| self.books.find(id));
            if let Some(&Order { account, .. }) = order {
                self.cancel(id, account, None, venue);
            }
        }
    }

    /// Matches an order that has an id, and whose exposure is reserved.
    #[inline]
    pub(crate) fn trade(&mut self, order: Order, venue: &mut impl Venue) -> Reply {
        let order = self.books.submit(order, |fill| self.accounts.settle(fill, venue));
        if order.quantity > 0 && !order.rests() {
            self.exposures.release(&order, order.quantity);
            self.accounts.report(&order, Execution::Canceled, None, venue);
        }
        accepted(&order)
    }

    #[inline]
    fn place(
        &mut self,
        order: &Order,
        refusal: Option<Refusal>,
        request: Option<&Request>,
        owner: Option<Owner>,
        venue: &mut impl Venue,
    ) -> Reply {
        let time = if order.time == 0 { venue.time() } else { order.time };
        let order = Order { id: self.next_id, filled: 0, time, ..*order };
        self.next_id += 1;
        if let Some(refusal) = refusal.or_else(|| self.reserve(&order, order.quantity, venue).err()) {
            return refused(order.id, refusal);
        }
        if let Some(request) = request {
            venue.emit(&self.accounts.tickets.open(request, order));
        }
        if let Some(owner) = owner {
            self.accounts.owners.orders.insert(order.id, owner);
        }
        self.trade(order, venue)
    }

    /// Adds a quantity of an order to the account's exposure, and emits an alert if the exposure becomes
    /// high.
    #[inline]
    pub(crate) fn reserve(
        &mut self,
        order: &Order,
        quantity: u64,
        venue: &mut impl Venue,
    ) -> Result<(), Refusal> {
        if self.exposures.reserve(order, quantity)? {
            venue.emit(&Market::Alert(order.account, format!("the exposure is above {HIGH_EXPOSURE}")));
        }
        Ok(())
    }

    #[inline]
    fn cancel(&mut self, id: u64, account: u32, new_id: Option<&str>, venue: &mut impl Venue) -> Reply {
        let is_twap = self.twaps.get(&id).is_some_and(|(_, twap)| twap.part.account == account);
        if is_twap {
            self.twaps.remove(&id);
            self.accounts.owners.twaps.remove(&id);
        }
        let Some(order) = self.books.cancel(id, account) else {
            return Reply { id, refusal: (!is_twap).then_some(Refusal::Unknown), ..Reply::default() };
        };
        self.exposures.release(&order, order.quantity);
        self.accounts.report(&order, Execution::Canceled, new_id, venue);
        Reply { resting: 0, ..accepted(&order) }
    }

    #[inline]
    fn amend(&mut self, change: Change, new_id: Option<&str>, venue: &mut impl Venue) -> Reply {
        // A FIX client must receive the report of the change before the reports of any resulting fills.
        if let Some(ticket) = self.accounts.tickets.get(change.id)
            && ticket.is_open()
            && ticket.order.account == change.account
        {
            let quantity = change.quantity.unwrap_or(ticket.order.quantity);
            let order = Order { price: change.price, quantity, ..ticket.order };
            self.accounts.report(&order, Execution::Replaced, new_id, venue);
        }
        match self.books.amend(change, |fill| self.accounts.settle(fill, venue)) {
            Some(order) => accepted(&order),
            None => refused(change.id, Refusal::Unknown),
        }
    }

    /// Places the next part of a large order, unless the large order was canceled.
    pub fn place_part(&mut self, id: u64, venue: &mut impl Venue) {
        let session = self.accounts.owners.twaps.remove(&id);
        if let Some((_, twap)) = self.twaps.remove(&id)
            && let Some(refusal) = self.spread(id, &twap, session, venue).refusal
        {
            // Report the refusal as an alert, because a timer placed this part and no caller is waiting for a
            // reply.
            let reason = format!("a part of order {id} was refused: {refusal}");
            venue.emit(&Market::Alert(twap.part.account, reason));
        }
    }

    fn spread(&mut self, id: u64, twap: &Twap, session: Option<Session>, venue: &mut impl Venue) -> Reply {
        if twap.parts > 1 {
            // Wait at least 1 ms. Otherwise a large order with very many parts would block all other
            // commands.
            let due = venue.time().saturating_add(twap.pause.max(1));
            self.twaps.insert(id, (due, Twap { parts: twap.parts - 1, ..*twap }));
            self.accounts.owners.twaps.extend(session.map(|session| (id, session)));
            venue.set_timer(id, due);
        }
        let owner = session.map(|session| Owner { session, part_of: Some(id) });
        self.place(&twap.part, None, None, owner, venue)
    }

    /// Executes the request of a FIX client. Unless the request is a duplicate, the client gets a report.
    #[cold]
    fn serve(&mut self, request: &Request, refusal: Option<Refusal>, venue: &mut impl Venue) -> Reply {
        if !self.accounts.tickets.admit(request) {
            return Reply::default();
        }
        let duplicate = self.accounts.tickets.check_id(request).err();
        if request.is_resent && duplicate.is_some() && request.action != Action::Status {
            // The request was executed under another MsgSeqNum. A rejection would tell the client that its
            // order isn't in the book.
            return self.status(&Request { original_id: None, order_id: None, ..request.clone() }, venue);
        }
        let refusal = refusal.or(duplicate);
        let (reply, ticket) = match request.action {
            Action::New | Action::Immediate => {
                let mut reply = self.place(&request.order, refusal, Some(request), None, venue);
                if request.action == Action::Immediate && reply.resting > 0 {
                    reply = self.cancel(reply.id, request.order.account, None, venue);
                }
                (reply, None)
            }
            Action::Cancel | Action::Replace => {
                let ticket = self.accounts.tickets.find(request).cloned();
                let result = ticket
                    .as_ref()
                    .ok_or(Refusal::Unknown)
                    .and_then(|ticket| refusal.map_or_else(|| self.change(request, ticket, venue), Err));
                (result.unwrap_or_else(|refusal| refused(0, refusal)), ticket)
            }
            Action::Status => (self.status(request, venue), None),
        };
        if let Some(refusal) = reply.refusal {
            let order = Order { id: reply.id, ..request.order };
            let ticket = ticket.unwrap_or(Ticket { order, ..Ticket::default() });
            let event = Execution::Refused(request.action, refusal);
            venue.emit(&report(event, addressed(request, ticket), request.original_id.clone()));
        }
        reply
    }

    /// Cancels or replaces the order of a ticket.
    fn change(
        &mut self,
        request: &Request,
        ticket: &Ticket,
        venue: &mut impl Venue,
    ) -> Result<Reply, Refusal> {
        let (order, new, new_id) = (&ticket.order, &request.order, Some(request.client_id.as_str()));
        if !ticket.is_open() {
            return Err(Refusal::TooLate);
        }
        if (order.symbol, order.side) != (new.symbol, new.side) {
            return Err(Refusal::Mismatch);
        }
        let (id, account) = (order.id, order.account);
        if request.action == Action::Cancel {
            return Ok(self.cancel(id, account, new_id, venue));
        }
        let quantity = new.quantity.saturating_sub(order.filled);
        if quantity == 0 {
            return Err(Refusal::AlreadyFilled);
        } else if quantity > order.quantity {
            self.reserve(order, quantity - order.quantity, venue)?;
        } else {
            self.exposures.release(order, order.quantity - quantity);
        }
        let change = Change { id, account, price: new.price, quantity: Some(quantity), time: venue.time() };
        Ok(self.amend(change, new_id, venue))
    }

    /// Reports on an order of the session, or on a resting order that belongs to no session.
    fn status(&self, request: &Request, venue: &mut impl Venue) -> Reply {
        let tickets = &self.accounts.tickets;
        let unowned = || {
            let order = *self.books.find(request.order_id.filter(|id| tickets.get(*id).is_none())?)?;
            Some(addressed(request, Ticket { order, ..Ticket::default() }))
        };
        let Some(ticket) = tickets.find(request).cloned().or_else(unowned) else {
            return refused(0, Refusal::Unknown);
        };
        let reply = accepted(&ticket.order);
        venue.emit(&report(Execution::Status, ticket, None));
        reply
    }
}

/// Gives a ticket the session and the ClOrdID of a request, for a report that responds to the request.
fn addressed(request: &Request, ticket: Ticket) -> Ticket {
    Ticket { session: request.session.clone(), client_id: request.client_id.clone(), ..ticket }
}
