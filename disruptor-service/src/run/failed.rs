//! What the supervisor does between a failed run and the next one.
//!
//! The same log would stop the next run in the same way. So the service waits until something has changed:
//! the operator restarts it, a skip is recorded here or by the leader, or a storage failure may have passed.

use std::time::{Duration, Instant};

use disruptor_engine::supervise::Backoff;
use disruptor_journal::Sequence;

use super::checks;
use super::shared::{Shared, Streams};
use crate::base::declaration::Declaration;
use crate::base::failure::{Failure, FailureKind};
use crate::base::status::Phase;
use crate::base::sync::lock;
use crate::snapshot::NOTES;
use crate::stored::decisions::{self, Decisions};
use crate::stored::manifest;

/// How often a failed replica checks whether the leader has recorded a decision.
const DECISION_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// What a run has started with.
pub(super) struct Attempt {
    pub(super) judged: Judged,
    pub(super) decisions: Result<Decisions, Failure>,
}

impl Attempt {
    /// Returns true if a standby has found that its build doesn't fit the stored data, but may now find that
    /// it does, because the manifest, a snapshot or the standby's role has changed.
    fn may_get_other_verdict<D: Declaration>(
        &self,
        shared: &Shared<D>,
        streams: &Streams,
        failure: &Failure,
    ) -> bool {
        let is_verdict = matches!(failure.kind, FailureKind::Settings | FailureKind::Snapshot);
        let was_standby = !self.judged.leads;
        is_verdict && was_standby && Judged::now(shared, streams) != self.judged
    }
}

/// What the verdict on a build depends on.
#[derive(PartialEq, Eq)]
pub(super) struct Judged {
    leads: bool,
    /// Those of the manifest and of the snapshots.
    note_versions: [u64; 3],
}

impl Judged {
    pub(super) fn now<D: Declaration>(shared: &Shared<D>, streams: &Streams) -> Self {
        let leads = shared.signals.leads.get();
        let note_versions = [manifest::NOTE, NOTES[0], NOTES[1]].map(|name| streams.log.note_version(name));
        Self { leads, note_versions }
    }
}

#[derive(PartialEq, Eq)]
pub(super) enum Next {
    Run,
    Stop,
}

/// Reports a failure, and waits until another run may succeed, or the service is told to stop.
pub(super) fn wait<D: Declaration>(
    shared: &Shared<D>,
    streams: &Streams,
    mut failure: Failure,
    attempt: &Attempt,
    backoff: &mut Backoff,
) -> Next {
    let may_retry = may_pass_by_itself(shared, &failure);
    let refused_call = refusal(shared, streams, &mut failure);
    let is_refused = refused_call.is_some();
    if failure.kind == FailureKind::Input
        && let Some(sequence) = failure.sequence
    {
        failure.is_answered = checks::is_handled(shared, streams, sequence) == Ok(true);
    }
    let retry_at = if may_retry { Some(Instant::now() + backoff.next_delay()) } else { None };
    let is_retry_due = || retry_at.is_some_and(|at| Instant::now() >= at);
    let has_new_decision = || Decisions::load(&streams.log) != attempt.decisions;
    loop {
        let must_restart = lock(&shared.commands).restart;
        // A service that is stopping records no decision of the operator, but does record its own refusal.
        let may_decide = !shared.is_stopping() || is_refused;
        let decided = if may_decide { decide(shared, streams, &failure, is_refused) } else { Ok(()) };
        // Check again, because a stop makes `decide` return before the decision is replicated. The next
        // leader may then apply the call, so the caller must not be told that the call was refused.
        let is_stopping = shared.is_stopping();
        match decided {
            Ok(()) if !is_stopping && has_new_decision() => {
                interrupt_after_decision(shared, &failure, refused_call);
                return Next::Run;
            }
            Ok(()) => report(shared, &failure),
            Err(error) => report(shared, &error),
        }
        // Notify callers only now, so that the status already shows the failure when they check it.
        shared.gate.interrupt(&failure, None);
        if is_stopping {
            return Next::Stop;
        }
        if must_restart || attempt.may_get_other_verdict(shared, streams, &failure) || is_retry_due() {
            return Next::Run;
        }
        shared.signals.supervisor.wait(DECISION_POLL_INTERVAL);
    }
}

/// Returns true if a later run may succeed without any decision.
fn may_pass_by_itself<D: Declaration>(shared: &Shared<D>, failure: &Failure) -> bool {
    if failure.kind == FailureKind::Storage {
        return true;
    }
    // A standby retries if it has no usable snapshot, because the leader may still replicate one.
    let lacks_snapshot = failure.kind == FailureKind::Snapshot && failure.stage.is_none();
    lacks_snapshot && !shared.signals.leads.get()
}

/// Interrupts the calls in flight. If the decision has refused a call, the reason names that call.
fn interrupt_after_decision<D: Declaration>(
    shared: &Shared<D>,
    failure: &Failure,
    refused_call: Option<Sequence>,
) {
    match refused_call {
        Some(sequence) => {
            let reason = format!("call {sequence} was refused: {}", failure.reason);
            shared.gate.interrupt(&reason, refused_call);
        }
        None => shared.gate.interrupt(failure, None),
    }
}

/// Returns the sequence of the failed call if the service may refuse it, which skips it without an operator.
/// It must be a client's call whose output can't be stored, with no sign that an earlier run answered it. If
/// another leader may have answered the call, this says so in `failure.reason`.
fn refusal<D: Declaration>(shared: &Shared<D>, streams: &Streams, failure: &mut Failure) -> Option<Sequence> {
    if !failure.is_refusal {
        return None;
    }
    let sequence = failure.sequence?;
    let may_be_from_other_leader =
        streams.log.has_quorum() && lock(&shared.current).live_from.is_none_or(|from| sequence < from);
    if may_be_from_other_leader {
        // That leader's build or limits may differ, and its last answers leave no trace in the log.
        failure.reason += "; the call arrived before this server last became the leader, and may \
                           have been answered, so first check that all servers have the same build and \
                           the same `max_event`";
        return None;
    }
    if checks::is_handled(shared, streams, sequence) == Ok(false) { Some(sequence) } else { None }
}

fn report<D: Declaration>(shared: &Shared<D>, failure: &Failure) {
    shared.update(|current| {
        current.status.phase = Phase::Failed;
        current.status.failure = Some(failure.clone());
    });
}

/// Returns true if the operator has asked to accept or to skip this failure, which is at `sequence`.
fn is_allowed_by_operator<D: Declaration>(shared: &Shared<D>, failure: &Failure, sequence: Sequence) -> bool {
    let commands = lock(&shared.commands);
    if failure.kind == FailureKind::Diverged {
        return commands.accepted_divergences.contains(&sequence);
    }
    // An answered call can't be skipped. It counts as allowed only so that `decide` can report the obstacle.
    (failure.can_be_skipped() || failure.is_answered) && commands.skips.contains(&sequence)
}

/// On the leader, records a skip or an accepted divergence, if the operator has allowed one for this failure,
/// or if the service refuses the call. It returns once the decision is replicated, or the service is told to
/// stop.
fn decide<D: Declaration>(
    shared: &Shared<D>,
    streams: &Streams,
    failure: &Failure,
    is_refused: bool,
) -> Result<(), Failure> {
    let Some(sequence) = failure.sequence else { return Ok(()) };
    if !shared.signals.leads.get() {
        return Ok(());
    }
    if !is_allowed_by_operator(shared, failure, sequence) && !is_refused {
        return Ok(());
    }
    let mut decisions = Decisions::load(&streams.log)?;
    if failure.kind == FailureKind::Input
        && let Some(obstacle) = checks::skip_obstacle(shared, streams, sequence)?
    {
        let reason = format!("{}, and it can't be skipped, because {obstacle}", failure.reason);
        return Err(Failure { kind: FailureKind::Settings, reason, ..failure.clone() });
    }
    // Before the first decision, replicate the note while it is still empty. A new leader that missed the
    // decision can then undo it, by sending its own note. On NATS, a leader without the note couldn't.
    if streams.log.has_quorum() && streams.log.note(decisions::NOTE).map_err(Failure::storage)?.is_none() {
        decisions.save(&streams.log)?;
        if !shared.wait_for_standbys(&streams.log) {
            return Ok(());
        }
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
    if shared.wait_for_standbys(&streams.log) {
        // The operator's command reads this to learn that the decision is replicated.
        shared.update(|current| current.decided_recovery = current.status.recoveries);
    }
    Ok(())
}
