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

// Each item is left out, too. Otherwise its errors would bury this one.
#[cfg(not(unix))]
compile_error!("disruptor-journal needs Unix, and so do the crates that use it. On Windows, use WSL");

#[cfg(unix)]
mod buffer;
#[cfg(unix)]
mod clock;
#[cfg(all(unix, feature = "command"))]
pub mod command;
mod encode;
#[cfg(unix)]
mod error;
#[cfg(all(unix, feature = "faults"))]
pub mod faults;
#[cfg(unix)]
mod follow;
#[cfg(unix)]
mod format;
#[cfg(unix)]
mod journal;
#[cfg(unix)]
mod lock;
#[cfg(unix)]
mod options;
#[cfg(unix)]
mod os;
#[cfg(unix)]
mod recover;
#[cfg(unix)]
mod replay;
#[cfg(unix)]
mod retention;
#[cfg(unix)]
mod shared;
#[cfg(unix)]
mod snapshot;
#[cfg(unix)]
mod storage;
#[cfg(unix)]
mod sync;
#[cfg(unix)]
pub mod tools;
#[cfg(unix)]
mod writer;

#[cfg(unix)]
pub use clock::time_until;
#[cfg(unix)]
pub use disruptor_runtime::{BoxError, Sequence};
#[cfg(unix)]
pub use encode::{Decode, Encode, EncodeBuffer, Encoder, FromBytes, from_plain, plain};
#[cfg(all(unix, feature = "postcard"))]
pub use encode::{check_postcard, from_postcard, with_postcard, with_unchecked_postcard};
#[cfg(unix)]
pub use error::{Damage, Error};
#[cfg(unix)]
pub use follow::{EventLocation, Follow, SegmentFile, Tail};
#[cfg(unix)]
pub use format::frame::{Frame, Kind};
#[cfg(unix)]
pub use journal::{Journal, Suspended, With};
#[cfg(unix)]
pub use options::{Check, Options, SyncPolicy};
#[cfg(unix)]
pub use recover::Torn;
#[cfg(unix)]
pub use replay::{Event, Reader, Replay};
#[cfg(unix)]
pub use retention::Retention;
#[cfg(unix)]
pub use snapshot::{Snapshot, Snapshots};
