//! Channels: numbered queues from one service to another. The guide is `docs/library/channels.md`.
//!
//! Both ends of a channel are functions of their logs. The sender's *outbox* has the messages that its stages have
//! sent, and the receiver's *inbox* has the position of the last message that it has logged. So every replica and
//! every recovery arrives at the same ends, and the *courier* between the two leaders needs no state: it asks for the
//! receiver's position, and sends what follows. A batch may be lost, late or repeated, because the receiver takes
//! only the message that continues its position.
//!
//! | module | contents |
//! |---|---|
//! | `to` | what a stateful stage sends with |
//! | `position`, `outbox`, `table` | the two ends, and all decisions about them |
//! | `request` | what a courier asks a receiver |
//! | `courier`, `receiver` | the I/O of the two leaders |
//! | `connect` | finds each target among a program's services |

mod connect;
pub(crate) mod courier;
mod outbox;
mod position;
mod receiver;
mod request;
mod table;
mod to;

pub use connect::{Channels, Relay};
pub(crate) use connect::{Route, resolve};
pub(crate) use outbox::Message;
pub(crate) use position::Position;
pub(crate) use receiver::{hold, is_quiet, receive};
pub(crate) use request::Batch;
pub(crate) use table::{ChannelPorts, Inboxes, Outboxes, SavedChannels};
pub(crate) use to::InputType;
pub use to::{Receiver, Target, To, sender, target};
