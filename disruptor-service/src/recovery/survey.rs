//! Reads everything that [`judge`](super::judge) needs. It decides nothing, and writes nothing.

use std::ops::Range;
use std::sync::Arc;

use disruptor_engine::Error;
use disruptor_journal::Sequence;

use super::routes;
use crate::base::declaration::Declaration;
use crate::base::failure::{Failure, FailureKind};
use crate::config::Config;
use crate::snapshot::{NOTES, Saved, Snapshot};
use crate::stages::wiring::Recipe;
use crate::stored::decisions::Decisions;
use crate::stored::entry::Entry;
use crate::stored::manifest::{self, Manifest, Stage};
use crate::stored::outputs::Written;
use crate::stored::source::Source;

/// The stored data, as far as it decides whether a build can run.
#[derive(Clone)]
pub(crate) struct Survey {
    pub(crate) log: Range<Sequence>,
    /// The newest manifest, or what older data shows instead.
    pub(crate) manifest: Manifest,
    /// False if the data has neither a manifest nor a snapshot, so that its stateful stages are unknown.
    pub(crate) knows_stages: bool,
    /// The snapshots, the newest first.
    pub(crate) snapshots: Vec<Candidate>,
    /// Why a snapshot was left out.
    pub(crate) problem: Option<String>,
    /// Which outputs are stored. `None` if the run writes no outputs.
    pub(crate) written: Option<Written>,
    /// See [`Source::pending_effects`].
    pub(crate) pending_effects: Vec<(String, Sequence)>,
    /// The shards for which this build sends a recent call to another worker than the stored build did.
    pub(crate) rerouted: Vec<&'static str>,
}

impl Survey {
    /// Returns the survey as it would be if this manifest were recorded, and this snapshot were the only one.
    /// The replay tool plans with it, to see whether a replay can start at that snapshot. The copy has no
    /// stored outputs, pending effects or rerouted shards, so they can't affect that plan.
    pub(crate) fn with_only(&self, snapshot: Option<&Candidate>, manifest: &Manifest) -> Self {
        Self {
            log: self.log.clone(),
            manifest: manifest.clone(),
            knows_stages: true,
            snapshots: Vec::from_iter(snapshot.cloned()),
            problem: None,
            written: None,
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
    pub(crate) next_change: Option<Sequence>,
}

/// Reads the snapshots, the manifest and the effects' positions. A damaged snapshot is left out, and reported
/// as the survey's `problem`. `recipe` is needed to run this build's shard routing, and `decisions` to
/// reconstruct a missing manifest. `written` is only passed on: it says which outputs are stored, and is
/// `None` if the run writes no outputs.
pub(crate) fn survey<D: Declaration>(
    log: &impl Source,
    recipe: &Recipe<D>,
    config: &Config,
    decisions: &Decisions,
    written: Option<Written>,
) -> Result<Survey, Failure> {
    let sequences = log.sequences()?;
    let mut problem = None;
    let snapshots = read_snapshots(log, sequences.end, config, &mut problem)?;
    let newest = snapshots.first().map(|it| &*it.snapshot);
    let stored_manifest = read_manifest(log, &snapshots, &mut problem)?;
    // A manifest and a snapshot both name the stateful stages.
    let knows_stages = stored_manifest.is_some() || newest.is_some();
    let manifest = stored_manifest.unwrap_or_else(|| {
        // Without a manifest, a note lists the effects. A missing or unreadable note counts as no effects.
        let effects = log.listed_effects().ok().flatten().unwrap_or_default();
        infer(newest, decisions, &effects)
    });
    let pending_effects = log.pending_effects()?;
    // A snapshot holds sample inputs, with the worker that each reached. Route them again with this build, to
    // find the shards that would choose another worker.
    let rerouted = newest.map_or_else(Vec::new, |it| routes::rerouted(recipe, it, &manifest, config));
    Ok(Survey {
        log: sequences,
        manifest,
        knows_stages,
        snapshots,
        problem,
        written,
        pending_effects,
        rerouted,
    })
}

/// Returns the usable snapshots, the newest first. A damaged one is described in `problem`.
fn read_snapshots(
    log: &impl Source,
    log_end: Sequence,
    config: &Config,
    problem: &mut Option<String>,
) -> Result<Vec<Candidate>, Failure> {
    let mut snapshots = Vec::new();
    // `NOTES` has the names of the notes in which the log stores snapshots, one in each note.
    for name in NOTES {
        let Some(bytes) = read_snapshot_note(log, name, problem)? else { continue };
        let snapshot = match Snapshot::decode(&bytes) {
            Ok(snapshot) => snapshot,
            // With `ignore_snapshots`, a format that this build doesn't know is no failure.
            Err(failure) if failure.kind == FailureKind::Version && config.ignores_snapshots => continue,
            Err(failure) => return Err(failure),
        };
        let next_change = find_change(log, snapshot.cursor.next..log_end)?;
        snapshots.push(Candidate { snapshot: snapshot.into(), bytes: bytes.len(), next_change });
    }
    // Despite its name, `age` is greater for a newer snapshot.
    snapshots.sort_by_key(|it| std::cmp::Reverse(it.snapshot.age()));
    Ok(snapshots)
}

/// Returns the bytes of a snapshot's note, or `None` if it is missing or damaged. Damage is described in
/// `problem`.
fn read_snapshot_note(
    log: &impl Source,
    name: &str,
    problem: &mut Option<String>,
) -> Result<Option<Vec<u8>>, Failure> {
    match log.note(name) {
        Ok(bytes) => Ok(bytes),
        Err(error @ Error::Damaged { .. }) => {
            *problem = Some(format!("recovery ignored a damaged snapshot: {error}"));
            Ok(None)
        }
        Err(error) => Err(Failure::storage(error)),
    }
}

/// Returns the sequence of the first entry that can change a state, in `tail`, the last part of the log.
fn find_change(log: &impl Source, tail: Range<Sequence>) -> Result<Option<Sequence>, Failure> {
    if tail.is_empty() {
        return Ok(None);
    }
    log.find(tail.start, |_, entry: Entry<'_>| entry.can_change_state())
}

/// Returns the newest manifest. The manifest is stored in a note, and snapshots hold copies of it. If the
/// note is damaged and a copy is used instead, `problem` says so.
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
    let copies = snapshots.iter().filter_map(|it| it.snapshot.manifest.clone());
    Ok(copies.chain(from_note).max_by_key(|it| it.generation))
}

/// Reconstructs a manifest for data that was stored without one. The stateful stages are those with a state
/// in the snapshot, and those in `decisions.new_stages`. That map has each stage that was added before there
/// were manifests, with the first sequence that it handles. `effects` has the names of the effects.
fn infer(snapshot: Option<&Snapshot>, decisions: &Decisions, effects: &[String]) -> Manifest {
    let saved = snapshot.map_or(&[][..], |it| &it.states);
    let mut stages = infer_saved_stages(saved, decisions);
    let mut retired = Vec::new();
    // Add the new stages that have no state in the snapshot.
    for (name, &first_sequence) in &decisions.new_stages {
        if saved.iter().any(|state| state.stage == *name) {
            continue;
        }
        // A stage that had started before the snapshot would have a state in it, unless it was removed.
        let was_removed = snapshot.is_some_and(|snapshot| first_sequence < snapshot.cursor.next);
        if was_removed {
            // The manifest lists removed stages as `retired`, so that no other stage gets their ids.
            retired.push(name.clone());
        } else {
            stages.push(stateful_stage(name, first_sequence));
        }
    }
    let is_effect = true;
    let first_sequence = 0;
    stages.extend(effects.iter().map(|name| Stage::new(name, is_effect, first_sequence)));
    Manifest::unrecorded(stages, retired)
}

/// Returns the stages whose states a snapshot has saved.
fn infer_saved_stages(saved: &[Saved], decisions: &Decisions) -> Vec<Stage> {
    let mut stages = Vec::new();
    // A snapshot has one state for each worker of a stage.
    for workers in saved.chunk_by(|one, other| one.stage == other.stage) {
        let name = &workers[0].stage;
        // A stage that isn't in `new_stages` began at 0.
        let first_sequence = decisions.new_stages.get(name).copied().unwrap_or(0);
        stages.push(Stage { workers: Some(workers.len()), ..stateful_stage(name, first_sequence) });
    }
    stages
}

fn stateful_stage(name: &str, first_sequence: Sequence) -> Stage {
    let is_effect = false;
    Stage::new(name, is_effect, first_sequence)
}
