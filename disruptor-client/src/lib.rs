//! A typed client for `disruptor serve`.
//!
//! ```
//! use disruptor_client::Client;
//! use serde::{Deserialize, Serialize};
//!
//! #[derive(Debug, PartialEq, Serialize, Deserialize)]
//! struct Order {
//!     side: String,
//!     quantity: u32,
//! }
//!
//! # fn main() -> Result<(), Box<dyn std::error::Error>> {
//! # let data = tempfile::tempdir()?;
//! # let server = disruptor_server::Server::builder().bind("127.0.0.1:0").data(data.path()).start()?;
//! # let address = server.address().to_string();
//! # let address = address.as_str();
//! # Client::new(address)?.create(&disruptor_client::Definition::new("orders"))?;
//! // let address = "http://127.0.0.1:8080";
//! let orders = Client::new(address)?.pipeline("orders");
//! let published = orders.publish(&Order { side: "sell".into(), quantity: 5 })?;
//!
//! for event in orders.read().from(published.sequence).events::<Order>() {
//!     let event = event?;
//!     println!("{}: {:?}", event.sequence, event.data);
//! #   assert_eq!(event.data.quantity, 5);
//! }
//! # Ok(())
//! # }
//! ```
//!
//! Each route of the API has a method. The types of requests and responses are in [`api`].
//!
//! - **Durable**: a publish method returns once the events are on the server's disk.
//! - **No duplicates**: publish requests carry an idempotency key, so the client can retry them after a
//!   broken connection, and the server stores their events only once.
//! - **No gap**: [`Read::follow`] resumes at the next sequence after a restart of the server.
//! - **No endless wait**: see [`Builder::timeout`] and [`Builder::retry_for`].
//!
//! A [`Client`] is cheap to clone, and its clones share connections. A [`Service`] can have many calls in
//! flight, and tasks on any executor can await them. All other methods block; in an async program, call them
//! through `tokio::task::spawn_blocking` or its equivalent.

#![forbid(unsafe_code)]

#[cfg(unix)]
pub mod backup;
mod builder;
mod client;
mod cluster;
mod connection;
mod dead;
mod definition;
mod error;
mod fork;
mod group;
mod http;
mod instance;
mod json;
mod key;
mod monitor;
mod pipeline;
mod publish;
mod read;
mod retry;
mod service;
mod session;
mod state;

pub use builder::Builder;
pub use client::Client;
pub use connection::Pending;
pub use dead::DeadLetters;
pub use definition::{Definition, Stage};
pub use disruptor_api as api;
pub use disruptor_api::{
    AgentState, AgentStatus, Code, DeadLetter, Event, EventPage, Health, InputStatus, Outcome,
    PipelineDetails, PipelineState, PipelineStatus, Problem, Published, Refusal, Reply, ServiceStatus,
    StageStatus, Topology, TopologyStage, Version,
};
pub use error::{ConnectionFault, Error};
pub use group::Group;
pub use pipeline::Pipeline;
pub use publish::{Expect, Message};
pub use read::{Events, Lines, Read};
pub use service::{Service, ServiceRequest};
pub use session::{PrivateMessage, Session, SessionQuery};
pub use state::{ConnectionPhase, ConnectionState};

/// Compiles the examples in the guide as doctests.
#[cfg(doctest)]
#[doc = include_str!("../../docs/operating/scaling.md")]
struct Scaling;

#[cfg(doctest)]
#[doc = include_str!("../../docs/server/client.md")]
struct Guide;
