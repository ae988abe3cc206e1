//! `disruptor service`

use std::io;
use std::time::Duration;

use clap::{Args, Subcommand};
use disruptor_client::api::{ServicePhase, ServiceStatus};
use disruptor_client::{Reply, ServiceRequest};
use serde_json::json;
use serde_json::value::RawValue;

use crate::arguments::Shared;
use crate::client::{self, Client};
use crate::failure::{CommandError, Result};
use crate::output::{Format, confirm, duration, plain, show, write_data};

/// How long `snapshot` waits for a service that has no leader.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(5);

const FIELDS: &[&str] = &[
    "name",
    "phase",
    "processed",
    "committed",
    "version",
    "timers",
    "recovered",
    "missing_stages",
    "skips",
    "outputs",
    "queries",
];

#[derive(Debug, Subcommand)]
pub(crate) enum Service {
    /// Send an input to a service, and print the reply
    #[command(after_help = r#"Examples:
  disruptor service call ledger '{"from": "bank", "to": "ben", "amount": 5}'
  disruptor service call ledger --id payment-41 < transfer.json"#)]
    Call {
        #[command(flatten)]
        request: Request,
        /// The idempotency key: a repeated call with this id gets the same reply, and has no second effect
        #[arg(long)]
        id: Option<String>,
        /// Send the input as binary data, and not as text
        #[arg(long)]
        binary: bool,
    },
    /// Read the state of a service, and print the reply
    #[command(after_help = r#"Examples:
  disruptor service query ledger '{"account": "ben"}'
  disruptor service query auction --name best '{"lot": 7}'"#)]
    Query {
        #[command(flatten)]
        request: Request,
        /// Run the query with this name; `disruptor service status` lists the names
        #[arg(long = "name", value_name = "QUERY")]
        query: Option<String>,
        /// Wait until the state includes the call with this sequence, instead of asking a majority
        #[arg(long, value_name = "SEQUENCE")]
        after: Option<i64>,
        /// Answer from this server's state, which may lag; needs no leader
        #[arg(long, conflicts_with = "linearizable")]
        stale: bool,
        /// See every call that was answered before, on any server; the default without --after and --stale
        #[arg(long)]
        linearizable: bool,
        /// In a service with partitions, ask only the one that has this key
        #[arg(long)]
        key: Option<String>,
    },
    /// List the services with their phase
    #[command(visible_alias = "ls", after_help = "Example:\n  disruptor service list")]
    List,
    /// Show a service's phase, latest snapshot and failure; exit with 1 if the service has failed
    #[command(after_help = "Example:\n  disruptor service status ledger")]
    Status {
        /// The service's name
        name: String,
    },
    /// Skip the input at which a service has failed, now and in every later replay
    #[command(after_help = "Example:\n  disruptor service skip ledger 41 --yes")]
    Skip(Decision),
    /// Accept that a service's results differ from the recorded results, and let the service continue
    #[command(after_help = "Example:\n  disruptor service accept-divergence ledger 41 --yes")]
    AcceptDivergence(Decision),
    /// Restart a failed service on this server from its last snapshot
    #[command(after_help = "Example:\n  disruptor service restart ledger")]
    Restart {
        /// The service's name
        name: String,
    },
    /// Take a snapshot of a service's state
    #[command(after_help = "Example:\n  disruptor service snapshot ledger")]
    Snapshot {
        /// The service's name
        name: String,
    },
    /// Switch all replicas of a service to a version of its behaviour, at the same sequence
    #[command(after_help = "Example:\n  disruptor service upgrade ledger 2")]
    Upgrade {
        /// The service's name
        name: String,
        /// The version, which every replica's program must support
        #[arg(value_name = "VERSION")]
        to: u32,
    },
    /// Let a halted channel go on with the messages that its receiver hasn't applied
    #[command(after_help = "Example:\n  disruptor service resume-channel orders wallet --yes")]
    ResumeChannel {
        /// The service that sends
        name: String,
        /// The service that receives
        target: String,
        /// Don't ask for confirmation
        #[arg(long, short)]
        yes: bool,
    },
}

#[derive(Debug, Args)]
pub(crate) struct Request {
    /// The service's name
    name: String,
    /// The request's body, usually JSON [default: read it from the standard input]
    data: Option<String>,
    /// How long the server waits for the reply, such as `500ms` or `1min` [default: 20s]
    #[arg(long, value_name = "TIME", value_parser = humantime::parse_duration)]
    timeout: Option<Duration>,
}

#[derive(Debug, Args)]
pub(crate) struct Decision {
    /// The service's name
    name: String,
    /// The sequence that `disruptor service status` shows for the failure
    sequence: i64,
    /// Don't ask for confirmation
    #[arg(long, short)]
    yes: bool,
}

impl Request {
    fn body(&self) -> Result<Vec<u8>> {
        if let Some(data) = self.data.as_ref().filter(|data| *data != "-") {
            return Ok(data.clone().into_bytes());
        }
        super::read_stdin()
    }

    fn to<'a>(&self, service: &'a disruptor_client::Service) -> ServiceRequest<'a> {
        self.timeout.into_iter().fold(service.request(), ServiceRequest::timeout)
    }
}

impl Service {
    /// Shows a row for each partition. One that fails doesn't keep the command from the others.
    fn run_on_partitions(&self, client: &Client, shared: &Shared, partitions: &[String]) -> Result {
        let format = shared.output;
        let mut rows = Vec::new();
        let mut failure = None;
        let mut needless_restarts = 0;
        for name in partitions {
            let status = match self {
                Self::Restart { .. } => match client.service(name).restart() {
                    Err(error) if error.status() == Some(409) => {
                        needless_restarts += 1;
                        client.service(name).status()
                    }
                    restarted => restarted,
                }
                .map_err(CommandError::from),
                Self::Snapshot { .. } => take_snapshot(client, shared, name),
                Self::Upgrade { to, .. } => client.service(name).upgrade(*to).map_err(CommandError::from),
                _ => client.service(name).status().map_err(CommandError::from),
            };
            match status {
                Ok(status) => {
                    rows.push(row(format, name, &status));
                    if let Some(it) = status.failure.filter(|_| status.phase == ServicePhase::Failed) {
                        let failed = CommandError::failed(format!("`{name}`: {}", plain(&it.reason)));
                        failure.get_or_insert(failed.help(plain(&it.help)));
                    }
                }
                Err(error) => {
                    rows.push(json!({"name": name, "phase": "unknown"}));
                    failure.get_or_insert(error);
                }
            }
        }
        show(format, rows, FIELDS)?;
        if needless_restarts == partitions.len() {
            return Err(CommandError::usage("no partition has failed, so none needs a restart"));
        }
        failure.map_or(Ok(()), Err)
    }

    pub(crate) fn run(self, shared: &Shared) -> Result {
        let client = client::connect(shared)?;
        let format = shared.output;
        // The reply stays raw JSON, so that large numbers keep all their digits.
        let print = |reply: Reply<Box<RawValue>>| write_data(&mut io::stdout().lock(), format, &reply);
        if let Self::Status { name }
        | Self::Restart { name }
        | Self::Snapshot { name }
        | Self::Upgrade { name, .. } = &self
        {
            // The request to the whole service then reports why it has failed.
            let partitions = client.service(name).partitions().unwrap_or_default();
            if !partitions.is_empty() {
                return self.run_on_partitions(&client, shared, &partitions);
            }
        }
        let shows_builds = matches!(self, Self::Status { .. }) && !format.is_data();
        let (status, name) = match self {
            Self::Call { request, id, binary } => {
                let (id, body) = (id.unwrap_or_else(client::new_id), request.body()?);
                let media = if binary { "application/octet-stream" } else { "text/plain" };
                let call = |client: &Client| {
                    request.to(&client.service(&request.name)).id(&id).call_bytes(media, &body)
                };
                let reply = client::send_keyed(shared, call)?;
                return print(reply.map_err(|error| CommandError::of_change(error, 0, Some(&id)))?);
            }
            Self::Query { request, query, after, stale, linearizable, key } => {
                let service = client.service(&request.name);
                let service = key.map_or_else(|| Ok(service.clone()), |key| service.partition(key))?;
                let body = request.body()?;
                let query = query.into_iter().fold(request.to(&service), ServiceRequest::named);
                let query = if stale { query.stale() } else { query };
                let query = after.into_iter().fold(query, ServiceRequest::after);
                let query = if linearizable { query.linearizable() } else { query };
                return print(query.query_bytes(&body)?);
            }
            Self::List => {
                let pipelines = client.pipelines()?;
                let rows: Vec<_> = pipelines
                    .iter()
                    .filter_map(|it| Some(row(format, &it.name, it.service.as_ref()?)))
                    .collect();
                // Without its servers, nothing tells whether such a pipeline is a service's log.
                for it in pipelines.iter().filter(|it| it.service.is_none()) {
                    if let Some(problem) = &it.problem {
                        anstream::eprintln!(
                            "warning: `{}` is unavailable: {}",
                            plain(&it.name),
                            plain(problem)
                        );
                    }
                }
                if rows.is_empty() {
                    anstream::eprintln!(
                        "this server has no services: a program adds one with `Builder::service`"
                    );
                }
                return show(format, rows, FIELDS);
            }
            Self::Status { name } => (client.service(&name).status()?, name),
            Self::Skip(Decision { name, sequence, yes }) => {
                confirm(&format!("skip input {sequence} of `{name}`, now and in every later replay?"), yes)?;
                (client.service(&name).skip(sequence)?, name)
            }
            Self::AcceptDivergence(Decision { name, sequence, yes }) => {
                confirm(&format!("let `{name}` continue with different results from {sequence} on?"), yes)?;
                (client.service(&name).accept_divergence(sequence)?, name)
            }
            Self::Restart { name } => (client.service(&name).restart()?, name),
            Self::Snapshot { name } => (take_snapshot(&client, shared, &name)?, name),
            Self::Upgrade { name, to } => (client.service(&name).upgrade(to)?, name),
            Self::ResumeChannel { name, target, yes } => {
                confirm(
                    &format!("let `{name}` send to `{target}` again, although one has lost messages?"),
                    yes,
                )?;
                (client.service(&name).resume_channel(target)?, name)
            }
        };
        show(format, row(format, &name, &status), FIELDS)?;
        if shows_builds {
            println!();
            show(format, build_rows(&status), &["server", "build", "build_version", "note"])?;
        }
        if let Some(it) = status.snapshot.as_ref().filter(|_| !format.is_data()) {
            println!();
            let pause = duration(it.pause);
            let row = json!({"snapshot_at": it.sequence, "bytes": it.bytes, "time": it.time, "pause": pause});
            show(format, row, &["snapshot_at", "bytes", "time", "pause"])?;
        }
        if !status.effects.is_empty() && !format.is_data() {
            println!();
            let rows = status.effects.iter().map(|it| {
                let stalled = (it.stalled > 0.0).then(|| duration(it.stalled));
                json!({"effect": it.stage, "next": it.next, "stalled": stalled})
            });
            show(format, Vec::from_iter(rows), &["effect", "next", "stalled"])?;
        }
        if !status.channels.is_empty() && !format.is_data() {
            println!();
            show(format, &status.channels, &["target", "state", "sent", "backlog", "problem"])?;
        }
        for it in &status.warnings {
            let stage = it.stage.as_ref().map(|stage| format!("stage `{stage}`: ")).unwrap_or_default();
            anstream::eprintln!("warning: {}{} (count: {})", plain(&stage), plain(&it.reason), it.count);
        }
        if let Some(problem) = &status.snapshot_problem {
            anstream::eprintln!("warning: {}", plain(problem));
        }
        match status.failure.filter(|_| status.phase == ServicePhase::Failed) {
            Some(it) => Err(CommandError::failed(plain(&it.reason)).help(plain(&it.help))),
            None => Ok(()),
        }
    }
}

/// Takes a snapshot. The balancer may move the leadership at any time, so this waits for a handover.
fn take_snapshot(client: &Client, shared: &Shared, name: &str) -> Result<ServiceStatus> {
    match client.service(name).snapshot() {
        Err(error) if error.status() == Some(503) => {
            let retrying = client::connect_with_retries(shared, HANDOVER_TIMEOUT)?;
            Ok(retrying.service(name).snapshot()?)
        }
        taken => Ok(taken?),
    }
}

/// Returns a row for each voter, or one for this server if the service has none.
fn build_rows(status: &ServiceStatus) -> serde_json::Value {
    if status.builds.is_empty() {
        return json!({"build": status.build, "build_version": status.build_version});
    }
    let rows = status.builds.iter().map(|voter| {
        let mut row = json!(voter);
        row["note"] = match &voter.build {
            None => "hasn't told its build".into(),
            Some(build) => (*build != status.build).then_some("differs from this server's").into(),
        };
        row
    });
    rows.collect()
}

/// Returns a service's status with its name. A table also shows the progress of a recovery in per cent.
fn row(format: Format, name: &str, status: &ServiceStatus) -> serde_json::Value {
    let mut row = json!(status);
    row["name"] = name.into();
    if let Some(recovery) = status.recovery.filter(|_| !format.is_data()) {
        row["recovered"] = format!("{:.0} %", (recovery.progress * 100.0).floor()).into();
    }
    row
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_voter_with_another_or_an_unknown_build_is_marked() {
        let builds = json!([{"server": "a", "build": "1f"}, {"server": "b", "build": "2e"}, {"server": "c"}]);
        let status = serde_json::from_value(json!({"build": "1f", "builds": builds})).expect("a status");
        let rows = build_rows(&status);
        let notes = [0, 1, 2].map(|index| rows[index]["note"].as_str());
        assert_eq!(notes, [None, Some("differs from this server's"), Some("hasn't told its build")]);
    }
}
