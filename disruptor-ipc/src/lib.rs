//! Runs the stages of one pipeline in several processes on one machine. The ring is in shared memory, and the
//! stages run the same loops as in a single process.
//!
//! All processes use the same declaration. Each process runs the stages for which it supplies a real handler
//! instead of [`Elsewhere`].
//!
//! ```no_run
//! # fn main() -> Result<(), Box<dyn std::error::Error>> {
//! use disruptor_ipc::{Elsewhere, Processes, Shareable};
//! use disruptor_pipeline::disruptor;
//!
//! #[derive(Shareable, Default)]
//! pub struct Order {
//!     price: u64,
//! }
//!
//! disruptor! {
//!     pub struct Orders;
//!     event: Order;
//!     < journal -> risk >
//! }
//!
//! // The first process creates the ring, publishes, and runs `journal`.
//! let journal = |order: &Order, _: i64, _: bool| println!("{}", order.price);
//! let (mut producer, running) = Orders { journal, risk: Elsewhere }.pipeline().create("orders")?;
//! producer.publish(|order| order.price = 7)?;
//! drop(producer);
//! running.join()?;
//!
//! // The second process runs `risk`.
//! let risk = |order: &Order, _: i64, _: bool| assert!(order.price < 1_000);
//! let running = Orders { journal: Elsewhere, risk }.pipeline().attach("orders")?;
//! running.join()?;
//! # Ok(())
//! # }
//! ```
//!
//! `docs/library/processes.md` is the guide. This crate works on Linux; elsewhere `create` and `attach`
//! return an error.

// The code that the derive macro generates refers to this crate by name.
extern crate self as disruptor_ipc;

#[cfg(target_os = "linux")]
mod claims;
#[cfg(target_os = "linux")]
mod declaration;
#[cfg(feature = "journal")]
mod encode;
mod error;
mod event;
#[cfg(target_os = "linux")]
mod front;
#[cfg(target_os = "linux")]
mod late;
#[cfg(target_os = "linux")]
mod locks;
#[cfg(target_os = "linux")]
mod observers;
mod options;
mod processes;
#[cfg(target_os = "linux")]
mod ring;
#[cfg(target_os = "linux")]
mod segment;
#[cfg(all(feature = "testing", target_os = "linux"))]
pub mod testing;
mod text;
#[cfg(target_os = "linux")]
mod watch;

pub use disruptor_ipc_derive::Shareable;
pub use disruptor_runtime::{Elsewhere, Snapshot};

pub use error::{Died, Error, Missing, Owner, Status};
pub use event::{Shape, Shareable};
#[cfg(target_os = "linux")]
pub use late::{Late, Timed};
#[cfg(target_os = "linux")]
pub use observers::{Holder, Observed, Observer, Tap, TapFile, Watch};
pub use options::{OnDeath, Options};
pub use processes::{Processes, WithPollers};
#[cfg(target_os = "linux")]
pub use ring::Ring;
pub use text::{Bytes, Text, TooLong};

/// Names a step at which tests may kill the process.
#[cfg(target_os = "linux")]
fn point(_step: &str) {
    #[cfg(feature = "faults")]
    disruptor_crash::point(_step);
}
