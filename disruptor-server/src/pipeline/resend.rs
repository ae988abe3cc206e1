//! Chooses the stages that get a resent dead letter.

use std::collections::BTreeSet;

use disruptor_engine::{Event, GROUP_STAGE_PREFIX, Outcome};

use super::Pipeline;
use super::flow::{JOURNAL, REPLICATE};
use crate::letters::EventId;
use crate::stages::recipients::{Lineage, resend_id};
use crate::stages::view::Passage;

/// Why a dead letter can't be resent.
pub(crate) enum Obstacle<'a> {
    /// Its stage or group no longer exists.
    Gone,
    /// This stage hasn't handled the event yet, and a later stage waits for it too.
    Undecided(&'a str),
}

impl Pipeline {
    /// Returns a group's place in the flow. `after` is the stage that it follows.
    pub(crate) fn lineage_of_group(&self, group: &str, after: Option<&str>) -> Lineage {
        let upstream = after.into_iter().flat_map(|stage| self.plan.flow.before(stage).chain([stage]));
        Lineage {
            name: format!("{GROUP_STAGE_PREFIX}{group}"),
            upstream: upstream.map(str::to_owned).collect(),
        }
    }

    /// Returns the filter or map that keeps `event` from the stage or group `failed`, if there is one.
    pub(crate) fn blocker(&self, failed: &str, event: &Event<'_>) -> Option<String> {
        let mut view = match failed.strip_prefix(GROUP_STAGE_PREFIX) {
            Some(group) => self.view_after(self.stream.group(group).ok()?.info().options.after.as_deref()),
            None => self.plan.view_before(failed),
        };
        view.charge_to(self.stream.memory());
        let (Passage::Dropped(index) | Passage::Failed(index, _)) = view.pass(event) else { return None };
        Some(view.name(index).to_owned())
    }

    /// Returns the id under which `event` is resent for the stage or group `failed`, and all who get it.
    /// `open` are those who have an open dead letter for the event.
    ///
    /// A stage that waits for several must get the event once, and only if each of them lets it pass. So
    /// those that have failed get it together, and those that have refused it refuse it again.
    pub(crate) fn plan_resend<'a>(
        &'a self,
        failed: &'a str,
        open: &[&str],
        event: EventId,
    ) -> Result<(String, Vec<&'a str>), Obstacle<'a>> {
        let flow = &self.plan.flow;
        let exists = match failed.strip_prefix(GROUP_STAGE_PREFIX) {
            Some(group) => self.stream.groups().iter().any(|it| it.name == group),
            None => flow.names_without_journal().any(|stage| stage == failed),
        };
        if !exists {
            return Err(Obstacle::Gone);
        }
        let mut recipients = BTreeSet::from([failed]);
        loop {
            let is_reached =
                |stage: &str| flow.before(stage).chain([stage]).any(|it| recipients.contains(it));
            let siblings: BTreeSet<_> = (flow.names_without_journal().filter(|stage| is_reached(stage)))
                .flat_map(|stage| flow.before(stage))
                .filter(|stage| !is_reached(stage) && *stage != JOURNAL)
                .filter(|stage| !(*stage == REPLICATE && self.definition.is_replicated()))
                .collect();
            if let Some(sibling) = siblings.iter().find(|stage| open.contains(stage)) {
                recipients.insert(*sibling);
                continue;
            }
            let mut refusing = Vec::new();
            for sibling in siblings {
                match self.stream.outcome(sibling, event.sequence) {
                    Some(Outcome::Handled) => {}
                    // The pipeline has lost the event, so no stage will decide on it.
                    None if event.sequence >= self.stream.committed() => {}
                    Some(_) => refusing.push(sibling),
                    None => return Err(Obstacle::Undecided(sibling)),
                }
            }
            let recipients = Vec::from_iter(recipients);
            return Ok((resend_id(&recipients, &refusing, event), recipients));
        }
    }
}
