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

/// The stages in their order.
#[derive(Clone, Debug)]
pub(super) struct Flow {
    pub(super) graph: Graph,
    pub(super) plan: Plan,
}

impl Flow {
    /// Reads the order of a definition's stages.
    pub(super) fn read(
        definition: &Definition,
        custom: &Registry,
        pure: &BTreeMap<String, PureStage>,
    ) -> Result<Self, Vec<Problem>> {
        Self::parse(definition, custom, pure)
            .map_err(|problems| problems.into_iter().map(|problem| problem.code(Code::InvalidFlow)).collect())
    }

    fn parse(
        definition: &Definition,
        custom: &Registry,
        pure: &BTreeMap<String, PureStage>,
    ) -> Result<Self, Vec<Problem>> {
        let text = flow_text(definition).map_err(|problem| vec![problem])?;
        let graph = parse(&text).map_err(|findings| {
            findings.iter().map(|finding| from_finding(finding, &Graph::new(), &text)).collect::<Vec<_>>()
        })?;
        let mut problems = name_problems(&graph, &text, definition, custom);
        let mut graph = with_journal(graph, &text, &mut problems);
        if definition.is_replicated() && graph.stage_named(REPLICATE).is_none() {
            let replicate = graph.add_stage(REPLICATE);
            let journal = graph.stage_named(JOURNAL).expect("it was added");
            graph.add_edge(journal, replicate);
        }
        for stage in graph.stages() {
            // A map replaces the event's data. Declaring that as a write lets the check report conflicts
            // between stages that have no order.
            if pure.get(graph.name(stage)).is_some_and(|stage| stage.is_map) {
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
    pub(super) fn names(&self) -> impl Iterator<Item = &str> {
        self.plan.order().iter().map(|stage| self.graph.name(*stage)).filter(|name| *name != JOURNAL)
    }

    /// Describes the stages and their order in the engine's syntax, such as `< a > < b > < a -> b >`. The
    /// journal is left out. Returns `None` if the journal is the only stage.
    pub(super) fn consumers(&self) -> Option<String> {
        let mut chains = Vec::new();
        for name in self.names() {
            chains.push(format!("< {name} >"));
            for upstream in self.after(name).filter(|upstream| *upstream != JOURNAL) {
                chains.push(format!("< {upstream} -> {name} >"));
            }
        }
        if chains.is_empty() { None } else { Some(chains.join(" ")) }
    }

    /// Returns the stages that the stage `name` runs directly after: `a` for `b` in the flow `a -> b`.
    pub(super) fn after<'a>(&'a self, name: &str) -> impl Iterator<Item = &'a str> {
        let upstreams = self.graph.stage_named(name).map(|stage| self.plan.upstreams(stage));
        upstreams.into_iter().flatten().map(|stage| self.graph.name(*stage))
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

/// Returns the offset of the first mention of a stage in the flow.
fn offset_of(text: &str, name: &str) -> usize {
    let chains = parse_chains(text).unwrap_or_default();
    let names = chains.iter().flat_map(|chain| chain.names());
    names.filter(|known| known.value == name).map(|known| known.range.start).next().unwrap_or(0)
}

/// Finds the names in the flow that a server can't run, and then the defined stages that don't fit the flow.
fn name_problems(graph: &Graph, text: &str, definition: &Definition, custom: &Registry) -> Vec<Problem> {
    let mut problems = Vec::new();
    let mut suggested = Vec::new();
    let in_flow = |name, message| Problem::new(message).at("/flow").offset(offset_of(text, name));
    for stage in graph.stages() {
        let name = graph.name(stage);
        let is_defined = definition.stages.contains_key(name);
        let is_known = is_defined || name == JOURNAL || name == REPLICATE || custom.has(name);
        if !name.is_ascii() || name.contains('#') {
            let problem = in_flow(name, format!("`{name}` can't be a stage's name here"));
            problems.push(problem.help("use ASCII letters, digits and `_`"));
        } else if graph.workers(stage) > 1 {
            let problem = in_flow(name, format!("`{name}` can't have several workers here"));
            problems.push(problem.help(format!("write `{name}`: on a server, each stage has one thread")));
        } else if name == REPLICATE && !definition.is_replicated() && !is_defined {
            let problem = in_flow(name, format!("`{REPLICATE}` has no effect in a local pipeline"));
            problems.push(problem.help("add `consistency: quorum`, or remove the stage from the flow"));
        } else if !is_known {
            let known = definition.stages.keys().map(String::as_str).chain(custom.names()).chain([JOURNAL]);
            let help = match closest(name, known) {
                Some(closest) => {
                    suggested.push(closest);
                    format!("write `{closest}`")
                }
                None => {
                    format!("define it under `stages`, as in `{name}: {{filter: \".amount > 0\"}}`")
                }
            };
            problems.push(in_flow(name, format!("there is no stage `{name}`")).help(help));
        }
    }
    problems.extend(defined_stage_problems(graph, definition, &suggested));
    problems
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
    let graph = definition.flow.as_deref().and_then(|flow| parse(flow).ok()).unwrap_or_default();
    let Some(replicate) = graph.stage_named(REPLICATE) else { return local };
    let edges = edges_without(&graph, replicate);
    let mut chains = Vec::new();
    for (from, to) in &edges {
        chains.push(format!("< {} -> {} >", graph.name(*from), graph.name(*to)));
    }
    for stage in graph.stages().filter(|stage| *stage != replicate) {
        let has_edge = edges.iter().any(|(from, to)| *from == stage || *to == stage);
        if !has_edge {
            chains.push(format!("< {} >", graph.name(stage)));
        }
    }
    local.flow = if chains.is_empty() { None } else { Some(chains.join(" ")) };
    local
}

/// Returns the sorted edges that remain if a stage is taken out. Each stage after it instead waits for the
/// stages before it.
fn edges_without(graph: &Graph, removed: StageId) -> Vec<(StageId, StageId)> {
    let edges = || graph.edges().map(|(_, from, to)| (from, to));
    let mut kept: Vec<_> = edges().filter(|(from, to)| *from != removed && *to != removed).collect();
    for (before, _) in edges().filter(|(_, to)| *to == removed) {
        for (_, after) in edges().filter(|(from, _)| *from == removed) {
            if !kept.contains(&(before, after)) {
                kept.push((before, after));
            }
        }
    }
    kept.sort_by_key(|(from, to)| (from.index(), to.index()));
    kept
}

/// Returns a stage that the journal waits for, if there is one.
fn stage_before_journal(graph: &Graph) -> Option<StageId> {
    let journal = graph.stage_named(JOURNAL)?;
    graph.edges().find(|(_, _, to)| *to == journal).map(|(_, from, _)| from)
}

/// Makes the journal the first stage, even if the flow omits it. If the flow has a stage before the journal,
/// this adds a problem, and returns the graph unchanged.
fn with_journal(graph: Graph, text: &str, problems: &mut Vec<Problem>) -> Graph {
    if let Some(before) = stage_before_journal(&graph) {
        let message = format!("`{JOURNAL}` comes after `{}`", graph.name(before));
        let help = format!("put `{JOURNAL}` first: every event is on the disk before a stage gets it");
        problems.push(Problem::new(message).at("/flow").offset(offset_of(text, JOURNAL)).help(help));
        return graph;
    }
    let mut rebuilt = Graph::new();
    let journal = rebuilt.add_stage(JOURNAL);
    // Count the journal as part of a chain, even if it gets no edge.
    rebuilt.place(journal);
    // Maps the index of each stage in `graph` to its id in `rebuilt`.
    let mut ids = Vec::new();
    for stage in graph.stages() {
        let name = graph.name(stage);
        ids.push(if name == JOURNAL { journal } else { rebuilt.add_stage(name) });
    }
    for (_, from, to) in graph.edges() {
        rebuilt.add_edge(ids[from.index()], ids[to.index()]);
    }
    for stage in graph.stages() {
        let is_first = !graph.edges().any(|(_, _, to)| to == stage);
        if is_first && ids[stage.index()] != journal {
            rebuilt.add_edge(journal, ids[stage.index()]);
        }
    }
    rebuilt
}

/// Returns the stage that a finding's concern points to. For an edge, that is the later stage.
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

/// Turns a finding about the graph into a problem that points into the flow's text.
fn from_finding(finding: &Finding, graph: &Graph, text: &str) -> Problem {
    let stage_name = |concern: &Concern| stage_of(concern, graph).map(|stage| graph.name(stage));
    let offset = match finding.concerns.first() {
        Some(Concern::Text(range)) => range.start,
        Some(concern) => stage_name(concern).map_or(0, |name| offset_of(text, name)),
        None => 0,
    };
    let names: Vec<_> = finding.concerns.iter().filter_map(stage_name).collect();
    let help = match (finding.code, &names[..]) {
        // Replace the standard hint. It also suggests listing each stage's fields, which is possible only in
        // `disruptor!`.
        (disruptor_topology::Code::Conflict, [first, second, ..]) => {
            format!("order them with `{first} -> {second}`")
        }
        _ => finding.help.clone(),
    };
    Problem::new(finding.text.clone()).at("/flow").offset(offset).help(help)
}
