//! The supervisor's thread, which starts one run after the other.

use std::sync::Arc;
use std::time::Duration;

use disruptor_engine::Stream;
use disruptor_engine::supervise::Backoff;

use super::failed::{self, Attempt, BuildCheckInputs, Next};
use super::live::Run;
use super::shared::{Shared, Streams};
use super::{checks, recover};
use crate::base::declaration::Declaration;
use crate::base::failure::{Failure, FailureKind, RunError};
use crate::base::status::Phase;
use crate::base::sync::lock;
use crate::ring::effect_port::EffectPort;
use crate::stored::decisions::Decisions;

const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(10));

/// How often a standby checks whether the leader has confirmed or undone a tentative skip.
const SKIP_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The supervisor's thread. It returns once the service is told to stop.
pub(crate) fn supervise<D: Declaration>(shared: &Arc<Shared<D>>, streams: &Streams) {
    // This thread starts with each `attach`, and another replica may have led while the service was detached.
    lock(&shared.current).has_led = false;
    lock(&shared.voters).told.clear();
    run_until_stopped(shared, streams);
    // If stages run in other processes, the last run may have left their shared-memory ring behind.
    #[cfg(all(feature = "processes", target_os = "linux"))]
    super::gather::remove_ring(&shared.config);
}

/// Starts one run after the other, each with a recovery, until the service is told to stop.
fn run_until_stopped<D: Declaration>(shared: &Arc<Shared<D>>, streams: &Streams) {
    let mut backoff = RETRY_BACKOFF;
    loop {
        let (attempt, decisions) = begin_attempt(shared, streams);
        // `begin_attempt` may have stored new decisions even if it then failed, so replicate them in either
        // case.
        if !replicate_decisions(shared, streams) {
            shared.gate.interrupt_callers(&"the service stopped");
            return;
        }
        let ended = recover_and_run(shared, streams, decisions, &mut backoff);
        // The run may have ended in the middle of its recovery.
        shared.signals.with_isolation(|isolation| isolation.end_recovery());
        if after_run(shared, streams, ended, &attempt, &mut backoff) == Next::Stop {
            return;
        }
    }
}

/// Starts a run with these decisions, and supervises it to its end. Returns `Ok` if it was told to stop.
/// An error in `decisions` is passed on, so that the caller handles it like the failure of a run.
fn recover_and_run<D: Declaration>(
    shared: &Arc<Shared<D>>,
    streams: &Streams,
    decisions: Result<Decisions, Failure>,
    backoff: &mut Backoff,
) -> Result<(), RunError> {
    let decisions = decisions?;
    // No run may start with a tentative skip. `settle_skip` has waited for such skips. But a stop may have
    // ended that wait, or a new skip may have arrived since. `Replan` makes the caller start over.
    if decisions.is_tentative {
        return Err(RunError::Replan);
    }
    let run = recover::start(shared, streams, decisions, None)?;
    run_to_end(shared, streams, run, backoff)
}

/// Deals with the way in which a run has ended, and returns whether another run follows. After a failure,
/// this blocks in `failed::wait` until another run may succeed, or the service is told to stop.
fn after_run<D: Declaration>(
    shared: &Shared<D>,
    streams: &Streams,
    ended: Result<(), RunError>,
    attempt: &Attempt,
    backoff: &mut Backoff,
) -> Next {
    // A failure's reason isn't traced, because it may quote an input.
    let service = D::NAME;
    match &ended {
        Ok(()) => tracing::debug!(service, "the run has stopped"),
        Err(RunError::Replan) => tracing::debug!(service, "the run needs a new plan"),
        Err(RunError::Failed(Failure { kind, sequence, .. })) => {
            tracing::debug!(service, ?kind, sequence, "the run has failed");
        }
    }
    match ended {
        Ok(()) => {
            shared.gate.interrupt_callers(&"the service stopped");
            Next::Stop
        }
        // `Replan` asks for a new run, without a failure. It leaves no waiting calls to interrupt: either the
        // run wasn't live, or `end_for_ordinary_run` has interrupted them already.
        Err(RunError::Replan) if shared.is_stopping() => Next::Stop,
        Err(RunError::Replan) => Next::Run,
        Err(RunError::Failed(failure)) if failure.kind == FailureKind::Process => {
            // The service isn't marked as failed: the next run starts as soon as the process is replaced, and
            // new calls wait until then.
            shared.gate.interrupt_callers(&failure);
            if shared.is_stopping() {
                return Next::Stop;
            }
            shared.update(|current| current.status.lost_process = Some(failure));
            Next::Run
        }
        Err(RunError::Failed(failure)) => failed::wait(shared, streams, failure, attempt, backoff),
    }
}

/// Prepares the next run. Returns:
///
/// - an `Attempt`, which records what the run starts with. After a failure, the supervisor compares it with
///   the current state, because a change merits a retry.
/// - the run's `Decisions`, such as which inputs to skip
fn begin_attempt<D: Declaration>(
    shared: &Arc<Shared<D>>,
    streams: &Streams,
) -> (Attempt, Result<Decisions, Failure>) {
    // This recovery fulfils an operator's request to restart.
    lock(&shared.commands).restart = false;
    shared.update(|current| {
        current.status.phase = Phase::Recovering;
        current.status.failure = None;
        current.status.recoveries += 1;
    });
    let settled = settle_skip(shared, &streams.log);
    let build_check_inputs = BuildCheckInputs::now(shared, streams);
    let stored = Decisions::load(&streams.log);
    let with_forced_skips = match (&stored, settled) {
        (Ok(stored), Ok(())) => checks::force_skips(shared, streams, stored.clone()),
        (Ok(_), Err(failure)) => Err(failure),
        (Err(failure), _) => Err(failure.clone()),
    };
    // `Attempt` needs the decisions as they are stored now. If `force_skips` has succeeded, it has stored the
    // skips that it added, so its result is more recent than `stored`.
    let now_stored = if with_forced_skips.is_ok() { with_forced_skips.clone() } else { stored };
    (Attempt { build_check_inputs, decisions: now_stored }, with_forced_skips)
}

/// Waits while the last decision to skip an input is [tentative](Decisions::is_tentative). A leader confirms
/// the skip itself. A standby waits until its leader has confirmed or undone the skip. Returns early if the
/// service is told to stop.
fn settle_skip<D: Declaration>(shared: &Shared<D>, log: &Stream) -> Result<(), Failure> {
    loop {
        // Read the role before the decisions. Otherwise, a replica that begins to lead in between could
        // confirm decisions that replication has just replaced.
        let leads = shared.signals.leads.get();
        let decisions = Decisions::load(log)?;
        if !decisions.is_tentative {
            return Ok(());
        }
        if leads {
            return confirm_skip(shared, log, decisions);
        }
        if shared.is_stopping() {
            return Ok(());
        }
        shared.signals.supervisor.wait(SKIP_POLL_INTERVAL);
    }
}

/// Waits until the last decision to skip an input is replicated, and then marks that skip as no longer
/// tentative. If the service is told to stop first, the skip stays tentative.
fn confirm_skip<D: Declaration>(
    shared: &Shared<D>,
    log: &Stream,
    mut decisions: Decisions,
) -> Result<(), Failure> {
    // The wait below covers only the notes that were written since the log was opened. The note with this
    // skip may be older. So save the unchanged decisions again.
    decisions.save(log)?;
    if !shared.wait_for_note_replication(log) {
        return Ok(());
    }
    // If a failover loses this write, the next leader has the tentative skip, and confirms it again.
    decisions.is_tentative = false;
    decisions.save(log)
}

/// On a leader, waits until the standbys have its `Decisions`. Returns false if the service is told to stop
/// first.
fn replicate_decisions<D: Declaration>(shared: &Shared<D>, streams: &Streams) -> bool {
    // A standby needn't wait here. If it begins to lead later, it waits before it goes live.
    if !shared.signals.leads.get() {
        return true;
    }
    // A leader must wait now, because it runs effects and writes outputs even during its replay.
    let has_unreplicated_notes = lock(&shared.current).has_unreplicated_notes;
    !has_unreplicated_notes || shared.wait_for_note_replication(&streams.log)
}

/// Supervises a run until the service is told to stop, or the run fails or must be replaced.
fn run_to_end<D: Declaration>(
    shared: &Arc<Shared<D>>,
    streams: &Streams,
    mut run: Run<D>,
    backoff: &mut Backoff,
) -> Result<(), RunError> {
    loop {
        let stop = lock(&shared.commands).stop;
        if stop.is_some() || run.has_failed() {
            return run.stop(stop);
        }
        run.note_effect_stalls();
        if let Some(effects) = run.become_side_run_if_stuck() {
            run = start_main_run(shared, streams, run, effects);
            // If the main run couldn't start, `run` is the side run, marked as failed. A side run writes no
            // outputs, so `take_turn` below must not make it live. Go back to the check for a failure.
            continue;
        }
        if run.has_side_run_caught_up() {
            return run.end_for_ordinary_run();
        }
        let sleep = run.take_turn(backoff);
        shared.signals.supervisor.wait(sleep);
    }
}

/// Starts a main run beside `side_run`, which keeps the `effects`.
///
/// Returns the main run, which then owns `side_run`. If the main run can't start, this returns `side_run`
/// itself, marked as failed.
fn start_main_run<D: Declaration>(
    shared: &Arc<Shared<D>>,
    streams: &Streams,
    side_run: Run<D>,
    effects: Arc<[EffectPort]>,
) -> Run<D> {
    let decisions = Decisions::load(&streams.log);
    match decisions.and_then(|decisions| recover::start(shared, streams, decisions, Some(effects))) {
        Ok(main_run) => main_run.with_side_run(side_run),
        Err(failure) => {
            side_run.fail(failure);
            side_run
        }
    }
}
