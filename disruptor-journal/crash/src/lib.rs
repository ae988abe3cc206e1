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

// Each item is left out, too. Otherwise its errors would bury this one.
#[cfg(not(unix))]
compile_error!("disruptor-crash needs Unix, and so do the crates that use it. On Windows, use WSL");

#[cfg(unix)]
mod child;
#[cfg(unix)]
pub mod disk;
#[cfg(unix)]
mod error;
#[cfg(unix)]
mod harness;
#[cfg(unix)]
mod kill;
#[cfg(unix)]
mod random;
#[cfg(unix)]
mod session;

#[cfg(unix)]
pub use child::{directory, is_armed, point, tell};
#[cfg(unix)]
pub use error::Error;
#[cfg(unix)]
pub use harness::{Harness, Report, Run};
#[cfg(unix)]
pub use kill::Kill;
#[cfg(unix)]
pub use random::Random;
#[cfg(unix)]
pub use session::{Session, Steps};
