//! Backups of a running server, in a directory on this machine. The guide is `docs/operating/backup.md`.
//!
//! ```no_run
//! use disruptor_client::Client;
//! use disruptor_client::backup::Backup;
//!
//! # fn main() -> Result<(), disruptor_client::Error> {
//! let report = Client::new("http://10.0.0.1:8080")?.backup("/backups/events").keep(7).run()?;
//! for (pipeline, error) in &report.failures {
//!     eprintln!("{pipeline} wasn't backed up: {error}");
//! }
//!
//! let backup = Backup::open("/backups/events")?;
//! backup.pipelines().iter().try_for_each(|pipeline| backup.verify(pipeline))?;
//! Client::new("http://10.0.0.2:8080")?.restore(&backup).pipeline("orders").run()?;
//! # Ok(())
//! # }
//! ```

mod directory;
mod manifest;
mod order;
mod read;
mod restore;
mod take;
mod track;

pub use manifest::BackedUpPipeline;
pub use read::Backup;
pub use restore::RestoreRequest;
pub use take::{BackupReport, BackupRequest};
