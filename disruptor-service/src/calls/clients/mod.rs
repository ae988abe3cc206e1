//! Clients that keep many calls in flight on a connection.
//!
//! A client numbers its calls, and the log stores its id and these numbers. Every replica keeps a client's
//! replies until the client acknowledges them. So a call that is sent again, on any connection and to any
//! leader, gets its first reply, however many other calls have arrived since.
//!
//! | module | contents |
//! |---|---|
//! | `table` | the replies that clients haven't acknowledged |
//! | `mailbox` | carries replies from the collector to a connection |

mod mailbox;
mod table;

pub(crate) use mailbox::Mailbox;
pub use mailbox::SendReplies;
pub use table::LastReply;
pub(crate) use table::{Clients, MAX_STORED_BYTES, Resumed};
