//! Checks that a skip undoes nothing that has left the service.

use disruptor_journal::Sequence;

use super::shared::{Shared, Streams};
use crate::base::declaration::Declaration;
use crate::base::failure::{Failure, FailureKind};
use crate::base::sync::lock;
use crate::snapshot::newest_snapshot;
use crate::stored::decisions::Decisions;
use crate::stored::effect_names::position_name;
use crate::stored::entry::{ChannelEntry, Entry};
use crate::stored::hashes;
use crate::stored::manifest::Manifest;
use crate::stored::outputs::Written;
use crate::stored::source::Source;

/// Returns the name of an effect that has acted on the call with this sequence, if there is one.
pub(crate) fn effect_beyond(log: &impl Source, sequence: Sequence) -> Result<Option<String>, Failure> {
    let Some(manifest) = Manifest::load(log)? else { return Ok(None) };
    // Entries below `strict_from` were written under older rules, which let an effect act on a call at which
    // a stage failed. Such a call must remain skippable, so ignore the effects there.
    if sequence < manifest.strict_from {
        return Ok(None);
    }
    let positions = log.effect_positions()?;
    for effect in manifest.effects() {
        // An effect that was added after the call hasn't acted on it, although its position is past it.
        if effect.first > sequence {
            continue;
        }
        let is_past_call =
            positions.iter().any(|(name, at)| *name == position_name(&effect.id) && *at > sequence);
        if is_past_call {
            return Ok(Some(effect.name.clone()));
        }
    }
    Ok(None)
}

/// Returns true if the log shows that the stages have handled the entry with this sequence. The proof is a
/// later record of hashes or of a delivery, or an effect's position.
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
    Ok(log.find(sequence, is_proof)?.is_some() || effect_beyond(log, sequence)?.is_some())
}

/// Returns true if any stored data shows that the stages have handled this entry.
pub(super) fn is_handled<D: Declaration>(
    shared: &Shared<D>,
    Streams { log, outputs }: &Streams,
    sequence: Sequence,
) -> Result<bool, Failure> {
    let outputs_reach_entry =
        matches!(Written::find(outputs)?, Written::UpTo(last) if last.sequence >= sequence);
    // A run that skips the entry also writes outputs past it. They prove nothing, even once that skip is
    // undone.
    let was_skipped = lock(&shared.current).followed_skips.contains(&sequence);
    let is_shown_by_outputs = outputs_reach_entry && !was_skipped;
    Ok(is_shown_by_outputs || sequence < newest_snapshot(log)? || is_handled_in_log(log, sequence)?)
}

/// Returns the reason why the input with this sequence must not be skipped: an effect has acted on it, or an
/// earlier run has answered it. Returns `None` if the stored data shows neither.
pub(crate) fn skip_obstacle<D: Declaration>(
    shared: &Shared<D>,
    streams: &Streams,
    sequence: Sequence,
) -> Result<Option<String>, Failure> {
    if let Some(effect) = effect_beyond(&streams.log, sequence)? {
        return Ok(Some(format!("the effect `{effect}` has acted on call {sequence}")));
    }
    if is_handled(shared, streams, sequence)? {
        return Ok(Some(format!("an earlier run has answered call {sequence}")));
    }
    Ok(None)
}

/// Records the configured skips of inputs that the service hasn't tried. A skip is permanent, so it is
/// refused if the stored data shows that the input was handled.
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
        let refuse = |reason| Err(Failure::new(FailureKind::Settings, reason).at(sequence));
        if !(0..log.next_sequence()).contains(&sequence) {
            return refuse("`force_skip` names a sequence that isn't in the log");
        }
        if is_handled(shared, streams, sequence)? {
            return refuse("`force_skip` names an input that the stages have already handled");
        }
        decisions.force_skip(sequence);
        decisions.save(log)?;
        lock(&shared.current).has_unreplicated_notes = true;
    }
    Ok(decisions)
}
