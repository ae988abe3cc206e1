//! The requests of FIX clients, and the reports for those clients, without FIX's encoding.

use serde::{Deserialize, Serialize};

use super::{Order, Refusal};

/// The identity of an inbound FIX message within its session.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Serial {
    /// Changes whenever the session's sequence numbers restart at 1.
    pub epoch: u64,
    /// The message's MsgSeqNum.
    pub number: u64,
}

/// An application message from a FIX client.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Request {
    /// The client's SenderCompID.
    pub session: String,
    /// Identifies the message, so that a resent message isn't executed twice.
    pub serial: Serial,
    /// Whether the message has PossDupFlag or PossResend, so the exchange may have executed it already.
    pub is_resent: bool,
    /// Whether the client may use a ClOrdID for several orders.
    pub may_reuse_id: bool,
    /// The request's ClOrdID.
    pub client_id: String,
    /// The OrigClOrdID of the order to cancel or replace.
    pub original_id: Option<String>,
    /// The OrderID of an existing order. It takes precedence over the client's ids.
    pub order_id: Option<u64>,
    /// The order fields of the message. For a replacement, `quantity` includes the filled quantity.
    pub order: Order,
    /// What the client requests.
    pub action: Action,
}

/// The type of a request.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Action {
    /// Places an order.
    #[default]
    New,
    /// Places an order, and cancels the quantity that doesn't trade immediately.
    Immediate,
    /// Cancels an order.
    Cancel,
    /// Changes the price or the quantity of an order.
    Replace,
    /// Reports the state of an order.
    Status,
}

/// An order of a FIX client.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Ticket {
    /// The client's SenderCompID.
    pub session: String,
    /// The current ClOrdID.
    pub client_id: String,
    /// The current state of the order.
    pub order: Order,
    /// The sum of price times quantity over the order's fills.
    pub value: u128,
    /// Whether the remaining quantity was canceled.
    pub is_canceled: bool,
}

impl Ticket {
    /// Whether the order can still trade.
    #[must_use]
    pub fn is_open(&self) -> bool {
        self.order.quantity > 0 && !self.is_canceled
    }
}

/// An execution report, or the rejection of a request.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Report {
    /// What has happened.
    pub event: Execution,
    /// The order after the event. In a rejection, `client_id` is that of the rejected request.
    pub ticket: Ticket,
    /// The previous ClOrdID, if the report responds to a request to cancel or replace.
    pub original_id: Option<String>,
}

/// What a report announces.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Execution {
    /// The order was accepted.
    New,
    /// The order has traded.
    Fill {
        /// The price of the trade.
        price: u64,
        /// The quantity of the trade.
        quantity: u64,
    },
    /// The remaining quantity was canceled.
    Canceled,
    /// The price or the quantity was changed.
    Replaced,
    /// The client asked for the order's state.
    Status,
    /// A request was refused.
    Refused(Action, Refusal),
}
