//! The settings of a service.

use std::path::PathBuf;
use std::time::Duration;

use disruptor_journal::Sequence;

/// The values that the methods of [`Builder`](crate::Builder) set.
#[derive(Clone, Debug)]
pub(crate) struct Config {
    pub(crate) version: u32,
    pub(crate) snapshot_calls: u64,
    pub(crate) snapshot_interval: Duration,
    pub(crate) timeout: Duration,
    pub(crate) ignores_snapshots: bool,
    pub(crate) new_stages: Vec<String>,
    pub(crate) removed_stages: Vec<String>,
    pub(crate) skips: Vec<Sequence>,
    pub(crate) forced_skips: Vec<Sequence>,
    /// The stages that this process may run, or `None` for all that have a handler.
    pub(crate) only_stages: Option<Vec<String>>,
    /// The directory through which the stage processes connect to this process.
    pub(crate) directory: Option<PathBuf>,
    /// The queries that this process answers for another process.
    #[cfg(all(feature = "processes", target_os = "linux"))]
    pub(crate) queries: Vec<(String, crate::link::message::RunQuery)>,
    pub(crate) accepted_divergences: Vec<Sequence>,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            version: 1,
            snapshot_calls: 10_000_000,
            snapshot_interval: Duration::from_secs(300),
            timeout: Duration::from_secs(30),
            ignores_snapshots: false,
            new_stages: Vec::new(),
            removed_stages: Vec::new(),
            skips: Vec::new(),
            forced_skips: Vec::new(),
            only_stages: None,
            directory: None,
            #[cfg(all(feature = "processes", target_os = "linux"))]
            queries: Vec::new(),
            accepted_divergences: Vec::new(),
        }
    }
}
