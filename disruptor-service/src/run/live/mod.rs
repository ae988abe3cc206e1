//! What the supervisor does for one run, between its start and its end.
//!
//! | module | contents |
//! |---|---|
//! | `builds` | records the voters' builds |
//! | `catch_up` | waits for the replay, and makes the run a standby or live |
//! | `lead` | the live leader's periodic work |
//! | `stop` | answers the calls in flight, and ends the run |
//! | `stuck_effects` | notices an effect that holds up the recovery |

mod builds;
mod catch_up;
mod lead;
mod stop;
mod stuck_effects;

use std::sync::Arc;
use std::time::{Duration, Instant};

use disruptor_engine::supervise::Backoff;
use disruptor_engine::{Position, Receipt, Stream};
use disruptor_journal::Sequence;

use super::leader::{DeliveryWriter, Leading, OwnCalls, SessionWriter};
use super::shared::{RunHandle, Shared};
use super::threads::Threads;
use crate::base::declaration::Declaration;
use crate::base::failure::{Failure, FailureKind, RunError};
use crate::base::sync::lock;
use crate::stored::outputs;

/// The longest time for which the supervisor sleeps. A failed effect is noticed within this time.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// How often a run that is ending checks its effects.
const STOP_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// The conditions that must hold before a run may go live.
pub(super) struct Preconditions {
    /// The log must reach this sequence, because an output or a snapshot shows that the entries below it were
    /// handled.
    pub(super) handled_below: Sequence,
    /// True if no stored snapshot has the states with which the run goes live.
    pub(super) needs_snapshot: bool,
    /// True if only this build's `reshard` can compute those states again.
    pub(super) has_resharded: bool,
}

/// The positions by which the service holds retention back.
pub(super) struct Holds {
    /// The end of the older snapshot.
    pub(super) log: Position,
    pub(super) outputs: outputs::Hold,
}

/// One start of the service's ring, stages and threads. A run lasts from a recovery to a failure or a stop.
pub(super) struct Run<D: Declaration> {
    preconditions: Preconditions,
    goal: CatchUpGoal,
    shared: Arc<Shared<D>>,
    log: Stream,
    handle: Arc<RunHandle>,
    threads: Threads,
    holds: Holds,
    /// The run that has the effects, if this one [doesn't](crate::ring::side_run).
    side_run: Option<Box<Self>>,
    /// How far this run had got when it last checked whether its side run has caught up.
    processed_at_last_check: Option<Sequence>,
    own_calls: OwnCalls,
    sessions: SessionWriter,
    deliveries: DeliveryWriter,
    cached_snapshot: Option<StoredSnapshot>,
    /// The version of the builds' note that was last read.
    builds_version: Option<u64>,
    /// The last snapshot request. `None` once that request has passed through the ring.
    snapshot_request_in_flight: Option<Receipt>,
    has_requested_snapshot: bool,
    /// The shorter one of the log's and the outputs' retention by age.
    retention_age: Option<Duration>,
    last_snapshot_request: Mark,
    last_checkpoint: Mark,
    /// The sum of the effects' positions at the last checkpoint.
    stored_position_sum: Sequence,
}

/// What a wait does with follow-up calls. Effects and snapshots wait for those.
#[derive(Clone, Copy, PartialEq, Eq)]
enum FollowUps {
    Write,
    Leave,
}

/// Where a recovery ends.
struct CatchUpGoal {
    /// True once the run has seen that this replica leads.
    leads: bool,
    end: Sequence,
}

/// The newest snapshot, as it was when the notes had these versions.
#[derive(Clone, Copy)]
struct StoredSnapshot {
    note_versions: [u64; 2],
    end: Sequence,
}

/// When something was done, and how many calls and ticks the run had seen by then.
#[derive(Clone, Copy)]
struct Mark {
    at: Instant,
    calls_and_ticks: i64,
}

impl Mark {
    fn now(calls_and_ticks: i64) -> Self {
        Self { at: Instant::now(), calls_and_ticks }
    }
}

impl<D: Declaration> Run<D> {
    pub(super) fn new(
        shared: Arc<Shared<D>>,
        log: Stream,
        handle: Arc<RunHandle>,
        threads: Threads,
        holds: Holds,
        preconditions: Preconditions,
    ) -> Self {
        let outputs_age = lock(&shared.current).streams.as_ref().and_then(|it| it.outputs.retention_age());
        let shortest_age = [log.retention_age(), outputs_age].into_iter().flatten().min();
        Self {
            has_requested_snapshot: false,
            retention_age: shortest_age,
            goal: CatchUpGoal { leads: false, end: log.committed() },
            preconditions,
            shared,
            log,
            handle,
            threads,
            holds,
            side_run: None,
            processed_at_last_check: None,
            own_calls: OwnCalls::default(),
            sessions: SessionWriter::default(),
            deliveries: DeliveryWriter::default(),
            cached_snapshot: None,
            builds_version: None,
            snapshot_request_in_flight: None,
            last_snapshot_request: Mark::now(0),
            last_checkpoint: Mark::now(0),
            stored_position_sum: 0,
        }
    }

    /// Does the work that is due: the leader's periodic work if the run is live, and otherwise the next step
    /// of catching up with the log. Returns how long the supervisor may sleep.
    pub(super) fn take_turn(&mut self, backoff: &mut Backoff) -> Duration {
        self.holds.outputs.yield_to_retention();
        let turn = if self.handle.ports.is_live.get() {
            self.lead(backoff).map_err(RunError::from)
        } else {
            self.catch_up()
        };
        turn.unwrap_or_else(|error| {
            self.fail(error);
            // Don't sleep, so that the supervisor ends the run at once.
            Duration::ZERO
        })
    }

    /// Makes the run end at the supervisor's next turn.
    pub(super) fn fail(&self, error: impl Into<RunError>) {
        self.handle.ports.fail(error);
    }

    /// Records any new failure, and returns true if the run must end with an error.
    pub(super) fn has_failed(&self) -> bool {
        self.record_failures();
        match self.handle.ports.error() {
            // A call has failed. Until the call is committed, a new leader may replace it. So its failure
            // counts only after the commit, or a call that isn't in the log could be reported or skipped.
            Some(RunError::Failed(Failure {
                kind: FailureKind::Input, sequence: Some(sequence), ..
            })) => sequence < self.log.committed(),
            error => error.is_some(),
        }
    }

    /// Records in `ports` the failures that no stage records itself: a failed side run, a failed disk under
    /// the outputs, or a stopped ring.
    fn record_failures(&self) {
        let ports = &self.handle.ports;
        if let Some(side_run) = &self.side_run
            && side_run.has_failed()
        {
            ports.fail(side_run.handle.ports.error().expect("it has failed"));
        }
        if lock(&ports.last_output_receipt).as_ref().is_some_and(Receipt::is_lost) {
            ports.fail(outputs::unavailable("its disk failed"));
        }
        // A stage in another process first sends its failure, and then stops the ring. So check the ring
        // first, and receive second. If `stopped` is `Some`, that stage's failure is then in `ports`.
        let stopped = self.handle.monitor.failure();
        ports.receive_from_stage_processes();
        if let Some(stopped) = stopped
            && ports.error().is_none()
        {
            // The ring has stopped, but no stage has recorded why.
            ports.fail(self.explain_stopped_ring(&stopped));
        }
    }

    /// Describes why a stage has stopped the ring without recording a failure. There are three causes: an
    /// effect has returned an error, a stage's process has died, or a hook has panicked.
    fn explain_stopped_ring(&self, stopped: &disruptor_pipeline::Failure) -> Failure {
        let mut effects = self.handle.ports.effects.iter();
        let effect = effects.find(|effect| D::STAGES[effect.stage].name == stopped.stage());
        let effect_error = effect.and_then(|effect| lock(&effect.error).take());
        // An effect may have left an error behind, and panicked later. Then the panic has stopped the ring,
        // not `effect_error`.
        if let Some(error) = effect_error
            && !stopped.is_panic()
        {
            return error;
        }
        let has_process_died = self.handle.ports.peers.get().is_some_and(|peers| peers.is_death(stopped));
        // The only other cause is a panic, which counts as `Effect` whatever the kind of the stage.
        let kind = if has_process_died { FailureKind::Process } else { FailureKind::Effect };
        Failure::new(kind, stopped.cause()).in_stage(stopped.stage())
    }

    /// Takes a snapshot without appending an `Entry::Snapshot` to the log. Waits until the snapshot is
    /// written or has failed, or until the deadline.
    fn write_unlogged_snapshot(&mut self, deadline: Option<Instant>) {
        let shared = Arc::clone(&self.shared);
        // The status reports the result: either its count of snapshots rises, or it names a problem. So note
        // the count, and clear any earlier problem.
        let count_before = lock(&shared.current).status.snapshots;
        shared.update(|current| current.status.snapshot_problem = None);
        self.handle.ask_feeder(|requests| requests.unlogged_snapshot = true);
        self.wait(deadline, FollowUps::Write, &|| {
            let status = &lock(&shared.current).status;
            status.snapshots > count_before || status.snapshot_problem.is_some()
        });
    }

    /// Waits until `is_done` returns true, the deadline passes or the run fails.
    fn wait(&mut self, deadline: Option<Instant>, follow_ups: FollowUps, is_done: &dyn Fn() -> bool) {
        let is_past_deadline = || deadline.is_some_and(|deadline| Instant::now() >= deadline);
        while !is_done() && !self.has_failed() && !is_past_deadline() {
            let leading = Leading::new(&self.shared, &self.handle, &self.log);
            if follow_ups == FollowUps::Write
                && let Err(failure) = self.own_calls.write_follow_ups(&leading)
            {
                self.fail(failure);
            }
            self.shared.wait_until(Instant::now() + STOP_POLL_INTERVAL, is_done);
            self.note_effect_stalls();
        }
    }
}
