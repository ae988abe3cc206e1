//! Checks that a skip undoes nothing that has left the service.
//!
//! A *skip* is an operator's decision that the stages ignore one entry of the log, in every replay and on
//! every replica. It is too late for a skip once a reply, an output or an effect depends on that entry. A
//! *run* lasts from a recovery of the service until a failure or a stop.

use disruptor_journal::Sequence;

use super::shared::{Shared, Streams};
use crate::base::declaration::Declaration;
use crate::base::failure::{Failure, FailureKind};
use crate::base::sync::lock;
use crate::snapshot::read_newest_snapshot_end;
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
    // The entries below `strict_from` come from an earlier release, in which an effect could act on a call
    // even if a stage had failed at that call. An operator must still be able to skip such a call, so report
    // no effect.
    if sequence < manifest.strict_from {
        return Ok(None);
    }
    let positions = log.effect_positions()?;
    for effect in manifest.effects() {
        // `first` is the first sequence that the effect handles. An effect that was added after the call
        // hasn't acted on it, although its position is past it.
        if effect.first > sequence {
            continue;
        }
        let is_own = |name: &String| *name == position_name(&effect.id);
        let is_past_call = positions.iter().any(|(name, position)| is_own(name) && *position > sequence);
        if is_past_call {
            return Ok(Some(effect.name.clone()));
        }
    }
    Ok(None)
}

/// Returns true if the log shows that the stages have handled the entry with this sequence. The proof is an
/// effect's position, or a later entry that the service has written itself: the hashes of the stages'
/// results, or the confirmation that a channel has delivered messages.
pub(crate) fn is_handled_in_log(log: &impl Source, sequence: Sequence) -> Result<bool, Failure> {
    let is_proof = |_, entry: Entry<'_>| match entry {
        // Each of these two entries names a sequence below which the stages had handled all entries.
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
    // If the outputs reach the entry, the stages have either handled it or skipped it. So they are no proof
    // if this process has ever skipped the entry, even if a leader has undone that skip since.
    let was_skipped = lock(&shared.current).ever_skipped.contains(&sequence);
    let is_shown_by_outputs = outputs_reach_entry && !was_skipped;
    Ok(is_shown_by_outputs || sequence < read_newest_snapshot_end(log)? || is_handled_in_log(log, sequence)?)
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
    Ok(None)
}

/// Fails unless a new skip of this sequence may be forced. A skip is permanent, so it is refused if the
/// stored data shows that the input was handled. The caller supplies that check as `was_handled`, because a
/// starting service has open streams, whereas the replay tool has only their files.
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
        // `save` has written a *note*, a small value that is replicated beside the log. This flag makes a
        // leader wait until the standbys have the note, before it runs effects or writes outputs.
        lock(&shared.current).has_unreplicated_notes = true;
    }
    Ok(decisions)
}
