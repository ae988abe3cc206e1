//! What a service's handles share with its threads. These values outlive a run.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use disruptor_engine::{Stopper, Stream};
use disruptor_journal::Sequence;
use disruptor_pipeline::Monitor;
use event_listener::Listener;

use crate::base::declaration::Declaration;
use crate::base::error::CallError;
use crate::base::status::{EffectStatus, HandlerStatus, Phase, Status};
use crate::base::sync::lock;
use crate::calls::gate::{Gate, Refusals};
use crate::channels::Route;
use crate::config::Config;
use crate::recovery::watch::Watch;
use crate::ring::placement::Placement;
use crate::ring::ports::Ports;
use crate::ring::signals::Signals;
use crate::stages::wiring::Recipe;
use crate::stored::builds::{Build, Builds};
use crate::stored::contract::{Codec, INPUT};
use crate::stored::manifest::Manifest;

/// How long one wait for the replication of notes takes, and the pause before the next.
const NOTES_TIMEOUT: Duration = Duration::from_millis(250);
const NOTES_RETRY_INTERVAL: Duration = Duration::from_millis(10);

pub(crate) struct Shared<D: Declaration> {
    pub(crate) config: Config,
    pub(crate) build: Build,
    pub(crate) input_codec: Codec,
    pub(crate) voters: Mutex<Voters>,
    /// The partitions of a service share it.
    pub(crate) recipe: Arc<Mutex<Recipe<D>>>,
    pub(crate) gate: Arc<Gate<D::Reply>>,
    pub(crate) signals: Arc<Signals>,
    pub(crate) placement: Mutex<Placement>,
    pub(crate) commands: Mutex<Commands>,
    pub(crate) current: Mutex<Current>,
    /// Present once the service is connected to others.
    pub(crate) route: Mutex<Option<Route>>,
}

/// What the server has told about the voters of a replicated service.
#[derive(Default)]
pub(crate) struct Voters {
    pub(crate) own_name: String,
    /// Empty until the server knows them.
    pub(crate) names: Vec<String>,
    /// The builds that voters have told this leader, and that it hasn't recorded yet.
    pub(crate) told: BTreeMap<String, Build>,
    pub(crate) has_news: bool,
}

/// The log and the output stream.
#[derive(Clone, Debug)]
pub(crate) struct Streams {
    pub(crate) log: Stream,
    pub(crate) outputs: Stream,
}

impl Streams {
    pub(super) fn max_events(&self) -> [usize; 2] {
        [self.log.max_event_bytes(), self.outputs.max_event_bytes()]
    }
}

#[derive(Default)]
pub(crate) struct Current {
    pub(crate) status: Status,
    pub(crate) streams: Option<Streams>,
    pub(crate) run: Option<Arc<RunHandle>>,
    /// The manifest with which the latest run started.
    pub(crate) manifest: Option<Manifest>,
    /// Whether this replica has been the live leader since it was attached.
    pub(crate) has_led: bool,
    /// The end of the last snapshot from which this standby has started again, to get the states of its
    /// leader.
    pub(crate) last_adopted_snapshot_end: Sequence,
    /// True if a stop has ended the last [wait for the standbys](Shared::wait_for_note_replication), or
    /// if a skip was forced since that wait.
    pub(crate) has_unreplicated_notes: bool,
    /// The number of the last recovery for whose failure this replica has recorded and replicated a decision.
    pub(crate) last_recovery_with_replicated_decision: u64,
    /// The inputs that any run of this process has skipped. A standby follows its forced skips at once, so a
    /// leader that lacks them may have undone them since.
    pub(crate) ever_skipped: BTreeSet<Sequence>,
    pub(crate) refusals: Refusals,
}

/// What the handles have asked the supervisor to do.
#[derive(Debug, Default)]
pub(crate) struct Commands {
    pub(crate) stop: Option<Stop>,
    pub(crate) restart: bool,
    /// Set by `Service::snapshot`, by a run that goes live with states that must be stored, and when a
    /// snapshot by replay has failed or was too slow.
    pub(crate) wants_snapshot: bool,
    /// The sequences at which a failure may be skipped.
    pub(crate) skips: Vec<Sequence>,
    /// The sequences at which a divergence may be accepted.
    pub(crate) accepted_divergences: Vec<Sequence>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Stop {
    /// Answer the calls that are committed.
    Detach,
    /// Answer all calls in flight, and write a snapshot.
    Graceful,
}

/// The parts of a run that other threads use.
pub(crate) struct RunHandle {
    pub(crate) ports: Arc<Ports>,
    pub(crate) monitor: Monitor,
    /// Only interrupts the feeder's wait for the log. The feeder ends if `Requests::stop` is set.
    pub(crate) feeder_interrupt: Stopper,
    pub(crate) requests: Mutex<Requests>,
    pub(crate) watch: Mutex<Watch>,
    pub(crate) builds: Mutex<Builds>,
    /// For each effect, since when it has been at its position. It is `None` unless the effect has work.
    pub(crate) stalls: Mutex<Vec<Option<Stall>>>,
}

/// An effect's position, and since when it has been there.
#[derive(Clone, Copy)]
pub(crate) struct Stall {
    pub(crate) next: Sequence,
    pub(crate) since: Instant,
}

/// What the feeder has been asked to do.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Requests {
    /// Send a marker through the ring, so that the collector runs and answers retries.
    pub(crate) marker: bool,
    /// Send a marker that asks for the scheduled calls that are due by this time.
    pub(crate) due_calls: Option<u64>,
    /// Take a snapshot that isn't in the log.
    pub(crate) unlogged_snapshot: bool,
    pub(crate) stop: bool,
}

impl RunHandle {
    pub(crate) fn ask_feeder(&self, request: impl FnOnce(&mut Requests)) {
        request(&mut lock(&self.requests));
        self.feeder_interrupt.stop();
    }

    #[inline]
    pub(crate) fn is_feeder_interrupted(&self) -> bool {
        self.feeder_interrupt.is_stopped()
    }

    #[inline]
    pub(crate) fn clear_feeder_interrupt(&self) {
        self.feeder_interrupt.resume();
    }

    pub(crate) fn send_marker(&self) {
        self.ask_feeder(|requests| requests.marker = true);
    }
}

impl<D: Declaration> Shared<D> {
    pub(crate) fn new(config: Config, recipe: Arc<Mutex<Recipe<D>>>) -> Self {
        let skips = config.skips.clone();
        let accepted_divergences = config.accepted_divergences.clone();
        let build = Build::new::<D>(config.version, &config.contract);
        let status = Status { build_version: config.version, build: build.status(), ..Status::default() };
        Self {
            build,
            input_codec: config.contract.codec(INPUT).unwrap_or(Codec::OWN),
            voters: Mutex::default(),
            placement: Mutex::new(config.placement.clone()),
            config,
            recipe,
            gate: Arc::new(Gate::new()),
            signals: Arc::default(),
            route: Mutex::default(),
            commands: Mutex::new(Commands { skips, accepted_divergences, ..Commands::default() }),
            current: Mutex::new(Current { status, ..Current::default() }),
        }
    }

    /// Changes the current state, and wakes all waiters.
    pub(crate) fn update(&self, change: impl FnOnce(&mut Current)) {
        change(&mut lock(&self.current));
        self.gate.changed.notify(usize::MAX);
    }

    pub(crate) fn command(&self, add: impl FnOnce(&mut Commands)) {
        add(&mut lock(&self.commands));
        self.signals.supervisor.wake();
    }

    pub(crate) fn is_stopping(&self) -> bool {
        lock(&self.commands).stop.is_some()
    }

    pub(crate) fn log(&self) -> Option<Stream> {
        lock(&self.current).streams.as_ref().map(|streams| streams.log.clone())
    }

    pub(crate) fn run(&self) -> Option<Arc<RunHandle>> {
        lock(&self.current).run.clone()
    }

    /// Returns the recorded status, updated with the log's progress and with the figures of the current run.
    pub(crate) fn status(&self) -> Status {
        let current = lock(&self.current);
        let mut status = current.status.clone();
        status.leads = self.signals.leads.get();
        status.processed = self.gate.processed();
        status.committed = current.streams.as_ref().map_or(status.processed, |it| it.log.committed());
        status.voters.clear();
        let Some(run) = &current.run else { return status };
        let builds = lock(&run.builds);
        status
            .voters
            .extend(builds.voters.iter().map(|(name, it)| (name.clone(), it.as_ref().map(Build::status))));
        drop(builds);
        let ports = &run.ports;
        status.version = ports.version.get() as u32;
        status.timers = ports.timer_count();
        status.outputs = ports.output_count.get() as u64;
        let sessions = lock(&ports.sessions);
        status.sessions = sessions.len();
        status.dropped_messages = sessions.dropped_messages();
        drop(sessions);
        status.warnings.clone_from(&lock(&ports.warnings));
        status.warnings.extend(self.gate.clock_warning());
        status.handlers = handler_statuses::<D>(ports, &status.handlers);
        let stalls = lock(&run.stalls);
        let effects = ports.effects.iter().zip(&*stalls).map(|(port, stall)| {
            // A recorded stall is out of date once the effect has moved.
            let stalled = stall
                .filter(|stall| stall.next == port.position())
                .map_or_default(|stall| stall.since.elapsed());
            EffectStatus { stage: D::STAGES[port.stage].name, next: port.position(), stalled }
        });
        status.effects = effects.collect();
        status.channels = ports.channels.status(self.config.max_backlog);
        status
    }

    /// Returns the current run if its state is recent enough for queries.
    pub(crate) fn readable_run(&self) -> Result<Arc<RunHandle>, CallError> {
        let current = lock(&self.current);
        match (current.status.phase, &current.run) {
            (Phase::Live, Some(run)) => Ok(Arc::clone(run)),
            // Right after a standby becomes the leader, its phase is still `Standby`. It must then refuse
            // queries until it is `Live`, when it has applied every call that the old leader answered.
            (Phase::Standby, Some(run)) if !self.signals.leads.get() => Ok(Arc::clone(run)),
            (Phase::Detached, _) => Err(CallError::Closed),
            _ => Err(current.status.failure.clone().map_or(CallError::Recovering, CallError::Failed)),
        }
    }

    /// Returns the current run's ports for a query that must see the entry with the sequence `after`. Fails
    /// like `readable_run`, and with `CallError::Recovering` until that entry is processed.
    pub(crate) fn queried_ports(&self, after: Sequence) -> Result<Arc<Ports>, CallError> {
        let run = self.readable_run()?;
        if self.gate.processed() > after { Ok(Arc::clone(&run.ports)) } else { Err(CallError::Recovering) }
    }

    /// Makes the collector run, so that it answers retries and new connections.
    pub(crate) fn send_marker(&self) {
        if let Some(run) = &lock(&self.current).run {
            run.send_marker();
        }
    }

    /// The gate reports `CallError::Closed` whenever it accepts no calls. Replaces that error with the actual
    /// reason, and returns any other error unchanged.
    #[cold]
    pub(crate) fn explain_closed(&self, error: CallError) -> CallError {
        if error == CallError::Closed { self.refusal() } else { error }
    }

    /// Returns the reason why the gate doesn't accept calls.
    pub(crate) fn refusal(&self) -> CallError {
        match self.readable_run() {
            // The service is detached or has failed, so calls get the same error as queries.
            Err(error @ (CallError::Closed | CallError::Failed(_))) => error,
            _ if !self.signals.leads.get() => CallError::NotLeader,
            _ if self.is_stopping() => CallError::Closed,
            _ => CallError::Recovering,
        }
    }

    /// Waits until the log's notes are replicated. Returns false if the service is told to stop first. Call
    /// this on the supervisor's thread.
    ///
    /// The notes hold the manifest and the skipped inputs, for example. A standby that took over without them
    /// would compute a different state.
    #[must_use]
    pub(crate) fn wait_for_note_replication(&self, log: &Stream) -> bool {
        while !log.wait_for_notes(NOTES_TIMEOUT) {
            if self.is_stopping() {
                // This makes a later run wait again before it acts as the leader.
                lock(&self.current).has_unreplicated_notes = true;
                return false;
            }
            self.signals.supervisor.wait(NOTES_RETRY_INTERVAL);
        }
        lock(&self.current).has_unreplicated_notes = false;
        true
    }

    /// Waits until `holds` returns true, or until the deadline. `holds` runs again whenever the status or the
    /// processed sequence changes.
    pub(crate) fn wait_until(&self, deadline: Instant, holds: impl Fn() -> bool) {
        self.wait(Some(deadline), || holds().then_some(()));
    }

    /// Waits until `check` returns a value, or until the deadline. `check` runs again whenever the status or
    /// the processed sequence changes.
    pub(crate) fn wait<T>(
        &self,
        deadline: Option<Instant>,
        mut check: impl FnMut() -> Option<T>,
    ) -> Option<T> {
        loop {
            // Listen before the check, so that a change between the check and the wait isn't missed.
            let listener = self.gate.changed.listen();
            if let Some(found) = check() {
                return Some(found);
            }
            match deadline {
                None => listener.wait(),
                Some(deadline) if Instant::now() < deadline => drop(listener.wait_deadline(deadline)),
                Some(_) => return None,
            }
        }
    }
}

/// Returns how long each stage's handler takes for one call. A stage keeps its time from `earlier` until this
/// run has measured one, and is left out if it has neither.
fn handler_statuses<D: Declaration>(ports: &Ports, earlier: &[HandlerStatus]) -> Vec<HandlerStatus> {
    let mut handlers = Vec::new();
    for (stage, measured) in D::STAGES.iter().zip(&ports.handler_times) {
        let earlier_time = earlier.iter().find(|it| it.stage == stage.name).map(|it| it.time);
        if let Some(time) = measured.get().or(earlier_time) {
            handlers.push(HandlerStatus { stage: stage.name, time });
        }
    }
    handlers
}
