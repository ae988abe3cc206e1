//! Tells standbys which effects the leader's build has.
//!
//! A standby's effect waits for the position of the leader's effect. During a rolling upgrade that adds an
//! effect, the leader has no such position, so the standby must not wait for it.

use disruptor_engine::Stream;

use crate::declaration::{Declaration, StageKind};
use crate::failure::Failure;
use crate::ports::Ports;

/// The note with the names of the leader's effects, one on each line.
const NOTE: &str = "effects";

/// Records the effects of this build, because this replica leads.
pub(super) fn announce<D: Declaration>(log: &Stream) -> Result<(), Failure> {
    let effects = D::STAGES.iter().filter(|info| info.kind == StageKind::Effect);
    let names: String = effects.flat_map(|info| [info.name, "\n"]).collect();
    if log.note(NOTE).is_ok_and(|note| note.as_deref() == Some(names.as_bytes())) {
        return Ok(());
    }
    log.save_note(NOTE, names.as_bytes()).map_err(Failure::storage)
}

/// Marks the effects that the leader doesn't have.
pub(super) fn compare<D: Declaration>(log: &Stream, ports: &Ports) {
    if !ports.effects.is_empty()
        && let Ok(Some(note)) = log.note(NOTE)
    {
        for effect in &ports.effects {
            let name = D::STAGES[effect.stage].name.as_bytes();
            effect.is_unknown_to_leader.set(!note.split(|byte| *byte == b'\n').any(|line| line == name));
        }
    }
}
