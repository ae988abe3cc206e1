//! Parses the order of the stages from the flow, and validates it with the same rules as `disruptor!`.

use std::collections::BTreeMap;

use disruptor_api::{Code, Definition, Problem};
use disruptor_engine::config::closest;
use disruptor_topology::{
    Access, Concern, Finding, Graph, Plan, StageId, Target, check, parse, parse_chains,
};

use crate::stages::Registry;
use crate::stages::view::PureStage;

/// The stage that every pipeline has.
pub(super) const JOURNAL: &str = "journal";

/// The stage that replicates events to other servers. Every replicated pipeline has it.
pub(super) const REPLICATE: &str = disruptor_cluster::replication::REPLICATE;

/// The stages in their order, which a definition gives as a text such as `< journal -> a -> b >`.
#[derive(Clone, Debug)]
pub(super) struct Flow {
    pub(super) graph: Graph,
    pub(super) plan: Plan,
}

impl Flow {
    /// Reads the order of a definition's stages.
    pub(super) fn read(
        definition: &Definition,
        custom_stages: &Registry,
        filters_and_maps: &BTreeMap<String, PureStage>,
    ) -> Result<Self, Vec<Problem>> {
        Self::parse_and_check(definition, custom_stages, filters_and_maps)
            .map_err(|problems| problems.into_iter().map(|problem| problem.code(Code::InvalidFlow)).collect())
    }

    /// Parses and checks the flow, and adds the built-in stages that it omits.
    fn parse_and_check(
        definition: &Definition,
        custom_stages: &Registry,
        filters_and_maps: &BTreeMap<String, PureStage>,
    ) -> Result<Self, Vec<Problem>> {
        let text = flow_text(definition).map_err(|problem| vec![problem])?;
        let graph = parse(&text).map_err(|findings| {
            // There is no graph yet, so these findings can point only into the text.
            findings.iter().map(|finding| from_finding(finding, &Graph::new(), &text)).collect::<Vec<_>>()
        })?;
        let mut problems = name_problems(&graph, &text, definition, custom_stages);
        let mut graph = with_journal(&graph, &text, &mut problems);
        if definition.is_replicated() && graph.stage_named(REPLICATE).is_none() {
            let replicate = graph.add_stage(REPLICATE);
            let journal = graph.stage_named(JOURNAL).expect("it was added");
            graph.add_edge(journal, replicate);
        }
        // A map replaces the event's data, so `check` must report two maps whose order the flow leaves open.
        for stage in graph.stages() {
            if filters_and_maps.get(graph.name(stage)).is_some_and(|stage| stage.is_map) {
                graph.add_access(stage, Access::write(Target::Event));
            }
        }
        match check(&graph) {
            Ok(plan) if problems.is_empty() => Ok(Self { graph, plan }),
            Ok(_) => Err(problems),
            Err(findings) => {
                problems.extend(findings.iter().map(|finding| from_finding(finding, &graph, &text)));
                Err(problems)
            }
        }
    }

    /// Returns the names of all stages except the journal. Each stage comes after the stages that it waits
    /// for.
    pub(super) fn names_without_journal(&self) -> impl Iterator<Item = &str> {
        self.plan.order().iter().map(|stage| self.graph.name(*stage)).filter(|name| *name != JOURNAL)
    }

    /// Describes the stages and their order in the engine's syntax, such as `< a > < b > < a -> b >`. The
    /// journal is left out. Returns `None` if the journal is the only stage.
    pub(super) fn consumer_order(&self) -> Option<String> {
        let mut chains = Vec::new();
        for name in self.names_without_journal() {
            chains.push(format!("< {name} >"));
            for upstream in self.after(name).filter(|upstream| *upstream != JOURNAL) {
                chains.push(format!("< {upstream} -> {name} >"));
            }
        }
        if chains.is_empty() { None } else { Some(chains.join(" ")) }
    }

    /// Returns the stages that the stage `name` runs directly after: `a` for `b` in the flow `a -> b`.
    pub(super) fn after<'a>(&'a self, name: &str) -> impl Iterator<Item = &'a str> {
        let upstreams = self.graph.stage_named(name).map_or(&[][..], |stage| self.plan.upstreams(stage));
        upstreams.iter().map(|stage| self.graph.name(*stage))
    }

    /// Returns the names of all stages that are directly or indirectly upstream of `name`, in order.
    pub(super) fn before<'a>(&'a self, name: &str) -> impl Iterator<Item = &'a str> {
        let stage = self.graph.stage_named(name);
        let is_upstream =
            move |other: &&StageId| stage.is_some_and(|stage| self.plan.reaches(**other, stage));
        self.plan.order().iter().filter(is_upstream).map(|upstream| self.graph.name(*upstream))
    }
}

/// Returns the text of the definition's flow, or generates one if the definition omits it. Generating fails
/// for two or more stages, because their order is unknown.
fn flow_text(definition: &Definition) -> Result<String, Problem> {
    if let Some(flow) = &definition.flow {
        return Ok(flow.clone());
    }
    let names: Vec<_> = definition.stages.keys().map(String::as_str).collect();
    match names[..] {
        [] => Ok(format!("< {JOURNAL} >")),
        [only] => Ok(format!("< {JOURNAL} -> {only} >")),
        _ => {
            let help = format!("add it, as in `flow = \"< {JOURNAL} -> {} >\"`", names.join(" -> "));
            Err(Problem::new("the order of the stages is missing").at("/stages").help(help))
        }
    }
}

/// Returns the offset of the first mention of a stage in the flow, or 0 if the flow doesn't mention it.
fn offset_of(text: &str, name: &str) -> usize {
    let chains = parse_chains(text).unwrap_or_default();
    let mut mentions = chains.iter().flat_map(|chain| chain.names());
    mentions.find(|mention| mention.value == name).map_or(0, |mention| mention.range.start)
}

/// Finds the names in the flow that a server can't run, and then the defined stages that don't fit the flow.
fn name_problems(
    graph: &Graph,
    text: &str,
    definition: &Definition,
    custom_stages: &Registry,
) -> Vec<Problem> {
    let mut problems = Vec::new();
    // For a misspelt name in the flow, the problem suggests a similar stage. Collect those suggestions, so
    // that the same mistake isn't reported again as a stage that is missing from the flow.
    let mut suggested: Vec<&str> = Vec::new();
    for stage in graph.stages() {
        let name = graph.name(stage);
        let in_flow = |problem: Problem| problem.at("/flow").offset(offset_of(text, name));
        let is_built_in = name == JOURNAL || name == REPLICATE;
        let is_known = definition.stages.contains_key(name) || is_built_in || custom_stages.has(name);
        if let Some(problem) = unsupported_stage(graph, stage, definition) {
            problems.push(in_flow(problem));
        } else if !is_known {
            let defined = definition.stages.keys().map(String::as_str);
            let known = defined.chain(custom_stages.names()).chain([JOURNAL]);
            let suggestion = closest(name, known);
            suggested.extend(suggestion);
            let help = match suggestion {
                Some(similar) => format!("write `{similar}`"),
                None => format!("define it under `stages`, as in `{name}: {{filter: \".amount > 0\"}}`"),
            };
            problems.push(in_flow(Problem::new(format!("there is no stage `{name}`")).help(help)));
        }
    }
    problems.extend(defined_stage_problems(graph, definition, &suggested));
    problems
}

/// Returns a problem if the flow's syntax allows this stage, but this pipeline on a server can't have it.
fn unsupported_stage(graph: &Graph, stage: StageId, definition: &Definition) -> Option<Problem> {
    let name = graph.name(stage);
    // The stage's consumer, and that consumer's directory, are named after the stage. Their names allow fewer
    // characters than the flow's syntax does.
    if !name.is_ascii() || name.contains('#') {
        let problem = Problem::new(format!("`{name}` can't be a stage's name here"));
        return Some(problem.help("use ASCII letters, digits and `_`"));
    }
    if graph.workers(stage) > 1 {
        let problem = Problem::new(format!("`{name}` can't have several workers here"));
        return Some(problem.help(format!("write `{name}`: on a server, each stage has one thread")));
    }
    // The built-in `replicate` exists only in a replicated pipeline. In a local one, the name is allowed only
    // for a stage that the definition itself defines.
    if name == REPLICATE && !definition.is_replicated() && !definition.stages.contains_key(name) {
        let problem = Problem::new(format!("`{REPLICATE}` has no effect in a local pipeline"));
        return Some(problem.help("add `consistency: quorum`, or remove the stage from the flow"));
    }
    None
}

/// Finds defined stages that have a built-in name, or are missing from the flow. A stage that was `suggested`
/// for a misspelt name isn't also reported as missing.
fn defined_stage_problems(graph: &Graph, definition: &Definition, suggested: &[&str]) -> Vec<Problem> {
    let mut problems = Vec::new();
    for name in definition.stages.keys() {
        let place = format!("/stages/{name}");
        let is_built_in = name == JOURNAL || (name == REPLICATE && definition.is_replicated());
        if is_built_in {
            let text = format!("`{name}` is built in, and can't be defined");
            problems.push(Problem::new(text).at(place).help("remove it, or give the stage another name"));
        } else if graph.stage_named(name).is_none() && !suggested.contains(&name.as_str()) {
            let help = format!("add it to the flow, as in `… -> {name} >`");
            problems.push(Problem::new(format!("the stage `{name}` isn't in the flow")).at(place).help(help));
        }
    }
    problems
}

/// Returns a copy of the definition without replication: `consistency` is unset, and the stage `replicate` is
/// taken out of the flow. The other stages keep their order.
pub(crate) fn as_local(definition: &Definition) -> Definition {
    let mut local = definition.clone();
    if !definition.is_replicated() {
        return local;
    }
    local.consistency = None;
    // A missing or invalid flow gives an empty graph, and so stays as it is.
    let graph = definition.flow.as_deref().and_then(|flow| parse(flow).ok()).unwrap_or_default();
    let Some(replicate) = graph.stage_named(REPLICATE) else { return local };
    // Write the flow anew: `< a -> b >` for each edge, and `< a >` for each stage that has no edge.
    let edges = edges_without(&graph, replicate);
    let mut chains = Vec::new();
    for (from, to) in &edges {
        chains.push(format!("< {} -> {} >", graph.name(*from), graph.name(*to)));
    }
    for stage in graph.stages().filter(|stage| *stage != replicate) {
        if !edges.iter().any(|(from, to)| *from == stage || *to == stage) {
            chains.push(format!("< {} >", graph.name(stage)));
        }
    }
    local.flow = if chains.is_empty() { None } else { Some(chains.join(" ")) };
    local
}

/// Returns the sorted edges that remain if the stage `removed` is taken out. The stages that waited for
/// `removed` then wait directly for the stages that `removed` waited for.
fn edges_without(graph: &Graph, removed: StageId) -> Vec<(StageId, StageId)> {
    let edges = || graph.edges().map(|(_, from, to)| (from, to));
    let mut kept: Vec<_> = edges().filter(|(from, to)| *from != removed && *to != removed).collect();
    for (upstream, _) in edges().filter(|(_, to)| *to == removed) {
        for (_, downstream) in edges().filter(|(from, _)| *from == removed) {
            let bypass = (upstream, downstream);
            if !kept.contains(&bypass) {
                kept.push(bypass);
            }
        }
    }
    kept.sort_by_key(|(from, to)| (from.index(), to.index()));
    kept
}

/// Makes the journal the first stage, even if the flow omits it. If the flow has a stage before the journal,
/// this adds a problem, and returns the graph unchanged.
fn with_journal(graph: &Graph, text: &str, problems: &mut Vec<Problem>) -> Graph {
    if let Some(journal) = graph.stage_named(JOURNAL)
        && let Some((_, before, _)) = graph.edges().find(|(_, _, to)| *to == journal)
    {
        let message = format!("`{JOURNAL}` comes after `{}`", graph.name(before));
        let help = format!("put `{JOURNAL}` first: every event is on the disk before a stage gets it");
        problems.push(Problem::new(message).at("/flow").offset(offset_of(text, JOURNAL)).help(help));
        return graph.clone();
    }
    let mut copy = Graph::new();
    let journal = copy.add_stage(JOURNAL);
    // The later check of the graph rejects a stage that has no edge, unless `place` was called for it. The
    // journal gets no edge if it is the only stage.
    copy.place(journal);

    let mut copied_ids = Vec::new();
    for stage in graph.stages() {
        let name = graph.name(stage);
        copied_ids.push(if name == JOURNAL { journal } else { copy.add_stage(name) });
    }
    let copy_of = |stage: StageId| copied_ids[stage.index()];
    for (_, from, to) in graph.edges() {
        copy.add_edge(copy_of(from), copy_of(to));
    }

    for stage in graph.stages() {
        if !graph.edges().any(|(_, _, to)| to == stage) && copy_of(stage) != journal {
            copy.add_edge(journal, copy_of(stage));
        }
    }
    copy
}

/// Returns the stage at which to report an error about `concern`, a faulty part of the flow.
fn stage_of(concern: &Concern, graph: &Graph) -> Option<StageId> {
    match concern {
        Concern::Stage(stage) => Some(*stage),
        Concern::Edge(id) => graph.edges().find(|(edge, _, _)| edge == id).map(|(_, _, to)| to),
        Concern::Access(id) => {
            graph.stages().find(|stage| graph.accesses(*stage).any(|(access, _)| access == *id))
        }
        Concern::Text(_) => None,
    }
}

/// Converts an error in the flow to a problem that points into the flow's `text`.
fn from_finding(finding: &Finding, graph: &Graph, text: &str) -> Problem {
    let stage_name = |concern: &Concern| stage_of(concern, graph).map(|stage| graph.name(stage));
    let offset = match finding.concerns.first() {
        Some(Concern::Text(range)) => range.start,
        first => first.and_then(stage_name).map_or(0, |name| offset_of(text, name)),
    };
    let names: Vec<_> = finding.concerns.iter().filter_map(stage_name).collect();
    let help = match (finding.code, &names[..]) {
        // Two unordered stages access the same data. `finding.help` would also suggest declaring which fields
        // each stage accesses, but only the macro `disruptor!` can do that. So suggest only an order.
        (disruptor_topology::Code::Conflict, [first, second, ..]) => {
            format!("order them with `{first} -> {second}`")
        }
        _ => finding.help.clone(),
    };
    Problem::new(finding.text.clone()).at("/flow").offset(offset).help(help)
}
