//! Which nodes belong to the cluster, whether they are alive, and which pipelines they run.
//!
//! Nodes discover each other by gossip over UDP (SWIM). In every interval, each node probes one other node,
//! and piggybacks updates on its packets. This needs no external service and no leader.
//!
//! ```
//! use disruptor_cluster::membership::{Membership, Pipeline, Role, Settings};
//! use std::time::Duration;
//!
//! # fn main() -> Result<(), disruptor_cluster::membership::Error> {
//! let first = Membership::start(Settings::new("first", "127.0.0.1:0".parse().unwrap()))?;
//! let second = Membership::start(Settings::new("second", "127.0.0.1:0".parse().unwrap()))?;
//! second.join(&first.address().to_string(), Duration::from_secs(10))?;
//! second.register(Pipeline::new("orders", Role::Leader))?;
//!
//! let mut members = first.members();
//! while members.leader("orders").is_none() {
//!     members = first.watch(&members, Duration::from_secs(10)).expect("the second node is registered");
//! }
//! assert_eq!(members.leader("orders").unwrap().name, "second");
//! second.leave();
//! # Ok(())
//! # }
//! ```

mod clock;
mod codec;
mod driver;
mod error;
mod handle;
mod identity;
mod members;
mod node;
mod packet;
mod replay;
mod seal;
mod services;
mod settings;
#[cfg(test)]
mod simulation;
#[cfg(test)]
mod tests;
mod traffic;

pub use error::Error;
pub use handle::Membership;
pub use members::{Member, Members, Pipeline, Role, State};
pub use seal::Secret;
pub use settings::Settings;
pub use traffic::Traffic;
