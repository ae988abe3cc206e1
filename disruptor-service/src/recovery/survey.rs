//! Reads everything that [`judge`](super::judge) needs. It decides nothing, and writes nothing.

use std::ops::Range;
use std::sync::Arc;

use disruptor_engine::Error;
use disruptor_journal::Sequence;

use super::partitions::check_keys;
use super::routes;
use crate::base::declaration::Declaration;
use crate::base::failure::{Failure, FailureKind};
use crate::config::Config;
use crate::snapshot::{NOTES, Snapshot};
use crate::stages::wiring::Recipe;
use crate::stored::decisions::Decisions;

use crate::stored::manifest::{self, Manifest, Stage};
use crate::stored::outputs::Written;
use crate::stored::source::Source;

/// The stored data, as far as it decides whether a build can run.
#[derive(Clone)]
pub(crate) struct Survey {
    /// Whether this is a standby's copy, which may lack entries and the effects' positions.
    pub(crate) is_standby: bool,
    pub(crate) log: Range<Sequence>,
    /// The newest manifest, or what older data shows instead.
    pub(crate) manifest: Manifest,
    /// False if the data has neither a manifest nor a snapshot, so that its stateful stages are unknown.
    pub(crate) lists_stages: bool,
    /// The snapshots, the newest first.
    pub(crate) snapshots: Vec<Candidate>,
    /// Why a snapshot was left out.
    pub(crate) problem: Option<String>,
    /// Which outputs are stored. `None` if the run writes no outputs.
    pub(crate) written_outputs: Option<Written>,
    /// See [`Source::pending_effects`].
    pub(crate) pending_effects: Vec<(String, Sequence)>,
    /// The shards for which this build sends a recent call to another worker than the stored build did.
    pub(crate) rerouted: Vec<&'static str>,
}

impl Survey {
    /// Returns a copy of the survey that has this `manifest`, and no snapshot other than `snapshot`.
    ///
    /// The replay tool uses the copy to test whether a replay can start at `snapshot`, or at sequence 0 if
    /// that is `None`. Outputs, effects and rerouted shards are left out, so that they can't affect the test.
    pub(crate) fn with_only(&self, snapshot: Option<&Candidate>, manifest: &Manifest) -> Self {
        Self {
            is_standby: self.is_standby,
            log: self.log.clone(),
            manifest: manifest.clone(),
            lists_stages: true,
            snapshots: Vec::from_iter(snapshot.cloned()),
            problem: None,
            written_outputs: None,
            pending_effects: Vec::new(),
            rerouted: Vec::new(),
        }
    }
}

/// A stored snapshot.
#[derive(Clone)]
pub(crate) struct Candidate {
    pub(crate) snapshot: Arc<Snapshot>,
    pub(crate) bytes: usize,
    /// The first later entry that can change a state.
    pub(crate) next_state_change: Option<Sequence>,
}

/// Reads the snapshots, the manifest and the effects' positions. A damaged snapshot is left out, and reported
/// as the survey's `problem`.
///
/// `written_outputs` says which outputs are stored, and is `None` if the run writes no outputs.
pub(crate) fn survey<D: Declaration>(
    log: &impl Source,
    recipe: &Recipe<D>,
    config: &Config,
    decisions: &Decisions,
    written_outputs: Option<Written>,
) -> Result<Survey, Failure> {
    let sequences = log.sequences()?;
    let mut problem = None;
    let snapshots = read_snapshots(log, sequences.end, config, &mut problem)?;
    let newest = snapshots.first().map(|candidate| &*candidate.snapshot);
    let stored_manifest = read_manifest(log, &snapshots, &mut problem)?;
    // A manifest and a snapshot both name the stateful stages.
    let lists_stages = stored_manifest.is_some() || newest.is_some();
    let manifest = stored_manifest.unwrap_or_else(|| {
        // No manifest is stored, so reconstruct one. The log has a separate list of the effects.
        let effects = log.listed_effects().ok().flatten().unwrap_or_default();
        infer_manifest(newest, decisions, &effects)
    });
    let pending_effects = log.pending_effects()?;
    if manifest.partition == config.partition {
        check_keys::<D>(log, config)?;
    }
    // A snapshot holds sample inputs, and says which worker of a shard got each. Find the shards in which
    // this build would send one of those inputs to another worker.
    let rerouted = newest.map_or_default(|snapshot| routes::rerouted(recipe, snapshot, &manifest, config));
    Ok(Survey {
        is_standby: false,
        log: sequences,
        manifest,
        lists_stages,
        snapshots,
        problem,
        written_outputs,
        pending_effects,
        rerouted,
    })
}

/// Reads the stored snapshots, the newest first. A damaged one is left out, and described in `problem`.
fn read_snapshots(
    log: &impl Source,
    log_end: Sequence,
    config: &Config,
    problem: &mut Option<String>,
) -> Result<Vec<Candidate>, Failure> {
    let mut snapshots = Vec::new();
    // Each snapshot is stored as a note, a named value that is kept with the log.
    for name in NOTES {
        let bytes = match log.note(name) {
            Ok(Some(bytes)) => bytes,
            Ok(None) => continue,
            Err(error @ Error::Damaged { .. }) => {
                *problem = Some(format!("recovery ignored a damaged snapshot: {error}"));
                continue;
            }
            Err(error) => return Err(Failure::storage(error)),
        };
        let snapshot = match Snapshot::decode(&bytes) {
            Ok(snapshot) => snapshot,
            // This build doesn't know the snapshot's format. With `ignore_snapshots`, that doesn't matter.
            Err(failure) if failure.kind == FailureKind::Version && config.ignores_snapshots => continue,
            Err(failure) => return Err(failure),
        };
        let next = snapshot.cursor.next;
        let next_state_change =
            if next < log_end { log.find(next, |_, entry| entry.can_change_state())? } else { None };
        snapshots.push(Candidate { snapshot: snapshot.into(), bytes: bytes.len(), next_state_change });
    }
    snapshots.sort_by_key(|it| std::cmp::Reverse(it.snapshot.recency()));
    Ok(snapshots)
}

/// Returns the newest manifest, from the log's note or from the copies that `snapshots` hold. If the note is
/// damaged and a copy is used, `problem` says so.
fn read_manifest(
    log: &impl Source,
    snapshots: &[Candidate],
    problem: &mut Option<String>,
) -> Result<Option<Manifest>, Failure> {
    let has_copy = snapshots.iter().any(|it| it.snapshot.manifest.is_some());
    let from_note = match log.note(manifest::NOTE) {
        Ok(Some(bytes)) => Some(Manifest::decode(&bytes)?),
        Ok(None) => None,
        Err(error @ Error::Damaged { .. }) if has_copy => {
            *problem = Some(format!("recovery took the manifest from a snapshot: {error}"));
            None
        }
        Err(error) => return Err(Failure::storage(error)),
    };
    // A copy can be newer than the note, if the note's last change was lost together with the end of the log.
    let copies = snapshots.iter().filter_map(|candidate| candidate.snapshot.manifest.clone());
    // In a tie, `max_by_key` returns the last item, so the note wins.
    Ok(copies.chain(from_note).max_by_key(|manifest| manifest.generation))
}

/// Reconstructs a manifest for data that was stored without one. `effects` has the names of the effects.
fn infer_manifest(snapshot: Option<&Snapshot>, decisions: &Decisions, effects: &[String]) -> Manifest {
    let saved = snapshot.map_or(&[][..], |snapshot| &snapshot.states);
    let mut stages = Vec::new();
    // A snapshot has one state for each worker of a stage.
    for workers in saved.chunk_by(|one, other| one.stage == other.stage) {
        let name = &workers[0].stage;
        // A stage that isn't in `new_stages` began at 0.
        let first_sequence = decisions.new_stages.get(name).copied().unwrap_or(0);
        stages.push(Stage { workers: Some(workers.len()), ..Stage::new(name, first_sequence) });
    }
    let mut retired = Vec::new();
    // `new_stages` has the stateful stages that were added to the service later. Those with a state in the
    // snapshot are in `stages` already.
    for (name, &first_sequence) in &decisions.new_stages {
        if saved.iter().any(|state| state.stage == *name) {
            continue;
        }
        // The stage has no state in the snapshot. If it began before the snapshot, it must have been removed.
        let was_removed = snapshot.is_some_and(|snapshot| first_sequence < snapshot.cursor.next);
        if was_removed {
            // The manifest lists removed stages as `retired`, so that no other stage gets their ids.
            retired.push(name.clone());
        } else {
            stages.push(Stage::new(name, first_sequence));
        }
    }
    stages.extend(effects.iter().map(|name| Stage { is_effect: true, ..Stage::new(name, 0) }));
    Manifest::with_stages(stages, retired)
}
