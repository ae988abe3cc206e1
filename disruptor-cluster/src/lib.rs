//! Event streams on more than one machine.
//!
//! [`membership`] discovers the other nodes by gossip, detects failures, and tracks which node runs which
//! pipelines. [`replication`] replicates a stream to other nodes, by Raft. One of those nodes takes over if
//! the leader fails.
//!
//! This node replicates a stream, and runs a declared pipeline while it leads:
//!
//! ```no_run
//! use std::sync::mpsc::{Sender, channel};
//! use std::time::Duration;
//!
//! use disruptor_cluster::replication::{Consistency, Host, Replicate, Replication};
//! use disruptor_cluster::{Cluster, RaftSettings};
//! use disruptor_engine::{Options, Stream};
//! use disruptor_pipeline::disruptor;
//!
//! struct Orders {
//!     stream: Option<Stream>,
//!     leads: Sender<Replicate>,
//! }
//!
//! impl Host for Orders {
//!     fn follow(&mut self, stream: Stream) {
//!         self.stream = Some(stream); // readers can use it
//!     }
//!
//!     fn lead(&mut self) {
//!         if let Some(stream) = &self.stream {
//!             let _ = self.leads.send(Replicate::new(stream));
//!         }
//!     }
//!
//!     fn release(&mut self) {
//!         self.stream = None; // another node leads, or this one stops
//!     }
//! }
//!
//! fn main() -> Result<(), Box<dyn std::error::Error>> {
//!     let peers = [("n1", "127.0.0.1:7951"), ("n2", "127.0.0.1:7952"), ("n3", "127.0.0.1:7953")];
//!     let cluster = Cluster::start(RaftSettings::new("n1", peers, "data/cluster.raft"))?;
//!     let (leads, stages) = channel();
//!     let (directory, host) = ("data/orders".as_ref(), Orders { stream: None, leads });
//!     let (id, options) = (("orders", 1), Options::new());
//!     let orders = Replication::start(&cluster, id, directory, options, Consistency::Quorum, host)?;
//!
//!     let replicate = stages.recv()?; // this node is a standby until then
//!     let (mut producer, running) = disruptor! {
//!         event: String;
//!         business(&*) = |order: &String| println!("{order} survives this machine");
//!         < replicate -> business >
//!     }
//!     .spawn()?;
//!     producer.publish(|order| *order = "sell 5".to_owned())?;
//!     drop(producer);
//!     running.join()?;
//!     assert!(orders.stop(Duration::from_secs(10)), "it has handed over");
//!     Ok(())
//! }
//! ```

mod blocking;
mod error;
mod listing;
pub mod membership;
mod raft;
pub mod replication;
mod wire;

#[doc(hidden)]
pub use blocking::{outside_runtime, unblock};
pub use error::Error;
pub use listing::{List, Listing};
pub use raft::{Cluster, RaftSettings, Recovered, RecoveryPlan, Resolution, Survivor, Turn};

/// Compiles the examples in this documentation page.
#[cfg(doctest)]
mod pages {
    #[doc = include_str!("../../docs/operating/membership.md")]
    struct Cluster;
}
