//! Sessions, and their private messages.
//!
//! The log says when a session opens and closes. Every replica computes the messages, and keeps them until
//! the client has acknowledged them. Only the leader knows who is connected, so it decides when to close.
//!
//! | module | contents |
//! |---|---|
//! | `table` | the sessions and their messages, as they follow from the log |
//! | `leader` | what only the leader knows of them: who is connected, and the deadlines |
//! | `presence` | the leader's decisions: who may attach, and which sessions must close |
//! | `attachment` | a connection's place in the messages of its session |

mod attachment;
mod leader;
mod presence;
mod table;

pub use attachment::Fate;
pub(crate) use attachment::{Attached, Attachment, Hold};
pub(crate) use presence::MAX_TOTAL_BYTES;
pub use presence::{Ending, Resume};
pub use table::Message;
pub(crate) use table::{Change, Sessions};
