//! The graph of a server's pipelines that publish to each other.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};
use std::time::Instant;

use disruptor_api::{Definition, Problem};
use disruptor_engine::Sequence;
use disruptor_engine::config::closest;

use super::delivery::Delivery;
use super::targets;
use crate::inlet::{Inlet, InletError};
use crate::util::lock;

/// All pipelines that were created with the same `StageKinds`.
#[derive(Debug, Default)]
pub(crate) struct Neighbours {
    open: Mutex<BTreeMap<String, Neighbour>>,
    /// Distinguishes successive pipelines with the same name.
    next_number: AtomicU64,
    /// Set if the server has scoped tokens, whose holders must not learn the names of other pipelines.
    hides_names: AtomicBool,
    pub(crate) relay: OnceLock<Box<dyn Relay>>,
}

/// What stages need from the cluster.
pub(crate) trait Relay: std::fmt::Debug + Send + Sync {
    /// Returns until when this server may act as a pipeline's leader, or `None` if nothing limits that.
    fn confirm_lead(&self, pipeline: &str) -> Result<Option<Instant>, String>;

    /// Fails if this server may have missed a change of the pipeline before it became the leader.
    fn confirm_definition(&self, pipeline: &str) -> Result<(), String>;

    /// Whether only other servers have the pipeline.
    fn is_elsewhere(&self, pipeline: &str) -> bool;

    /// Like [`Inlet::publish`], for a pipeline that another server leads. The sequences may not be
    /// consecutive, and some events may be published despite an error.
    fn publish(&self, pipeline: &str, events: &[Delivery]) -> Result<Sequence, InletError>;
}

#[derive(Debug)]
struct Neighbour {
    number: u64,
    /// The error explains why stages can't publish to the pipeline.
    inlet: Result<Inlet, String>,
    /// The pipelines to which this pipeline's stages publish.
    targets: BTreeSet<String>,
}

/// A guard that removes a pipeline from the graph when dropped.
#[derive(Debug)]
pub(crate) struct Membership {
    neighbours: Arc<Neighbours>,
    name: String,
    number: u64,
}

impl Drop for Membership {
    fn drop(&mut self) {
        let mut pipelines = self.neighbours.pipelines();
        // A newer pipeline with the same name may have replaced the entry. It has another number, and stays.
        if pipelines.get(&self.name).is_some_and(|neighbour| neighbour.number == self.number) {
            pipelines.remove(&self.name);
        }
    }
}

impl Neighbours {
    /// Locks the map of the open pipelines.
    fn pipelines(&self) -> MutexGuard<'_, BTreeMap<String, Neighbour>> {
        lock(&self.open)
    }

    pub(crate) fn hide_names(&self, hides: bool) {
        // Relaxed: the flag guards no other data.
        self.hides_names.store(hides, Ordering::Relaxed);
    }

    fn hides_names(&self) -> bool {
        // Relaxed: the flag guards no other data.
        self.hides_names.load(Ordering::Relaxed)
    }

    /// Adds a pipeline to the graph, unless that would create a cycle. It replaces any pipeline with the same
    /// name, and stays until the returned guard is dropped.
    pub(crate) fn add(
        self: &Arc<Self>,
        definition: &Definition,
        inlet: Inlet,
    ) -> Result<Membership, Problem> {
        let mut pipelines = self.pipelines();
        self.reject_cycle(definition, |name| Some(&pipelines.get(name)?.targets))?;
        // The number lets the guard tell this pipeline from a later one with the same name.
        // Relaxed: the numbers only have to differ.
        let number = self.next_number.fetch_add(1, Ordering::Relaxed);
        let inlet = match crate::services::write_protection(definition) {
            Some(problem) => Err(problem.text),
            None => Ok(inlet),
        };
        let neighbour = Neighbour { number, inlet, targets: targets(definition).into_keys().collect() };
        pipelines.insert(definition.name.clone(), neighbour);
        Ok(Membership { neighbours: Arc::clone(self), name: definition.name.clone(), number })
    }

    /// Checks whether adding a pipeline would create a cycle.
    pub(crate) fn check(&self, definition: &Definition) -> Result<(), Problem> {
        let pipelines = self.pipelines();
        self.reject_cycle(definition, |name| Some(&pipelines.get(name)?.targets))
    }

    /// Fails if events could return to a definition's pipeline. `targets_of` returns the pipelines to which
    /// another pipeline publishes.
    fn reject_cycle<'a>(
        &self,
        definition: &Definition,
        targets_of: impl Fn(&str) -> Option<&'a BTreeSet<String>>,
    ) -> Result<(), Problem> {
        for (target, pointer) in targets(definition) {
            let Some(path) = find_path(&target, &definition.name, &targets_of) else { continue };
            let cycle = show_cycle(&definition.name, &path, self.hides_names());
            let text = format!("the pipelines would form a cycle: {cycle}");
            let help = "change or remove one of these routes, so that no event can return to a pipeline that \
                        it has left";
            return Err(Problem::new(text).at(pointer).help(help));
        }
        Ok(())
    }

    /// Returns a handle for publishing to a pipeline. Fails if the pipeline doesn't exist, or belongs to a
    /// service. The error suggests a similar name, unless the names of other pipelines are secret.
    pub(crate) fn inlet(&self, name: &str) -> Result<Inlet, String> {
        let pipelines = self.pipelines();
        if let Some(neighbour) = pipelines.get(name) {
            return neighbour.inlet.clone();
        }
        let hint = match closest(name, pipelines.keys().map(String::as_str)) {
            Some(closest) if !self.hides_names() => format!("create it, or name `{closest}` instead"),
            _ => "create it".to_owned(),
        };
        Err(format!("there is no pipeline `{name}`, so events for it are held back: {hint}"))
    }
}

/// Finds the pipelines of one file that would publish to each other in a cycle. Returns each problem with the
/// index of its definition.
pub(crate) fn check_together(definitions: &[Definition]) -> Vec<(usize, Problem)> {
    let all: BTreeMap<_, BTreeSet<_>> = definitions
        .iter()
        .map(|definition| (definition.name.as_str(), targets(definition).into_keys().collect()))
        .collect();
    // All names come from the caller's own file, so none is secret.
    let neighbours = Neighbours::default();
    let mut problems = Vec::new();
    for (index, definition) in definitions.iter().enumerate() {
        if let Err(problem) = neighbours.reject_cycle(definition, |name| all.get(name)) {
            problems.push((index, problem));
        }
    }
    problems
}

/// Shows a cycle as `own -> target -> other -> own`. `path` has all names after the first `own`. With
/// `hides_names`, the pipelines between `target` and the final `own` are replaced by `…`.
fn show_cycle(own: &str, path: &[String], hides_names: bool) -> String {
    let names = std::iter::once(own).chain(path.iter().map(String::as_str));
    let mut cycle: Vec<_> = names.map(|name| format!("`{name}`")).collect();
    // `own` and `target` needn't be hidden, because the user's definition contains both names.
    let other_pipelines = 2..cycle.len() - 1;
    if hides_names && !other_pipelines.is_empty() {
        cycle.splice(other_pipelines, ["…".to_owned()]);
    }
    cycle.join(" -> ")
}

/// Returns a chain of pipelines along which events can flow from `from` to `to`.
fn find_path<'a>(
    from: &str,
    to: &str,
    targets_of: &impl Fn(&str) -> Option<&'a BTreeSet<String>>,
) -> Option<Vec<String>> {
    let mut paths = vec![vec![from.to_owned()]];
    let mut seen = BTreeSet::from([from.to_owned()]);
    while let Some(path) = paths.pop() {
        let last = path.last().expect("each path begins somewhere");
        if last == to {
            return Some(path);
        }
        for next in targets_of(last).into_iter().flatten() {
            if seen.insert(next.clone()) {
                paths.push(path.iter().chain([next]).cloned().collect());
            }
        }
    }
    None
}
