//! Replicas of a stream on other machines.
//!
//! The leader's stream has a [`Source`], which reads events in their stored format. A [`Replica`] writes
//! them, with the same sequences, to a stream that was opened as a [standby](crate::Options::standby). The
//! [`Progress`] and the [`SavedState`] of named consumers are replicated too, so that the consumers can
//! resume on the other machine. The transport is up to the user of this module; the crate `disruptor-cluster`
//! provides one.
//!
//! ```
//! use disruptor_engine::{Options, Start, Stream};
//! use disruptor_engine::replica::{Batch, Replica, Source};
//!
//! # fn main() -> Result<(), Box<dyn std::error::Error>> {
//! # let scratch = tempfile::tempdir()?;
//! # let (here, there) = (scratch.path().join("here"), scratch.path().join("there"));
//! let leader = Stream::open(&here)?;
//! leader.publisher().publish("sell 5")?.wait()?;
//! let standby = Options::new().standby().open(&there)?;
//!
//! let (mut source, mut replica) = (Source::new(&leader, "replicate")?, Replica::new(&standby)?);
//! let mut batch = Batch::default();
//! source.read(&mut batch, 1 << 20)?;
//! replica.append(&batch)?;
//! replica.wait(batch.end())?;
//!
//! standby.lead();                                             // the other machine is gone
//! standby.publisher().publish("buy 3")?.wait()?;
//! let mut orders = standby.consumer(Start::First);
//! assert_eq!(orders.next()?.expect("copied").payload(), b"sell 5");
//! # Ok(())
//! # }
//! ```

mod mirror;
mod progress;
mod source;
mod target;

pub use crate::registry::fence_off;
pub use crate::registry::inspect::ConsumerFiles;
pub use crate::stream::batch::Batch;
pub use crate::stream::notes::NoteWatch;
pub use crate::stream::write_ahead::WriteAhead;
pub use mirror::Mirror;
pub use progress::{Progress, SavedState};
pub use source::Source;
pub use target::Replica;
