//! The services that a program adds to its server.
//!
//! A service `NAME` owns two ordinary pipelines: `NAME` is its log, and `NAME-outputs` receives its output
//! events. Reading, retention, replication and monitoring therefore work as for any other pipeline. The key
//! `service` in both definitions tells every server that nothing else may write to these pipelines.
//!
//! | module | purpose |
//! |---|---|
//! | `served` | what users pass to the builder |
//! | `backend` | a served service with its types erased |
//! | `formats`, `binary` | converts between the bodies of requests and the service's types |
//! | `reply` | the reply to a call or a query, or why there is none |
//! | `answers` | counts the answers to queries against the memory budget |
//! | `calls` | the calls in flight on one client's connection |
//! | `query_input` | what the function of a query takes |
//! | `contract` | the service's types as OpenAPI |
//! | `ownership` | marks and protects the pipelines of a service |
//! | `partitions` | the services that one service's keys are divided among |
//! | `host` | runs a service while both of its pipelines are open |
//! | `placement` | applies the configured cores and wait strategies |
//! | `replica`, `readiness` | what is known about this server's replica, and whether it may lead |
//! | `report` | the service's status, stages and topology as the API shows them |
//! | `log_stages` | the lag and latency of `journal` and `replicate` |
//! | `last_calls` | finds the last calls in a log |

mod answers;
mod backend;
mod binary;
mod calls;
mod contract;
mod formats;
mod host;
mod last_calls;
mod log_stages;
mod ownership;
mod partitions;
mod placement;
mod query_input;
mod readiness;
mod replica;
mod reply;
mod report;
mod served;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use disruptor_api::{Definition, Problem};
use disruptor_service::__private::Relay;
use disruptor_service::{Channels, Phase};

pub(crate) use answers::{Answers, Payer};
pub(crate) use backend::{Action, Backend, Changed, QueryLimits};
pub(crate) use calls::{Calls, Encoding, MAX_REPLIES_BYTES, SessionState};
pub(crate) use host::{Link, LogAccess, LogState, ServiceHost};
pub(crate) use last_calls::find_last_calls;
pub(crate) use log_stages::log_latencies;
pub(crate) use ownership::write_protection;
pub(crate) use partitions::Partitions;
pub use query_input::{QueryInput, WithCaller};
pub(crate) use replica::OutputsState;
pub(crate) use reply::{Replied, RequestError, Responding};
pub use served::Served;

/// The outputs pipeline has the name of its service with this suffix.
pub(crate) const OUTPUTS_SUFFIX: &str = "-outputs";

/// Leaves room for the suffix in a pipeline's name.
const MAX_NAME_BYTES: usize = 100 - OUTPUTS_SUFFIX.len();

/// Returns the name of the pipeline that receives a service's output events.
pub(crate) fn outputs_name(service: &str) -> String {
    format!("{service}{OUTPUTS_SUFFIX}")
}

/// Whether a name can be a segment of a URL's path as it is.
pub(crate) fn is_plain_name(name: &str) -> bool {
    !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_'))
}

/// Returns a problem for each name of a query that is invalid, or that repeats an earlier one.
fn check_query_names(service: &str, names: &[String]) -> Vec<Problem> {
    let mut problems = Vec::new();
    for (index, name) in names.iter().enumerate() {
        let (fault, help) = if !is_plain_name(name) {
            ("a query with the invalid name", "use one or more ASCII letters, digits, `-` and `_`")
        } else if names[..index].contains(name) {
            ("two queries with the name", "rename one of the queries")
        } else {
            continue;
        };
        let text = format!("the service `{}` has {fault} `{}`", service.escape_debug(), name.escape_debug());
        problems.push(Problem::new(text).help(help));
    }
    problems
}

/// Returns why a server can't run a service.
fn check_service(ServiceHost { service, partition, backend, .. }: &ServiceHost) -> Option<Problem> {
    let max_bytes = MAX_NAME_BYTES - partition.map_or(0, |it| format!("-{}", it.count - 1).len());
    let (text, help) = if service.len() > max_bytes || !is_plain_name(service) {
        let text = format!("`{}` isn't a valid name for a service", service.escape_debug());
        (text, format!("use 1 to {max_bytes} ASCII letters, digits, `-` and `_`"))
    } else if !matches!(backend.phase(), (Phase::Detached, _)) {
        let help = "pass its builder to `Served::new`, without starting it";
        (format!("the service `{service}` is already running"), help.to_owned())
    } else if backend.has_partition_key() && partition.is_none() {
        let help = "call `partitions` on its builder, with a number that can't change later";
        (
            format!("the service `{service}` declares `partition`, but no number of partitions"),
            help.to_owned(),
        )
    } else {
        return None;
    };
    Some(Problem::new(text).help(help))
}

/// Whether the definition describes the log of a service.
pub(crate) fn is_log(definition: &Definition) -> bool {
    // Both pipelines of a service name it in `service`, but only the log has the service's own name.
    definition.service.as_ref() == Some(&definition.name)
}

/// The services of one server, by name.
#[derive(Clone, Debug, Default)]
pub(crate) struct Services {
    hosts: Arc<BTreeMap<String, Arc<ServiceHost>>>,
    partitioned: Arc<BTreeMap<String, Vec<Arc<ServiceHost>>>>,
}

impl Services {
    /// Checks the services, and connects the channels between them. Fails if a name is invalid, if two
    /// services would share a pipeline, if a service already runs, or if a channel can't be connected.
    pub(crate) fn new(added: &[(String, Arc<dyn Backend>)]) -> Result<Self, Vec<Problem>> {
        let added =
            Vec::from_iter(added.iter().map(|(name, it)| Arc::new(ServiceHost::new(name, it.clone()))));
        let mut problems = Vec::new();
        let mut needed = BTreeSet::new();
        let mut partitioned = BTreeMap::<_, Vec<_>>::new();
        for host in &added {
            let ServiceHost { name, service, partition, backend, .. } = &**host;
            let mut names = vec![name];
            if partition.is_none_or(|it| it.index == 0) {
                problems.extend(check_query_names(service, &backend.query_names()));
                problems.extend(check_service(host));
                // Requests and the configuration use the whole service's name, so no other may have it.
                names.extend(partition.map(|_| service));
            }
            let mut pipelines = names.into_iter().flat_map(|name| [name.clone(), outputs_name(name)]);
            if let Some(name) = pipelines.find(|name| !needed.insert(name.clone())) {
                let text = format!("two services need the pipeline `{}`", name.escape_debug());
                problems.push(Problem::new(text).help("rename one of the services"));
            }
            if partition.is_some() {
                partitioned.entry(service.clone()).or_default().push(Arc::clone(host));
            }
        }
        if !problems.is_empty() {
            return Err(problems);
        }
        let hosts = added.into_iter().map(|host| (host.name.clone(), host)).collect();
        let services = Self { hosts: Arc::new(hosts), partitioned: Arc::new(partitioned) };
        // `None` means that messages can't reach other servers. In a cluster, `Cluster::start`
        // later connects the channels again, with a relay to the other servers.
        services.connect_channels(None).map_err(|error| vec![Problem::new(error.to_string())])?;
        Ok(services)
    }

    /// Lets the services send messages to each other. `relay` carries messages to the services that other
    /// servers lead. Without a relay, a service gets its messages only if this server leads it.
    pub(crate) fn connect_channels(&self, relay: Option<Relay>) -> Result<(), disruptor_service::Error> {
        let mut channels = Channels::new().relay(relay);
        for host in self.all() {
            channels = host.backend.add_to(channels, &host.service);
        }
        channels.connect()
    }

    /// Whether this pipeline is the log of a service that sends or receives messages.
    pub(crate) fn has_channels(&self, pipeline: &str) -> bool {
        self.all().any(|host| {
            let receivers = host.backend.receivers();
            let is_sender = host.name == pipeline && !receivers.is_empty();
            is_sender || receivers.iter().any(|name| name == pipeline)
        })
    }

    pub(crate) fn get(&self, name: &str) -> Option<&Arc<ServiceHost>> {
        self.hosts.get(name)
    }

    pub(crate) fn all(&self) -> impl Iterator<Item = &Arc<ServiceHost>> {
        self.hosts.values()
    }

    /// Tells each service that this server is part of a cluster. Call this before any pipeline opens.
    ///
    /// The stages that read a service's outputs then run here only while `set_runs_output_stages` allows it.
    pub(crate) fn set_clustered(&self) {
        for host in self.all() {
            host.replica.set_clustered();
        }
    }

    /// Waits until no service is recovering, for at most `limit`.
    pub(crate) fn wait_for_recovery(&self, limit: Duration) {
        let deadline = Instant::now() + limit;
        let is_recovering = |host: &Arc<ServiceHost>| matches!(host.backend.phase(), (Phase::Recovering, _));
        while self.all().any(is_recovering) && Instant::now() < deadline {
            std::thread::sleep(Duration::from_millis(2));
        }
    }

    /// Returns the service that needs the pipeline with this name as its log or its outputs.
    pub(crate) fn owner_of(&self, pipeline: &str) -> Option<&Arc<ServiceHost>> {
        self.get(pipeline).or_else(|| self.get(pipeline.strip_suffix(OUTPUTS_SUFFIX)?))
    }
}
