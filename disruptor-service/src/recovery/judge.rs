//! Decides whether a build can run on the stored data, and from which snapshot. It does no I/O.
//!
//! A *declared* stage (`StageInfo`) is one of this build, and a *stored* stage (`Stage`) is one in a
//! manifest. A declared stage *continues* a stored one if they are the same stage, perhaps renamed. The
//! `Survey` is what was read from the stored data. A *run* is one life of the service, from a recovery to a
//! failure or a stop. `new_stage`, `removed_stage`, `renamed_stage`, `reshard` and `ignore_snapshots` are
//! settings of the service's builder.
//!
//! The manifest records the sequence at which each change took effect. A new change gets `UNRECORDED`, which
//! lies after every entry, until a leader replaces it with the end of the log.

use disruptor_journal::Sequence;

use super::Survey;
use super::survey::Candidate;
use crate::base::declaration::{StageInfo, StageKind};
use crate::base::failure::{Failure, FailureKind};
use crate::config::{Config, RenamedStage};
use crate::ring::plan::Plan;
use crate::snapshot::{Age, Snapshot};
use crate::stored::contract::{Rollback, STATE_PREFIX};
use crate::stored::cursor::check_version;
use crate::stored::effect_names::{EFFECT_PREFIX, position_name};
use crate::stored::manifest::{Manifest, Stage, UNRECORDED};

/// Returns how this build starts on the surveyed data, or why it must not. `stages` are the build's stages,
/// and `leads` says whether this replica is the leader.
pub(crate) fn judge(
    stages: &[StageInfo],
    config: &Config,
    mut survey: Survey,
    leads: bool,
) -> Result<Plan, Failure> {
    let chosen = take_chosen_snapshot(&mut survey, config)?;
    let mut draft = Draft {
        config,
        survey: &survey,
        chosen: chosen.as_ref(),
        // A standby can't rely on an empty log, because it may just not have received the entries yet.
        is_empty: leads && survey.log.end == 0,
        // `replace_stages` fills in the stages.
        manifest: Manifest { stages: Vec::new(), ..survey.manifest.clone() },
        resharded: Vec::new(),
        rebuilds: config.ignores_snapshots,
    };
    draft.replace_stages(stages)?;
    judge_types(&mut draft.manifest, config, draft.is_empty)?;
    draft.outdate_snapshots();
    // Only a leader knows how far the effects have got, and where the log ends.
    if leads {
        // Fail if this build drops an effect that still has calls to handle.
        pending_effect(&survey.manifest, &draft.manifest, &survey.pending_effects, config)?;
        // The changes that are still `UNRECORDED` take effect at the end of the log.
        draft.manifest = draft.manifest.recorded_at(survey.log.end);
    }
    draft.count_generation();
    Ok(Plan {
        needs_snapshot: draft.needs_snapshot(),
        manifest: draft.manifest,
        resharded: draft.resharded,
        snapshot_bytes: chosen.as_ref().map_or(0, |it| it.bytes),
        snapshot: chosen.map(|it| it.snapshot),
    })
}

/// A plan while it is made.
struct Draft<'a> {
    config: &'a Config,
    survey: &'a Survey,
    chosen: Option<&'a Candidate>,
    /// True if a leader has an empty log, so that nothing depends on the stored stages.
    is_empty: bool,
    manifest: Manifest,
    /// The stages whose saved states must be divided among other workers.
    resharded: Vec<String>,
    /// True if the states are computed anew from the whole log.
    rebuilds: bool,
}

impl Draft<'_> {
    /// Fills the manifest with this build's stateful stages and effects, and records which stored stages the
    /// build has removed. Fails if the build can't start with these changes.
    fn replace_stages(&mut self, stages: &[StageInfo]) -> Result<(), Failure> {
        let survey = self.survey;
        let declared: Vec<_> = stages.iter().filter(|info| info.kind != StageKind::Plain).collect();
        let Matches { continued, vanished } =
            match_stages(&declared, &survey.manifest, self.config, self.is_empty)?;
        self.retire(&vanished);
        // Fail if the replay would lose messages that a removed stage has sent to other services.
        check_messages(&self.manifest, self.chosen)?;
        for (info, stored) in declared.iter().zip(continued) {
            self.add_stage(info, stored)?;
        }
        Ok(())
    }

    /// Records in the manifest which stateful stages this build has removed. `UNRECORDED` stands for the end
    /// of the log, until a leader fills in that sequence.
    fn retire(&mut self, vanished: &[&Stage]) {
        for stage in vanished.iter().filter(|stage| !stage.is_effect) {
            // Older snapshots may hold a state under this id, so no other stage may ever get it.
            self.manifest.retired.push(stage.id.clone());
            // Without the stage, a replay can't reproduce the results of the entries so far.
            self.manifest.replays_from = UNRECORDED;
            if stage.sends && !self.is_empty {
                // Nor can it reproduce the messages that the stage may have sent to other services.
                self.manifest.messages_from = UNRECORDED;
            }
        }
    }

    /// Adds a declared stage to the new manifest. `stored` is the same stage in the old manifest, perhaps
    /// under another name, or `None` for a new stage.
    fn add_stage(&mut self, info: &StageInfo, stored: Option<&Stage>) -> Result<(), Failure> {
        let mut stage = match stored {
            Some(stored) => stored.clone(),
            None => self.new_stage(info)?,
        };
        let is_renamed = stage.name != info.name;
        if is_renamed {
            // The new name may be a former one, if an earlier rename is undone.
            stage.former_names.retain(|former| former != info.name);
            stage.former_names.push(std::mem::replace(&mut stage.name, info.name.to_owned()));
        }
        self.change_workers(&mut stage, info)?;
        stage.workers = Some(info.workers);
        // `sends` stays set, because an earlier build of the stage may have sent messages.
        stage.sends |= info.sends;
        stage.shard_key = info.shard_key.map(str::to_owned);
        self.manifest.stages.push(stage);
        Ok(())
    }

    /// Creates the manifest's record of a stage that the stored data lacks. An effect starts at the end of
    /// the log, and so does a stage that the setting `new_stage` names. Any other stage starts at sequence 0.
    fn new_stage(&mut self, info: &StageInfo) -> Result<Stage, Failure> {
        let is_effect = info.kind == StageKind::Effect;
        let starts_at_end = is_effect || self.config.new_stages.iter().any(|name| name == info.name);
        let first = if starts_at_end {
            // A leader replaces this with the end of the log.
            UNRECORDED
        } else {
            self.require_whole_log(info)?;
            0
        };
        let id = unused_id(info.name, &self.survey.manifest);
        Ok(Stage { id, ..Stage::new(info.name, is_effect, first) })
    }

    /// Plans that a new stage gets its state from a replay of the whole log. Fails if a snapshot was chosen,
    /// because the replay would then begin after that snapshot, which has no state for the stage.
    fn require_whole_log(&mut self, info: &StageInfo) -> Result<(), Failure> {
        if let Some(chosen) = self.chosen {
            let reason = "the stored data has no such stage; `new_stage` lets a new stage start \
                          empty, and `renamed_stage` keeps the state of a renamed stage";
            return Err(unloadable(info, &chosen.snapshot, reason));
        }
        // The existing snapshots lack the new stage, so the replay counts as a rebuild, which outdates them.
        // The exception is data with neither a manifest nor a snapshot. It doesn't name its stages, so the
        // stage may have existed all along.
        if self.survey.knows_stages {
            self.rebuilds = true;
        }
        Ok(())
    }

    /// Handles a build that divides the stage's calls among its workers differently than before, for example
    /// among more workers. Records that change, and adds the stage to `resharded` if its states in the chosen
    /// snapshot must move to other workers. Fails if this build can't start from those states.
    fn change_workers(&mut self, stage: &mut Stage, info: &StageInfo) -> Result<(), Failure> {
        let change = self.record_layout_change(stage, info);
        let Some(chosen) = self.chosen else { return Ok(()) };
        if !stage.is_effect && must_reshard(stage, info, self.config, chosen, change.as_deref())? {
            self.resharded.push(info.name.to_owned());
            // The old workers handled the calls before `resharded_at`, and a replay on the new workers can't
            // reproduce those results.
            self.manifest.replays_from = self.manifest.replays_from.max(stage.resharded_at);
        }
        Ok(())
    }

    /// If this build sends calls to other workers than the stored stage did, records that in the stage and in
    /// the manifest, and returns a description of the change.
    fn record_layout_change(&mut self, stage: &mut Stage, info: &StageInfo) -> Option<String> {
        if self.is_empty {
            return None;
        }
        let is_rerouted = self.survey.rerouted.contains(&info.name);
        let change = layout_change(stage, info, self.config, is_rerouted)?;
        stage.resharded_at = UNRECORDED;
        stage.reshards += 1;
        // The hashes of the earlier snapshots cover the old workers.
        self.manifest.hashes_from = UNRECORDED;
        // Without a snapshot, the new workers compute their states from the whole log.
        if self.chosen.is_none() {
            self.rebuilds = true;
        }
        Some(change)
    }

    /// Records in the manifest what is no longer valid in the snapshots so far: their states, or only their
    /// hashes, which the replicas compare to detect a divergence.
    fn outdate_snapshots(&mut self) {
        if self.rebuilds {
            // Both their states and their hashes are outdated.
            self.manifest.rebuilt_at = UNRECORDED;
            self.manifest.hashes_from = UNRECORDED;
        } else if self.removes_or_reorders_stages() {
            // Their states stay usable, but their hashes can no longer be compared.
            self.manifest.hashes_from = UNRECORDED;
        }
    }

    /// Whether this build lacks one of the stored stateful stages, or has them in another order.
    fn removes_or_reorders_stages(&self) -> bool {
        let old = &self.survey.manifest;
        let old_ids = stateful_stages(old).map(|stage| &stage.id);
        let new_ids = stateful_stages(&self.manifest).map(|stage| &stage.id);
        // Ignore the added stages: one that starts at the end of the log adds nothing to the earlier hashes.
        let kept_ids = new_ids.filter(|&id| old.stages.iter().any(|stored| stored.id == *id));
        kept_ids.ne(old_ids)
    }

    /// Increases the manifest's generation, which counts its changes, if this plan changes anything. For a
    /// rebuild, this also records the new generation in `rebuilt_in`.
    fn count_generation(&mut self) {
        let has_changed = self.manifest != self.survey.manifest;
        // A rebuild counts even if the manifest is otherwise the same. Two rebuilds at the same sequence each
        // write a snapshot, and only the generation tells which is newer.
        if has_changed || self.rebuilds {
            self.manifest.generation += 1;
        }
        if self.rebuilds {
            self.manifest.rebuilt_in = self.manifest.generation;
        }
    }

    /// Returns true if the run must write a snapshot, because its states or its stateful stages differ from
    /// the stored ones.
    fn needs_snapshot(&self) -> bool {
        if self.is_empty {
            return false;
        }
        if self.rebuilds || !self.resharded.is_empty() {
            return true;
        }
        let old = &self.survey.manifest;
        // Generation 0 stands for data that was stored without a manifest.
        let has_stored_manifest = old.generation > 0;
        // Each snapshot has a spare copy of the manifest, in case the stored one gets damaged. Changed stages
        // need a new copy.
        has_stored_manifest && stateful_stages(&self.manifest).ne(stateful_stages(old))
    }
}

fn stateful_stages(manifest: &Manifest) -> impl Iterator<Item = &Stage> {
    manifest.stages.iter().filter(|stage| !stage.is_effect)
}

/// Fails if the recovery would replay entries for which a stage that is now removed may have sent messages to
/// other services. The replay wouldn't produce those messages again, so they would be lost.
fn check_messages(manifest: &Manifest, chosen: Option<&Candidate>) -> Result<(), Failure> {
    // The first replayed entry that can change a state, or `None` if the snapshot is followed by no such
    // entry. Without a snapshot, the whole log is replayed.
    let first_replayed = chosen.map_or(Some(0), |it| it.next_change);
    let Some(sequence) = first_replayed else { return Ok(()) };
    // From `messages_from` on, no removed stage has sent a message.
    if sequence >= manifest.messages_from {
        return Ok(());
    }
    let reason = "a removed stage may have sent messages from here on, which this build would lose; start from a \
                  later snapshot, which the old build writes when it is stopped gracefully";
    Err(Failure::new(FailureKind::Settings, reason).at(sequence))
}

/// Adds the schemas of this build's types to the manifest. Fails if those types can't read the stored data.
fn judge_types(manifest: &mut Manifest, config: &Config, is_empty: bool) -> Result<(), Failure> {
    // Only the schemas of data that this build will read matter, and an empty log has no such data.
    if is_empty {
        manifest.schemas.0.clear();
    } else {
        forget_schemas_of_unloaded_states(manifest, config);
    }
    let Manifest { stages, schemas, .. } = manifest;
    let key_of = |part: &str| schema_key(part, stages.as_slice());
    // With `JudgedByData`, a build may go back to an earlier type. Its recovery then stops only if it meets a
    // value that it can't read.
    let admitted = schemas.admit(&config.contract, key_of, Rollback::JudgedByData);
    admitted.map_err(|reason| Failure::new(FailureKind::Settings, reason))
}

/// Removes the schemas of the saved states that this build won't load: those of removed stages, or with
/// `ignore_snapshots`, all of them.
fn forget_schemas_of_unloaded_states(manifest: &mut Manifest, config: &Config) {
    let Manifest { stages, schemas, .. } = manifest;
    let is_loaded = |id: &str| !config.ignores_snapshots && stages.iter().any(|stage| stage.id == id);
    schemas.0.retain(|key, _| match key.strip_prefix(STATE_PREFIX) {
        Some(stage_id) => is_loaded(stage_id),
        // This isn't the schema of a state.
        None => true,
    });
}

/// Returns the key under which the manifest stores the schema of a part of the contract, such as `input`.
/// The two differ only for a state: the contract uses its stage's name, and the manifest the stage's id.
fn schema_key(part: &str, stages: &[Stage]) -> String {
    if let Some(stage_name) = part.strip_prefix(STATE_PREFIX)
        && let Some(stage) = stages.iter().find(|stage| stage.name == stage_name)
    {
        return format!("{STATE_PREFIX}{}", stage.id);
    }
    part.to_owned()
}

/// Chooses the snapshot from which the run starts, removes it from `survey.snapshots`, and returns it.
/// Returns `None` if the run replays the whole log. Fails if the snapshot has a later version of the service
/// than this build.
fn take_chosen_snapshot(survey: &mut Survey, config: &Config) -> Result<Option<Candidate>, Failure> {
    let Some(index) = choose_snapshot(survey, config)? else { return Ok(None) };
    let chosen = survey.snapshots.swap_remove(index);
    check_version(chosen.snapshot.cursor.version, config.version)?;
    Ok(Some(chosen))
}

/// Returns the index of the newest snapshot from which the log and the outputs can continue, or `None` if the
/// run must replay the whole log instead. Fails if neither is possible.
fn choose_snapshot(survey: &Survey, config: &Config) -> Result<Option<usize>, Failure> {
    let newest_first = survey.snapshots.iter().map(|it| &*it.snapshot).enumerate();
    let usable: Vec<_> = newest_first.filter(|(_, it)| is_usable(it, survey, config)).collect();
    let Some((_, oldest)) = usable.last() else {
        check_log_is_complete(survey)?;
        return Ok(None);
    };
    // A run doesn't produce the outputs from before its snapshot again, so the output stream must already
    // have them. `written` is `None` if the run writes no outputs.
    let has_its_outputs = |it: &Snapshot| survey.written.is_none_or(|written| written.includes(it.produced));
    if let Some((index, _)) = usable.iter().find(|(_, it)| has_its_outputs(it)) {
        return Ok(Some(*index));
    }
    // Every usable snapshot is ahead of the stored outputs, so only a replay of the whole log can fill the
    // gap. But a replay doesn't lead to the current states if `reshard` has ever moved states to other
    // workers. `moved_at` is 0 if it never has.
    let has_moved_states = survey.manifest.moved_at() != 0;
    let has_whole_log = survey.log.start == 0;
    if has_whole_log && !has_moved_states {
        return Ok(None);
    }
    let reason = "the output stream ends before the oldest snapshot";
    Err(Failure::new(FailureKind::OutputsBehind, reason).at(oldest.cursor.next))
}

/// Whether a run may start from this snapshot. This doesn't check the outputs.
fn is_usable(snapshot: &Snapshot, survey: &Survey, config: &Config) -> bool {
    let Survey { log, manifest, .. } = survey;
    let is_within_log = (log.start..=log.end).contains(&snapshot.cursor.next);
    if config.ignores_snapshots || !is_within_log {
        return false;
    }
    let last_rebuild = Age { next: manifest.rebuilt_at, generation: manifest.rebuilt_in };
    // Despite its name, `age` is smaller for an older snapshot.
    let predates_rebuild = snapshot.age() < last_rebuild;
    let is_log_shortened = log.start > 0;
    // A snapshot from before the last rebuild of the states is outdated. But if retention has removed the
    // log's beginning, a full replay is impossible, and such a snapshot is better than none.
    !predates_rebuild || is_log_shortened
}

/// Fails if retention has removed the beginning of the log, which a run without a snapshot needs.
fn check_log_is_complete(survey: &Survey) -> Result<(), Failure> {
    if survey.log.start == 0 {
        return Ok(());
    }
    let cause = survey.problem.as_deref().unwrap_or("there is no usable snapshot");
    let reason = format!("retention has removed the log before this sequence, and {cause}");
    Err(Failure::new(FailureKind::Snapshot, reason).at(survey.log.start))
}

struct Matches<'a> {
    /// For each declared stage, the stored stage that it continues.
    continued: Vec<Option<&'a Stage>>,
    /// The stored stages that no declared stage continues. It starts with all of them, and each match removes
    /// one.
    vanished: Vec<&'a Stage>,
}

impl Matches<'_> {
    /// Gives each declared stage that has no match yet the first unmatched stored stage that `is_pair`
    /// accepts, and removes that stage from `vanished`.
    fn pair(&mut self, declared: &[&StageInfo], is_pair: impl Fn(&Stage, &StageInfo) -> bool) {
        for (&info, continued) in declared.iter().zip(&mut self.continued) {
            if continued.is_none() {
                let found = self.vanished.iter().position(|&stage| is_pair(stage, info));
                *continued = found.map(|index| self.vanished.remove(index));
            }
        }
    }

    /// Deals with the *lost* stages: stateful stored stages that this build lacks, although `removed_stage`
    /// doesn't name them. A lost stage is a failure. With `ignore_snapshots`, it counts as removed or renamed
    /// instead, and is a failure only if a rename is ambiguous.
    fn settle_lost(&mut self, declared: &[&StageInfo], config: &Config) -> Result<(), Failure> {
        let is_lost = |stage: &Stage| !stage.is_effect && !config.removed_stages.contains(&stage.name);
        let Some(lost_index) = self.vanished.iter().position(|&stage| is_lost(stage)) else { return Ok(()) };
        let lost = self.vanished[lost_index];
        let successors = self.possible_successors(lost, declared, config);
        if !config.ignores_snapshots {
            return Err(lost_stage(lost, &successors, declared));
        }
        // `ignore_snapshots` gives up all saved states. A rename still matters, because a renamed stage keeps
        // its id, which seeds its random numbers.
        let is_only_loss = self.vanished.iter().filter(|&&stage| is_lost(stage)).count() == 1;
        match successors.as_slice() {
            // No added stage can be its successor, so the stage was removed.
            [] => Ok(()),
            // One lost stage and one added stage are taken for a rename, which keeps the seed.
            [successor] if is_only_loss => {
                self.continued[*successor] = Some(self.vanished.remove(lost_index));
                Ok(())
            }
            _ => Err(lost_stage(lost, &successors, declared)),
        }
    }

    /// Returns the indexes of the declared stages that are unmatched, and may be `lost` under another name.
    fn possible_successors(&self, lost: &Stage, declared: &[&StageInfo], config: &Config) -> Vec<usize> {
        (0..declared.len())
            .filter(|&index| self.continued[index].is_none() && may_continue(lost, declared[index], config))
            .collect()
    }
}

/// Returns the failure for a stateful stage that this build lacks. It suggests a rename to the first of
/// `successors`, which are indexes into `declared`.
fn lost_stage(lost: &Stage, successors: &[usize], declared: &[&StageInfo]) -> Failure {
    let name = &lost.name;
    let renamed = successors.first().map_or("NEW_NAME", |index| declared[*index].name);
    let reason = format!(
        "the stored data has a stateful stage `{name}` that this build lacks; call \
         `removed_stage({name:?})` to drop its state, or \
         `renamed_stage({name:?}, {renamed:?})` to keep it"
    );
    Failure::new(FailureKind::Settings, reason)
}

/// Whether the declared stage may be the stored one under another name.
fn may_continue(stored: &Stage, info: &StageInfo, config: &Config) -> bool {
    let has_same_kind = stored.is_effect == (info.kind == StageKind::Effect);
    let is_announced_as_new = config.new_stages.iter().any(|name| name == info.name);
    let is_announced_as_removed = config.removed_stages.contains(&stored.name);
    has_same_kind && !is_announced_as_new && !is_announced_as_removed
}

/// Returns the `renamed_stage` settings that haven't been applied to the stored manifest yet. Unless the log
/// `is_empty`, this fails if one of them would give a stored stage the name of another stored stage.
fn unapplied_renames<'a>(
    old: &Manifest,
    config: &'a Config,
    is_empty: bool,
) -> Result<Vec<&'a RenamedStage>, Failure> {
    let is_done = |rename: &RenamedStage| {
        old.stages.iter().any(|stage| stage.name == rename.new && stage.former_names.contains(&rename.old))
    };
    let is_stored = |name: &String| old.stages.iter().any(|stage| stage.name == *name);
    let renames: Vec<_> = config.renamed_stages.iter().filter(|rename| !is_done(rename)).collect();
    for RenamedStage { old: from, new: to } in &renames {
        if is_stored(from) && is_stored(to) && !is_empty {
            let reason = format!("`{from}` can't be renamed to `{to}`, which is another stored stage");
            return Err(Failure::new(FailureKind::Settings, reason + "; rename or remove that stage first"));
        }
    }
    Ok(renames)
}

/// Pairs each declared stage with the stored stage that it continues, by these rules in order: a
/// `renamed_stage` setting, the same name, or a former name of the stored stage. Fails if a stateful stored
/// stage is left over, unless the program has agreed to lose its state or the log `is_empty`.
fn match_stages<'a>(
    declared: &[&StageInfo],
    old: &'a Manifest,
    config: &Config,
    is_empty: bool,
) -> Result<Matches<'a>, Failure> {
    let renames = unapplied_renames(old, config, is_empty)?;
    let mut matches =
        Matches { continued: vec![None; declared.len()], vanished: Vec::from_iter(&old.stages) };
    matches.pair(declared, |stage, info| {
        renames.iter().any(|rename| rename.new == info.name && stage.is(&rename.old, info))
    });
    matches.pair(declared, |stage, info| stage.is(info.name, info));
    // A former name matches without a setting, so that the build from before a rename can be deployed again.
    matches.pair(declared, |stage, info| {
        may_continue(stage, info, config) && stage.former_names.iter().any(|former| former == info.name)
    });
    if !is_empty {
        matches.settle_lost(declared, config)?;
    }
    Ok(matches)
}

/// Returns the id for a new stage: its name, with a number if a stored or removed stage has that id.
fn unused_id(name: &str, old: &Manifest) -> String {
    let is_used = |id: &String| old.retired.contains(id) || old.stages.iter().any(|stage| stage.id == *id);
    let mut ids = std::iter::once(name.to_owned()).chain((2..).map(|number| format!("{name}#{number}")));
    ids.find(|id| !is_used(id)).expect("the numbers don't end")
}

/// Describes why this build would send calls to other workers than the stored stage did, or returns `None` if
/// it wouldn't. `is_rerouted` says that the survey has found a recent call that this build sends to another
/// worker.
fn layout_change(stored: &Stage, info: &StageInfo, config: &Config, is_rerouted: bool) -> Option<String> {
    if let Some(workers) = stored.workers.filter(|workers| *workers != info.workers) {
        return Some(format!("the stored stage has {workers} workers, and this build has {}", info.workers));
    }
    // A single worker gets every call, whatever its key is.
    if info.workers == 1 {
        return None;
    }
    if is_rerouted {
        return Some("this build computes other shard keys for recent calls".to_owned());
    }
    // Otherwise, compare the names of the shard keys, if both are known. `renamed_shard_key` declares that
    // only the name has changed.
    let old = stored.shard_key.as_deref()?;
    let new = info.shard_key?;
    let is_renamed = config.renamed_shard_keys.iter().any(|it| it.stage == info.name && it.old == old);
    if old == new || is_renamed {
        return None;
    }
    Some(format!(
        "the stored stage has the shard key `{old}`, and this build has `{new}` (if every call keeps its \
         key, call `renamed_shard_key({:?}, {old:?})`)",
        info.name
    ))
}

/// Returns true if the stage's states in the chosen snapshot must move to other workers. Fails if this build
/// can't start the stage from that snapshot. `change` describes how the build's workers differ from the
/// stored stage's, if they do.
fn must_reshard(
    stage: &Stage,
    info: &StageInfo,
    config: &Config,
    chosen: &Candidate,
    change: Option<&str>,
) -> Result<bool, Failure> {
    if count_states(&chosen.snapshot, stage) == 0 {
        check_start_without_states(stage, info, config, chosen, change)?;
        return Ok(false);
    }
    let change = match change {
        Some(change) => change,
        // The snapshot may be from before a recorded change, so compare the build with the snapshot as well.
        None if has_other_workers(&chosen.snapshot, stage, info) => "the snapshot has other workers",
        None => return Ok(false),
    };
    check_reshard(stage, info, config, chosen, change)?;
    Ok(true)
}

/// Returns how many states a snapshot has for a stage. Each worker saves one.
fn count_states(snapshot: &Snapshot, stage: &Stage) -> usize {
    snapshot.states.iter().filter(|saved| saved.stage == stage.id).count()
}

/// Whether the snapshot's states of the stage were saved by other workers than this build has.
fn has_other_workers(snapshot: &Snapshot, stage: &Stage, info: &StageInfo) -> bool {
    let saved_stage = snapshot.manifest.iter().flat_map(|it| &it.stages).find(|it| it.id == stage.id);
    let saved_reshards = saved_stage.map_or(0, |it| it.reshards);
    // A reshard may keep the number of workers, for example if only the shard key changes.
    let is_resharded_since = saved_reshards != stage.reshards;
    count_states(snapshot, stage) != info.workers || is_resharded_since
}

/// Fails unless a stage can start from a snapshot that has no state for it. Such a stage starts empty, which
/// is right only if it began at the snapshot or later. `change` describes how the build's workers differ from
/// the stored stage's, if they do.
fn check_start_without_states(
    stage: &Stage,
    info: &StageInfo,
    config: &Config,
    chosen: &Candidate,
    change: Option<&str>,
) -> Result<(), Failure> {
    let began_before_snapshot = stage.first < chosen.snapshot.cursor.next;
    if began_before_snapshot {
        return Err(unloadable(info, &chosen.snapshot, "the snapshot has no state for this stage"));
    }
    let Some(change) = change else { return Ok(()) };
    // The workers have changed, which matters only if the stage has handled a call. `next_change` is the
    // first entry after the snapshot that can change a state, so without one the stage is still empty.
    let may_have_handled_calls = chosen.next_change.is_some();
    if !may_have_handled_calls {
        return Ok(());
    }
    check_reshard(stage, info, config, chosen, change)
}

/// Fails unless this build can move the stage's states to the new workers. `change` says how those differ.
fn check_reshard(
    stage: &Stage,
    info: &StageInfo,
    config: &Config,
    chosen: &Candidate,
    change: &str,
) -> Result<(), Failure> {
    let refusal = |way_out: &str| unloadable(info, &chosen.snapshot, &format!("{change}; {way_out}"));
    let has_reshard_setting = config.reshards.iter().any(|(name, _)| *name == info.name);
    if !has_reshard_setting {
        return Err(refusal("call `reshard` to move the state to the new workers"));
    }
    // `next_change` is the first entry after the snapshot that can change a state. If it comes before the
    // change of workers, the old workers have handled it, and a replay on the new workers can't reproduce its
    // results.
    if chosen.next_change.is_some_and(|sequence| sequence < stage.resharded_at) {
        return Err(refusal(
            "the old workers have handled calls since their last snapshot, so start the old build and stop \
             it gracefully first",
        ));
    }
    Ok(())
}

/// Returns the failure for a stage that can't start from this snapshot.
fn unloadable(info: &StageInfo, snapshot: &Snapshot, reason: &str) -> Failure {
    Failure::new(FailureKind::Snapshot, reason).at(snapshot.cursor.next).in_stage(info.name)
}

/// Fails if the new manifest drops an effect that still has calls to handle, unless `removed_stage` names it.
/// Only a leader can tell, because a standby's positions lag.
///
/// For each effect with such calls, `pending` has the name of its stored position, and the first such call.
pub(crate) fn pending_effect(
    old: &Manifest,
    new: &Manifest,
    pending: &[(String, Sequence)],
    config: &Config,
) -> Result<(), Failure> {
    for (position, first_pending) in pending {
        let is_dropped = owner_of_position(new, position).is_none();
        if is_dropped {
            check_dropped_effect(old, position, *first_pending, config)?;
        }
    }
    Ok(())
}

/// Returns the effect that stores its position under this name.
fn owner_of_position<'a>(manifest: &'a Manifest, position: &str) -> Option<&'a Stage> {
    manifest.effects().find(|stage| position_name(&stage.id) == position)
}

/// Fails unless `removed_stage` names the effect that stores its position under the name `position`.
fn check_dropped_effect(
    old: &Manifest,
    position: &str,
    first_pending: Sequence,
    config: &Config,
) -> Result<(), Failure> {
    let name = match owner_of_position(old, position) {
        Some(stage) => stage.name.as_str(),
        // No manifest has the effect, so use its escaped id, which follows the prefix in `position`.
        None => &position[EFFECT_PREFIX.len()..],
    };
    // The setting may give the effect's name or its id.
    if config.removed_stages.iter().any(|removed| removed == name || position_name(removed) == position) {
        return Ok(());
    }
    let reason = format!(
        "this build lacks the effect `{name}`, which hasn't handled the calls from this sequence on; \
         call `removed_stage` to discard the pending effects, or `renamed_stage` to keep them"
    );
    Err(Failure::new(FailureKind::Settings, reason).at(first_pending))
}
