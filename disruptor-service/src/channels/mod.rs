//! Channels: numbered queues from one service to another. The guide is `docs/library/channels.md`.
//!
//! Both ends of a channel are functions of their logs. So every replica and every recovery arrives at the
//! same ends, and the courier between the two leaders needs no state: it asks for the receiver's position,
//! and sends what follows. A batch may be lost, late or repeated, because the receiver takes only the message
//! that continues its position.
//!
//! Three rules make a message arrive exactly once:
//!
//! - An outbox gets only the messages of committed calls, and forgets one only when its own log says that the
//!   message was delivered. So a new leader still has all that the receiver may lack.
//! - An inbox moves only when the sequencer reads a committed entry. So a confirmed message is never lost.
//! - A position has a hash of all earlier messages. If one end was restored, the positions no longer fit, and
//!   the channel halts until the operator resumes it.
//!
//! | module | contents |
//! |---|---|
//! | `to` | what a stateful stage sends with |
//! | `targets` | the channel that carries a message |
//! | `outbox`, `table` | the two ends, and all decisions about them |
//! | `request`, `route` | what a courier asks a receiver, and how it finds that one |
//!
//! The module `run::couriers` has the I/O of the two leaders.

pub(crate) mod outbox;
pub(crate) mod request;
pub(crate) mod route;
pub(crate) mod table;
mod targets;
mod to;

pub(crate) use outbox::Message;
pub(crate) use request::Batch;
pub use route::Relay;
pub(crate) use route::{Route, resolve};
pub(crate) use table::{ChannelPorts, Inboxes, MAX_BACKLOG_BYTES, Outboxes, SavedChannels};
pub(crate) use targets::{TargetPartitions, Targets};
pub use to::{Receiver, To, sender, target};
