//! The command line of `disruptor serve`, and of programs that serve their own services.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::io::Write;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::ExitCode;

use clap::{Args, Parser, Subcommand};

use crate::pipeline::STREAM;
use crate::services::{ServiceHost, Services, outputs_name};
use crate::{Builder, ClusterSettings, Error};

/// The flags of a server. To add flags of your own, flatten this struct into your `clap` parser, and pass it
/// to [`Builder::arguments`].
#[derive(Clone, Debug, Args)]
#[command(about = None, long_about = None)]
#[command(group = clap::ArgGroup::new("clustered").args(["cluster", "peers"]).multiple(true))]
pub struct Arguments {
    /// The address and port to listen on [default: from the configuration, or 127.0.0.1:8080]
    #[arg(long, value_name = "ADDRESS")]
    bind: Option<String>,
    /// The directory for the pipelines and their events [default: data]
    #[arg(long, value_name = "DIR")]
    data: Option<PathBuf>,
    /// A file with settings and pipelines: see `disruptor config example`
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// This server's name in the cluster [default: the host name]
    #[arg(long, value_name = "NAME")]
    node: Option<String>,
    /// The servers of the cluster, including this one. They replicate by Raft. See
    /// docs/operating/replication.md
    #[arg(long, value_name = "NAME=HOST:PORT,…", value_parser = parse_peers)]
    peers: Option<BTreeMap<String, String>>,
    /// Listen for the other servers here [default: this server's address in --peers, or 127.0.0.1:7946]
    #[arg(long, value_name = "ADDRESS", requires = "clustered")]
    cluster_bind: Option<SocketAddr>,
    /// Run at the second site: copy everything, and vote only after `cluster recover` there
    #[arg(long, requires = "clustered")]
    second_site: bool,
    /// Join a cluster whose servers find each other through --seed, instead of --peers
    #[arg(long)]
    cluster: bool,
    /// The --cluster-bind of another server. A new cluster begins once all seeds respond
    #[arg(long, value_name = "ADDRESS", value_delimiter = ',', requires = "clustered")]
    seed: Vec<String>,
    #[arg(long, hide = true, value_parser = refuse_nats)]
    nats: Option<Infallible>,
    /// Log each request to the standard error
    #[arg(long)]
    log_requests: bool,
    /// Send traces to this OpenTelemetry collector, such as http://127.0.0.1:4318
    #[arg(long, value_name = "URL", env = "OTEL_EXPORTER_OTLP_ENDPOINT")]
    traces: Option<String>,
}

fn refuse_nats(_: &str) -> Result<Infallible, &'static str> {
    Err(
        "servers replicate by Raft, which opens the directories of a cluster on NATS: stop all servers, then \
         start all with `--node NAME --peers NAME=HOST:PORT,…` in place of `--cluster` and `--nats`",
    )
}

/// Parses `NAME=HOST:PORT,…` into the addresses by name.
fn parse_peers(text: &str) -> Result<BTreeMap<String, String>, String> {
    let mut peers = BTreeMap::new();
    for peer in text.split(',').map(str::trim).filter(|peer| !peer.is_empty()) {
        let (name, address) = peer
            .split_once('=')
            .ok_or_else(|| format!("`{peer}` has no name; write each server like `n1=10.0.0.1:7946`"))?;
        if peers.insert(name.trim().to_owned(), address.trim().to_owned()).is_some() {
            return Err(format!("`{name}` is listed twice; give each server its own name"));
        }
    }
    if peers.is_empty() {
        Err("list the servers like `n1=10.0.0.1:7946,n2=10.0.0.2:7946`".to_owned())
    } else {
        Ok(peers)
    }
}

/// Serve durable services and event streams over HTTP
#[derive(Debug, Parser)]
#[command(after_help = "SIGTERM and Ctrl-C stop the server after in-flight requests finish. \
                  SIGHUP reloads its config.")]
struct Program {
    #[command(flatten)]
    server: Arguments,
    #[command(subcommand)]
    tool: Option<Tool>,
}

#[derive(Debug, Subcommand)]
enum Tool {
    /// Replay a service's log through this build, and report the first reply or output that differs. This
    /// changes no files, so the server can keep running
    Replay(ReplayArguments),
}

#[derive(Debug, Args)]
struct ReplayArguments {
    /// The server's data directory, or a copy of it [default: data]
    #[arg(long, value_name = "DIR")]
    data: Option<PathBuf>,
    /// The service to replay, if the program has several
    #[arg(long, value_name = "NAME")]
    service: Option<String>,
    /// Show the state after this sequence instead
    #[arg(long, value_name = "SEQUENCE")]
    state_at: Option<i64>,
}

impl Builder {
    /// Applies the flags of a command line. A flag that was given overrides the builder's setting.
    pub fn arguments(mut self, arguments: Arguments) -> Self {
        let Arguments {
            bind,
            data,
            config,
            node,
            peers,
            cluster_bind,
            second_site,
            cluster,
            seed,
            nats: None,
            log_requests,
            traces,
        } = arguments;
        self.address = bind.or(self.address);
        self.config = config.or(self.config);
        self.data = data.unwrap_or(self.data);
        self.logs |= log_requests;
        // `--node` needs a cluster, from `--cluster`, from peers or from the configuration. The configuration
        // isn't read yet, so set a flag for `read_config` to check later.
        self.is_node_given_without_cluster |= node.is_some() && !cluster;
        let joins_cluster = cluster || node.is_some() || peers.is_some();
        if joins_cluster {
            let given = ClusterSettings {
                node,
                bind: cluster_bind,
                second_site: second_site.then_some(true),
                seeds: seed,
                peers,
                ..ClusterSettings::default()
            };
            // Merge field by field: the builder's settings fill in what the flags leave unset.
            self.cluster = Some(given.or(self.cluster.unwrap_or_default()));
        }
        self.traces = traces_url(traces).or(self.traces);
        self
    }

    /// Like [`run`](Self::run), but first prints the server's address to standard error.
    ///
    /// # Errors
    /// As [`run`](Self::run).
    pub fn announce_and_run(self) -> Result<(), Error> {
        let data = self.data.clone();
        self.run_with(|server| {
            let address = server.address();
            let data = data.display();
            print(format_args!("listening on {address}, with the data in {data}; Ctrl-C stops the server"));
        })
    }

    /// Runs the server as the program's `main` function. The program accepts the flags of `disruptor serve`,
    /// such as `--bind`, `--data`, `--config` and `--peers`, and runs until it gets SIGINT or SIGTERM.
    /// The subcommand `replay` checks a stored log against this build instead.
    ///
    /// Errors are printed to standard error. The exit code is 2 for invalid flags or an invalid
    /// configuration, and 1 for other errors.
    pub fn main(self) -> ExitCode {
        let Program { server, tool } = Program::parse();
        let builder = self.arguments(server);
        if let Some(Tool::Replay(arguments)) = tool {
            return builder.replay(arguments);
        }
        let Err(error) = builder.announce_and_run() else {
            return ExitCode::SUCCESS;
        };
        print(format_args!("error: {error}"));
        ExitCode::from(if matches!(error, Error::Config(_)) { 2 } else { 1 })
    }

    /// Runs the subcommand `replay`. A program with only one service needs no `--service`.
    fn replay(self, ReplayArguments { data, service, state_at }: ReplayArguments) -> ExitCode {
        // This tells each service how many partitions its targets have.
        let services = match Services::new(&self.services) {
            Ok(services) => services,
            Err(problems) => {
                print(format_args!("error: {}", crate::Error::from(problems)));
                return ExitCode::from(2);
            }
        };
        let chosen = match &service {
            Some(wanted) => services.get(wanted),
            None => services.all().next().filter(|_| self.services.len() == 1),
        };
        let Some(ServiceHost { name, backend, .. }) = chosen.map(|host| &**host) else {
            let names: Vec<_> = services.all().map(|host| host.name.as_str()).collect();
            print(format_args!(
                "error: choose one of this program's services with --service: {}",
                names.join(", ")
            ));
            return ExitCode::from(2);
        };
        let data = data.as_ref().unwrap_or(&self.data);
        // A service is stored as two pipelines. Pass the stream directories of its log and of its outputs.
        backend.replay(data.join(name).join(STREAM), data.join(outputs_name(name)).join(STREAM), state_at)
    }
}

/// Returns the URL of the collector for traces: `flag`, or else `OTEL_EXPORTER_OTLP_TRACES_ENDPOINT`. A blank
/// value counts as none.
fn traces_url(flag: Option<String>) -> Option<String> {
    let is_set = |url: &String| !url.trim().is_empty();
    let from_environment = || std::env::var("OTEL_EXPORTER_OTLP_TRACES_ENDPOINT").ok().filter(is_set);
    flag.filter(is_set).or_else(from_environment)
}

/// Prints a line to standard error. Unlike `eprintln!`, this doesn't panic if standard error is closed.
fn print(line: std::fmt::Arguments<'_>) {
    let _ = writeln!(std::io::stderr().lock(), "{line}");
}
