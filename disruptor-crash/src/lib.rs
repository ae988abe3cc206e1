//! Crash tests. The harness kills a program at each of its named steps, undoes its unsynced changes, and
//! checks the remaining files.
//!
//! SIGKILL alone proves little about durability: written data stays in the page cache, so a test passes
//! without a single `fsync`. This crate also undoes every write that no completed sync covers, as a power
//! failure might.
//!
//! The program under test
//! - names its steps with [`point`],
//! - writes its files through [`disk`], or announces its writes to that module,
//! - uses [`tell`] to report the guarantees that it has given.
//!
//! All three do nothing unless the program runs under a [`Harness`].
//!
//! The program and its test, in one file of `tests/`:
//!
//! ```
//! use disruptor_crash::{Harness, disk, point, tell};
//!
//! // #[test]
//! fn child() {
//!     let Some(directory) = disruptor_crash::directory() else { return };
//!     let file = disk::create(&directory.join("count")).unwrap();
//!     disk::sync_directory(&directory).unwrap();
//!     for count in 1..=10_u64 {
//!         disk::write_at(&file, &count.to_le_bytes(), 0).unwrap();
//!         point("count.written");
//!         disk::sync(&file).unwrap();
//!         tell(count);
//!     }
//! }
//!
//! // #[test]
//! fn a_killed_counter_keeps_the_numbers_it_reported() {
//!     let report = Harness::of_test("child").every_kill(|run| {
//!         let told: u64 = run.told.last().map_or(0, |count| count.parse().unwrap());
//!         let found = std::fs::read(run.directory.join("count")).unwrap_or_default();
//!         let found = found.try_into().map_or(0, u64::from_le_bytes);
//!         if found >= told { Ok(()) } else { Err(format!("told {told}, found {found}")) }
//!     });
//!     assert!(report.unwrap().kills > 0);
//! }
//! ```

mod child;
pub mod disk;
mod error;
mod harness;
mod random;
mod session;

pub use child::{directory, point, tell};
pub use error::Error;
pub use harness::{Harness, Kill, Report, Run, Steps};
pub use random::Random;
pub use session::Session;
