//! Checks that the stored data is consistent, and that this build doesn't accidentally discard any of it.

use disruptor_engine::{Event, Start, Stream};
use disruptor_journal::Sequence;

use super::effects::{EFFECT_PREFIX, position_name};
use crate::config::Config;
use crate::decisions::{Decisions, Skip};
use crate::declaration::Declaration;
use crate::entry::Entry;
use crate::failure::{Failure, FailureKind};
use crate::hashes;
use crate::outputs::Written;
use crate::shared::Streams;
use crate::snapshot::{Saved, newest_snapshot};

/// Returns the sequence below which the stages have definitely handled the log, as shown by an output or a
/// snapshot.
pub(super) fn handled_below(log: &Stream, written: Written) -> Result<Sequence, Failure> {
    let outputs = if let Written::UpTo(sequence, _) = written { sequence + 1 } else { 0 };
    Ok(outputs.max(newest_snapshot(log)?))
}

/// Returns true if an entry from the sequence `from` on meets the condition.
fn any_entry(log: &Stream, from: Sequence, meets: impl Fn(Entry<'_>) -> bool) -> Result<bool, Failure> {
    let mut entries = log.consumer(Start::At(from.max(log.first_sequence().map_err(Failure::storage)?)));
    let meets = |event: Event<'_>| Entry::decode(&event).is_some_and(&meets);
    while let Some(event) = entries.try_next().map_err(Failure::storage)? {
        if meets(event) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Records skips of inputs that the service hasn't tried. A skip is permanent, so it is refused if the stored
/// data shows that the input was handled.
pub(super) fn force_skips(
    Streams { log, outputs }: &Streams,
    mut decisions: Decisions,
    sequences: &[Sequence],
) -> Result<Decisions, Failure> {
    for &sequence in sequences {
        if decisions.skipped_inputs().contains(&sequence) {
            continue;
        }
        let has_hash = |entry: Entry<'_>| matches!(entry, Entry::Hashes(it) if hashes::end_of(it) > sequence);
        let reason = if !(0..log.next_sequence()).contains(&sequence) {
            "`force_skip` names a sequence that isn't in the log"
        } else if sequence < handled_below(log, Written::find(outputs)?)?
            || any_entry(log, sequence, has_hash)?
        {
            "`force_skip` names an input that the stages have already handled"
        } else {
            let reason = "the operator forced the skip".to_owned();
            decisions.skips.push(Skip { sequence, kind: FailureKind::Input, stage: None, reason });
            decisions.save(log)?;
            continue;
        };
        return Err(Failure::new(FailureKind::Settings, reason).at(sequence));
    }
    Ok(decisions)
}

/// Fails if the snapshot has the state of a stage that this build lacks, because the next snapshot would lose
/// that state.
pub(super) fn states_are_declared<D: Declaration>(states: &[Saved], config: &Config) -> Result<(), Failure> {
    let is_known =
        |name: &String| D::STAGES.iter().any(|it| it.name == name) || config.removed_stages.contains(name);
    let Some(Saved { stage, .. }) = states.iter().find(|saved| !is_known(&saved.stage)) else {
        return Ok(());
    };
    let reason = format!(
        "the snapshot has a stage `{stage}` that this build lacks; call `removed_stage` to drop its state"
    );
    Err(Failure::new(FailureKind::Settings, reason))
}

/// Removes the positions of effects that this build doesn't have, because those positions would block
/// retention forever. Fails if such an effect still has calls to handle.
pub(super) fn remove_old_effects<D: Declaration>(log: &Stream, config: &Config) -> Result<(), Failure> {
    for old in log.consumers() {
        let Some(stage) = old.name.strip_prefix(EFFECT_PREFIX) else { continue };
        if D::STAGES.iter().any(|info| position_name(info.name) == old.name) {
            continue;
        }
        let is_removed = config.removed_stages.iter().any(|removed| position_name(removed) == old.name);
        if !is_removed && any_entry(log, old.position, |entry| matches!(entry, Entry::Call { .. }))? {
            let reason = format!(
                "this build lacks the effect `{stage}`, which hasn't handled the calls from this sequence on; \
                 call `removed_stage` to discard the pending effects"
            );
            return Err(Failure::new(FailureKind::Settings, reason).at(old.position));
        }
        log.remove_consumer(&old.name).map_err(Failure::storage)?;
    }
    Ok(())
}
