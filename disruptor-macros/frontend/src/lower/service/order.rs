//! Checks the order of a service's stages, and the data that flows between them.

use disruptor_syntax::service::Service;
use disruptor_syntax::{Body, Location, Report, field_name};
use disruptor_topology::{Access, Plan, StageId, Target};
use proc_macro2::TokenTree;

use crate::lower::{Lowered, kinds};

/// The stages of a declaration that has no other errors.
struct Order<'a> {
    lowered: &'a Lowered,
    plan: &'a Plan,
    body: &'a Body,
}

/// Reports any stage ordering that could make recovery lose or change a reply, a state or an effect.
pub(super) fn check(body: &Body, service: &Service, lowered: &Lowered, plan: &Plan, report: &mut Report) {
    let (Some([input]), Some((reply, _))) = (body.settings.input.as_deref(), &service.reply) else { return };
    let order = Order { lowered, plan, body };
    let (journal, replicate) = (lowered.graph.stage_named("journal"), lowered.graph.stage_named("replicate"));
    let mut reported = vec![];
    for stage in lowered.graph.stages() {
        let (name, state) = (order.name(stage), body.state(&lowered.stages[stage.index()]));
        let place = lowered.stages[stage.index()].span().into();
        let is_wrong = if order.is_effect(stage) {
            order.misses(stage, &[journal, replicate], &format!("the effect `{name}`"), place, report)
                || order.effect_writes(stage, reply, report)
        } else {
            let what = format!("the stateful stage `{name}`");
            state.is_some() && order.misses(stage, &[journal], &what, place, report)
        };
        if is_wrong || order.changes_input(stage, &[journal, replicate], input, report) {
            reported.push(stage);
        }
    }
    kinds::check_after_effects(body, lowered, plan, &reported, report);
    // Stages that write the same field are always ordered.
    let last_writer = plan.order().iter().rev().find_map(|stage| Some((*stage, order.write(*stage, reply)?)));
    match last_writer {
        None => {
            let help = format!(
                "let the stage that decides the reply return it, `-> {reply}`, or list `&mut {reply}`"
            );
            report.error(reply.span(), format!("no stage writes the reply `{reply}`"), help);
        }
        Some((stage, _)) if reported.contains(&stage) => {}
        Some((stage, place)) => {
            let what = format!("the last stage that writes the reply, `{}`,", order.name(stage));
            order.misses(stage, &[journal, replicate], &what, place, report);
        }
    }
}

impl Order<'_> {
    fn name(&self, stage: StageId) -> &str {
        self.lowered.graph.name(stage)
    }

    fn is_effect(&self, stage: StageId) -> bool {
        self.body.is_effect(&self.lowered.stages[stage.index()])
    }

    /// Returns the location of an access in the stage's argument list that satisfies the predicate `is`.
    fn access(&self, stage: StageId, is: &dyn Fn(&Access) -> bool) -> Option<(&Access, Location)> {
        let (id, access) = self.lowered.graph.accesses(stage).find(|(_, access)| is(access))?;
        Some((access, self.lowered.accesses[id.index()]))
    }

    /// Returns the location at which the stage's argument list declares a write to this field.
    fn write(&self, stage: StageId, field: &TokenTree) -> Option<Location> {
        let field = Target::Field(field_name(field));
        self.access(stage, &|access| access.writes() && access.target.overlaps(&field)).map(|(_, at)| at)
    }

    /// Checks that the stage runs after each of the log stages (`journal`, `replicate`) in `logs`. Returns
    /// true if it reported an error.
    fn misses(
        &self,
        stage: StageId,
        logs: &[Option<StageId>],
        what: &str,
        place: Location,
        report: &mut Report,
    ) -> bool {
        let Some(log) = logs.iter().flatten().find(|log| !self.plan.reaches(**log, stage)) else {
            return false;
        };
        let (log, name) = (self.name(*log), self.name(stage));
        let loss = if log == "journal" { "a crash" } else { "a failover" };
        let help =
            format!("order them as `{log} -> {name}`, or {loss} can lose an input that `{name}` handled");
        report.error(place, format!("{what} must run after `{log}`"), help);
        true
    }

    /// Reports a stage that changes the input before the log stores it.
    fn changes_input(
        &self,
        stage: StageId,
        logs: &[Option<StageId>],
        input: &TokenTree,
        report: &mut Report,
    ) -> bool {
        let log = logs.iter().flatten().find(|log| self.plan.reaches(stage, **log));
        let (Some(log), Some(place)) = (log, self.write(stage, input)) else { return false };
        let (log, name) = (self.name(*log), self.name(stage));
        let text =
            format!("`{name}` changes the input before `{log}`, but the log stores the caller's input");
        report.error(place, text, format!("write to another field, or order them as `{log} -> {name}`"));
        true
    }

    /// Reports an effect whose results are used. A replay skips the effect, so the results would be missing.
    fn effect_writes(&self, effect: StageId, reply: &TokenTree, report: &mut Report) -> bool {
        let name = self.name(effect);
        let help =
            "a replay skips the effect; take `follow_up` in the effect, and send the result as a new call";
        if let Some(place) = self.write(effect, reply) {
            let help = format!("a replay skips the effect; let a stage before `{name}` write `{reply}`");
            report.error(place, format!("the effect `{name}` can't write the reply"), help);
            return true;
        }
        let is_written = |used: &Access| {
            self.access(effect, &|access| access.writes() && access.target.overlaps(&used.target)).is_some()
        };
        for later in self.plan.order().iter().filter(|later| self.plan.reaches(effect, **later)) {
            if let Some((used, place)) = self.access(*later, &is_written) {
                let text =
                    format!("`{}` takes `{used}`, which the effect `{name}` writes", self.name(*later));
                report.error(place, text, help);
                return true;
            }
        }
        false
    }
}
