//! The supervisor's thread, which starts one run after the other.

use std::sync::Arc;
use std::time::Duration;

use disruptor_engine::Stream;
use disruptor_engine::supervise::Backoff;

use super::failed::{self, Attempt, Judged, Next};
use super::live::Run;
use super::shared::{Shared, Streams};
use super::{checks, recover};
use crate::base::declaration::Declaration;
use crate::base::failure::{Failure, FailureKind, RunError};
use crate::base::status::Phase;
use crate::base::sync::lock;
use crate::stored::decisions::Decisions;

const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(10));

/// How often a standby checks whether the leader has confirmed or undone a tentative skip.
const SKIP_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The supervisor's thread. It returns once the service is told to stop.
pub(crate) fn supervise<D: Declaration>(shared: &Arc<Shared<D>>, streams: &Streams) {
    lock(&shared.current).live_from = None;
    run_until_stopped(shared, streams);
    #[cfg(all(feature = "processes", target_os = "linux"))]
    super::gather::remove_ring(&shared.config);
}

/// Starts one run after the other, each with a recovery, until the service is told to stop. After a failure,
/// `failed::wait` decides when the next run starts.
fn run_until_stopped<D: Declaration>(shared: &Arc<Shared<D>>, streams: &Streams) {
    let mut backoff = RETRY_BACKOFF;
    loop {
        let (attempt, decisions) = begin_attempt(shared, streams);
        // Wait even if `decisions` is an error, because some skips may have been stored before it.
        if !replicate_decisions(shared, streams) {
            shared.gate.interrupt(&"the service stopped", None);
            return;
        }
        let ended = match decisions {
            // A stop has ended the wait for the skip, or another skip has just arrived.
            Ok(decisions) if decisions.is_tentative => Err(RunError::Replan),
            Ok(decisions) => match recover::start(shared, streams, decisions, None) {
                Ok(run) => run_to_end(shared, streams, run, &mut backoff),
                Err(failure) => Err(failure.into()),
            },
            Err(failure) => Err(failure.into()),
        };
        shared.signals.with_isolation(|it| it.end_recovery());
        let next = match ended {
            Ok(()) => {
                shared.gate.interrupt(&"the service stopped", None);
                Next::Stop
            }
            Err(RunError::Replan) if shared.is_stopping() => Next::Stop,
            Err(RunError::Replan) => Next::Run,
            Err(RunError::Failed(failure)) if failure.kind == FailureKind::Process => {
                note_lost_process(shared, failure)
            }
            Err(RunError::Failed(failure)) => failed::wait(shared, streams, failure, &attempt, &mut backoff),
        };
        if next == Next::Stop {
            return;
        }
    }
}

/// Settles a tentative skip, stores the forced skips, and returns the decisions for the next run. The
/// `Attempt` records what that run starts with, so that after a failure, `failed::wait` notices what has
/// changed.
fn begin_attempt<D: Declaration>(
    shared: &Arc<Shared<D>>,
    streams: &Streams,
) -> (Attempt, Result<Decisions, Failure>) {
    begin_recovery(shared);
    let settled = settle_skip(shared, &streams.log);
    let judged = Judged::now(shared, streams);
    let stored = match Decisions::load(&streams.log) {
        Ok(stored) => stored,
        Err(failure) => return (Attempt { judged, decisions: Err(failure.clone()) }, Err(failure)),
    };
    match settled.and_then(|()| checks::force_skips(shared, streams, stored.clone())) {
        Ok(decisions) => (Attempt { judged, decisions: Ok(decisions.clone()) }, Ok(decisions)),
        Err(failure) => (Attempt { judged, decisions: Ok(stored) }, Err(failure)),
    }
}

/// Returns once no skip is [tentative](Decisions::is_tentative), or the service is told to stop. A leader
/// confirms the skip. A standby waits until its leader has confirmed or undone it.
fn settle_skip<D: Declaration>(shared: &Shared<D>, log: &Stream) -> Result<(), Failure> {
    loop {
        // Read this first, because replication may change the note until this replica leads.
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

/// Waits until the standbys have a tentative skip, and then stores that it stands. If a failover loses that
/// last write, the next leader has the tentative skip, and confirms it again.
fn confirm_skip<D: Declaration>(
    shared: &Shared<D>,
    log: &Stream,
    mut decisions: Decisions,
) -> Result<(), Failure> {
    // The wait covers only the notes that were saved since the log was opened.
    decisions.save(log)?;
    if !shared.wait_for_standbys(log) {
        return Ok(());
    }
    decisions.is_tentative = false;
    decisions.save(log)
}

/// On a leader, waits until the standbys have its decisions, because its replay already runs effects and
/// writes outputs. A standby that begins to lead during its run waits before it goes live instead. Returns
/// false if the service is told to stop first.
fn replicate_decisions<D: Declaration>(shared: &Shared<D>, streams: &Streams) -> bool {
    let must_wait = shared.signals.leads.get() && lock(&shared.current).has_unreplicated_notes;
    !must_wait || shared.wait_for_standbys(&streams.log)
}

fn begin_recovery<D: Declaration>(shared: &Shared<D>) {
    lock(&shared.commands).restart = false;
    shared.update(|current| {
        current.status.phase = Phase::Recovering;
        current.status.failure = None;
        current.status.recoveries += 1;
    });
}

/// Gives a run its turns until the service is told to stop, or the run fails or must be replaced.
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
        run.observe_effects();
        if let Some(effects) = run.set_aside_if_stuck() {
            let decisions = Decisions::load(&streams.log);
            match decisions.and_then(|decisions| recover::start(shared, streams, decisions, Some(effects))) {
                Ok(successor) => run = successor.with_side_run(run),
                Err(failure) => run.fail(failure),
            }
            // A run that is set aside writes no outputs, so it must get no turn in which it could go live.
            continue;
        }
        if run.has_side_run_caught_up() {
            return run.end_for_ordinary_run();
        }
        let sleep = run.take_turn(backoff);
        shared.signals.supervisor.wait(sleep);
    }
}

/// Interrupts the calls in flight after a stage process has died. The service isn't marked as failed: the
/// next run starts as soon as the process is replaced, and new calls wait until then.
fn note_lost_process<D: Declaration>(shared: &Shared<D>, failure: Failure) -> Next {
    shared.gate.interrupt(&failure, None);
    if shared.is_stopping() {
        return Next::Stop;
    }
    shared.update(|current| current.status.lost_process = Some(failure));
    Next::Run
}
