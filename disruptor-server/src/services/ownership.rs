//! Marks the pipelines that belong to a service in their definitions, and keeps other writers out of them.

use std::collections::BTreeMap;

use disruptor_api::{Consistency, Definition, Problem, build};

use super::{Services, is_log, outputs_name};

/// Explains why only the service may write to a pipeline. Returns `None` if no service owns the pipeline.
pub(crate) fn write_protection(definition: &Definition) -> Option<Problem> {
    Some(write_refusal(&definition.name, definition.service.as_ref()?))
}

/// Returns the error for an attempt to write to `pipeline`, which `service` owns.
fn write_refusal(pipeline: &str, service: &str) -> Problem {
    let part = if pipeline == service { "log" } else { "outputs" };
    Problem::new(format!("only the service `{service}` writes to `{pipeline}`, which holds its {part}"))
        .help(format!("send inputs to the service with POST /api/v1/disruptor/{service}/call"))
}

impl Services {
    /// Sets `service` in a user's definition to the service that owns the pipeline, if any. Fails if the user
    /// has set it to anything else.
    ///
    /// `stored_owner` is the `service` in the pipeline's stored definition. It stays the owner even if this
    /// program doesn't run that service.
    pub(crate) fn assign_owner(
        &self,
        mut definition: Definition,
        stored_owner: Option<String>,
    ) -> Result<Definition, Problem> {
        let name = &definition.name;
        if let Some(first) = self.pipelines_of(name).first() {
            let text = format!("the name `{name}` belongs to a service with partitions");
            let help = format!("choose another name, or change a partition, such as `{first}`");
            return Err(Problem::new(text).at("/name").help(help));
        }
        let owner = stored_owner.or_else(|| self.owner_of(&definition.name).map(|host| host.name.clone()));
        if definition.service.is_some() && definition.service != owner {
            let problem = Problem::new("only the server sets the key `service`").at("/service");
            return Err(problem.help("remove the key; a program adds a service with `Builder::service`"));
        }
        if definition.partitions.is_some() && owner.is_none() {
            let problem = Problem::new("only a service has partitions").at("/partitions");
            return Err(problem.help("remove the key; a program calls `partitions` on its service's builder"));
        }
        definition.service = owner;
        // A program that doesn't run the service leaves its partitions as they are stored.
        if let Some(host) = self.owner_of(&definition.name) {
            definition.partitions = host.partition.map(|it| it.count);
        }
        if definition.service.is_some() && !is_log(&definition) {
            // Outputs are never replicated, because each replica of the service computes the same outputs
            // itself.
            definition.consistency = None;
            definition.replicas = None;
        }
        Ok(definition)
    }

    /// Whether the pipeline holds the outputs of a service.
    pub(crate) fn is_outputs(&self, definition: &Definition) -> bool {
        self.owning_service(definition).is_some_and(|service| *service != definition.name)
    }

    /// Puts each service's two pipelines, its log and its outputs, at the front of `pipelines`. If
    /// `pipelines` already has settings for them, those are kept.
    pub(crate) fn add_pipelines(
        &self,
        pipelines: &mut Vec<Definition>,
        is_cluster: bool,
    ) -> Result<(), Problem> {
        // What is configured for a whole service holds for each partition that has no entry of its own.
        for name in self.partitioned.keys().flat_map(|service| [service.clone(), outputs_name(service)]) {
            let whole = take_definition(pipelines, &name);
            pipelines.extend(
                self.pipelines_of(&name).into_iter().map(|name| build!(Definition { name, ..whole.clone() })),
            );
        }
        let mut take_with_owner = |name: &str| {
            let stored_owner = None;
            self.assign_owner(take_definition(pipelines, name), stored_owner)
        };
        let mut owned = Vec::new();
        for host in self.all() {
            let mut log = take_with_owner(&host.name)?;
            if is_cluster {
                log.consistency.get_or_insert(Consistency::Quorum);
                if log.is_replicated() {
                    // The stored log may still be local. Make the service refuse calls until it is
                    // replicated.
                    host.replica.set_needs_replication();
                }
            }
            let outputs = take_with_owner(&outputs_name(&host.name))?;
            // The log comes first, because it determines the first sequence of a new outputs pipeline.
            owned.extend([log, outputs]);
        }
        self.check_channels(&owned)?;
        pipelines.splice(..0, owned);
        Ok(())
    }

    /// Refuses a channel between a local and a replicated service. Each server has its own independent copy
    /// of the local service, so the replicated service would exchange messages with several services under
    /// one name.
    fn check_channels(&self, definitions: &[Definition]) -> Result<(), Problem> {
        let is_replicated = |name: &str| definitions.iter().any(|it| it.name == name && it.is_replicated());
        for host in self.all() {
            let sender = &host.name;
            let receivers = host.backend.receivers();
            if let Some(receiver) = receivers.iter().find(|name| is_replicated(name) != is_replicated(sender))
            {
                let text = format!(
                    "the service `{sender}` sends to `{receiver}`, but only one of them is replicated"
                );
                return Err(Problem::new(text).help("give both the same `consistency`"));
            }
        }
        Ok(())
    }

    /// Checks a definition against the rules for services: only a service may write to its log and its
    /// outputs, and its log can't have certain settings.
    ///
    /// The keys of `targets` are the pipelines that the definition's stages publish to. Each value is the
    /// JSON pointer of the setting that names the pipeline.
    pub(crate) fn problems(
        &self,
        definition: &Definition,
        targets: &BTreeMap<String, String>,
    ) -> Vec<Problem> {
        let mut problems = Vec::new();
        for (target, place) in targets {
            if let Some(owner) = self.owner_of(target) {
                problems.push(write_refusal(target, &owner.name).at(place));
            }
        }
        let name = &definition.name;
        let Some(service) = self.owning_service(definition) else { return problems };
        if !definition.inputs.is_empty() {
            problems.push(write_refusal(name, service).at("/inputs"));
        }

        if name == service && (definition.flow.is_some() || !definition.stages.is_empty()) {
            let text = format!("`{name}` is the log of a service, whose program declares its stages");
            let place = if definition.flow.is_some() { "/flow" } else { "/stages" };
            let help =
                format!("add these stages to `{}`, which receives the output events", outputs_name(name));
            problems.push(Problem::new(text).at(place).help(help));
        }
        problems
    }

    /// Returns the name of the service that owns a pipeline: the one in its definition, or else the service
    /// of this server that needs the pipeline as its log or its outputs.
    fn owning_service<'a>(&'a self, definition: &'a Definition) -> Option<&'a String> {
        definition.service.as_ref().or_else(|| self.owner_of(&definition.name).map(|host| &host.name))
    }
}

/// Removes all definitions with this name, and returns the first that has settings. If there is none, this
/// returns a definition that has only the name.
fn take_definition(pipelines: &mut Vec<Definition>, name: &str) -> Definition {
    let bare = Definition::new(name);
    let configured = pipelines.iter().find(|it| it.name == name && **it != bare).cloned();
    pipelines.retain(|it| it.name != name);
    configured.unwrap_or(bare)
}
