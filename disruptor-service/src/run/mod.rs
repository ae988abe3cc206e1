//! The threads of a service.
//!
//! A *run* starts with a recovery, and ends with a failure or a stop. No state in memory outlives its run, so
//! a stage that panicked can't corrupt the next run.
//!
//! | thread | job |
//! |---|---|
//! | supervisor | starts and ends runs; on the leader, writes the service's own entries and calls |
//! | feeder | reads entries from the log into the ring; with few cores, it also runs the stages |
//! | snapshots | saves the frozen states |
//! | replay | on the leader, computes large states again for one snapshot |
//! | queries | runs queries while their stage is idle |
//! | to-NAME | on the leader, brings the messages of one channel to their receiver |

pub(crate) mod checks;
pub(crate) mod couriers;
mod effects;
mod feeder;
#[cfg(all(feature = "processes", target_os = "linux"))]
mod gather;
mod leader;
mod live;
mod pace;
mod recover;
mod replayed_states;
pub(crate) mod shared;
mod snapshots;
mod threads;

use std::sync::Arc;
use std::time::{Duration, Instant};

use disruptor_engine::Stream;
use disruptor_engine::supervise::Backoff;
use disruptor_journal::Sequence;

use crate::base::declaration::Declaration;
use crate::base::failure::{Failure, FailureKind};
use crate::base::status::Phase;
use crate::base::sync::lock;
use crate::snapshot::NOTES;
use crate::stored::decisions::Decisions;
use crate::stored::manifest;
use shared::{Shared, Streams};

const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(10));

/// How often a failed replica checks whether the leader has recorded a decision.
const DECISION_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The supervisor's thread. It returns once the service is told to stop.
pub(crate) fn supervise<D: Declaration>(shared: &Arc<Shared<D>>, streams: &Streams) {
    lock(&shared.current).live_from = None;
    run_until_stopped(shared, streams);
    #[cfg(all(feature = "processes", target_os = "linux"))]
    gather::remove_ring(&shared.config);
}

fn run_until_stopped<D: Declaration>(shared: &Arc<Shared<D>>, streams: &Streams) {
    let mut backoff = RETRY_BACKOFF;
    let inputs = || {
        (
            shared.signals.leads.get(),
            [manifest::NOTE, NOTES[0], NOTES[1]].map(|it| streams.log.note_version(it)),
        )
    };
    loop {
        let judged = inputs();
        lock(&shared.commands).restart = false;
        shared.update(|current| {
            (current.status.phase, current.status.failure) = (Phase::Recovering, None);
            current.status.recoveries += 1;
        });
        let loaded = Decisions::load(&streams.log);
        let forced =
            loaded.clone().and_then(|it| checks::force_skips(streams, it, &shared.config.forced_skips));
        let decisions = if forced.is_ok() { forced.clone() } else { loaded };
        let started = forced.and_then(|decisions| recover::start(shared, streams, decisions, None));
        let ended = started.and_then(|run| run.supervise(&mut backoff));
        shared.signals.with_isolation(|it| it.end_recovery());
        let Err(mut failure) = ended else {
            return shared.gate.interrupt(&"the service stopped", None);
        };
        if failure == Failure::replan() {
            if lock(&shared.commands).stop.is_some() {
                return;
            }
            continue;
        }
        if failure.kind == FailureKind::Process {
            shared.gate.interrupt(&failure, None);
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
        let refused = refusal(shared, streams, &mut failure);
        if let (FailureKind::Input, Some(sequence)) = (failure.kind, failure.sequence) {
            failure.is_answered = checks::is_handled(streams, sequence) == Ok(true);
        }
        let retry_at = retries.then(|| Instant::now() + backoff.next_delay());
        loop {
            let (stops, restarts) = {
                let commands = lock(&shared.commands);
                (commands.stop.is_some(), commands.restart)
            };
            if (!stops || refused.is_some())
                && let Err(error) = decide(shared, streams, &failure, refused.is_some())
            {
                report(shared, &error);
            } else if !stops && Decisions::load(&streams.log) != decisions {
                match refused {
                    Some(at) => {
                        shared.gate.interrupt(&format!("call {at} was refused: {}", failure.reason), refused)
                    }
                    None => shared.gate.interrupt(&failure, None),
                }
                break;
            } else {
                report(shared, &failure);
            }
            // Notify callers only now, so that the status already shows the failure when they check it.
            shared.gate.interrupt(&failure, None);
            if stops {
                return;
            }
            // A standby's build may fit the data that the leader has stored since.
            let is_verdict = matches!(failure.kind, FailureKind::Settings | FailureKind::Snapshot);
            if restarts
                || is_verdict && !judged.0 && inputs() != judged
                || retry_at.is_some_and(|at| Instant::now() >= at)
            {
                break;
            }
            shared.signals.supervisor.wait(DECISION_POLL_INTERVAL);
        }
    }
}

/// Returns the call that the service may skip by itself, because nobody has answered it. The last answers of
/// another leader leave no trace in the log, and its build or its limits may differ.
fn refusal<D: Declaration>(shared: &Shared<D>, streams: &Streams, failure: &mut Failure) -> Option<Sequence> {
    let sequence = failure.sequence.filter(|_| failure.is_refusal)?;
    if streams.log.has_quorum() && lock(&shared.current).live_from.is_none_or(|from| sequence < from) {
        failure.reason += "; the call arrived before this server last became the leader, and may have been answered, \
                           so first check that all servers have the same build and the same `max_event`";
        return None;
    }
    (checks::is_handled(streams, sequence) == Ok(false)).then_some(sequence)
}

fn report<D: Declaration>(shared: &Shared<D>, failure: &Failure) {
    shared.update(|it| (it.status.phase, it.status.failure) = (Phase::Failed, Some(failure.clone())));
}

/// Records a skip or an accepted divergence, if the operator has allowed one for this failure, or if the
/// service refuses the call.
fn decide<D: Declaration>(
    shared: &Shared<D>,
    streams: &Streams,
    failure: &Failure,
    is_refused: bool,
) -> Result<(), Failure> {
    let Some(sequence) = failure.sequence.filter(|_| shared.signals.leads.get()) else { return Ok(()) };
    let is_allowed = match &*lock(&shared.commands) {
        commands if failure.kind == FailureKind::Diverged => {
            commands.accepted_divergences.contains(&sequence)
        }
        // An answered call gets its own refusal below.
        commands => (failure.can_be_skipped() || failure.is_answered) && commands.skips.contains(&sequence),
    };
    if !is_allowed && !is_refused {
        return Ok(());
    }
    let mut decisions = Decisions::load(&streams.log)?;
    if failure.kind == FailureKind::Input
        && let Some(obstacle) = checks::skip_obstacle(streams, sequence)?
    {
        let reason = format!("{}, and it can't be skipped, because {obstacle}", failure.reason);
        return Err(Failure { kind: FailureKind::Settings, reason, ..failure.clone() });
    }
    let planned = lock(&shared.current).manifest.clone();
    decisions.allow(failure, planned.as_ref(), streams.log.next_sequence());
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

/// Waits until the notes are replicated. A standby that took over without them would compute a different
/// state.
fn wait_for_standbys<D: Declaration>(shared: &Shared<D>, log: &Stream) {
    while !log.wait_for_notes(DECISION_POLL_INTERVAL) && lock(&shared.commands).stop.is_none() {
        shared.signals.supervisor.wait(Duration::from_millis(10));
    }
}
