//! Event streams on more than one machine.
//!
//! [`membership`] discovers the other nodes by gossip, detects failures, and tracks which node runs which
//! pipelines. [`replication`] replicates a stream to other nodes, by Raft or through NATS JetStream. One of
//! those nodes takes over if the leader fails.

mod access;
mod api;
mod blocking;
mod cluster;
mod declarations;
mod error;
mod list;
mod listing;
mod lock;
pub mod membership;
mod nats;
mod presence;
mod provision;
mod raft;
pub mod replication;
mod requests;
mod settings;

pub use access::{Access, hide_login};
#[doc(hidden)]
pub use blocking::{outside_runtime, unblock};
pub use cluster::Cluster;
pub use declarations::Declaration;
pub use error::Error;
pub use listing::{Content, List, Listing, Slot};
pub use raft::{RaftSettings, Recovered};
#[cfg(feature = "_fuzzing")]
#[doc(hidden)]
pub use replication::record::check::check_record;
pub use settings::Settings;

/// Compiles the examples in these documentation pages.
#[cfg(doctest)]
mod pages {
    #[doc = include_str!("../../docs/operating/membership.md")]
    struct Cluster;
    #[doc = include_str!("../../docs/operating/replication.md")]
    struct Replication;
}
