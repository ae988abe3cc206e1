//! Checks that a skip undoes nothing that has left the service.

use disruptor_journal::Sequence;

use crate::decisions::Decisions;
use crate::effect_names::position_name;
use crate::entry::Entry;
use crate::failure::{Failure, FailureKind};
use crate::hashes;
use crate::manifest::Manifest;
use crate::outputs::Written;
use crate::shared::Streams;
use crate::snapshot::newest_snapshot;
use crate::source::Source;

/// Returns the name of an effect that has acted on the call with this sequence. Before the strict rules, an
/// effect could get ahead of a failing stage, and such a call must remain skippable.
pub(crate) fn effect_beyond(log: &impl Source, sequence: Sequence) -> Result<Option<String>, Failure> {
    let Some(manifest) = Manifest::load(log)?.filter(|it| sequence >= it.strict_from) else {
        return Ok(None);
    };
    let positions = log.effect_positions()?;
    let is_beyond =
        |id: &str| positions.iter().any(|(name, at)| *name == position_name(id) && *at > sequence);
    Ok(manifest.effects().find(|it| it.first <= sequence && is_beyond(&it.id)).map(|it| it.name.clone()))
}

/// Returns true if a hash in the log or an effect shows that the stages have handled this entry.
pub(crate) fn is_handled_in_log(log: &impl Source, sequence: Sequence) -> Result<bool, Failure> {
    let has_hash = |_, entry: Entry<'_>| matches!(entry, Entry::Hashes(it) if hashes::end_of(it) > sequence);
    Ok(log.find(sequence, has_hash)?.is_some() || effect_beyond(log, sequence)?.is_some())
}

/// Returns true if any stored data shows that the stages have handled this entry.
pub(super) fn is_handled(Streams { log, outputs }: &Streams, sequence: Sequence) -> Result<bool, Failure> {
    let has_output = matches!(Written::find(outputs)?, Written::UpTo(last, _) if last >= sequence);
    Ok(has_output || sequence < newest_snapshot(log)? || is_handled_in_log(log, sequence)?)
}

/// Records skips of inputs that the service hasn't tried. A skip is permanent, so it is refused if the stored
/// data shows that the input was handled.
pub(super) fn force_skips(
    streams: &Streams,
    mut decisions: Decisions,
    sequences: &[Sequence],
) -> Result<Decisions, Failure> {
    let log = &streams.log;
    for &sequence in sequences {
        if decisions.skipped_inputs().contains(&sequence) {
            continue;
        }
        let reason = if !(0..log.next_sequence()).contains(&sequence) {
            "`force_skip` names a sequence that isn't in the log"
        } else if is_handled(streams, sequence)? {
            "`force_skip` names an input that the stages have already handled"
        } else {
            decisions.force_skip(sequence);
            decisions.save(log)?;
            continue;
        };
        return Err(Failure::new(FailureKind::Settings, reason).at(sequence));
    }
    Ok(decisions)
}
