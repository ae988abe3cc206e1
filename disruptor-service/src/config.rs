//! The settings of a service.

use std::any::Any;
use std::fmt;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use disruptor_journal::Sequence;

use crate::base::declaration::Declaration;
use crate::base::partition::Partition;
use crate::base::session::SessionEvent;
use crate::channels::{TargetPartitions, Targets};
use crate::handler::context::Context;
use crate::ring::placement::Placement;
use crate::stored::contract::Contract;

/// How long a session stays open by default while its client is disconnected.
pub(crate) const DEFAULT_GRACE: Duration = Duration::from_secs(10);

type HandleSession = dyn Fn(&mut dyn Any, SessionEvent, &mut Context) + Send + Sync;

/// A panic in the closure ends the run, which discards the state.
#[derive(Clone)]
pub(crate) struct SessionHandler(pub(crate) Arc<HandleSession>);

impl fmt::Debug for SessionHandler {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("SessionHandler")
    }
}

/// Takes the initial state and what the old workers have saved, and returns the same for the new workers.
type Convert = dyn Fn(&dyn Any, &[Vec<u8>]) -> Result<Vec<Vec<u8>>, String> + Send + Sync;

/// A panic in the closure fails the start, so nothing sees what it has left half done.
#[derive(Clone)]
pub(crate) struct Reshard(pub(crate) Arc<Convert>);

impl fmt::Debug for Reshard {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Reshard")
    }
}

#[derive(Clone, Debug)]
pub(crate) struct RenamedStage {
    pub(crate) old: String,
    pub(crate) new: String,
}

/// A shard key that is only written differently.
#[derive(Clone, Debug)]
pub(crate) struct RenamedShardKey {
    pub(crate) stage: String,
    /// The key's former text.
    pub(crate) old: String,
}

/// The values that the methods of [`Builder`](crate::Builder) set.
#[derive(Clone, Debug)]
pub(crate) struct Config {
    pub(crate) version: u32,
    pub(crate) snapshot_calls: u64,
    pub(crate) snapshot_interval: Duration,
    pub(crate) always_clones_states: bool,
    pub(crate) timeout: Duration,
    pub(crate) max_backlog: usize,
    pub(crate) partition: Option<Partition>,
    /// Set when the service is connected to its targets.
    pub(crate) target_partitions: OnceLock<TargetPartitions>,
    pub(crate) placement: Placement,
    /// `None` if clients get no sessions.
    pub(crate) grace: Option<Duration>,
    /// Each with the index of its stage.
    pub(crate) session_handlers: Vec<(usize, SessionHandler)>,
    pub(crate) contract: Contract,
    pub(crate) ignores_snapshots: bool,
    pub(crate) new_stages: Vec<String>,
    pub(crate) removed_stages: Vec<String>,
    pub(crate) renamed_stages: Vec<RenamedStage>,
    pub(crate) reshards: Vec<(&'static str, Reshard)>,
    pub(crate) renamed_shard_keys: Vec<RenamedShardKey>,
    /// Subtracted from an entry's time when it seeds a random number. Only the simulator sets it.
    pub(crate) random_shift_nanos: i64,
    pub(crate) skips: Vec<Sequence>,
    pub(crate) forced_skips: Vec<Sequence>,
    /// The stages that this process may run, or `None` for all that have a handler.
    pub(crate) only_stages: Option<Vec<String>>,
    /// The directory through which the stage processes connect to this process.
    pub(crate) directory: Option<PathBuf>,
    /// The queries that this process answers for another process.
    #[cfg(all(feature = "processes", target_os = "linux"))]
    pub(crate) queries: Vec<(String, crate::ring::link::message::RunQuery)>,
    pub(crate) accepted_divergences: Vec<Sequence>,
}

impl Config {
    pub(crate) fn target_partitions(&self) -> TargetPartitions {
        self.target_partitions.get().cloned().unwrap_or_default()
    }

    pub(crate) fn targets<D: Declaration>(&self) -> Targets {
        Targets::new(D::TARGETS, &self.target_partitions())
    }

    pub(crate) fn session_handlers_of(&self, stage: usize) -> Vec<SessionHandler> {
        let own = self.session_handlers.iter().filter(|(handler_stage, _)| *handler_stage == stage);
        own.map(|(_, handler)| handler.clone()).collect()
    }

    /// Returns how long a session stays open while its client is disconnected.
    pub(crate) fn grace_nanos(&self) -> u64 {
        // If `grace` is `None`, this build opens no sessions. But an earlier build may have left some open.
        crate::base::sync::duration_nanos(self.grace.unwrap_or(DEFAULT_GRACE))
    }
}

impl Default for Config {
    fn default() -> Self {
        Self {
            version: 1,
            snapshot_calls: 10_000_000,
            snapshot_interval: Duration::from_secs(300),
            always_clones_states: false,
            timeout: Duration::from_secs(30),
            max_backlog: 100_000,
            partition: None,
            target_partitions: OnceLock::new(),
            placement: Placement::default(),
            grace: None,
            session_handlers: Vec::new(),
            contract: Contract::default(),
            ignores_snapshots: false,
            new_stages: Vec::new(),
            removed_stages: Vec::new(),
            renamed_stages: Vec::new(),
            reshards: Vec::new(),
            renamed_shard_keys: Vec::new(),
            random_shift_nanos: 0,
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
