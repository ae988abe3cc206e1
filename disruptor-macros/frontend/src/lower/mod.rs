//! Turns the declaration's tree into a topology, and reports the topology's findings at their locations in
//! the source.

mod arity;
mod clear;
mod cores;
mod fusion;
mod kinds;
mod lists;
mod lost;
mod named;
mod poll;
mod service;
mod settings;
mod shard;
mod threads;
mod timeouts;
mod typos;
mod writes;

use disruptor_syntax::service::Service;
use disruptor_syntax::{
    Body, ExpansionPlan, Location, PlannedStage, Race, Report, StageClause, field_name, suggest,
};
use disruptor_topology::{Access, Code, Concern, Finding, Graph, Mode, Plan, StageId, Step, Target};
use proc_macro2::{Ident, Span, TokenTree};

pub(crate) use clear::clear;
pub(crate) use lists::complete as complete_lists;
pub(crate) use service::prepare as prepare_service;
pub(crate) use typos::correct_typos;

use shard::Shards;

/// The topology of a declaration, and where each part of it is written.
#[derive(Default)]
pub(crate) struct Lowered {
    graph: Graph,
    /// The name of each stage, by its id.
    stages: Vec<Ident>,
    /// For each arrow, the location of the stage that it points to.
    edges: Vec<Span>,
    /// The location of each access.
    accesses: Vec<Location>,
    /// Pairs of fused stages, `a + b`, and the location of the second.
    fused: Vec<(StageId, StageId, Span)>,
    /// The fields of the setting `input`.
    input: Vec<TokenTree>,
    pub(crate) shards: Shards,
}

/// Builds the topology as it is declared, without checking it.
pub(crate) fn lower(body: &Body) -> Lowered {
    let mut lowered = Lowered {
        input: body.settings.input.clone().unwrap_or_default(),
        shards: Shards::of(body),
        ..Lowered::default()
    };
    for chain in &body.chains {
        for name in chain.names() {
            let id = lowered.stage(name);
            lowered.graph.place(id);
        }
        chain.visit(&mut |step| {
            let Step::Fused(units) = step else { return };
            for pair in units.windows(2) {
                let (first, second) = (lowered.stage(pair[0].name()), lowered.stage(pair[1].name()));
                lowered.fused.push((first, second, pair[1].name().span()));
            }
        });
        for (from, to) in chain.edges() {
            let (from, target) = (lowered.stage(&from), lowered.stage(&to));
            lowered.graph.add_edge(from, target);
            lowered.edges.push(to.span());
        }
    }
    for name in &body.unordered_stages {
        let id = lowered.stage(name);
        lowered.graph.place(id);
    }
    let placed = lowered.stages.len();
    for clause in &body.stages {
        lowered.stage(&clause.name);
    }
    // Check `input` only if we know which stages write which fields.
    if let Some(input) =
        body.settings.input.as_deref().map(field_names).or_else(|| kinds::implied_input(body))
        && !body.stages.iter().any(|stage| stage.has_error)
        && lowered.stages.len() == placed
    {
        lowered.graph.set_input(input);
    }
    // For a stage that is in no chain, report only that error, and skip errors about its accesses.
    for id in lowered.graph.stages().take(placed) {
        lowered.accesses(id, body.clause(&lowered.stages[id.index()]));
    }
    lowered
}

/// Checks a declaration and plans its stages. If a chain has an error, the topology is unknown and isn't
/// checked.
pub(crate) fn check(
    body: &mut Body,
    service: Option<&mut Service>,
    lowered: &Lowered,
    report: &mut Report,
) -> Option<ExpansionPlan> {
    settings::check(body, report);
    let none = Service::default();
    arity::check(body, service.as_deref().unwrap_or(&none), report);
    writes::check(body, service.as_deref().unwrap_or(&none), report);
    lost::check(body, report);
    cores::check(body, lowered, report);
    shard::check(body, &lowered.shards, report);
    kinds::check(body, lowered, report);
    timeouts::check(body, lowered, report);
    poll::check(body, lowered, report);
    if let Some(service) = &service {
        service::check_stages(body, service, lowered, report);
    }
    if !body.unordered_stages.is_empty() || body.chains.is_empty() {
        return None;
    }
    let plan = match disruptor_topology::check(&lowered.graph) {
        Ok(plan) => plan,
        Err(findings) => {
            let mut reported = vec![];
            for finding in &findings {
                if !lowered.follows(finding, body, &mut reported) {
                    lowered.report(finding, service.is_some(), report);
                }
            }
            return None;
        }
    };
    if let Some(service) = service {
        return service::plan(body, service, lowered, &plan, report);
    }
    kinds::check_after_effects(body, lowered, &plan, &[], report);
    fusion::check(body, lowered, &plan, report);
    named::check(body, lowered, &plan, report);
    let threads = threads::of(body, lowered, &plan, report);
    report.is_empty().then(|| lowered.expansion_plan(&plan, &threads, body))
}

fn indices(stages: &[StageId]) -> Vec<usize> {
    stages.iter().map(|stage| stage.index()).collect()
}

/// Returns the names in all chains, in source order.
fn chained(body: &Body) -> Vec<Ident> {
    body.chains.iter().flat_map(|chain| chain.names()).cloned().collect()
}

/// If several stages share the event or a field, keeps the "shared" flag only on the first of these stages.
/// The expansion generates a `Sync` check for each flag, and one check is enough.
fn ask_once(stages: &mut [PlannedStage]) {
    let (mut event, mut fields) = (false, Vec::new());
    for stage in stages {
        stage.event_shared &= !event;
        event |= stage.event_shared;
        stage.shared_fields.retain(|field| !fields.contains(field));
        fields.extend_from_slice(&stage.shared_fields);
    }
}

impl Lowered {
    fn stage(&mut self, name: &Ident) -> StageId {
        let text = name.to_string();
        self.graph.stage_named(&text).unwrap_or_else(|| {
            self.stages.push(name.clone());
            self.graph.add_stage(text)
        })
    }

    /// Adds the accesses of a stage. Without a list, a stage reads the whole event. If its clause has an
    /// error, the accesses are unknown.
    fn accesses(&mut self, id: StageId, clause: Option<&StageClause>) {
        if clause.is_some_and(|clause| clause.has_error) {
            return;
        }
        for (access, place) in clause.map(|clause| shard::accesses(&self.shards, clause)).unwrap_or_default()
        {
            self.graph.add_access(id, access);
            self.accesses.push(place.into());
        }
        let Some(clause) = clause.filter(|clause| clause.args.is_some()) else {
            self.graph.add_access(id, Access { target: Target::Event, mode: Mode::Read });
            self.accesses.push(self.stages[id.index()].span().into());
            return;
        };
        for (access, place) in clause.accesses() {
            self.graph.add_access(id, access.clone());
            self.accesses.push(place);
        }
    }

    /// Plans all stages. `threads` has the stages of each thread in order.
    fn expansion_plan(&self, plan: &Plan, threads: &[Vec<StageId>], body: &Body) -> ExpansionPlan {
        let mut stages: Vec<_> =
            self.graph.stages().map(|id| self.planned(id, plan, threads, body)).collect();
        ask_once(&mut stages);
        let (gates, first) = (indices(plan.gates()), indices(plan.first_stages()));
        ExpansionPlan { is_valid: true, stages, gates, first }
    }

    fn planned(&self, id: StageId, plan: &Plan, threads: &[Vec<StageId>], body: &Body) -> PlannedStage {
        let name = &self.stages[id.index()];
        let workers = self.shards.workers(name);
        let clause = body.clause(name);
        // `Worker::All` and an inconsistent `Hash` give several workers the same event, so what they read
        // must be `Sync`. With a key function, the expansion requires that of the whole event.
        let meets_itself = workers.is_some() && clause.is_some_and(StageClause::shares_events);
        // The expansion checks only listed fields. Of a key's field, the workers read only the key.
        let is_listed =
            |target| clause.is_some_and(|clause| clause.args().iter().any(|arg| arg.takes(target)));
        let (mut reads_whole, mut shared_fields) = (false, vec![]);
        for (_, access) in self.graph.accesses(id) {
            match &access.target {
                target @ Target::Field(field)
                    if (meets_itself || plan.field_shared(id, field)) && is_listed(target) =>
                {
                    shared_fields.push(field.clone());
                }
                Target::Field(_) => {}
                Target::Event | Target::Batch => reads_whole |= access.mode == Mode::Read,
            }
        }
        let pairs = || threads.iter().flat_map(|thread| thread.windows(2));
        PlannedStage {
            name: name.clone(),
            upstreams: indices(plan.upstreams(id)),
            followers: indices(plan.followers(id)),
            previous_on_thread: pairs().rfind(|pair| pair[1] == id).map(|pair| pair[0].index()),
            next_on_thread: pairs().rfind(|pair| pair[0] == id).map(|pair| pair[1].index()),
            workers: workers.cloned(),
            polled: clause.and_then(|clause| clause.options.poll),
            event_shared: plan.event_shared(id) || meets_itself && reads_whole,
            shared_fields,
            race: self.race(id, plan, clause),
        }
    }

    /// Returns why a stage without a list may not change the event, unless nothing runs beside it.
    fn race(&self, id: StageId, plan: &Plan, clause: Option<&StageClause>) -> Option<Race> {
        if clause.is_some_and(|clause| clause.args.is_some() || clause.is_polled()) {
            return None;
        }
        let name = self.graph.name(id);
        if clause.is_some_and(|clause| clause.options.shard.is_some()) {
            let text = format!("a worker of `{name}` writes the whole event while the others read its key");
            let help = format!("list only the fields that the workers write: `{name}(&mut field);`");
            return Some(Race { text, help });
        }
        let mut others = self.graph.stages().filter(|other| *other != id && plan.concurrent(id, *other));
        let (other, access) = others.find_map(|other| Some((other, self.graph.accesses(other).next()?.1)))?;
        let (other, verb) = (self.graph.name(other), if access.writes() { "writes" } else { "reads" });
        let (part, lists) = match &access.target {
            Target::Field(field) => (format!("the field `{field}`"), String::new()),
            _ => ("the whole event".to_owned(), format!(" {other}(&other);")),
        };
        Some(Race {
            text: format!(
                "`{name}` and `{other}` may run at the same time: `{name}` writes the whole event, `{other}` \
                 {verb} {part}"
            ),
            help: format!(
                "order them with `{name} -> {other}`, or list the fields that each takes: \
                 `{name}(&mut field);{lists}`"
            ),
        })
    }

    fn place(&self, concern: &Concern) -> Option<Location> {
        match concern {
            Concern::Stage(id) => self.stages.get(id.index()).map(|name| name.span().into()),
            Concern::Edge(id) => self.edges.get(id.index()).map(|span| (*span).into()),
            Concern::Access(id) => self.accesses.get(id.index()).copied(),
            _ => None,
        }
    }

    /// Returns true if a finding should be suppressed because it probably results from an earlier error.
    /// There are two cases. One is a stage that is in no chain and whose clause is already invalid. The other
    /// is any conflict after the first for a stage without a clause, because its name may just be half typed.
    /// `reported` lists the stages that already have a reported conflict.
    fn follows(&self, finding: &Finding, body: &Body, reported: &mut Vec<StageId>) -> bool {
        for concern in &finding.concerns {
            match concern {
                Concern::Stage(id) if finding.code == Code::Unreachable => {
                    return body.clause_named(self.graph.name(*id)).is_some_and(|clause| clause.has_error);
                }
                Concern::Access(access) if finding.code == Code::Conflict => {
                    let has_it = |stage: &StageId| self.graph.accesses(*stage).any(|(id, _)| id == *access);
                    let Some(stage) = self.graph.stages().find(has_it) else { continue };
                    if body.clause_named(self.graph.name(stage)).is_some() {
                        continue;
                    }
                    if reported.contains(&stage) {
                        return true;
                    }
                    reported.push(stage);
                }
                _ => {}
            }
        }
        false
    }

    /// Reports a finding at its first location, and a conflict at both of its locations.
    fn report(&self, finding: &Finding, is_service: bool, report: &mut Report) {
        if let Some((place, help)) = self.misspelt_input(finding) {
            report.error(place, &finding.text, help);
            return;
        }
        let mut places = finding.concerns.iter().filter_map(|concern| self.place(concern));
        let place = places.next().unwrap_or_else(|| Span::call_site().into());
        // A service has exactly one input field, so remove the hint that suggests adding the field to
        // `input`.
        let advice = finding.help.split_once(", or list it in `input`").filter(|_| is_service);
        report.error(place, &finding.text, advice.map_or(&*finding.help, |(first, _)| first));
        if finding.code == Code::Conflict
            && let Some(other) = places.next()
        {
            report.error(other, "the other access of this conflict", &finding.help);
        }
    }

    /// If a field is read but never written, finds a similar name in `input` that no stage uses.
    fn misspelt_input(&self, finding: &Finding) -> Option<(Location, String)> {
        let Some(Concern::Access(id)) = finding.concerns.first() else { return None };
        if finding.code != Code::UnwrittenRead {
            return None;
        }
        let (mut field, mut accessed) = (None, vec![]);
        for stage in self.graph.stages() {
            for (other, access) in self.graph.accesses(stage) {
                if let Target::Field(name) = &access.target {
                    accessed.push(name);
                    field = if other == *id { Some(name) } else { field };
                }
            }
        }
        let (field, listed) = (field?, field_names(&self.input));
        let strangers: Vec<_> =
            listed.iter().filter(|name| !accessed.contains(name)).map(String::as_str).collect();
        let guess = suggest::closest(field, &strangers)?;
        let at = listed.iter().position(|name| name == guess)?;
        let help = format!("did you mean `{field}` instead of `{guess}` in `input`?");
        Some((self.input[at].span().into(), help))
    }

    /// Returns the first stage on this stage's thread.
    fn first_on_thread(&self, mut stage: StageId) -> StageId {
        // The number of steps is limited, because fused stages may form a cycle.
        for _ in 0..self.fused.len() {
            if let Some((first, ..)) = self.fused.iter().find(|(_, second, _)| *second == stage) {
                stage = *first;
            }
        }
        stage
    }

    /// Returns the names of the stages, by id.
    pub(crate) fn names(&self) -> &[Ident] {
        &self.stages
    }
}

fn field_names(fields: &[TokenTree]) -> Vec<String> {
    fields.iter().map(field_name).collect()
}
