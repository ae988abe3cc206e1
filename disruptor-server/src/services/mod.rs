//! The services that a program adds to its server.
//!
//! A service `NAME` owns two ordinary pipelines: `NAME` is its log, and `NAME-outputs` receives its output
//! events. Reading, retention, replication and monitoring therefore work as for any other pipeline. The key
//! `service` in both definitions tells every server that nothing else may write to these pipelines.
//!
//! | module | purpose |
//! |---|---|
//! | `served` | what users pass to the builder; converts between HTTP bodies and the service's types |
//! | `calls` | the calls in flight on one client's connection |
//! | `query_input` | what the function of a query takes |
//! | `contract` | the service's types as OpenAPI |
//! | `host` | runs a service while both of its pipelines are open |
//! | `placement` | applies the configured cores and wait strategies |
//! | `replica` | whether this server's replica may lead |
//! | `report` | the service's status, stages and topology as the API shows them |
//! | `log_stages` | the lag and latency of `journal` and `replicate` |

mod binary;
mod calls;
mod contract;
mod host;
mod log_stages;
mod placement;
mod query_input;
mod replica;
mod report;
mod served;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use disruptor_api::{Consistency, Definition, Problem};
use disruptor_engine::{ConsumeError, Sequence, Start, Stream};
use disruptor_service::__private::Relay;
use disruptor_service::{Channels, Phase, is_internal};

pub(crate) use calls::{Calls, Encoding, SessionState};
pub(crate) use host::{Link, LogState, ServiceHost};
pub(crate) use log_stages::log_latencies;
pub use query_input::{QueryInput, WithCaller};
pub(crate) use replica::OutputsState;
pub use served::Served;
pub(crate) use served::{Action, Backend, Changed, QueryLimits, Replied, RequestError, Responding};

/// The outputs pipeline has the name of its service with this suffix.
pub(crate) const OUTPUTS_SUFFIX: &str = "-outputs";

/// Leaves room for the suffix in a pipeline's name.
const MAX_NAME_BYTES: usize = 100 - OUTPUTS_SUFFIX.len();

/// Limits how far a request for the last calls searches backwards in a log.
const MAX_SEARCHED_ENTRIES: Sequence = 1 << 18;

/// Returns the name of the pipeline that receives a service's output events.
pub(crate) fn outputs_name(service: &str) -> String {
    format!("{service}{OUTPUTS_SUFFIX}")
}

/// Whether a name can be a segment of a URL's path as it is.
pub(crate) fn is_plain_name(name: &str) -> bool {
    !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_'))
}

fn check_query_names(service: &str, names: &[String]) -> Vec<Problem> {
    let check = |(index, name): (usize, &String)| {
        let (fault, help) = if !is_plain_name(name) {
            ("a query with the invalid name", "use one or more ASCII letters, digits, `-` and `_`")
        } else if names[..index].contains(name) {
            ("two queries with the name", "rename one of the queries")
        } else {
            return None;
        };
        let text = format!("the service `{}` has {fault} `{}`", service.escape_debug(), name.escape_debug());
        Some(Problem::new(text).help(help))
    };
    names.iter().enumerate().filter_map(check).collect()
}

/// Whether the definition describes the log of a service.
pub(crate) fn is_log(definition: &Definition) -> bool {
    definition.service.as_ref() == Some(&definition.name)
}

/// Returns the sequence at which the last `calls` calls in a service's log begin. The service's internal
/// entries aren't counted, because readers don't receive them.
pub(crate) fn find_last_calls(log: &Stream, mut calls: u64) -> Result<Sequence, ConsumeError> {
    let (mut end, mut step) = (log.committed(), 64);
    let first = log.first_sequence()?;
    let floor = first.max(end - MAX_SEARCHED_ENTRIES);
    while end > floor {
        let start = floor.max(end - step);
        let (mut entries, mut found) = (log.consumer(Start::At(start)), Vec::new());
        while let Some(entry) = entries.try_next()?.filter(|entry| entry.sequence < end) {
            found.extend((!is_internal(&entry)).then_some(entry.sequence));
        }
        if let Some(index) = (found.len() as u64).checked_sub(calls) {
            return Ok(found[index as usize]);
        }
        (calls, end, step) = (calls - found.len() as u64, start, step * 4);
    }
    // Beyond the searched range, assume that every entry is a call.
    Ok(end.saturating_sub_unsigned(calls).max(first))
}

/// Explains why only the service may write to a pipeline. Returns `None` if no service owns the pipeline.
pub(crate) fn write_protection(definition: &Definition) -> Option<Problem> {
    Some(protection(&definition.name, definition.service.as_ref()?))
}

fn protection(pipeline: &str, service: &str) -> Problem {
    let part = if pipeline == service { "log" } else { "outputs" };
    Problem::new(format!("only the service `{service}` writes to `{pipeline}`, which holds its {part}"))
        .help(format!("send inputs to the service with POST /api/v1/disruptor/{service}/call"))
}

/// The services of one server, by name.
#[derive(Clone, Debug, Default)]
pub(crate) struct Services(Arc<BTreeMap<String, Arc<ServiceHost>>>);

impl Services {
    /// Returns an error if a name is invalid, or if two services would share a pipeline.
    pub(crate) fn new(added: &[(String, Arc<dyn Backend>)]) -> Result<Self, Vec<Problem>> {
        let (mut hosts, mut problems) = (BTreeMap::new(), Vec::new());
        for (name, backend) in added {
            problems.extend(check_query_names(name, &backend.query_names()));
            if name.len() > MAX_NAME_BYTES || !is_plain_name(name) {
                let text = format!("`{}` isn't a valid name for a service", name.escape_debug());
                let help = format!("use 1 to {MAX_NAME_BYTES} ASCII letters, digits, `-` and `_`");
                problems.push(Problem::new(text).help(help));
            } else if hosts.contains_key(name) || added.iter().any(|(other, _)| outputs_name(other) == *name)
            {
                let text = format!("two services need the pipeline `{name}`");
                problems.push(Problem::new(text).help("rename one of the services"));
            } else if backend.phase().0 != Phase::Detached {
                let text = format!("the service `{name}` is already running");
                problems
                    .push(Problem::new(text).help("pass its builder to `Served::new`, without starting it"));
            } else {
                hosts.insert(name.clone(), Arc::new(ServiceHost::new(name, Arc::clone(backend))));
            }
        }
        if !problems.is_empty() {
            return Err(problems);
        }
        let services = Self(Arc::new(hosts));
        services.connect(None).map_err(|error| vec![Problem::new(error.to_string())])?;
        Ok(services)
    }

    /// Lets the services send messages to each other. Without a relay, this server must lead them all.
    pub(crate) fn connect(&self, relay: Option<Relay>) -> Result<(), disruptor_service::Error> {
        let mut channels = Channels::new().relay(relay);
        for host in self.all() {
            channels = host.backend.add_to(channels, &host.name);
        }
        channels.connect()
    }

    /// Whether this pipeline is the log of a service that sends or receives messages.
    pub(crate) fn has_channels(&self, pipeline: &str) -> bool {
        self.all().any(|host| {
            let receivers = host.backend.receivers();
            host.name == pipeline && !receivers.is_empty() || receivers.iter().any(|name| name == pipeline)
        })
    }

    pub(crate) fn get(&self, name: &str) -> Option<&Arc<ServiceHost>> {
        self.0.get(name)
    }

    pub(crate) fn all(&self) -> impl Iterator<Item = &Arc<ServiceHost>> {
        self.0.values()
    }

    /// Lets the cluster decide where the stages of the outputs run. Call this before any pipeline opens.
    pub(crate) fn set_clustered(&self) {
        self.all().for_each(|host| host.replica.set_clustered());
    }

    /// Waits until no service is recovering, for at most `limit`.
    pub(crate) fn wait_for_recovery(&self, limit: Duration) {
        let deadline = Instant::now() + limit;
        while self.all().any(|host| host.backend.phase().0 == Phase::Recovering) && Instant::now() < deadline
        {
            std::thread::sleep(Duration::from_millis(2));
        }
    }

    /// Returns the service that needs the pipeline with this name as its log or its outputs.
    pub(crate) fn owner_of(&self, pipeline: &str) -> Option<&Arc<ServiceHost>> {
        self.get(pipeline).or_else(|| self.get(pipeline.strip_suffix(OUTPUTS_SUFFIX)?))
    }

    /// Records in a user's definition which service owns the pipeline. `stored` is the owner in the
    /// pipeline's stored definition. That owner applies even if this program doesn't run the service.
    pub(crate) fn adopt(
        &self,
        mut definition: Definition,
        stored: Option<String>,
    ) -> Result<Definition, Problem> {
        let owner = stored.or_else(|| Some(self.owner_of(&definition.name)?.name.clone()));
        if definition.service.is_some() && definition.service != owner {
            let problem = Problem::new("only the server sets the key `service`").at("/service");
            return Err(problem.help("remove the key; a program adds a service with `Builder::service`"));
        }
        definition.service = owner;
        if definition.service.is_some() && !is_log(&definition) {
            // The outputs pipeline is never replicated, because each replica of the service computes the same
            // outputs itself.
            definition.consistency = None;
        }
        Ok(definition)
    }

    /// Adds the pipelines of all services to a configuration's pipelines. Each log comes before its outputs,
    /// because the log determines the first sequence of new outputs.
    pub(crate) fn add_pipelines(
        &self,
        pipelines: &mut Vec<Definition>,
        is_cluster: bool,
    ) -> Result<(), Problem> {
        let mut owned = Vec::new();
        for (host, name) in self.all().flat_map(|it| [(it, it.name.clone()), (it, outputs_name(&it.name))]) {
            // If there are several definitions, prefer a definition with settings over one that has only a
            // name.
            let bare = Definition::new(&name);
            let configured = pipelines.iter().find(|it| it.name == name && **it != bare).cloned();
            pipelines.retain(|it| it.name != name);
            let mut definition = self.adopt(configured.unwrap_or(bare), None)?;
            if is_cluster && is_log(&definition) {
                definition.consistency.get_or_insert(Consistency::Quorum);
                if definition.is_replicated() {
                    host.replica.set_needs_replication();
                }
            }
            owned.push(definition);
        }
        self.check_channels(&owned)?;
        pipelines.splice(..0, owned);
        Ok(())
    }

    /// Each server has a local service of its own, so a replicated one would have several peers under one name.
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

    /// Finds the parts of a definition that would write to a service's pipelines, or that a service can't
    /// use. `targets` lists the pipelines that the definition's stages publish to, each with its location.
    pub(crate) fn problems(
        &self,
        definition: &Definition,
        targets: &BTreeMap<String, String>,
    ) -> Vec<Problem> {
        let mut problems = Vec::new();
        for (target, place) in targets {
            problems.extend(self.owner_of(target).map(|host| protection(target, &host.name).at(place)));
        }
        let name = &definition.name;
        let owner = definition.service.as_ref().or_else(|| Some(&self.owner_of(name)?.name));
        let Some(service) = owner else { return problems };
        if !definition.inputs.is_empty() {
            problems.push(protection(name, service).at("/inputs"));
        }
        if name != service {
            return problems;
        }
        if definition.flow.is_some() || !definition.stages.is_empty() {
            let text = format!("`{name}` is the log of a service, whose program declares its stages");
            let place = if definition.flow.is_some() { "/flow" } else { "/stages" };
            let help =
                format!("add these stages to `{}`, which receives the output events", outputs_name(name));
            problems.push(Problem::new(text).at(place).help(help));
        }
        if definition.consistency == Some(Consistency::Async) {
            let text = "with `async`, a failover could lose calls that the service has already answered";
            problems.push(Problem::new(text).at("/consistency").help("use `quorum` for a service"));
        }
        problems
    }
}
