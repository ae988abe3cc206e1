//! What the stages of a pipeline do with an event. Each kind of stage is one module that implements [`Kind`].
//!
//! | module | purpose |
//! |---|---|
//! | `filter`, `file`, `http`, `nats`, `route`, `exec`, `custom` | the kinds |
//! | `check` | collects the errors in a stage's definition |
//! | `handler` | what a running stage implements |
//! | `lease` | whether this server may still run a stage |
//! | `permissions`, `targets` | what the operator allows |
//! | `neighbours` | which pipelines publish to each other |
//! | `delivery`, `deliveries` | one event for another pipeline, and the batches in which a stage sends them |
//! | `ahead` | what a route has delivered of a batch that is held up |
//! | `crashes` | isolates the events and stages that end the process |
//! | `view`, `reader` | events as they look downstream of filters and maps |

mod ahead;
mod check;
pub(crate) mod crashes;
mod custom;
mod deliveries;
mod delivery;
mod exec;
mod file;
mod filter;
pub(crate) mod handler;
mod http;
pub(crate) mod lease;
mod nats;
mod neighbours;
mod permissions;
mod permit;
pub(crate) mod reader;
pub(crate) mod recipients;
mod route;
mod stored;
mod targets;
mod verdicts;
pub(crate) mod view;

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

pub(crate) use ahead::forget_routed;
use check::Check;
pub(crate) use custom::Registry;
pub use custom::{Stage, Verdict, replayed};
pub(crate) use delivery::{Delivery, ROUTED_ID_PREFIX};
use disruptor_api::{Definition, Problem, Secret, StageDefinition};
use disruptor_engine::Stream;
use handler::Recipe;
pub(crate) use neighbours::{Membership, Neighbours, Relay, check_together};
pub use permissions::Allowed;
pub(crate) use permissions::{LivePermissions, Permissions, is_below_any};
pub(crate) use permit::Permit;
pub(crate) use stored::{from_stored, to_stored};
use view::PureStage;

/// The size in bytes at which a batch is full.
const MAX_BATCH_BYTES: usize = 4 << 20;

/// A kind of stage, implemented by its definition. Pointers are JSON pointers relative to that definition.
pub(crate) trait Kind<'a> {
    /// Returns the key that selects this kind in a definition.
    fn name(&self) -> &'static str;

    /// Reports every error in the definition, and everything in it that the operator doesn't allow.
    fn check(&self, check: &mut Check<'_>);

    /// Returns how to create the running stage. The definition has passed [`check`](Self::check).
    fn build(&self, context: &Context<'_>) -> Recipe;

    /// Returns every secret with its pointer. A definition is rejected if one of its secrets is `***`.
    fn secrets(&self) -> Vec<(String, &'a Secret)>;

    /// Returns every pipeline that the stage publishes to, with its pointer, so that cycles can be rejected.
    fn targets(&self) -> Vec<(String, &'a str)>;

    /// Whether the stage uses something that all pipelines of the server share, such as a program or a
    /// directory. A scoped token can't add such a stage.
    fn uses_host(&self) -> bool {
        true
    }

    /// Whether the stage runs in a dry run. If not, it is replaced by a stage that passes every event.
    fn runs_in_dry_run(&self) -> bool {
        false
    }

    /// Whether the stage has effects on another system, which even a trial restore would repeat.
    fn acts_outside(&self) -> bool {
        false
    }

    /// Returns how many files, connections and pipes the stage keeps open while its pipeline is idle.
    fn idle_files(&self) -> usize {
        0
    }

    /// Returns the URL that alerts name if the stage is slow, without its secrets.
    fn masked_url(&self) -> Option<String> {
        None
    }

    /// Returns what alerts advise if the stage is stuck, unless it has a URL.
    fn stuck_help(&self) -> Option<&'static str> {
        None
    }

    /// Returns the stage's own filters, which select the events that it acts on.
    fn selectors(&self) -> Option<[&'a Option<String>; 2]> {
        None
    }
}

/// Returns the kind of a stage. This is the only match on [`StageDefinition`].
pub(crate) fn kind(stage: &StageDefinition) -> Box<dyn Kind<'_> + '_> {
    // The lint fails if this match omits a variant.
    #[deny(clippy::wildcard_enum_match_arm)]
    match stage {
        StageDefinition::Filter(text) => Box::new(filter::Filter { text, is_map: false }),
        StageDefinition::Map(text) => Box::new(filter::Filter { text, is_map: true }),
        StageDefinition::File(stage) => Box::new(stage),
        StageDefinition::Http(stage) => Box::new(stage),
        StageDefinition::Nats(stage) => Box::new(stage),
        StageDefinition::Route(stage) => Box::new(stage),
        StageDefinition::Exec(stage) => Box::new(stage),
        StageDefinition::Own(name) => Box::new(custom::Custom(name)),
        _ => unreachable!("the server has every kind of stage that its API has"),
    }
}

/// What the stages of a server share.
#[derive(Clone, Debug, Default)]
pub(crate) struct Environment {
    pub(crate) custom: Registry,
    pub(crate) permissions: LivePermissions,
    pub(crate) neighbours: Arc<Neighbours>,
    pub(crate) memory: disruptor_engine::memory::Budget,
    pub(crate) crashes: Arc<crashes::Crashes>,
    /// True while examples run. Stages then have no side effects, so they need no permissions.
    pub(crate) is_dry_run: bool,
}

/// Where a stage runs.
#[derive(Debug)]
pub(crate) struct Context<'a> {
    pub(crate) environment: &'a Environment,
    pub(crate) definition: &'a Definition,
    pub(crate) stream: &'a Stream,
    /// The pipeline's directory.
    pub(crate) directory: &'a Path,
    /// The stage's name.
    pub(crate) name: &'a str,
    /// What [`check`] has compiled, if the stage is a filter or a map.
    pub(crate) compiled: Option<&'a PureStage>,
}

impl Context<'_> {
    /// Returns `PIPELINE/STAGE`, which tells receivers where an event comes from.
    fn source(&self) -> String {
        format!("{}/{}", self.definition.name, self.name)
    }
}

/// Returns the kind of the stage called `name` in the flow. A stage without a definition is a custom stage.
pub(crate) fn kind_of<'a>(definition: &'a Definition, name: &'a str) -> Box<dyn Kind<'a> + 'a> {
    definition.stages.get(name).map_or_else(|| Box::new(custom::Custom(name)) as _, kind)
}

/// Returns the errors in the stages of a definition, and its compiled filters and maps by name.
pub(crate) fn check(
    definition: &Definition,
    environment: &Environment,
) -> (Vec<Problem>, BTreeMap<String, PureStage>) {
    let mut problems = Vec::new();
    let mut compiled_by_name = BTreeMap::new();
    if let Err(cycle) = environment.neighbours.check(definition) {
        problems.push(cycle);
    }
    for (name, stage) in &definition.stages {
        let kind = kind(stage);
        let mut check = Check::new(environment, name);
        check.reject_masked_secrets(&kind.secrets());
        kind.check(&mut check);
        let stage_pointer = format!("/stages/{name}/{}", kind.name());
        problems.extend(check.problems.into_iter().map(|problem| problem.within(&stage_pointer)));
        if let Some(compiled) = check.compiled {
            compiled_by_name.insert(name.clone(), compiled);
        }
    }
    (problems, compiled_by_name)
}

/// Returns how to create a stage of a definition that has passed [`check`]. A dry run, which only tries
/// examples, must have no side effects. So most kinds are then replaced by a stage that passes every event.
pub(crate) fn build(context: &Context<'_>) -> Recipe {
    let kind = kind_of(context.definition, context.name);
    if context.environment.is_dry_run && !kind.runs_in_dry_run() {
        return custom::pass_all();
    }
    kind.build(context)
}

/// Returns the pipelines that the stages publish to, each with a JSON pointer to its name.
pub(crate) fn targets(definition: &Definition) -> BTreeMap<String, String> {
    let mut targets = BTreeMap::new();
    for (name, stage) in &definition.stages {
        let kind = kind(stage);
        for (pointer, target) in kind.targets() {
            targets.insert(target.to_owned(), format!("/stages/{name}/{}{pointer}", kind.name()));
        }
    }
    targets
}

/// Returns a problem for each part of a definition that a scoped token may not add. `covers` tells whether
/// the token may use the pipeline with a given name. `existing` is the pipeline's current definition. Stages
/// and inputs that are unchanged from `existing` are always allowed, because the operator has added them.
pub(crate) fn check_scope(
    definition: &Definition,
    existing: Option<&Definition>,
    covers: &dyn Fn(&str) -> bool,
) -> Vec<Problem> {
    let mut problems = Vec::new();
    for (name, stage) in &definition.stages {
        if existing.is_some_and(|it| it.stages.get(name) == Some(stage)) {
            continue;
        }
        let kind = kind(stage);
        let stage_pointer = format!("{}/{}", pointer("stages", name), kind.name());
        if kind.uses_host() {
            let text = format!(
                "a scoped token can't add or change this `{}` stage, because it uses shared resources",
                kind.name()
            );
            problems.push(out_of_scope(stage_pointer.clone(), text));
        }
        for (relative, target) in kind.targets() {
            if !covers(target) {
                let text = format!("the token doesn't cover the target pipeline `{}`", target.escape_debug());
                problems.push(out_of_scope(format!("{stage_pointer}{relative}"), text));
            }
        }
    }
    for (name, input) in &definition.inputs {
        if existing.is_none_or(|it| it.inputs.get(name) != Some(input)) {
            let text = "a scoped token can't add or change an input, because it uses shared resources";
            problems.push(out_of_scope(pointer("inputs", name), text.to_owned()));
        }
    }
    problems
}

/// Returns the problem for the part of a definition at `place`, which a scoped token may not add.
fn out_of_scope(place: String, text: String) -> Problem {
    let help = "ask the holder of an admin token without `pipelines` to add it";
    Problem::new(text).at(place).help(help).code(disruptor_api::Code::Forbidden)
}

/// Replaces each `***` in an edited definition with the secret at the same place in the original. A stage
/// keeps its secrets only if its URL is unchanged. Otherwise, an editor could learn a secret by redirecting
/// it.
pub(crate) fn unmask(edited: &Definition, original: &Definition) -> serde_json::Result<Definition> {
    let mut new = disruptor_api::with_secrets(edited)?;
    let old = disruptor_api::with_secrets(original)?;
    for (name, stage) in &edited.stages {
        let kind = kind(stage);
        let stage_pointer = format!("{}/{}", pointer("stages", name), kind.name());
        // A secret must not reach another URL than the one for which it was given.
        let url = format!("{stage_pointer}/url");
        if new.pointer(&url) != old.pointer(&url) {
            continue;
        }
        for (relative, secret) in kind.secrets() {
            let pointer = format!("{stage_pointer}{relative}");
            if secret.reveal() == Secret::HIDDEN
                && let Some(masked) = new.pointer_mut(&pointer)
                && let Some(secret) = find_secret(&old, &pointer)
            {
                masked.clone_from(secret);
            }
        }
    }
    serde_json::from_value(new)
}

/// An edited definition has the placeholder `***` at `secret_pointer`. Returns the secret that the
/// placeholder stands for, from the `original` definition.
fn find_secret<'a>(original: &'a serde_json::Value, secret_pointer: &str) -> Option<&'a serde_json::Value> {
    if let Some(secret) = original.pointer(secret_pointer) {
        return Some(secret);
    }
    // The original has nothing at that pointer. But to rotate a webhook's secret, a user moves the `***` from
    // `secret` to `previous_secret`. So a `***` in `previous_secret` stands for the original's `secret`.
    let stage_pointer = secret_pointer.strip_suffix("/previous_secret")?;
    original.pointer(&format!("{stage_pointer}/secret"))
}

/// Returns the JSON pointer to an entry of a map, such as `/stages/NAME`. It escapes the key as in RFC 6901.
fn pointer(map: &str, key: &str) -> String {
    format!("/{map}/{}", key.replace('~', "~0").replace('/', "~1"))
}
