//! Configures and starts a service.

use std::any::Any;
use std::fmt;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use disruptor_engine::{Options, WaitStrategy};
use disruptor_journal::Sequence;

use crate::base::declaration::{Declaration, Keeps};
use crate::base::error::Error;
use crate::base::partition::{MAX_PARTITIONS, Partition};
use crate::base::session::SessionEvent;
use crate::config::{Config, DEFAULT_GRACE, RenamedShardKey, RenamedStage, SessionHandler};
use crate::handler::context::Context;
use crate::handler::state::State;
use crate::replay::Replay;
use crate::run::shared::Shared;
use crate::service::Service;
use crate::snapshot::first_output;
use crate::stages::wiring::Recipe;
use crate::stored::contract::{Codecs, Contract};

/// A service that hasn't started yet. To get one, call `service()` on a declared struct.
#[must_use = "a service does nothing until you call `start`"]
pub struct Builder<D: Declaration> {
    pub(crate) recipe: Recipe<D>,
    pub(crate) config: Config,
    pub(crate) log: Options,
    pub(crate) outputs: Options,
}

impl<D: Declaration> Builder<D> {
    #[doc(hidden)]
    pub fn new(recipe: Recipe<D>, codecs: Codecs) -> Self {
        let config = Config { contract: Contract::of::<D>(codecs), ..Config::default() };
        Self { recipe, config, log: Options::new(), outputs: Options::new() }
    }

    /// Takes a snapshot after this many calls. The default is 10 million.
    pub fn snapshot_every(mut self, calls: u64) -> Self {
        self.config.snapshot_calls = calls.max(1);
        self
    }

    /// Takes a snapshot when this much time has passed since the previous snapshot, provided that there have
    /// been calls. The default is 5 minutes.
    pub fn snapshot_interval(mut self, interval: Duration) -> Self {
        self.config.snapshot_interval = interval;
        self
    }

    /// Makes every snapshot clone the live states, however long that pauses calls. Use this if `clone` is
    /// cheap.
    ///
    /// By default, a large state isn't cloned. Instead, the service computes a second copy for the snapshot
    /// by replaying the log. Every handler except the effects then runs twice.
    pub fn always_clone_states(mut self) -> Self {
        self.config.always_clones_states = true;
        self
    }

    /// Sets the default timeout of calls, queries, commands and [`stop`](Service::stop). The default is 30 s.
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.config.timeout = timeout;
        self
    }

    /// Sets how many messages may wait in a [channel](crate::To) before the service takes no more calls of
    /// clients. The default is 100,000. A channel that holds 64 MiB is full, too.
    pub fn max_backlog(mut self, messages: usize) -> Self {
        self.config.max_backlog = messages.max(1);
        self
    }

    /// Divides the keys among this many partitions, each with its own log and state. A server or a
    /// [simulation](crate::Simulation) runs them. The count can't change once the service has been created.
    ///
    /// # Panics
    /// Panics unless the declaration has the setting `partition`, and the count is from 1 to
    /// [`MAX_PARTITIONS`].
    #[track_caller]
    pub fn partitions(mut self, count: u32) -> Self {
        assert!(D::PARTITION_KEY.is_some(), "declare the key of a call: `partition: Command::account;`");
        assert!((1..=MAX_PARTITIONS).contains(&count), "a service has 1 to {MAX_PARTITIONS} partitions");
        self.config.partition = Some(Partition { index: 0, count });
        self
    }

    /// Pins the service's threads. The first core is for the feeder, the thread that decodes the log.
    ///
    /// Each thread of the declaration gets one of the remaining cores. If too few remain, the feeder itself
    /// runs all stages except the effects. Cores that the declaration names take precedence.
    pub fn cores(mut self, cores: impl IntoIterator<Item = usize>) -> Self {
        self.config.placement.cores = cores.into_iter().collect();
        self
    }

    /// Sets the wait strategy of the feeder, the thread that decodes the log, and of each stage that declares
    /// none. By default, they poll while calls follow each other closely, and an idle service uses no CPU
    /// time.
    pub fn wait(mut self, wait: WaitStrategy) -> Self {
        self.config.placement.wait = Some(wait);
        self
    }

    /// Sets the highest version that this build implements. The default is 1. A new log starts with this
    /// version, and an existing log keeps its version until you call [`upgrade`](Service::upgrade).
    pub fn version(mut self, version: u32) -> Self {
        self.config.version = version.max(1);
        self
    }

    /// Gives a [session](Context::session) to each client that asks for one. A client keeps its session if it
    /// reconnects within `grace`. After a restart or a failover, every client gets the whole period again.
    pub fn sessions(mut self, grace: Duration) -> Self {
        self.config.grace = Some(grace);
        self
    }

    /// Runs `handler` whenever a session opens or closes, in the stage whose state has the type `S`. In a
    /// shard, it runs on every worker. It must be as deterministic as the stage.
    ///
    /// This turns [sessions](Self::sessions) on, by default with a grace period of 10 s.
    pub fn on_session<S: State, const STAGE: usize>(
        mut self,
        handler: impl Fn(&mut S, SessionEvent, &mut Context) + Send + Sync + 'static,
    ) -> Self
    where
        D: Keeps<S, STAGE>,
    {
        // Erase `S`, because one list holds the handlers of all stages. `Keeps` guarantees that the stage
        // number `STAGE` has a state of that type.
        let erased = move |state: &mut dyn Any, event, context: &mut Context| {
            handler(state.downcast_mut().expect("the declaration names this type"), event, context);
        };
        self.config.grace.get_or_insert(DEFAULT_GRACE);
        let handler = SessionHandler(Arc::new(erased));
        self.config.session_handlers.push((STAGE, handler));
        self
    }

    /// Sets the options of the log that [`start`](Self::start) opens. Retention never removes an entry that
    /// is needed by an effect or by either of the last two snapshots. The log's `ring` option is the maximum
    /// number of calls in flight.
    pub fn log(self, log: Options) -> Self {
        Self { log, ..self }
    }

    /// Sets the options of the output stream that [`start`](Self::start) opens.
    pub fn outputs(self, outputs: Options) -> Self {
        Self { outputs, ..self }
    }

    /// If the service fails at this sequence, [skips](Service::skip) the input, timer or effect that caused
    /// the failure. Otherwise this setting has no effect.
    pub fn skip(mut self, sequence: Sequence) -> Self {
        self.config.skips.push(sequence);
        self
    }

    /// Skips the input with this sequence without trying it first. Use this for an input that crashes the
    /// process or never finishes. The skip is permanent. The service refuses to start if the sequence isn't
    /// in the log, or if the stored data shows that the input was already handled.
    pub fn force_skip(mut self, sequence: Sequence) -> Self {
        self.config.forced_skips.push(sequence);
        self
    }

    /// If the replay diverges at this sequence, [accepts](Service::accept_divergence) the divergence.
    pub fn accept_divergence(mut self, sequence: Sequence) -> Self {
        self.config.accepted_divergences.push(sequence);
        self
    }

    /// Rebuilds the states from the whole log instead of loading a snapshot. Effects and outputs aren't
    /// repeated. Later starts keep the rebuilt states.
    pub fn ignore_snapshots(mut self) -> Self {
        self.config.ignores_snapshots = true;
        self
    }

    /// Confirms that a stateful stage has been added to an existing service. The stage starts with its
    /// initial state at the end of the log, and every later replay starts it at the same sequence. Without
    /// this setting the service stops, because it can't tell a new stage from a renamed stage.
    pub fn new_stage(mut self, stage: impl Into<String>) -> Self {
        self.config.new_stages.push(stage.into());
        self
    }

    /// Confirms that a stage has been removed from this build, so that the service may drop the stage's state
    /// or its pending effects. Without this setting the service stops.
    pub fn removed_stage(mut self, stage: impl Into<String>) -> Self {
        self.config.removed_stages.push(stage.into());
        self
    }

    /// Confirms that a stateful stage or an effect has a new name.
    ///
    /// A stateful stage keeps its state, its timers, its ids and its random numbers, and an effect keeps its
    /// position. Later builds don't need this setting. Rolling back to a build with the old name needs no
    /// confirmation either.
    pub fn renamed_stage(mut self, old: impl Into<String>, new: impl Into<String>) -> Self {
        self.config.renamed_stages.push(RenamedStage { old: old.into(), new: new.into() });
        self
    }

    /// Confirms that the stage's `shard` option was rewritten, but still gives every call the same key.
    ///
    /// `old` is the option's former text, which the service quotes when it refuses such a build. If the keys
    /// do change, call [`reshard`](Self::reshard).
    pub fn renamed_shard_key(mut self, stage: impl Into<String>, old: impl Into<String>) -> Self {
        self.config.renamed_shard_keys.push(RenamedShardKey { stage: stage.into(), old: old.into() });
        self
    }

    /// Opens the service's directory, or creates it, and returns once the recovery has finished.
    ///
    /// # Errors
    /// Returns [`Error::Stream`] if the directory can't be opened, and [`Error::Failed`] if the recovery
    /// fails.
    pub fn start(self, directory: impl AsRef<Path>) -> Result<Service<D>, Error> {
        let service = self.spawn(directory)?;
        service.wait_until_recovered(Duration::MAX)?;
        Ok(service)
    }

    /// Like [`start`](Self::start), but doesn't wait for the recovery to finish. The
    /// [status](Service::status) shows the recovery's progress.
    ///
    /// # Errors
    /// Returns [`Error::Stream`] if the directory can't be opened.
    pub fn spawn(mut self, directory: impl AsRef<Path>) -> Result<Service<D>, Error> {
        if self.config.partition.is_some() {
            let reason = "only a server runs partitions: pass the builder to `Served::new`, or leave out \
                          `partitions` to keep all keys in one log";
            return Err(Error::Rejected { reason: reason.to_owned() });
        }
        let directory = directory.as_ref();
        // Stages in other processes connect through this directory, unless `socket_directory` has set one.
        self.config.directory.get_or_insert_with(|| directory.to_owned());
        // Lift any `keep_at_most` limit that the user has set. It would let retention remove entries that a
        // recovery from a snapshot needs.
        let log = self.log.clone().keep_at_most(u64::MAX).open(directory.join("log"))?;
        // `fallocate_in_bulk` writes less to the disk, but slows syncs. That suits the outputs, because no
        // call waits for their syncs.
        let options = self.outputs.clone().fallocate_in_bulk().use_half_of_reserve();
        // If the output stream is new, it begins at the first output that a replay of the log can produce.
        let outputs = options.first_sequence(first_output(&log)?).open(directory.join("outputs"))?;
        let service = self.detached();
        // This service has no other replicas, so it is the leader. `attach` starts the recovery.
        service.lead();
        service.attach(log, outputs)?;
        Ok(service)
    }

    /// Returns a tool that replays the log in a service's directory through this build.
    #[must_use]
    pub fn replay(self, directory: impl AsRef<Path>) -> Replay<D> {
        let directory = directory.as_ref();
        self.detached().replay(directory.join("log"), directory.join("outputs"))
    }

    /// Returns a service without streams. Use this if your program opens the streams itself and calls
    /// [`Service::attach`].
    #[must_use]
    pub fn detached(self) -> Service<D> {
        Service::new(Shared::new(self.config, Arc::new(Mutex::new(self.recipe))))
    }
}

/// Equivalent to [`Builder::detached`].
impl<D: Declaration> From<Builder<D>> for Service<D> {
    fn from(builder: Builder<D>) -> Self {
        builder.detached()
    }
}

impl<D: Declaration> fmt::Debug for Builder<D> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Builder")
            .field("name", &D::NAME)
            .field("config", &self.config)
            .finish_non_exhaustive()
    }
}
