//! The threads of a service.
//!
//! A *run* starts with a recovery, and ends with a failure or a stop. No state in memory outlives its run, so
//! a stage that panicked can't corrupt the next run.
//!
//! | thread | job |
//! |---|---|
//! | supervisor | starts and ends runs; on the leader, writes ticks and requests snapshots |
//! | feeder | reads committed entries from the log into the ring |
//! | snapshots | saves the frozen states |

mod checks;
mod effects;
mod feeder;
#[cfg(all(feature = "processes", target_os = "linux"))]
mod gather;
mod live;
mod recover;
mod snapshots;

use std::sync::Arc;
use std::time::{Duration, Instant};

use disruptor_engine::Stream;
use disruptor_engine::supervise::Backoff;

use crate::decisions::{Decisions, Skip};
use crate::declaration::Declaration;
use crate::failure::{Failure, FailureKind};
use crate::shared::{Shared, Streams};
use crate::status::Phase;
use crate::sync::lock;

const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(10));

/// How often a failed replica checks whether the leader has recorded a decision.
const DECISION_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The supervisor's thread. It returns once the service is told to stop.
pub(crate) fn supervise<D: Declaration>(shared: &Arc<Shared<D>>, streams: &Streams) {
    run_until_stopped(shared, streams);
    #[cfg(all(feature = "processes", target_os = "linux"))]
    gather::remove_ring(&shared.config);
}

fn run_until_stopped<D: Declaration>(shared: &Arc<Shared<D>>, streams: &Streams) {
    let mut backoff = RETRY_BACKOFF;
    loop {
        lock(&shared.commands).restart = false;
        shared.update(|current| {
            (current.status.phase, current.status.failure) = (Phase::Recovering, None);
            current.status.recoveries += 1;
        });
        let loaded = Decisions::load(&streams.log);
        let forced =
            loaded.clone().and_then(|it| checks::force_skips(streams, it, &shared.config.forced_skips));
        let decisions = if forced.is_ok() { forced.clone() } else { loaded };
        let started = forced.and_then(|decisions| recover::start(shared, streams, decisions));
        let ended = started.and_then(|run| run.supervise(&mut backoff));
        shared.signals.with_isolation(|it| it.end_recovery());
        let Err(failure) = ended else {
            return shared.gate.interrupt(&"the service stopped");
        };
        if failure.kind == FailureKind::Process {
            shared.gate.interrupt(&failure);
            if lock(&shared.commands).stop.is_some() {
                return;
            }
            // Don't mark the service as failed. The next run starts as soon as the dead process is replaced,
            // and calls wait until then.
            shared.update(|current| current.status.lost_process = Some(failure));
            continue;
        }
        // A standby retries if it has no usable snapshot, because the leader may still replicate one.
        let awaits_snapshot = failure.kind == FailureKind::Snapshot && failure.stage.is_none();
        let retries = failure.kind == FailureKind::Storage || awaits_snapshot && !shared.signals.leads.get();
        let retry_at = retries.then(|| Instant::now() + backoff.next_delay());
        loop {
            let (stops, restarts) = {
                let commands = lock(&shared.commands);
                (commands.stop.is_some(), commands.restart)
            };
            if !stops && let Err(error) = decide(shared, streams, &failure) {
                report(shared, &error);
            } else if !stops && Decisions::load(&streams.log) != decisions {
                shared.gate.interrupt(&failure);
                break;
            } else {
                report(shared, &failure);
            }
            // Notify callers only now, so that the status already shows the failure when they check it.
            shared.gate.interrupt(&failure);
            if stops {
                return;
            }
            if restarts || retry_at.is_some_and(|at| Instant::now() >= at) {
                break;
            }
            shared.signals.supervisor.wait(DECISION_POLL_INTERVAL);
        }
    }
}

fn report<D: Declaration>(shared: &Shared<D>, failure: &Failure) {
    shared.update(|it| (it.status.phase, it.status.failure) = (Phase::Failed, Some(failure.clone())));
}

/// Records a skip or an accepted divergence, if the operator has allowed one for this failure.
fn decide<D: Declaration>(shared: &Shared<D>, streams: &Streams, failure: &Failure) -> Result<(), Failure> {
    let Some(sequence) = failure.sequence.filter(|_| shared.signals.leads.get()) else { return Ok(()) };
    let is_allowed = match &*lock(&shared.commands) {
        commands if failure.kind == FailureKind::Diverged => {
            commands.accepted_divergences.contains(&sequence)
        }
        commands => failure.can_be_skipped() && commands.skips.contains(&sequence),
    };
    if !is_allowed {
        return Ok(());
    }
    let mut decisions = Decisions::load(&streams.log)?;
    let Failure { kind, stage, reason, .. } = failure.clone();
    if kind == FailureKind::Diverged {
        decisions.accepted_below = streams.log.next_sequence();
    } else {
        decisions.skips.push(Skip { sequence, kind, stage, reason });
    }
    decisions.save(&streams.log)?;
    // Each permission from the operator is used only once, even if the service fails again at the same
    // sequence.
    shared.command(|commands| {
        commands.skips.retain(|allowed| *allowed != sequence);
        commands.accepted_divergences.retain(|allowed| *allowed != sequence);
    });
    wait_for_standbys(shared, &streams.log);
    Ok(())
}

/// Waits until the decisions are replicated. A standby that took over without them would compute a different
/// state.
fn wait_for_standbys<D: Declaration>(shared: &Shared<D>, log: &Stream) {
    while !log.wait_for_notes(DECISION_POLL_INTERVAL) && lock(&shared.commands).stop.is_none() {
        shared.signals.supervisor.wait(Duration::from_millis(10));
    }
}
