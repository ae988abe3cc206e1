//! Decides whether a build can run on the stored data, and from which snapshot. It does no I/O.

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

/// Returns how this build starts on the surveyed data, or why it must not.
pub(crate) fn judge(
    stages: &[StageInfo],
    config: &Config,
    mut survey: Survey,
    leads: bool,
) -> Result<Plan, Failure> {
    let chosen = take_snapshot(&mut survey, config)?;
    let mut draft = Draft {
        config,
        survey: &survey,
        chosen: chosen.as_ref(),
        is_empty: leads && survey.log.end == 0,
        manifest: Manifest { stages: Vec::new(), ..survey.manifest.clone() },
        resharded: Vec::new(),
        rebuilds: config.ignores_snapshots,
    };
    draft.replace_stages(stages)?;
    judge_types(&mut draft.manifest, config, draft.is_empty)?;
    draft.outdate_snapshots();
    // Only a leader knows how far the effects have got, and where the log ends.
    if leads {
        pending_effect(&survey.manifest, &draft.manifest, &survey.pending_effects, config)?;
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
    resharded: Vec<String>,
    /// True if the states are computed anew from the whole log.
    rebuilds: bool,
}

impl Draft<'_> {
    /// Fills the manifest with this build's stateful stages and effects, and retires the stored stages that
    /// none of them continues.
    fn replace_stages(&mut self, stages: &[StageInfo]) -> Result<(), Failure> {
        let survey = self.survey;
        let declared: Vec<_> = stages.iter().filter(|info| info.kind != StageKind::Plain).collect();
        let Matches { continued, vanished } =
            match_stages(&declared, &survey.manifest, self.config, self.is_empty)?;
        self.retire(&vanished);
        check_messages(&self.manifest, self.chosen)?;
        for (info, stored) in declared.iter().zip(continued) {
            self.add_stage(info, stored)?;
        }
        Ok(())
    }

    /// Records that this build lacks the `vanished` stages. The ids of the stateful ones are never used
    /// again, and the results of earlier entries can't be reproduced without those stages. `UNRECORDED`
    /// stands for the end of the log, until a leader fills in that sequence.
    fn retire(&mut self, vanished: &[&Stage]) {
        for stage in vanished.iter().filter(|stage| !stage.is_effect) {
            self.manifest.retired.push(stage.id.clone());
            self.manifest.replays_from = UNRECORDED;
            if stage.sends && !self.is_empty {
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
        if stage.name != info.name {
            stage.former_names.retain(|former| former != info.name);
            stage.former_names.push(std::mem::replace(&mut stage.name, info.name.to_owned()));
        }
        self.change_workers(&mut stage, info)?;
        stage.workers = Some(info.workers);
        stage.sends |= info.sends;
        stage.shard_key = info.shard_key.map(str::to_owned);
        self.manifest.stages.push(stage);
        Ok(())
    }

    /// Creates the manifest's record of a stage that the stored data lacks. An effect, or a stage that the
    /// program has announced with the setting `new_stage`, starts at the end of the log. Any other stage must
    /// replay the whole log, so it is refused if the run starts from a snapshot.
    fn new_stage(&mut self, info: &StageInfo) -> Result<Stage, Failure> {
        let is_effect = info.kind == StageKind::Effect;
        let starts_at_end = is_effect || self.config.new_stages.iter().any(|name| name == info.name);
        if !starts_at_end {
            if let Some(chosen) = self.chosen {
                let reason = "the stored data has no such stage; `new_stage` lets a new stage start \
                              empty, and `renamed_stage` keeps the state of a renamed stage";
                return Err(unloadable(info, &chosen.snapshot, reason));
            }
            self.rebuilds |= self.survey.knows_stages;
        }
        let first = if starts_at_end { UNRECORDED } else { 0 };
        Ok(Stage {
            id: unused_id(info.name, &self.survey.manifest),
            ..Stage::new(info.name, is_effect, first)
        })
    }

    /// Records a reshard in `stage` if this build sends calls to other workers than the stored stage did.
    /// Without a snapshot, the states are then rebuilt from the whole log. If the chosen snapshot's states
    /// must move to other workers, this adds the stage to `resharded`, or fails if the build can't move them.
    fn change_workers(&mut self, stage: &mut Stage, info: &StageInfo) -> Result<(), Failure> {
        let is_rerouted = self.survey.rerouted.contains(&info.name);
        let change = if self.is_empty { None } else { layout_change(stage, info, self.config, is_rerouted) };
        if change.is_some() {
            stage.resharded_at = UNRECORDED;
            stage.reshards += 1;
            self.manifest.hashes_from = UNRECORDED;
            self.rebuilds |= self.chosen.is_none();
        }
        if let Some(chosen) = self.chosen
            && !stage.is_effect
            && must_reshard(stage, info, self.config, chosen, change.as_deref())?
        {
            self.resharded.push(info.name.to_owned());
            self.manifest.replays_from = self.manifest.replays_from.max(stage.resharded_at);
        }
        Ok(())
    }

    /// Records in the manifest what no longer holds for the earlier snapshots. A rebuild outdates the
    /// snapshots themselves. If stateful stages were only removed or reordered, the snapshots stay usable,
    /// but their hashes can no longer be compared.
    fn outdate_snapshots(&mut self) {
        let old = &self.survey.manifest;
        let is_new = |stage: &Stage| !old.stages.iter().any(|stored| stored.id == stage.id);
        // A new stage that starts at the end of the log adds nothing to the earlier hashes.
        let hashed_ids = |manifest: &Manifest| -> Vec<String> {
            let hashed = manifest.stages.iter().filter(|stage| !stage.is_effect && !is_new(stage));
            hashed.map(|stage| stage.id.clone()).collect()
        };
        if self.rebuilds || hashed_ids(&self.manifest) != hashed_ids(old) {
            self.manifest.hashes_from = UNRECORDED;
        }
        if self.rebuilds {
            self.manifest.rebuilt_at = UNRECORDED;
        }
    }

    /// Increases the manifest's generation if this plan changes anything.
    fn count_generation(&mut self) {
        // A second rebuild at the same sequence changes no other field, but must still outdate the snapshot
        // of the first rebuild.
        if self.manifest != self.survey.manifest || self.rebuilds {
            self.manifest.generation += 1;
        }
        if self.rebuilds {
            self.manifest.rebuilt_in = self.manifest.generation;
        }
    }

    /// Returns true if the run must write a snapshot, because its states or its stateful stages differ from
    /// the stored ones.
    fn needs_snapshot(&self) -> bool {
        let old = &self.survey.manifest;
        // A snapshot has a copy of the manifest, so a new one also protects a changed manifest against
        // damage.
        let stateful = |it: &Manifest| Vec::from_iter(it.stages.iter().filter(|it| !it.is_effect).cloned());
        let has_changed = old.generation > 0 && stateful(&self.manifest) != stateful(old);
        !self.is_empty && (self.rebuilds || has_changed || !self.resharded.is_empty())
    }
}

/// Fails if the recovery would replay entries for which a stage that is now removed may have sent messages to
/// other services. The replay wouldn't produce those messages again, so they would be lost.
fn check_messages(manifest: &Manifest, chosen: Option<&Candidate>) -> Result<(), Failure> {
    // The first replayed entry that can change a state. Without a snapshot, the whole log is replayed.
    let first_replayed = chosen.map_or(Some(0), |it| it.next_change);
    let Some(sequence) = first_replayed.filter(|sequence| *sequence < manifest.messages_from) else {
        return Ok(());
    };
    let reason = "a removed stage may have sent messages from here on, which this build would lose; start from a \
                  later snapshot, which the old build writes when it is stopped gracefully";
    Err(Failure::new(FailureKind::Settings, reason).at(sequence))
}

/// Keeps only the manifest's schemas of data that this build will read, and adds the build's schemas. Fails
/// if its types can't read that data.
fn judge_types(
    Manifest { stages, schemas, .. }: &mut Manifest,
    config: &Config,
    is_empty: bool,
) -> Result<(), Failure> {
    let is_loaded = |id: &str| !config.ignores_snapshots && stages.iter().any(|stage| stage.id == id);
    schemas.0.retain(|key, _| match key.strip_prefix(STATE_PREFIX) {
        Some(stage_id) => !is_empty && is_loaded(stage_id),
        None => !is_empty,
    });
    // The contract names a state by its stage's name, and the manifest by the stage's id.
    let key_of = |part: &str| {
        let stage = stages.iter().find(|stage| part.strip_prefix(STATE_PREFIX) == Some(&stage.name));
        stage.map_or_else(|| part.to_owned(), |stage| format!("{STATE_PREFIX}{}", stage.id))
    };
    let admitted = schemas.admit(&config.contract, key_of, Rollback::JudgedByData);
    admitted.map_err(|reason| Failure::new(FailureKind::Settings, reason))
}

/// Takes the snapshot from which the run starts out of the survey. Returns `None` if the run replays the
/// whole log. Fails if the snapshot has a later version than this build.
fn take_snapshot(survey: &mut Survey, config: &Config) -> Result<Option<Candidate>, Failure> {
    let Some(index) = choose_snapshot(survey, config)? else { return Ok(None) };
    let chosen = survey.snapshots.swap_remove(index);
    check_version(chosen.snapshot.cursor.version, config.version)?;
    Ok(Some(chosen))
}

/// Returns the index of the newest snapshot from which the log and the outputs can continue, or `None` if the
/// run must replay the whole log instead. Fails if neither is possible.
fn choose_snapshot(survey: &Survey, config: &Config) -> Result<Option<usize>, Failure> {
    let Survey { log, manifest, written, .. } = survey;
    let rebuilt = Age { next: manifest.rebuilt_at, generation: manifest.rebuilt_in };
    let is_outdated = |it: &Snapshot| it.age() < rebuilt;
    let snapshots = survey.snapshots.iter().map(|it| &*it.snapshot).enumerate();
    let usable: Vec<_> = snapshots
        .filter(|(_, it)| !config.ignores_snapshots && (log.start..=log.end).contains(&it.cursor.next))
        // An outdated snapshot is better than none, once retention has shortened the log.
        .filter(|(_, it)| log.start > 0 || !is_outdated(it))
        .collect();
    let has_its_outputs = |it: &Snapshot| written.is_none_or(|written| written.includes(it.produced));
    if let Some((index, _)) = usable.iter().find(|(_, it)| has_its_outputs(it)) {
        return Ok(Some(*index));
    }
    // A complete log needs no snapshot. But once `reshard` has moved a state, only a later snapshot leads to
    // the current states, so the whole log is replayed only if no snapshot is usable.
    let must_use_snapshot = manifest.moved_at() != 0 && !usable.is_empty();
    if log.start == 0 && !must_use_snapshot {
        return Ok(None);
    }
    if let Some((_, oldest)) = usable.last() {
        let reason = "the output stream ends before the oldest snapshot";
        return Err(Failure::new(FailureKind::OutputsBehind, reason).at(oldest.cursor.next));
    }
    let cause = survey.problem.as_deref().unwrap_or("there is no usable snapshot");
    let reason = format!("retention has removed the log before this sequence, and {cause}");
    Err(Failure::new(FailureKind::Snapshot, reason).at(log.start))
}

struct Matches<'a> {
    /// For each declared stage, the stored stage that it continues.
    continued: Vec<Option<&'a Stage>>,
    /// The stored stages that none continues.
    vanished: Vec<&'a Stage>,
}

impl Matches<'_> {
    /// Pairs the declared and the stored stages that are still unmatched, by one rule.
    fn pair(&mut self, declared: &[&StageInfo], is_pair: impl Fn(&Stage, &StageInfo) -> bool) {
        for (&info, continued) in declared.iter().zip(&mut self.continued) {
            if continued.is_none() {
                let found = self.vanished.iter().position(|&stage| is_pair(stage, info));
                *continued = found.map(|index| self.vanished.remove(index));
            }
        }
    }

    /// Fails if a stateful stage has vanished without `removed_stage`. With `ignore_snapshots`, it pairs that
    /// stage with its obvious successor or lets it go, and fails only if a rename is ambiguous.
    fn settle_lost(&mut self, declared: &[&StageInfo], config: &Config) -> Result<(), Failure> {
        let is_lost = |stage: &Stage| !stage.is_effect && !config.removed_stages.contains(&stage.name);
        let Some(lost_index) = self.vanished.iter().position(|&stage| is_lost(stage)) else { return Ok(()) };
        let lost = self.vanished[lost_index];
        let is_only_loss = self.vanished.iter().filter(|&&stage| is_lost(stage)).count() == 1;
        let successors: Vec<usize> = (0..declared.len())
            .filter(|&index| self.continued[index].is_none() && may_continue(lost, declared[index], config))
            .collect();
        // `ignore_snapshots` gives up all saved states, so only the random seed of a renamed stage is at
        // stake. One lost stage and one added stage are then taken for a rename, which keeps that seed.
        if config.ignores_snapshots && successors.is_empty() {
            return Ok(());
        }
        if config.ignores_snapshots && is_only_loss && successors.len() == 1 {
            self.continued[successors[0]] = Some(self.vanished.remove(lost_index));
            return Ok(());
        }
        let name = &lost.name;
        let renamed = successors.first().map_or("NEW_NAME", |index| declared[*index].name);
        let reason = format!(
            "the stored data has a stateful stage `{name}` that this build lacks; call \
             `removed_stage({name:?})` to drop its state, or \
             `renamed_stage({name:?}, {renamed:?})` to keep it"
        );
        Err(Failure::new(FailureKind::Settings, reason))
    }
}

/// Returns true if the declared stage may be the stored one under another name: both are effects or neither
/// is, and the program has announced neither the one as new nor the other as removed.
fn may_continue(stored: &Stage, info: &StageInfo, config: &Config) -> bool {
    stored.is(&stored.name, info)
        && !config.new_stages.iter().any(|name| name == info.name)
        && !config.removed_stages.contains(&stored.name)
}

/// Returns the program's renames of stages that the stored manifest doesn't have yet. Fails if the old and
/// the new name of a rename both belong to stored stages, unless the log `is_empty`.
fn open_renames<'a>(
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
    let renames = open_renames(old, config, is_empty)?;
    let mut matches =
        Matches { continued: vec![None; declared.len()], vanished: Vec::from_iter(&old.stages) };
    matches.pair(declared, |stage, info| {
        renames.iter().any(|rename| rename.new == info.name && stage.is(&rename.old, info))
    });
    matches.pair(declared, |stage, info| stage.is(info.name, info));
    // The build from before a rename needs no setting, so that it can be deployed again.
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

/// Describes why this build would send calls to other workers than the stored stage did.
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

/// Returns true if the stage's states in this snapshot must move to other workers. Fails if the snapshot
/// should have states and lacks them, or if this build can't move them. `change` is the result of
/// [`layout_change`].
fn must_reshard(
    stage: &Stage,
    info: &StageInfo,
    config: &Config,
    Candidate { snapshot, next_change, .. }: &Candidate,
    change: Option<&str>,
) -> Result<bool, Failure> {
    let saved_workers = snapshot.states.iter().filter(|saved| saved.stage == stage.id).count();
    let has_states = saved_workers > 0;
    if !has_states && stage.first < snapshot.cursor.next {
        return Err(unloadable(info, snapshot, "the snapshot has no state for this stage"));
    }
    // The snapshot may be from before a recorded change, so compare the build with the snapshot as well.
    let saved_stage = snapshot.manifest.iter().flat_map(|it| &it.stages).find(|it| it.id == stage.id);
    let saved_reshards = saved_stage.map_or(0, |it| it.reshards);
    let has_other_workers = saved_workers != info.workers || saved_reshards != stage.reshards;
    let change = match change {
        Some(change) => change,
        None if has_states && has_other_workers => "the snapshot has other workers",
        None => return Ok(false),
    };
    // The stage had handled no call, so the new workers start empty.
    if !has_states && next_change.is_none() {
        return Ok(false);
    }
    let refusal = |way_out: &str| unloadable(info, snapshot, &format!("{change}; {way_out}"));
    if !config.reshards.iter().any(|(name, _)| *name == info.name) {
        return Err(refusal("call `reshard` to move the state to the new workers"));
    }
    if next_change.is_some_and(|sequence| sequence < stage.resharded_at) {
        return Err(refusal(
            "the old workers have handled calls since their last snapshot, so start the old build and stop \
             it gracefully first",
        ));
    }
    Ok(has_states)
}

fn unloadable(info: &StageInfo, snapshot: &Snapshot, reason: &str) -> Failure {
    Failure::new(FailureKind::Snapshot, reason).at(snapshot.cursor.next).in_stage(info.name)
}

/// Fails if the new manifest drops an effect that still has calls to handle, unless `removed_stage` names it.
/// Only a leader can tell, because a standby's positions lag.
pub(crate) fn pending_effect(
    old: &Manifest,
    new: &Manifest,
    pending: &[(String, Sequence)],
    config: &Config,
) -> Result<(), Failure> {
    for (position, first_pending) in pending {
        let owns_position = |stage: &Stage| position_name(&stage.id) == *position;
        if new.effects().any(owns_position) {
            continue;
        }
        let name = match old.effects().find(|&stage| owns_position(stage)) {
            Some(stage) => stage.name.as_str(),
            None => &position[EFFECT_PREFIX.len()..],
        };
        let names_effect = |removed: &String| removed == name || position_name(removed) == *position;
        if !config.removed_stages.iter().any(names_effect) {
            let reason = format!(
                "this build lacks the effect `{name}`, which hasn't handled the calls from this sequence on; \
                 call `removed_stage` to discard the pending effects, or `renamed_stage` to keep them"
            );
            return Err(Failure::new(FailureKind::Settings, reason).at(*first_pending));
        }
    }
    Ok(())
}
