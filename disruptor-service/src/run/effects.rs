//! The positions of effects, and the note that says which effects the leader's build has.
//!
//! An effect on a standby waits until the same effect on the leader has advanced. During a rolling upgrade
//! that adds an effect, the leader doesn't have that effect yet, so the standby must not wait.

use std::cell::Cell;
use std::time::{Duration, Instant};

use disruptor_engine::Stream;
use disruptor_journal::Sequence;

use crate::base::declaration::{Declaration, effect_stages};
use crate::base::failure::Failure;
use crate::calls::gate::Gate;
use crate::ring::effect_port::EffectPort;
use crate::ring::ports::Ports;
use crate::stored::effect_names::{NOTE, position_name};
use crate::stored::manifest::Manifest;
use crate::stored::source::Source;

/// How long a stop waits for effects that make no progress. What they call may be stopping, too.
const MAX_STALL_AT_STOP: Duration = Duration::from_secs(5);

/// Tells a service that is stopping when to give up its effects.
pub(super) struct EffectWatchdog<'a, R> {
    ports: &'a Ports,
    gate: &'a Gate<R>,
    /// The sum of the effects' positions at the last check, or `None` before the first check.
    position_sum: Cell<Option<Sequence>>,
    /// Since when an effect has had work, while no effect has moved.
    stalled_since: Cell<Instant>,
}

impl<'a, R> EffectWatchdog<'a, R> {
    pub(super) fn new(ports: &'a Ports, gate: &'a Gate<R>) -> Self {
        Self { ports, gate, position_sum: Cell::new(None), stalled_since: Cell::new(Instant::now()) }
    }

    /// Returns true if work has waited for [`MAX_STALL_AT_STOP`], and no effect has moved in that time.
    /// It notices progress only when it is called, so call it repeatedly.
    pub(super) fn is_stuck(&self) -> bool {
        let effects = &self.ports.effects;
        let has_work = effects.iter().any(|effect| effect.position() < self.gate.processed());
        // Positions only grow, so their sum changes whenever an effect moves.
        let sum: Sequence = effects.iter().map(EffectPort::position).sum();
        let has_moved = self.position_sum.replace(Some(sum)) != Some(sum);
        if has_moved || !has_work {
            self.stalled_since.set(Instant::now());
        }
        self.stalled_since.get().elapsed() >= MAX_STALL_AT_STOP
    }
}

/// Removes the positions of the effects that the manifest lacks. A position that no effect advances would
/// block retention forever.
pub(super) fn remove_unused_positions(log: &Stream, manifest: &Manifest) -> Result<(), Failure> {
    for (name, _) in log.effect_positions()? {
        if !manifest.effects().any(|effect| position_name(&effect.id) == name) {
            log.remove_consumer(&name).map_err(Failure::storage)?;
        }
    }
    Ok(())
}

/// On the leader, saves the ids of this build's effects in a note, for the standbys. Returns true if the note
/// has changed.
pub(super) fn save_list(log: &Stream, manifest: &Manifest) -> Result<bool, Failure> {
    let mut ids = String::new();
    for effect in manifest.effects() {
        ids.push_str(&effect.id);
        ids.push('\n');
    }
    if matches!(log.note(NOTE), Ok(Some(saved)) if saved == ids.as_bytes()) {
        return Ok(false);
    }
    log.save_note(NOTE, ids.as_bytes()).map_err(Failure::storage)?;
    Ok(true)
}

/// Sets `is_unknown_to_leader` for each effect that this build has and the leader's build lacks. On a
/// standby, such an effect skips its calls instead of waiting for the leader.
pub(super) fn mark_unknown_to_leader(log: &Stream, ports: &Ports, manifest: &Manifest) {
    // If the leader's list is missing or unreadable, change nothing.
    if !ports.effects.is_empty()
        && let Ok(Some(ids)) = log.listed_effects()
    {
        for (port, effect) in ports.effects.iter().zip(manifest.effects()) {
            port.is_unknown_to_leader.set(!ids.contains(&effect.id));
        }
    }
}

/// On a standby, updates which effects skip their calls because the leader's build lacks them.
/// `known_version` is the version of the leader's list of effects that this function last checked.
///
/// Call this before each batch. A new leader's list arrives before that leader's calls, so an effect stops
/// skipping in time.
pub(super) fn recheck_unknown_to_leader(
    log: &Stream,
    ports: &Ports,
    manifest: &Manifest,
    known_version: &mut Option<u64>,
) {
    if !ports.effects.iter().any(|port| port.is_unknown_to_leader.get()) {
        return;
    }
    let list_version = Some(log.note_version(NOTE));
    if list_version != *known_version {
        *known_version = list_version;
        mark_unknown_to_leader(log, ports, manifest);
    }
}

/// Opens the positions of the effects, and creates those that are missing.
pub(super) fn open<D: Declaration>(log: &Stream, manifest: &Manifest) -> Result<Vec<EffectPort>, Failure> {
    let mut ports = Vec::new();
    for stage in effect_stages::<D>() {
        let id = &manifest.stage(D::STAGES[stage].name).id;
        // Where an effect without a stored position starts:
        // - A new effect starts at the log's end, because it must not run for old calls.
        // - Any other effect has lost its position. It starts at 0, and so runs again for every call that
        //   recovery replays after the snapshot.
        // If the list can't be read, the effect may be an old one, which must miss no call.
        let is_new = log.listed_effects().is_ok_and(|listed| listed.is_none_or(|ids| !ids.contains(id)));
        let start_if_missing = if is_new { log.next_sequence() } else { 0 };
        let position = log.position(&position_name(id), start_if_missing).map_err(Failure::storage)?;
        ports.push(EffectPort::new(stage, Some(position)));
    }
    Ok(ports)
}
