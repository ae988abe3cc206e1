//! A durable journal for event pipelines. As the first stage, it releases an event to downstream stages only
//! once the event will survive a power failure. All downstream state can therefore be rebuilt from the
//! journal.
//!
//! ```
//! use disruptor_journal::{Journal, Options, Reader};
//!
//! # fn main() -> Result<(), Box<dyn std::error::Error>> {
//! # let scratch = tempfile::tempdir()?;
//! # let directory = scratch.path().join("day");
//! let mut journal = Options::new().segment_size(1 << 20).open(&directory)?;
//! journal.append(b"sell", false)?;
//! journal.append(b"buy", true)?;                  // one write and one sync for both
//! journal.close()?;
//!
//! let mut replay = Reader::open(&directory)?.replay(1)?;
//! while let Some(event) = replay.next_event()? {
//!     assert_eq!((event.sequence, event.bytes), (1, &b"buy"[..]));
//! }
//! # Ok(())
//! # }
//! ```
//!
//! In a pipeline, use [`Journal`] as a handler, or write `journal(&raw, end_of_batch) = journal.stage();`.
//! `docs/library/journal.md` is the guide, and `docs/reference/journal-format.md` specifies the file format.
//!
//! # What is promised
//! With [`SyncPolicy::Batch`], an event that a downstream stage has seen is on disk. After a crash of the
//! process or the machine, the journal holds every such event exactly once and in order. They may be followed
//! by events from the batch that was being written. Any other damage is reported as an error, and the files
//! are left unchanged.
//!
//! | module | contents |
//! |---|---|
//! | `journal` | the journal that is being written, also as a stage of a pipeline |
//! | `lock` | keeps a second writer out |
//! | `writer` | turns batches into frames and segments, with two helper threads |
//! | `shared` | what the writer shares with its helper, readers and followers |
//! | `replay`, `follow` | reads events from any sequence on, up to the end or at the live end |
//! | `recover` | finds the end of the journal, torn tails and damage |
//! | `snapshot`, `retention` | states that replays begin with, and which segments are kept |
//! | `format` | the files, byte by byte |
//! | [`tools`] | the functions behind the command `journal` |
//! | `storage`, `buffer`, `faults` | every access to the disk, and how tests make it fail |
//! | `os` | the system calls that have no safe wrapper |

#![deny(unsafe_code)]

mod buffer;
#[cfg(feature = "command")]
pub mod command;
mod encode;
mod error;
#[cfg(feature = "faults")]
pub mod faults;
mod follow;
mod format;
mod journal;
mod lock;
mod options;
mod os;
mod recover;
mod replay;
mod retention;
mod shared;
mod snapshot;
mod storage;
pub mod tools;
mod writer;

pub use disruptor_runtime::{BoxError, Sequence};
pub use encode::{Decode, Encode, EncodeBuffer, Encoder, FromBytes, from_plain, plain};
#[cfg(feature = "postcard")]
pub use encode::{check_postcard, from_postcard, with_checked_postcard, with_postcard};
pub use error::{Damage, Error};
pub use follow::{EventLocation, Follow, SegmentFile, Tail};
pub use format::frame::{Frame, Kind};
pub use journal::{Journal, Suspended, With};
pub use options::{Check, Options, SyncPolicy};
pub use recover::Torn;
pub use replay::{Event, Reader, Replay};
pub use retention::Retention;
pub use snapshot::{Snapshot, Snapshots};
