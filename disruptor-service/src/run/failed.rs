//! What the supervisor does between a failed run and the next one.
//!
//! The same log would stop the next run in the same way. So the service waits until something has changed:
//! the operator restarts it, a skip is recorded here or by the leader, or a storage failure may have passed.
//!
//! The operator usually asks for a skip. But if a client's call emits an output that can't be stored, the
//! leader may refuse that call, by skipping it without being asked.

use std::time::{Duration, Instant};

use disruptor_engine::Stream;
use disruptor_engine::supervise::Backoff;
use disruptor_journal::Sequence;

use super::checks;
use super::shared::{Shared, Streams};
use crate::base::declaration::Declaration;
use crate::base::failure::{Failure, FailureKind};
use crate::base::status::Phase;
use crate::base::sync::lock;
use crate::snapshot::NOTES;
use crate::stored::builds::Builds;
use crate::stored::decisions::Decisions;
use crate::stored::entry::{Entry, Origin};
use crate::stored::manifest;
use crate::stored::source::Source;

/// How often a failed replica checks whether the leader has recorded a decision.
const DECISION_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Each skip stays in the log's note of decisions.
const MAX_UNTRIED_SKIPS: usize = 1000;

/// Says why a call isn't refused, and what the operator must check before a skip.
const DISPUTED: &str = "; the last leader had another build or another `max_event`, so the call may have been \
                        answered";

/// What a run has started with.
pub(super) struct Attempt {
    pub(super) build_check_inputs: BuildCheckInputs,
    pub(super) decisions: Result<Decisions, Failure>,
}

impl Attempt {
    /// Whether a standby should try another run, after its build didn't fit the stored data.
    fn should_recheck_build<D: Declaration>(
        &self,
        shared: &Shared<D>,
        streams: &Streams,
        failure: &Failure,
    ) -> bool {
        let did_not_fit = matches!(failure.kind, FailureKind::Settings | FailureKind::Snapshot);
        let was_standby = !self.build_check_inputs.leads;
        // The build may fit once the manifest, the snapshots or the replica's role have changed.
        let have_inputs_changed = || BuildCheckInputs::now(shared, streams) != self.build_check_inputs;
        did_not_fit && was_standby && have_inputs_changed()
    }
}

/// The inputs of the check whether this build may run on the stored data. If they change, so may its result.
#[derive(PartialEq, Eq)]
pub(super) struct BuildCheckInputs {
    leads: bool,
    /// The versions of the notes with the manifest and the snapshots. A version grows with each save.
    note_versions: [u64; 3],
}

impl BuildCheckInputs {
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

/// Reports a failure, and waits until another run may succeed, or the service is told to stop. `attempt`
/// describes the start of the failed run.
pub(super) fn wait<D: Declaration>(
    shared: &Shared<D>,
    streams: &Streams,
    mut failure: Failure,
    attempt: &Attempt,
    backoff: &mut Backoff,
) -> Next {
    let may_retry = may_pass_by_itself(shared, &failure);
    let refusable_call = refusable_call(shared, streams, &failure);
    let mut checked_end = None;
    let retry_at = may_retry.then(|| Instant::now() + backoff.next_delay());
    let is_retry_due = || retry_at.is_some_and(|at| Instant::now() >= at);
    let reason = failure.reason.clone();
    loop {
        // A standby's copy of the builds may be outdated, so read the role first.
        let leads = shared.signals.leads.get();
        let is_disputed = refusable_call.is_some() && !would_last_leader_fail(shared, streams);
        let call_to_refuse = refusable_call.filter(|_| leads && !is_disputed);
        failure.reason = format!("{reason}{}", if is_disputed { DISPUTED } else { "" });
        // Another build may lead, and answer the call later.
        let end = Some(streams.log.committed());
        if !failure.is_answered && std::mem::replace(&mut checked_end, end) != end {
            // An answered input can't be skipped, because its caller may rely on the reply.
            let input = failure.sequence.filter(|_| failure.kind == FailureKind::Input);
            failure.is_answered = input.is_some_and(|sequence| {
                matches!(checks::skip_obstacle(shared, streams, sequence), Ok(Some(_)))
            });
        }
        // The operator may allow a skip and then ask for a restart. `decide_or_report` records the skip. So
        // read the restart command first, or the restart could happen without the skip.
        let must_restart = lock(&shared.commands).restart;
        if let Some(next) = decide_or_report(shared, streams, &failure, attempt, call_to_refuse) {
            return next;
        }
        if must_restart || attempt.should_recheck_build(shared, streams, &failure) || is_retry_due() {
            return Next::Run;
        }
        shared.signals.supervisor.wait(DECISION_POLL_INTERVAL);
    }
}

/// Records a decision for the failure, such as a skip, if one is allowed. Reports the failure, unless the
/// result is `Next::Run`. In every case, the calls in flight fail.
///
/// `call_to_refuse` is the failed call, if the service may skip it without the operator. The result is:
///
/// - `Next::Stop` if the service is stopping.
/// - `Next::Run` if the stored decisions have changed, here or through replication.
/// - `None` to keep waiting.
fn decide_or_report<D: Declaration>(
    shared: &Shared<D>,
    streams: &Streams,
    failure: &Failure,
    attempt: &Attempt,
    call_to_refuse: Option<Sequence>,
) -> Option<Next> {
    let may_skip_without_operator = call_to_refuse.is_some();
    let decided = record_decision_if_allowed(shared, streams, failure, may_skip_without_operator);
    // If the service is stopping, the decision may not be replicated. The next leader might then apply the
    // failed call, so the client must not be told that its call was refused.
    let is_stopping = shared.is_stopping();
    if decided.is_ok() && !is_stopping && Decisions::load(&streams.log) != attempt.decisions {
        // A call that the service has skipped by itself certainly had no effect, and the gate can tell
        // its caller so. For the others, that stays open.
        match call_to_refuse {
            Some(sequence) => {
                let reason = format!("call {sequence} was refused: {}", failure.reason);
                shared.gate.interrupt(&reason, call_to_refuse);
            }
            None => shared.gate.interrupt_callers(failure),
        }
        return Some(Next::Run);
    }
    shared.update(|current| {
        current.status.phase = Phase::Failed;
        current.status.failure = Some(decided.err().unwrap_or_else(|| failure.clone()));
    });
    // Fail the calls in flight only now, so that the status already shows the failure when their callers
    // check it.
    shared.gate.interrupt_callers(failure);
    if is_stopping { Some(Next::Stop) } else { None }
}

/// Remembers a refused call, and skips the logged calls that the gate would now keep out. Nobody has answered
/// those, because replies are given in order. Any other call will find a new snapshot.
fn prevent_replays<D: Declaration>(
    shared: &Shared<D>,
    log: &Stream,
    decisions: &mut Decisions,
    refused: Sequence,
    reason: &str,
) -> Result<(), Failure> {
    let mut refusals = lock(&shared.current).refusals.clone();
    let skipped = decisions.skipped_inputs();
    let max_skips = decisions.skips.len() + MAX_UNTRIED_SKIPS;
    let mut last_caller = None;
    // Only the first call of a connection's batch names its caller, and a batch fits into the ring.
    log.find(refused - log.ring_size() as Sequence, |sequence, entry| {
        let Entry::Call { input, origin: origin @ (Origin::Client | Origin::Connection(_)), caller, .. } =
            entry
        else {
            return false;
        };
        if origin != Origin::Connection(None) {
            last_caller = caller.map(str::to_owned);
        }
        if sequence == refused {
            refusals.add(sequence, last_caller.as_deref(), input, reason);
        } else if sequence > refused
            && skipped.binary_search(&sequence).is_err()
            && refusals.obstacle(last_caller.as_deref(), input).is_some()
        {
            decisions.skip_untried(sequence, &format!("it is like call {refused}"));
        }
        decisions.skips.len() == max_skips
    })?;
    shared.update(|current| current.refusals = refusals);
    lock(&shared.commands).wants_snapshot = true;
    Ok(())
}

/// Returns true if a later run may succeed without a skip or any other decision.
fn may_pass_by_itself<D: Declaration>(shared: &Shared<D>, failure: &Failure) -> bool {
    if failure.kind == FailureKind::Storage {
        return true;
    }
    // A standby retries if it has no usable snapshot, because the leader may still replicate one. A failure
    // that names a stage is different: there is a snapshot, but that stage can't load it.
    let lacks_snapshot = failure.kind == FailureKind::Snapshot && failure.stage.is_none();
    lacks_snapshot && !shared.signals.leads.get()
}

/// Returns the failed call if it is a client's call whose output can't be stored, and the stored data shows
/// no earlier handling of it.
fn refusable_call<D: Declaration>(
    shared: &Shared<D>,
    streams: &Streams,
    failure: &Failure,
) -> Option<Sequence> {
    let sequence = failure.sequence.filter(|_| failure.is_refusal)?;
    (checks::is_handled(shared, streams, sequence) == Ok(false)).then_some(sequence)
}

/// Whether a call whose output this replica can't store has had no reply from another one.
///
/// A leader's last answers leave no trace in the log. But the last leader has replayed all earlier calls
/// before it went live. So nobody has answered a call at which that leader would fail, too.
fn would_last_leader_fail<D: Declaration>(shared: &Shared<D>, streams: &Streams) -> bool {
    let is_alike = |builds: Builds| {
        // Without a leader, the log has the hashes of all answers.
        builds.leader.is_none_or(|program| program == shared.build.program)
            && builds.max_events == Some(streams.max_events())
    };
    !streams.log.has_quorum() || Builds::load(&streams.log).is_ok_and(is_alike)
}

/// Returns true if the operator has asked to accept or to skip this failure, which is at `sequence`.
fn is_allowed_by_operator<D: Declaration>(shared: &Shared<D>, failure: &Failure, sequence: Sequence) -> bool {
    let commands = lock(&shared.commands);
    if failure.kind.is_about_results() {
        return commands.accepted_divergences.contains(&sequence);
    }
    // An answered call can't be skipped, but return true for it anyway. Recording the skip then fails, with
    // an error that tells the operator why.
    (failure.can_be_skipped() || failure.is_answered) && commands.skips.contains(&sequence)
}

/// Records a skip or an accepted divergence for this failure, if this replica may decide that now.
///
/// After recording, it waits until the decision is replicated, or the service is told to stop. It also
/// returns `Ok` if it has recorded nothing.
fn record_decision_if_allowed<D: Declaration>(
    shared: &Shared<D>,
    streams: &Streams,
    failure: &Failure,
    may_skip_without_operator: bool,
) -> Result<(), Failure> {
    let Some(sequence) = sequence_to_decide(shared, failure, may_skip_without_operator) else {
        return Ok(());
    };
    let mut decisions = Decisions::load(&streams.log)?;
    if failure.kind == FailureKind::Input
        && let Some(obstacle) = checks::skip_obstacle(shared, streams, sequence)?
    {
        let reason = format!("{}, and it can't be skipped, because {obstacle}", failure.reason);
        // The kind `Settings` keeps the failure from being reported as skippable.
        return Err(Failure { kind: FailureKind::Settings, reason, ..failure.clone() });
    }
    let planned_manifest = lock(&shared.current).manifest.clone();
    let log_end = streams.log.next_sequence();
    decisions.skip_or_accept_divergence(failure, planned_manifest.as_ref(), log_end);
    if may_skip_without_operator {
        prevent_replays(shared, &streams.log, &mut decisions, sequence, &failure.reason)?;
    }
    decisions.save(&streams.log)?;
    // Each permission is used only once, even if the service fails again at the same sequence.
    shared.command(|commands| {
        commands.skips.retain(|allowed| *allowed != sequence);
        commands.accepted_divergences.retain(|allowed| *allowed != sequence);
    });
    if shared.wait_for_note_replication(&streams.log) {
        // Tell the operator's command that the decision is replicated. Each run starts with a recovery, so
        // the count `recoveries` identifies the failed run.
        shared.update(|current| current.last_recovery_with_replicated_decision = current.status.recoveries);
    }
    Ok(())
}

/// Returns the failure's sequence if this replica may now record a decision for the failure, such as a skip.
/// The replica must lead, and needs the operator's permission unless `may_skip_without_operator`.
fn sequence_to_decide<D: Declaration>(
    shared: &Shared<D>,
    failure: &Failure,
    may_skip_without_operator: bool,
) -> Option<Sequence> {
    if shared.is_stopping() && !may_skip_without_operator {
        return None;
    }
    let sequence = failure.sequence?;
    if !shared.signals.leads.get() {
        return None;
    }
    (is_allowed_by_operator(shared, failure, sequence) || may_skip_without_operator).then_some(sequence)
}
