//! The current stages of a pipeline that is built at run time, and its free progress words.

use std::fmt;

use disruptor_topology::{Access, Graph, Plan, Producers, StageId, StageRow, Target, Topology, check};

use super::erased::AnyHandler;
use super::names::{intern, intern_topology};
use super::new_stage::NewStage;
use super::problem::{self, Problem};
use crate::stage::Slot;
use crate::stage_list::{Row, StageList, reached};
use crate::sync::{Mutex, lock};

/// The current stages of a pipeline.
pub(crate) struct Registry {
    name: &'static str,
    ring: usize,
    producers: Producers,
    pub(super) members: Vec<Member>,
    /// The words that new stages may take.
    pub(super) free: Vec<usize>,
    pub(super) capacity: usize,
    next_id: u64,
    /// True once the threads run.
    pub(super) started: bool,
    /// True once the handlers are collected. No stage can be added any more.
    pub(super) closed: bool,
}

/// A stage of the pipeline.
pub(super) struct Member {
    pub(super) id: u64,
    pub(super) name: &'static str,
    writes: bool,
    pub(super) poller: bool,
    /// The ids of the stage's direct upstream stages, without transitive dependencies. Empty if the stage
    /// waits for the producers.
    pub(super) after: Vec<u64>,
    pub(super) words: Vec<usize>,
    /// The progress words of released pollers that this stage may still read. These words can't be reused
    /// yet.
    retired: Vec<usize>,
    pub(super) state: State,
    pub(super) handlers: Vec<Slot<AnyHandler>>,
}

/// The state of a stage.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum State {
    /// Its threads are starting.
    Starting,
    Live,
    /// It is being removed.
    Leaving,
}

/// A new stage in the registry: its words, and the words that it waits for.
#[derive(Clone, Debug)]
pub(super) struct Joined {
    pub(super) id: u64,
    pub(super) words: Vec<usize>,
    pub(super) upstreams: Vec<usize>,
    /// True if the stage holds back the producers.
    pub(super) gates: bool,
}

impl Registry {
    pub(super) fn new(name: &str, ring: usize, producers: Producers, capacity: usize) -> Self {
        Self {
            name: intern(name),
            ring,
            producers,
            members: Vec::new(),
            free: (0..capacity).rev().collect(),
            capacity,
            next_id: 0,
            started: false,
            closed: false,
        }
    }

    pub(crate) fn name_of(&self, word: usize) -> &'static str {
        self.with_word(word).map_or("removed", |(member, _)| member.name)
    }

    fn with_word(&self, word: usize) -> Option<(&Member, usize)> {
        self.members.iter().find_map(|member| {
            let worker = member.words.iter().position(|own| *own == word)?;
            Some((member, worker))
        })
    }

    /// Returns the current stages and their order, for drawings and monitors. Each distinct topology that
    /// this method returns stays allocated for the life of the process.
    pub(crate) fn topology(&self) -> &'static Topology {
        let graph = self.graph();
        // `check` is called only to compute the plan. It fails only if no stage is left, because every
        // addition and removal keeps the graph valid.
        let plan = check(&graph).ok();
        let upstreams = |stage| plan.as_ref().map_or(&[][..], |plan| plan.upstreams(stage));
        let gates = |stage| plan.as_ref().is_some_and(|plan| plan.gates().contains(&stage));
        let rows: Vec<_> = (self.members.iter().zip(graph.stages()))
            .map(|(member, stage)| {
                let after: Vec<_> = upstreams(stage).iter().map(|id| id.index()).collect();
                (member, after, gates(stage))
            })
            .collect();
        let access =
            |member: &Member| -> &'static [&'static str] { if member.writes { &["&mut *"] } else { &[] } };
        let is_this = |known: &Topology| {
            (known.name, known.ring, known.producers) == (self.name, self.ring, self.producers)
                && known.stages.len() == rows.len()
                && known.stages.iter().zip(&rows).all(|(row, (member, after, gates))| {
                    (row.name, row.gates, row.workers) == (member.name, *gates, member.words.len())
                        && row.after == after
                        && row.access == access(member)
                })
        };
        intern_topology(is_this, || {
            let row = |(member, after, gates): &(&Member, Vec<usize>, bool)| StageRow {
                name: member.name,
                after: after.clone().leak(),
                gates: *gates,
                access: access(member),
                workers: member.words.len(),
            };
            let stages = rows.iter().map(row).collect::<Vec<_>>().leak();
            Topology { name: self.name, ring: self.ring, producers: self.producers, stages }
        })
    }

    /// Returns the stages and their dependencies as a graph.
    fn graph(&self) -> Graph {
        let mut graph = Graph::new();
        for member in &self.members {
            let stage = graph.add_stage(member.name);
            describe(&mut graph, stage, member.writes, member.words.len());
        }
        let ids: Vec<_> = graph.stages().collect();
        for (member, &stage) in self.members.iter().zip(&ids) {
            for after in &member.after {
                if let Some(at) = self.members.iter().position(|other| other.id == *after) {
                    graph.add_edge(ids[at], stage);
                }
            }
        }
        graph
    }

    /// Adds stages if they form a valid topology together with the current stages. New stages may refer to
    /// each other and to current stages by name. Each of the `arrows` is a pair of names, and makes the
    /// second stage wait for the first.
    pub(super) fn join(
        &mut self,
        new_stages: &[NewStage],
        arrows: &[(String, String)],
    ) -> Result<Vec<Joined>, Vec<Problem>> {
        let mut graph = self.graph();
        let before = self.members.len();
        let mut problems = Vec::new();
        for new in new_stages {
            let stage = graph.add_stage(&new.name);
            describe(&mut graph, stage, new.writes, new.workers);
            problems.extend(problem::of_stage(new));
        }
        let ids: Vec<_> = graph.stages().collect();
        // New stages can't wait for a stage that is being removed, or that may still fail to start.
        let known = |graph: &Graph, name: &str| {
            let stage = graph.stage_named(name)?;
            self.members.get(stage.index()).is_none_or(|member| member.state == State::Live).then_some(stage)
        };
        let named: Vec<_> = ids.iter().map(|&id| graph.name(id).to_owned()).collect();
        for (new, &stage) in new_stages.iter().zip(&ids[before..]) {
            for name in &new.after {
                match known(&graph, name) {
                    Some(from) => _ = graph.add_edge(from, stage),
                    None => problems.push(problem::unknown(&new.name, name, &named)),
                }
            }
        }
        for (from, to) in arrows {
            match (known(&graph, from), known(&graph, to)) {
                (Some(from), Some(to)) => _ = graph.add_edge(from, to),
                (None, _) => problems.push(problem::unknown(to, from, &named)),
                (_, None) => problems.push(problem::unknown(from, to, &named)),
            }
        }
        let words: usize = new_stages.iter().map(|new| new.workers).sum();
        if words > self.free.len() {
            problems.push(problem::no_room(words, self.free.len()));
        }
        match check(&graph) {
            Ok(plan) if problems.is_empty() => return Ok(self.add(new_stages, &ids[before..], &plan)),
            Ok(_) => {}
            Err(findings) => {
                problems.extend(findings.iter().map(|finding| problem::of_finding(finding, &graph)))
            }
        }
        Err(problems)
    }

    /// Adds stages that have passed the checks.
    fn add(&mut self, new_stages: &[NewStage], stages: &[StageId], plan: &Plan) -> Vec<Joined> {
        let before = self.members.len();
        for new in new_stages {
            let words = self.free.split_off(self.free.len() - new.workers).into_iter().rev().collect();
            self.members.push(Member {
                id: self.next_id,
                name: intern(&new.name),
                writes: new.writes,
                poller: new.poller,
                after: Vec::new(),
                words,
                retired: Vec::new(),
                state: if new.poller { State::Live } else { State::Starting },
                handlers: Vec::new(),
            });
            self.next_id += 1;
        }
        let mut joined = Vec::new();
        for (at, &stage) in stages.iter().enumerate() {
            let upstreams: Vec<usize> = plan.upstreams(stage).iter().map(|id| id.index()).collect();
            self.members[before + at].after = upstreams.iter().map(|&at| self.members[at].id).collect();
            joined.push(Joined {
                id: self.members[before + at].id,
                words: self.members[before + at].words.clone(),
                upstreams: upstreams.iter().flat_map(|&at| &self.members[at].words).copied().collect(),
                gates: plan.gates().contains(&stage),
            });
        }
        joined
    }

    pub(super) fn member(&mut self, id: u64) -> Option<&mut Member> {
        self.members.iter_mut().find(|member| member.id == id)
    }

    /// Returns the id of the stage with this word.
    pub(super) fn id_of(&self, word: usize) -> Option<u64> {
        self.with_word(word).map(|(member, _)| member.id)
    }

    /// Returns the words that a stage waits for; empty for the producers.
    pub(super) fn upstreams(&self, id: u64) -> Vec<usize> {
        let of = |id: &u64| self.members.iter().find(|member| member.id == *id);
        let after = of(&id).into_iter().flat_map(|member| &member.after);
        after.filter_map(of).flat_map(|member| &member.words).copied().collect()
    }

    /// Removes a stage that no other stage waits for. Returns the stage, and the words that have become free.
    pub(super) fn leave(&mut self, id: u64) -> Option<(Member, Vec<usize>)> {
        let at = self.members.iter().position(|member| member.id == id)?;
        let mut member = self.members.remove(at);
        let mut freed = member.words.clone();
        freed.extend(self.unused(std::mem::take(&mut member.retired)));
        Some((member, freed))
    }

    /// Removes a poller. Its downstream stages wait for its upstreams instead. Returns the words that become
    /// free. The poller's own word isn't among them if other stages may still read it.
    pub(super) fn release(&mut self, id: u64) -> Vec<usize> {
        let Some(at) = self.members.iter().position(|member| member.id == id) else { return Vec::new() };
        let poller = self.members.remove(at);
        for member in self.members.iter_mut().filter(|member| member.after.contains(&id)) {
            member.after.retain(|after| *after != id);
            let more: Vec<_> =
                poller.after.iter().filter(|after| !member.after.contains(after)).copied().collect();
            member.after.extend(more);
            member.retired.extend(&poller.words);
        }
        self.unused(poller.words.into_iter().chain(poller.retired).collect())
    }

    /// Filters `words`, keeping only the words that no stage reads any more.
    fn unused(&self, mut words: Vec<usize>) -> Vec<usize> {
        words.sort_unstable();
        words.dedup();
        words.retain(|word| !self.members.iter().any(|member| member.retired.contains(word)));
        words
    }
}

// Each call locks the registry, so the stages may change between two calls.
impl StageList for Mutex<Registry> {
    fn pipeline(&self) -> &'static str {
        lock(self).name
    }

    fn capacity(&self) -> usize {
        lock(self).capacity
    }

    fn rows(&self) -> Vec<Row> {
        lock(self)
            .members
            .iter()
            .map(|member| Row { name: member.name, words: member.words.clone() })
            .collect()
    }

    fn name_of(&self, word: usize) -> &'static str {
        lock(self).name_of(word)
    }

    fn label(&self, word: usize) -> String {
        let registry = lock(self);
        match registry.with_word(word) {
            Some((member, worker)) if member.words.len() > 1 => format!("{}[{worker}]", member.name),
            _ => registry.name_of(word).to_owned(),
        }
    }

    fn after(&self, word: usize) -> Vec<String> {
        let registry = lock(self);
        let Some((member, _)) = registry.with_word(word) else { return Vec::new() };
        let after = registry.members.iter().filter(|other| member.after.contains(&other.id));
        after.map(|other| other.name.to_owned()).collect()
    }

    fn before(&self, word: usize) -> Vec<usize> {
        let registry = lock(self);
        let Some(id) = registry.id_of(word) else { return Vec::new() };
        let member = |id: u64| registry.members.iter().find(|member| member.id == id);
        let before = reached(id, |id| member(id).map_or_default(|member| member.after.clone()));
        before.into_iter().filter_map(member).flat_map(|member| &member.words).copied().collect()
    }

    fn topology(&self) -> &'static Topology {
        lock(self).topology()
    }
}

fn describe(graph: &mut Graph, stage: StageId, writes: bool, workers: usize) {
    graph.place(stage);
    graph.set_workers(stage, workers);
    graph.add_access(stage, if writes { Access::write(Target::Event) } else { Access::read(Target::Event) });
}

impl fmt::Debug for Registry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let names: Vec<_> = self.members.iter().map(|member| member.name).collect();
        f.debug_struct("Registry").field("name", &self.name).field("stages", &names).finish_non_exhaustive()
    }
}
