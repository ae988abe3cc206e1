//! Decides whether a build can run on the stored data, and from which snapshot. It does no I/O.
//!
//! A declared stage (`StageInfo`) continues a stored one (`Stage`) if they are the same stage, perhaps
//! renamed.
//!
//! The manifest records the sequence at which each change took effect. A new change gets `UNRECORDED`, which
//! lies after every entry, until a leader replaces it with the end of the log.

use disruptor_journal::Sequence;

use super::Survey;
use super::partitions::admit_partitions;
use super::survey::Candidate;
use crate::base::declaration::{StageInfo, StageKind};
use crate::base::failure::{Failure, FailureKind};
use crate::config::{Config, RenamedStage};
use crate::ring::plan::Plan;
use crate::snapshot::{Recency, Snapshot};
use crate::stored::contract::{Rollback, STATE_PREFIX};
use crate::stored::cursor::check_version;
use crate::stored::effect_names::{EFFECT_PREFIX, position_name};
use crate::stored::manifest::{Manifest, Stage, UNRECORDED};

/// Returns how this build starts on the surveyed data, or why it must not. `stages` are the build's stages.
pub(crate) fn judge(stages: &[StageInfo], config: &Config, mut survey: Survey) -> Result<Plan, Failure> {
    let chosen = choose_snapshot(&survey, config)?.map(|index| survey.snapshots.swap_remove(index));
    if let Some(chosen) = &chosen {
        check_version(chosen.snapshot.cursor.version, config.version)?;
    }
    let mut draft = Draft {
        config,
        survey: &survey,
        chosen: chosen.as_ref(),
        // A standby can't rely on an empty log, because it may just not have received the entries yet.
        is_log_empty: !survey.is_standby && survey.log.end == 0,
        manifest: Manifest { stages: Vec::new(), ..survey.manifest.clone() },
        resharded: Vec::new(),
        rebuilds: config.ignores_snapshots,
    };
    admit_partitions(&mut draft.manifest, config)?;
    draft.replace_stages(stages)?;
    admit_shapes(&mut draft.manifest, config, draft.is_log_empty)?;
    draft.outdate_snapshots();
    // Only a leader knows how far the effects have got, and where the log ends.
    if !survey.is_standby {
        check_dropped_effects(&survey.manifest, &draft.manifest, &survey.pending_effects, config)?;
        draft.manifest = draft.manifest.effective_by(survey.log.end);
    }
    // Two rebuilds at the same sequence each write a snapshot, and only the generation tells which
    // snapshot is newer. So a rebuild counts even if the manifest is unchanged.
    if draft.manifest != draft.survey.manifest || draft.rebuilds {
        draft.manifest.generation += 1;
    }
    if draft.rebuilds {
        draft.manifest.rebuilt_in = draft.manifest.generation;
    }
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
    is_log_empty: bool,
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
        let Matches { continued, unmatched_stored: removed } =
            match_stages(&declared, &survey.manifest, self.config, self.is_log_empty)?;
        for stage in removed.iter().filter(|stage| !stage.is_effect) {
            // Older snapshots may hold a state under this id, so no other stage may ever get it.
            self.manifest.retired.push(stage.id.clone());
            // Without the stage, a replay can reproduce only the results of future entries.
            self.manifest.replays_from = UNRECORDED;
            if stage.sends && !self.is_log_empty {
                // A replay would also lose the messages that the stage may have sent to other services.
                self.manifest.messages_from = UNRECORDED;
            }
        }
        check_replay_loses_no_messages(&self.manifest, self.chosen)?;
        for (info, stored) in declared.iter().zip(continued) {
            self.add_stage(info, stored)?;
        }
        Ok(())
    }

    /// Adds a declared stage to the new manifest. `stored` is the same stage in the old manifest, perhaps
    /// under another name, or `None` for a new stage.
    fn add_stage(&mut self, info: &StageInfo, stored: Option<&Stage>) -> Result<(), Failure> {
        let mut stage = match stored {
            Some(stored) => stored.clone(),
            None => self.new_stage(info)?,
        };
        if stage.name != info.name {
            // The new name may be a former one, if an earlier rename is undone.
            stage.former_names.retain(|former| former != info.name);
            let old_name = std::mem::replace(&mut stage.name, info.name.to_owned());
            stage.former_names.push(old_name);
        }
        self.plan_reshard(&mut stage, info)?;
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
        let first_sequence = if starts_at_end {
            UNRECORDED
        } else {
            self.require_whole_log(info)?;
            0
        };
        let id = unused_id(info.name, &self.survey.manifest);
        Ok(Stage { id, is_effect, ..Stage::new(info.name, first_sequence) })
    }

    /// Prepares for a new stage that computes its state from the whole log. Fails if the run starts from a
    /// snapshot, because the snapshot has no state for that stage.
    fn require_whole_log(&mut self, info: &StageInfo) -> Result<(), Failure> {
        if let Some(chosen) = self.chosen {
            let reason = "the stored data has no such stage; `new_stage` lets a new stage start \
                          empty, and `renamed_stage` keeps the state of a renamed stage";
            return Err(unloadable(info, &chosen.snapshot, reason));
        }
        // Old data may not list its stages, and then this stage may have existed all along. A rebuild
        // outdates all snapshots, so record one only if the stage is surely new.
        if self.survey.lists_stages {
            self.rebuilds = true;
        }
        Ok(())
    }

    /// Adds the stage to `resharded` if its states in the `chosen` snapshot must move to other workers. Fails
    /// if this build can't start from those states.
    fn plan_reshard(&mut self, stage: &mut Stage, info: &StageInfo) -> Result<(), Failure> {
        // Record any change in how calls are divided among the workers, even if no state has to move.
        let layout_change = self.record_layout_change(stage, info);
        // Only a stateful stage that starts from a snapshot has states to move.
        let Some(chosen) = self.chosen else { return Ok(()) };
        if stage.is_effect {
            return Ok(());
        }
        if must_move_states(stage, info, self.config, chosen, layout_change.as_deref())? {
            self.resharded.push(info.name.to_owned());
            // The old workers handled the calls before `resharded_at`. So a replay on the new workers can
            // reproduce results only from that sequence on.
            self.manifest.replays_from = self.manifest.replays_from.max(stage.resharded_at);
        }
        Ok(())
    }

    /// Records a reshard if this build divides the stage's calls among its workers in a new way. Returns a
    /// description of the change, or `None` if there is nothing to record.
    fn record_layout_change(&mut self, stage: &mut Stage, info: &StageInfo) -> Option<String> {
        if self.is_log_empty {
            return None;
        }
        let is_rerouted = self.survey.rerouted.contains(&info.name);
        let change = describe_layout_change(stage, info, self.config, is_rerouted)?;
        stage.resharded_at = UNRECORDED;
        stage.reshards += 1;
        // Replicas compare the hashes of their states. Hashes from before the change cover the old workers,
        // so they can't be compared.
        self.manifest.hashes_from = UNRECORDED;
        // Without a snapshot, the new workers compute their states from the whole log.
        if self.chosen.is_none() {
            self.rebuilds = true;
        }
        Some(change)
    }

    /// Records in the manifest that the existing snapshots, or only their hashes, are outdated, if this build
    /// makes them so. Replicas compare the hashes to detect a divergence.
    fn outdate_snapshots(&mut self) {
        if self.rebuilds {
            // The states are computed anew from the log, which outdates all snapshots and hashes so far.
            self.manifest.rebuilt_at = UNRECORDED;
            self.manifest.hashes_from = UNRECORDED;
        } else if self.removes_or_reorders_stages() {
            // The saved states stay usable, but their hashes can no longer be compared.
            self.manifest.hashes_from = UNRECORDED;
        }
    }

    /// Whether this build lacks one of the stored stateful stages, or has them in another order. Either
    /// change alters a snapshot's hash, which covers the stages' states in order.
    fn removes_or_reorders_stages(&self) -> bool {
        let old = &self.survey.manifest;
        let old_ids = stateful_stages(old).map(|stage| &stage.id);
        let new_ids = stateful_stages(&self.manifest).map(|stage| &stage.id);
        // Ignore added stages. Earlier snapshots have no state for them, so their hashes stay the same.
        let kept_ids = new_ids.filter(|&id| old.stages.iter().any(|stored| stored.id == *id));
        kept_ids.ne(old_ids)
    }

    /// Returns true if the run must write a snapshot, because its states or its stateful stages differ from
    /// the stored ones.
    fn needs_snapshot(&self) -> bool {
        if self.is_log_empty {
            return false;
        }
        if self.rebuilds || !self.resharded.is_empty() {
            return true;
        }
        let old = &self.survey.manifest;
        // Generation 0 stands for data that was stored without a manifest.
        let has_stored_manifest = old.generation > 0;
        // Each snapshot has a spare copy of the manifest, in case the stored manifest gets damaged. If the
        // stateful stages have changed, a new snapshot brings that copy up to date.
        has_stored_manifest && stateful_stages(&self.manifest).ne(stateful_stages(old))
    }
}

fn stateful_stages(manifest: &Manifest) -> impl Iterator<Item = &Stage> {
    manifest.stages.iter().filter(|stage| !stage.is_effect)
}

/// Fails if the replay after the `chosen` snapshot could lose messages to other services.
///
/// A stage that this build lacks may have sent messages for the entries before `messages_from`. A replay of
/// those entries wouldn't produce the messages again.
fn check_replay_loses_no_messages(manifest: &Manifest, chosen: Option<&Candidate>) -> Result<(), Failure> {
    // Find the first replayed entry that can change a state. Only such an entry can cause a message.
    let Some(sequence) = chosen.map_or(Some(0), |candidate| candidate.next_state_change) else {
        return Ok(());
    };
    if sequence >= manifest.messages_from {
        return Ok(());
    }
    let reason = "a removed stage may have sent messages from here on, which this build would lose; start from a \
                  later snapshot, which the old build writes when it is stopped gracefully";
    Err(Failure::new(FailureKind::Settings, reason).at(sequence))
}

/// Adds the shapes of this build's types to the manifest. Fails if those types can't read the stored data.
fn admit_shapes(manifest: &mut Manifest, config: &Config, is_log_empty: bool) -> Result<(), Failure> {
    // Forget the stored shapes of data that this build won't read. With an empty log, it reads no data.
    if is_log_empty {
        manifest.shapes.0.clear();
    } else {
        forget_shapes_of_unloaded_states(manifest, config);
    }
    let Manifest { stages, shapes, .. } = manifest;
    let key_of = |build_key: &str| shape_key(build_key, stages.as_slice());
    // With `JudgedByData`, a build may go back to an earlier version of a type. The recovery then stops only
    // if it meets a stored value that the earlier version can't read.
    let admitted = shapes.admit(&config.contract, key_of, Rollback::JudgedByData);
    admitted.map_err(|reason| Failure::new(FailureKind::Settings, reason))
}

/// Removes the shapes of the saved states that this build won't load: those of removed stages, or with
/// `ignore_snapshots`, all of them.
fn forget_shapes_of_unloaded_states(manifest: &mut Manifest, config: &Config) {
    let Manifest { stages, shapes, .. } = manifest;
    let is_loaded = |id: &str| !config.ignores_snapshots && stages.iter().any(|stage| stage.id == id);
    shapes.0.retain(|key, _| key.strip_prefix(STATE_PREFIX).is_none_or(is_loaded));
}

/// Converts `build_key`, this build's key for a type's shape, into the manifest's key.
///
/// Only the keys of states differ: `state.<stage name>` becomes `state.<stage id>`. Other keys, such as
/// `input`, stay the same.
fn shape_key(build_key: &str, stages: &[Stage]) -> String {
    if let Some(stage_name) = build_key.strip_prefix(STATE_PREFIX)
        && let Some(stage) = stages.iter().find(|stage| stage.name == stage_name)
    {
        return format!("{STATE_PREFIX}{}", stage.id);
    }
    build_key.to_owned()
}

/// Returns the index of the newest snapshot from which the log and the outputs can continue, or `None` if the
/// run must replay the whole log instead. Fails if neither is possible.
fn choose_snapshot(survey: &Survey, config: &Config) -> Result<Option<usize>, Failure> {
    let snapshot_at = |index: usize| &survey.snapshots[index].snapshot;
    let newest_first = 0..survey.snapshots.len();
    let usable: Vec<_> =
        newest_first.filter(|&index| is_usable(snapshot_at(index), survey, config)).collect();
    let Some(&oldest) = usable.last() else {
        check_log_is_complete(survey)?;
        return Ok(None);
    };
    for index in usable {
        // A run that writes no outputs needs none.
        if survey.written_outputs.is_none_or(|written| written.includes(snapshot_at(index).produced)) {
            return Ok(Some(index));
        }
    }
    // Some outputs from before the oldest usable snapshot are missing. Only a replay of the whole log can
    // produce them again.
    let has_whole_log = survey.log.start == 0;
    // If `reshard` has ever moved states between workers, a full replay doesn't lead to the current states.
    let has_moved_states = survey.manifest.states_moved_at() != 0;
    if has_whole_log && !has_moved_states {
        return Ok(None);
    }
    let reason = "the output stream ends before the oldest snapshot";
    Err(Failure::new(FailureKind::OutputsBehind, reason).at(snapshot_at(oldest).cursor.next))
}

/// Whether a run may start from this snapshot. This doesn't check the outputs.
fn is_usable(snapshot: &Snapshot, survey: &Survey, config: &Config) -> bool {
    let Survey { log, manifest, .. } = survey;
    let is_within_log = (log.start..=log.end).contains(&snapshot.cursor.next);
    if config.ignores_snapshots || !is_within_log {
        return false;
    }
    let last_rebuild = Recency { next: manifest.rebuilt_at, generation: manifest.rebuilt_in };
    let predates_rebuild = snapshot.recency() < last_rebuild;
    // A snapshot from before a rebuild of the states is outdated. Use it only if retention has made a full
    // replay impossible.
    let has_lost_log_start = log.start > 0;
    !predates_rebuild || has_lost_log_start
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
    unmatched_stored: Vec<&'a Stage>,
}

impl Matches<'_> {
    /// Lets each declared stage that has no match yet continue the first unmatched stored stage that
    /// `is_pair` accepts.
    fn pair_where(&mut self, declared: &[&StageInfo], is_pair: impl Fn(&Stage, &StageInfo) -> bool) {
        for (&info, continued) in declared.iter().zip(&mut self.continued) {
            if continued.is_none()
                && let Some(index) = self.unmatched_stored.iter().position(|&stored| is_pair(stored, info))
            {
                *continued = Some(self.unmatched_stored.remove(index));
            }
        }
    }

    /// Fails if a stateful stage is stored, this build lacks it, and no `removed_stage` setting names it.
    /// With `ignore_snapshots`, this fails only if it can't guess what became of the stage.
    fn settle_lost(&mut self, declared: &[&StageInfo], config: &Config) -> Result<(), Failure> {
        let is_lost = |stage: &Stage| !stage.is_effect && !config.removed_stages.contains(&stage.name);
        let Some(lost_index) = self.unmatched_stored.iter().position(|&stage| is_lost(stage)) else {
            return Ok(());
        };
        let lost = self.unmatched_stored[lost_index];
        let successors = self.possible_successors(lost, declared, config);
        if !config.ignores_snapshots {
            return Err(lost_stage_failure(lost, &successors, declared));
        }
        // `ignore_snapshots` gives up all saved states, so no state is at risk. But a stage's id seeds its
        // random numbers, and a renamed stage keeps its id. So guess whether the stage was renamed.
        let is_only_loss = self.unmatched_stored.iter().filter(|&&stage| is_lost(stage)).count() == 1;
        match successors.as_slice() {
            // No added stage can be its successor, so the stage was removed.
            [] => Ok(()),
            // One stage is lost and one is added, so assume a rename.
            [successor] if is_only_loss => {
                self.unmatched_stored.remove(lost_index);
                self.continued[*successor] = Some(lost);
                Ok(())
            }
            _ => Err(lost_stage_failure(lost, &successors, declared)),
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
fn lost_stage_failure(lost: &Stage, successors: &[usize], declared: &[&StageInfo]) -> Failure {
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
    let is_announced_as_new = config.new_stages.iter().any(|name| name == info.name);
    let is_announced_as_removed = config.removed_stages.contains(&stored.name);
    stored.has_kind_of(info) && !is_announced_as_new && !is_announced_as_removed
}

/// Returns the `renamed_stage` settings that haven't been applied to the stored manifest yet. Fails if one of
/// them would give a stored stage the name of another stored stage, unless the log is empty.
fn unapplied_renames<'a>(
    old: &Manifest,
    config: &'a Config,
    is_log_empty: bool,
) -> Result<Vec<&'a RenamedStage>, Failure> {
    let is_applied = |rename: &RenamedStage| {
        old.stages.iter().any(|stage| stage.name == rename.new && stage.former_names.contains(&rename.old))
    };
    let is_stored = |name: &String| old.stages.iter().any(|stage| stage.name == *name);
    let renames: Vec<_> = config.renamed_stages.iter().filter(|rename| !is_applied(rename)).collect();
    for RenamedStage { old: from, new: to } in &renames {
        if is_stored(from) && is_stored(to) && !is_log_empty {
            let reason = format!("`{from}` can't be renamed to `{to}`, which is another stored stage");
            return Err(Failure::new(FailureKind::Settings, reason + "; rename or remove that stage first"));
        }
    }
    Ok(renames)
}

/// Pairs each `declared` stage of this build with the same stage in the `old` manifest, if it has one. Fails
/// if the build would lose a stage's state without a setting that allows it.
fn match_stages<'a>(
    declared: &[&StageInfo],
    old: &'a Manifest,
    config: &Config,
    is_log_empty: bool,
) -> Result<Matches<'a>, Failure> {
    // A stage keeps its first match, so the order of the three rules below matters.
    let renames = unapplied_renames(old, config, is_log_empty)?;
    let mut matches =
        Matches { continued: vec![None; declared.len()], unmatched_stored: Vec::from_iter(&old.stages) };
    // 1. A `renamed_stage` setting links the two names.
    matches.pair_where(declared, |stored, info| {
        renames.iter().any(|rename| rename.old == stored.name && rename.new == info.name)
            && stored.has_kind_of(info)
    });
    // 2. The names are the same.
    matches.pair_where(declared, |stored, info| stored.name == info.name && stored.has_kind_of(info));
    // 3. The stored stage once had the declared name. This rule needs no setting, so that the build from
    // before a rename can be deployed again.
    matches.pair_where(declared, |stored, info| {
        may_continue(stored, info, config) && stored.former_names.iter().any(|former| former == info.name)
    });
    // Check the stored stages that are left over. With an empty log, they have no state to lose.
    if !is_log_empty {
        matches.settle_lost(declared, config)?;
    }
    Ok(matches)
}

/// Returns the id for a new stage: its name, with a number if a stored or removed stage has that id.
fn unused_id(name: &str, old: &Manifest) -> String {
    let is_used = |id: &String| old.retired.contains(id) || old.stages.iter().any(|stage| stage.id == *id);
    let mut id = name.to_owned();
    let mut number = 2;
    while is_used(&id) {
        id = format!("{name}#{number}");
        number += 1;
    }
    id
}

/// Describes why this build would send calls to other workers than the stored stage did, or returns `None` if
/// it wouldn't. `is_rerouted` says that the survey has found a recent call that this build sends to another
/// worker.
fn describe_layout_change(
    stored: &Stage,
    info: &StageInfo,
    config: &Config,
    is_rerouted: bool,
) -> Option<String> {
    if let Some(workers) = stored.workers
        && workers != info.workers
    {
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
    if old == new || config.renamed_shard_keys.iter().any(|key| key.stage == info.name && key.old == old) {
        return None;
    }
    Some(format!(
        "the stored stage has the shard key `{old}`, and this build has `{new}` (if every call keeps its \
         key, call `renamed_shard_key({:?}, {old:?})`)",
        info.name
    ))
}

/// Returns true if the stage's states in the chosen snapshot must move to other workers. Fails if this build
/// can't start the stage from that snapshot. `layout_change` describes how the build's workers differ from
/// the stored stage's, if they do.
fn must_move_states(
    stage: &Stage,
    info: &StageInfo,
    config: &Config,
    chosen: &Candidate,
    layout_change: Option<&str>,
) -> Result<bool, Failure> {
    if count_states(&chosen.snapshot, stage) == 0 {
        check_start_without_states(stage, info, config, chosen, layout_change)?;
        return Ok(false);
    }
    let change = match layout_change {
        Some(change) => change,
        // The build matches the stored stage. But the snapshot may be older than the stage's last reshard.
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

/// Whether the stage's workers have changed since the snapshot: this build has a different number of workers,
/// or the stage has been resharded.
fn has_other_workers(snapshot: &Snapshot, stage: &Stage, info: &StageInfo) -> bool {
    let mut saved_stages = snapshot.manifest.iter().flat_map(|manifest| &manifest.stages);
    let saved_reshards = saved_stages.find(|saved| saved.id == stage.id).map_or(0, |saved| saved.reshards);
    // A reshard may keep the number of workers, for example if only the shard key changes.
    count_states(snapshot, stage) != info.workers || saved_reshards != stage.reshards
}

/// Fails unless `stage` may start empty. Call this if the `chosen` snapshot has no state for the stage.
/// `layout_change` describes how this build changes the stage's workers, if it does.
fn check_start_without_states(
    stage: &Stage,
    info: &StageInfo,
    config: &Config,
    chosen: &Candidate,
    layout_change: Option<&str>,
) -> Result<(), Failure> {
    if stage.first < chosen.snapshot.cursor.next {
        return Err(unloadable(info, &chosen.snapshot, "the snapshot has no state for this stage"));
    }
    // The stage began at the snapshot or later. So it can have handled calls only if an entry after the
    // snapshot can change a state.
    let may_have_handled_calls = chosen.next_state_change.is_some();
    match layout_change {
        Some(change) if may_have_handled_calls => check_reshard(stage, info, config, chosen, change),
        // Either the workers haven't changed, or the stage has handled no call that a change could affect.
        _ => Ok(()),
    }
}

/// Fails unless this build can move the stage's states from the `chosen` snapshot to the new workers.
/// `change` describes how the workers have changed, for the error message.
fn check_reshard(
    stage: &Stage,
    info: &StageInfo,
    config: &Config,
    chosen: &Candidate,
    change: &str,
) -> Result<(), Failure> {
    let refusal = |way_out: &str| unloadable(info, &chosen.snapshot, &format!("{change}; {way_out}"));
    if !config.reshards.iter().any(|(name, _)| *name == info.name) {
        return Err(refusal("call `reshard` to move the state to the new workers"));
    }
    // The new workers will replay the entries after the snapshot. The old workers handled the entries before
    // `resharded_at`, and the new workers can't reproduce those results. So the first replayed entry that can
    // change a state must not lie before `resharded_at`.
    let replays_old_workers_entry =
        chosen.next_state_change.is_some_and(|sequence| sequence < stage.resharded_at);
    if replays_old_workers_entry {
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

/// Fails if the `new` manifest drops an effect that still has calls to handle, unless a `removed_stage`
/// setting names the effect.
///
/// `pending` has a pair for each effect with unhandled calls: the key under which the effect's position is
/// stored, and the sequence of its first unhandled call.
///
/// Only a leader can run this check, because a standby's copies of the positions lag behind.
pub(crate) fn check_dropped_effects(
    old: &Manifest,
    new: &Manifest,
    pending: &[(String, Sequence)],
    config: &Config,
) -> Result<(), Failure> {
    for (position_key, first_pending) in pending {
        if owner_of_position(new, position_key).is_some() {
            continue;
        }
        // Old data may have a position without a stage in the manifest.
        let name = owner_of_position(old, position_key)
            .map_or_else(|| &position_key[EFFECT_PREFIX.len()..], |stage| &stage.name);

        // `removed_stage` may give the effect's name or its id.
        if !config
            .removed_stages
            .iter()
            .any(|removed| removed == name || position_name(removed) == *position_key)
        {
            let reason = format!(
                "this build lacks the effect `{name}`, which hasn't handled the calls from this sequence on; \
                 call `removed_stage` to discard the pending effects, or `renamed_stage` to keep them"
            );
            return Err(Failure::new(FailureKind::Settings, reason).at(*first_pending));
        }
    }
    Ok(())
}

fn owner_of_position<'a>(manifest: &'a Manifest, position_key: &str) -> Option<&'a Stage> {
    manifest.effects().find(|stage| position_name(&stage.id) == position_key)
}
