//! The data on the disk and on the wire. `docs/reference/formats.md` describes what is stored.
//!
//! | module | content |
//! |---|---|
//! | `types` | ids, members, and the entries of a log. A new kind of entry is a variant of `Change` |
//! | `message` | the requests and replies between nodes |
//! | `checkpoint` | what a replica knows after a restart, apart from its log |
//! | `edit` | the events of the list of pipelines |

pub(super) mod checkpoint;
pub(super) mod edit;
pub(super) mod message;
pub(super) mod types;
