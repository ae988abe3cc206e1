//! The server's side of backups. The client decides the order of the requests, and stores the records. The
//! server keeps no state between the requests.
//!
//! | module | purpose |
//! |---|---|
//! | `export` | turns a running pipeline into records |
//! | `unpack` | turns records into the directory of a pipeline |
//! | `offline` | restores into a data directory while no server runs |

pub(crate) mod export;
mod offline;
mod unpack;

pub use offline::DataDirectory;
pub(crate) use unpack::{Options, Unpacker};
