//! The positions of effects, and the note that says which effects the leader's build has.
//!
//! An effect on a standby waits until the same effect on the leader has advanced. During a rolling upgrade
//! that adds an effect, the leader doesn't have that effect yet, so the standby must not wait.

use disruptor_engine::Stream;

use crate::declaration::{Declaration, StageKind};
use crate::failure::Failure;
use crate::ports::{EffectPort, Ports};

pub(super) const EFFECT_PREFIX: &str = "effect-";

/// The note with the names of the leader's effects, one on each line.
const NOTE: &str = "effects";

/// Records the names of this build's effects. Called when this replica is the leader.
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

/// Opens the positions of the effects. An effect that is new to the log starts at the end of the log, so that
/// adding an effect doesn't run it for old calls. If a known effect has lost its position, it starts again at
/// the snapshot.
pub(super) fn open<D: Declaration>(log: &Stream) -> Result<Vec<EffectPort>, Failure> {
    let is_new = |name: &str| match log.note(NOTE) {
        Ok(note) => {
            !note.unwrap_or_default().split(|byte| *byte == b'\n').any(|line| line == name.as_bytes())
        }
        Err(_) => false,
    };
    let effects = D::STAGES.iter().enumerate().filter(|(_, info)| info.kind == StageKind::Effect);
    effects
        .map(|(stage, info)| {
            let start = if is_new(info.name) { log.next_sequence() } else { 0 };
            let position = log.position(&position_name(info.name), start).map_err(Failure::storage)?;
            Ok(EffectPort::new(stage, Some(position)))
        })
        .collect()
}

/// Returns the name of an effect's position. Names of positions are ASCII, but names of stages may not be.
pub(super) fn position_name(stage: &str) -> String {
    let escape = |letter: char| match letter {
        'a'..='z' | 'A'..='Z' | '0'..='9' | '_' => letter.to_string(),
        _ => format!("-{:x}", u32::from(letter)),
    };
    EFFECT_PREFIX.to_owned() + &stage.chars().map(escape).collect::<String>()
}
