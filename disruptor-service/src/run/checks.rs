//! Checks that a skip undoes nothing that has left the service.
//!
//! It is too late for a skip once a reply, an output or an effect depends on the entry.

use disruptor_engine::Stream;
use disruptor_journal::Sequence;

use super::shared::{Shared, Streams};
use crate::base::declaration::Declaration;
use crate::base::failure::{Failure, FailureKind};
use crate::base::sync::lock;
use crate::snapshot::read_newest_snapshot_end;
use crate::stored::answered::Answered;
use crate::stored::builds::Builds;
use crate::stored::decisions::Decisions;
use crate::stored::effect_names::position_name;
use crate::stored::entry::{ChannelEntry, Entry};
use crate::stored::hashes;
use crate::stored::manifest::Manifest;
use crate::stored::outputs::Written;
use crate::stored::source::Source;

/// Returns the name of an effect that has acted on the call with this sequence, if there is one.
pub(crate) fn effect_that_acted_on(log: &impl Source, sequence: Sequence) -> Result<Option<String>, Failure> {
    let Some(manifest) = Manifest::load(log)? else { return Ok(None) };
    // A release up to bfcde3e wrote the entries below `strict_from`. It let effects act even on a call at
    // which a stage had failed. Report no effect for those entries, so that an operator can still skip a
    // failed call.
    if sequence < manifest.strict_from {
        return Ok(None);
    }
    let positions = log.effect_positions()?;
    for effect in manifest.effects() {
        // An effect that was added after the call never saw it, even though the effect's position is past it.
        if effect.first > sequence {
            continue;
        }
        let is_own = |name: &String| *name == position_name(&effect.id);
        if positions.iter().any(|(name, position)| is_own(name) && *position > sequence) {
            return Ok(Some(effect.name.clone()));
        }
    }
    Ok(None)
}

/// Returns true if the log proves that the stages have handled the entry with this sequence. The proof is
/// either a later entry that says so, or an effect that has acted on the entry.
pub(crate) fn is_handled_in_log(log: &impl Source, sequence: Sequence) -> Result<bool, Failure> {
    let is_proof = |_, entry: Entry<'_>| match entry {
        // The service writes these two kinds of entry itself. Each names a sequence below which the stages
        // had handled all entries.
        Entry::Hashes(record) => hashes::end_of(record.bytes) > sequence,
        Entry::Channel(ChannelEntry::Delivered { handled, .. }) => handled > sequence,
        Entry::Call { .. }
        | Entry::Tick
        | Entry::Snapshot
        | Entry::SnapshotHash(_)
        | Entry::Version(_)
        | Entry::Session(..)
        | Entry::Received(_)
        | Entry::Channel(ChannelEntry::Resume { .. }) => false,
    };
    Ok(log.find(sequence, is_proof)?.is_some() || effect_that_acted_on(log, sequence)?.is_some())
}

/// Returns true if the outputs, a snapshot or the log show that the stages have handled this entry.
pub(super) fn is_handled<D: Declaration>(
    shared: &Shared<D>,
    Streams { log, outputs }: &Streams,
    sequence: Sequence,
) -> Result<bool, Failure> {
    let outputs_reach_entry =
        matches!(Written::of_stream(outputs)?, Written::UpTo(last) if last.sequence >= sequence);
    // An output of this entry or a later one shows that the stages got past the entry. But they may have
    // skipped it. So the outputs count only if this process has never skipped it, not even temporarily.
    let was_skipped = lock(&shared.current).ever_skipped.contains(&sequence);
    let is_shown_by_outputs = outputs_reach_entry && !was_skipped;
    let is_answered_here = answered_in(log).is_some_and(|answered| sequence < answered.to);
    Ok(is_shown_by_outputs
        || is_answered_here
        || sequence < read_newest_snapshot_end(log)?
        || is_handled_in_log(log, sequence)?)
}

/// Returns the reason why the input with this sequence must not be skipped: an effect has acted on it, or an
/// earlier run has answered it. Returns `None` if the stored data shows neither.
pub(crate) fn skip_obstacle<D: Declaration>(
    shared: &Shared<D>,
    streams: &Streams,
    sequence: Sequence,
) -> Result<Option<String>, Failure> {
    if let Some(effect) = effect_that_acted_on(&streams.log, sequence)? {
        return Ok(Some(format!("the effect `{effect}` has acted on call {sequence}")));
    }
    if is_handled(shared, streams, sequence)? {
        return Ok(Some(format!("an earlier run has answered call {sequence}")));
    }
    if may_be_answered_elsewhere(&streams.log, shared.build.program)? {
        return Ok(Some(format!("another build has led last, and may have answered call {sequence}")));
    }
    Ok(None)
}

/// Whether the log has the hash of this entry or of a later one.
pub(super) fn is_hashed(log: &Stream, sequence: Sequence) -> Result<bool, Failure> {
    Ok(log
        .find(
            sequence,
            |_, entry: Entry<'_>| matches!(entry, Entry::Hashes(it) if hashes::end_of(it.bytes) > sequence),
        )?
        .is_some())
}

/// Returns how far this server has answered, unless the log has become shorter than that.
fn answered_in(log: &Stream) -> Option<Answered> {
    Answered::load(log.directory()).filter(|answered| answered.to <= log.next_sequence())
}

/// Whether another server may have answered a call of which the log has no hash, with another result. The
/// same program gives the same results, and a leader that knew of this one has logged its hashes first.
pub(super) fn may_be_answered_elsewhere(log: &Stream, program: u32) -> Result<bool, Failure> {
    let builds = Builds::load(log)?;
    if !log.has_quorum() || builds.leader.is_none() || builds.programs().any(|known| known == program) {
        return Ok(false);
    }
    // This server was the last leader if nobody has logged the hashes of later entries.
    let own = answered_in(log).filter(|answered| answered.is_complete);
    own.map_or(Ok(true), |answered| is_hashed(log, answered.to))
}

/// Fails if a machine has stopped with answered calls whose results nobody has recorded, and another program
/// would now replay them. This is the check of a single server.
pub(super) fn check_answers_are_known(
    log: &Stream,
    program: u32,
    builds: &Builds,
    answered: Option<Answered>,
    decisions: &Decisions,
) -> Result<(), Failure> {
    let Some(answered) = answered.filter(|it| !it.is_complete) else { return Ok(()) };
    if log.has_quorum() || builds.programs().any(|known| known == program) {
        return Ok(());
    }
    let mut last_call = None;
    log.find(answered.to.max(decisions.accepted_below), |sequence, entry| {
        if matches!(entry, Entry::Call { .. }) {
            last_call = Some(sequence);
        }
        false
    })?;
    match last_call {
        Some(sequence) if !is_hashed(log, sequence)? => Err(Failure::unverified(sequence)),
        _ => Ok(()),
    }
}

/// Checks that `force_skip` may skip the input at `sequence`. The input must be in the log, and the stages
/// must not have handled it, because a skip is permanent.
///
/// `was_handled` searches the stored data. It is a parameter because a starting service searches open
/// streams, and the replay tool searches files.
pub(crate) fn check_forced_skip(
    sequence: Sequence,
    log_end: Sequence,
    was_handled: impl FnOnce() -> Result<bool, Failure>,
) -> Result<(), Failure> {
    let refuse = |reason| Err(Failure::new(FailureKind::Settings, reason).at(sequence));
    if !(0..log_end).contains(&sequence) {
        return refuse("`force_skip` names a sequence that isn't in the log");
    }
    if was_handled()? {
        return refuse("`force_skip` names an input that the stages have already handled");
    }
    Ok(())
}

/// Adds the skips that were configured with `force_skip` to `decisions`, and saves them. These inputs are
/// skipped without being tried first, for example because they crash the process.
pub(super) fn force_skips<D: Declaration>(
    shared: &Shared<D>,
    streams: &Streams,
    mut decisions: Decisions,
) -> Result<Decisions, Failure> {
    let log = &streams.log;
    for &sequence in &shared.config.forced_skips {
        if decisions.skipped_inputs().contains(&sequence) {
            continue;
        }
        check_forced_skip(sequence, log.next_sequence(), || is_handled(shared, streams, sequence))?;
        decisions.force_skip(sequence);
        decisions.save(log)?;
        // With this flag set, a leader runs no effects and writes no outputs until the standbys have the
        // decisions.
        lock(&shared.current).has_unreplicated_notes = true;
    }
    Ok(decisions)
}
