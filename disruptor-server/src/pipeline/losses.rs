//! Finds what a change of the definition would drop or repeat.

use std::thread;
use std::time::{Duration, Instant};

use disruptor_api::{Definition, Retention};
use disruptor_engine::Sequence;

use super::Pipeline;
use super::kinds::StageKinds;
use super::plan::Plan;
use crate::stages::kind_of;

/// How long a change waits for stages to finish their backlogs. Under load, each has one at any moment.
const BACKLOG_TIMEOUT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Returns the stages that do more than filter or map.
fn acting(plan: &Plan) -> impl Iterator<Item = &str> {
    let is_acting =
        |name: &&str| !plan.filters_and_maps.contains_key(*name) && *name != super::flow::REPLICATE;
    plan.flow.names_without_journal().filter(is_acting)
}

/// Returns the filters and maps up to and including `stage`, without their names.
fn selection<'a>(definition: &'a Definition, plan: &Plan, stage: &str) -> Vec<impl PartialEq + use<'a>> {
    let names = plan.flow.before(stage).chain([stage]).filter(|it| plan.filters_and_maps.contains_key(*it));
    names.map(|name| definition.stages.get(name)).collect()
}

/// Describes the change of retention, unless `new` keeps every event that `old` keeps.
pub(crate) fn shorter_retention(old: &Definition, new: &Definition) -> Option<String> {
    let [old, new] = [old, new].map(|it| it.retention.unwrap_or_default());
    let keeps_all = match (old, new) {
        (_, Retention::All) => true,
        (Retention::Age(old), Retention::Age(new)) => new >= old,
        (Retention::Size(old), Retention::Size(new)) => new >= old,
        _ => false,
    };
    (!keeps_all).then(|| format!("retention would change from {old} to {new}, and delete older events"))
}

impl Pipeline {
    fn stored_events(&self) -> Sequence {
        self.stream.committed() - self.stream.first_sequence().unwrap_or(0)
    }

    /// Describes the events that a change to `new` would drop, hold up or send again. This blocks for a
    /// while if a backlog is at stake.
    pub(crate) fn losses(&self, new: &Definition, kinds: &StageKinds) -> Vec<String> {
        // The change itself refuses an invalid definition.
        let Ok(plan) = Plan::new(new, kinds) else { return Vec::new() };
        // Later events are concurrent with the change, so either definition is right for them.
        let end = self.stream.committed();
        let deadline = Instant::now() + BACKLOG_TIMEOUT;
        let mut losses = self.backlogs_at_stake(new, &plan, end);
        while !losses.is_empty() && Instant::now() < deadline {
            thread::sleep(POLL_INTERVAL);
            losses = self.backlogs_at_stake(new, &plan, end);
        }
        let events = self.stored_events();
        let only_in =
            |one, other: &Plan| acting(one).find(|name| other.flow.graph.stage_named(name).is_none());
        if let (Some(removed), Some(added)) = (only_in(&self.plan, &plan), only_in(&plan, &self.plan))
            && events > 0
        {
            losses.push(format!("`{added}` replaces `{removed}`, and would get all {events} events again"));
        }
        losses.extend(shorter_retention(&self.definition, new).filter(|_| events > 0));
        for group in self.stream.groups() {
            let has = |plan: &Plan, stage: &str| plan.flow.graph.stage_named(stage).is_some();
            if let Some(stage) = group.options.after.filter(|it| has(&self.plan, it) && !has(&plan, it)) {
                losses.push(format!("the group `{}` would halt, because it follows `{stage}`", group.name));
            }
        }
        losses
    }

    /// Describes each backlog below `end` that the change would discard, or filter in another way.
    fn backlogs_at_stake(&self, new: &Definition, plan: &Plan, end: Sequence) -> Vec<String> {
        let is_filtered_anew =
            |stage: &str| selection(&self.definition, &self.plan, stage) != selection(new, plan, stage);
        let consumers = self.stream.consumers();
        let mut losses = Vec::new();
        for stage in acting(&self.plan) {
            let backlog = end - consumers.iter().find(|it| it.name == stage).map_or(0, |it| it.position);
            let is_removed = plan.flow.graph.stage_named(stage).is_none();
            let [old_kind, new_kind] = [&self.definition, new].map(|it| kind_of(it, stage));
            if backlog > 0 && (is_removed || old_kind.name() != new_kind.name()) {
                losses.push(format!("removing `{stage}` would drop its backlog of {backlog} events"));
            } else if backlog > 0 && (is_filtered_anew(stage) || old_kind.selectors() != new_kind.selectors())
            {
                losses.push(format!(
                    "other filters or maps would apply to the {backlog} events that wait for `{stage}`"
                ));
            }
        }
        for group in self.stream.groups() {
            let (name, backlog) = (group.name, end - group.position);
            // `losses` reports a group whose stage is gone.
            let after = group.options.after.as_deref().filter(|it| plan.flow.graph.stage_named(it).is_some());
            if backlog > 0 && after.is_some_and(is_filtered_anew) {
                losses.push(format!(
                    "other filters or maps would apply to the {backlog} events of the group `{name}`"
                ));
            }
        }
        losses
    }

    /// Describes what `new` itself says to remove: stages, and events by a shorter retention.
    pub(crate) fn removals(&self, new: &Definition) -> Vec<String> {
        let removed = self.definition.stages.keys().filter(|stage| !new.stages.contains_key(*stage));
        let mut removals: Vec<_> =
            removed.map(|stage| format!("`{stage}` would lose its position")).collect();
        if self.stored_events() == 0 {
            // Otherwise this is among the losses.
            removals.extend(shorter_retention(&self.definition, new));
        }
        removals
    }
}
