//! `disruptor serve`

use std::net::SocketAddr;
use std::path::PathBuf;

use clap::Args;
use disruptor_server::api::Definition;
use disruptor_server::{ClusterSettings, Error, Server};

use crate::failure::{Code, Failure};

/// Serve durable event streams over HTTP
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  disruptor serve orders                           with a pipeline `orders`
  disruptor serve --bind 127.0.0.1:9000 --data /var/lib/disruptor --config disruptor.toml
  disruptor serve --cluster --seed 10.0.0.2:7946 --nats nats://10.0.0.1:4222 --config disruptor.toml

SIGTERM and Ctrl-C stop the server after in-flight requests finish. SIGHUP reloads its config.")]
pub(crate) struct Serve {
    /// Pipelines to create if they don't exist
    #[arg(value_name = "PIPELINE")]
    pipelines: Vec<String>,
    /// The address and port to listen on [default: from the configuration, or 127.0.0.1:8080]
    #[arg(long, value_name = "ADDRESS")]
    bind: Option<String>,
    /// The directory for the pipelines and their events
    #[arg(long, value_name = "DIR", default_value = "data")]
    data: PathBuf,
    /// A file with settings and pipelines: see `disruptor config example`
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Join a cluster, so that pipelines can be replicated to its other servers. See
    /// docs/operating/membership.md
    #[arg(long)]
    cluster: bool,
    /// This server's name in the cluster [default: the host name]
    #[arg(long, value_name = "NAME", requires = "cluster")]
    node: Option<String>,
    /// The address and port for gossip [default: from the configuration, or 127.0.0.1:7946]
    #[arg(long, value_name = "ADDRESS", requires = "cluster")]
    cluster_bind: Option<SocketAddr>,
    /// The gossip address of another server in the cluster
    #[arg(long, value_name = "ADDRESS", requires = "cluster")]
    seed: Vec<String>,
    /// A NATS server with JetStream [default: from the configuration, or nats://127.0.0.1:4222]
    #[arg(long, value_name = "URL", requires = "cluster")]
    nats: Vec<String>,
    /// Log each request to the standard error
    #[arg(long)]
    log_requests: bool,
    /// Send traces to this OpenTelemetry collector, such as http://127.0.0.1:4318
    #[arg(long, value_name = "URL", env = "OTEL_EXPORTER_OTLP_ENDPOINT")]
    traces: Option<String>,
}

impl Serve {
    pub(crate) fn run(self) -> Result<(), Failure> {
        let mut builder = Server::builder().data(&self.data);
        if let Some(address) = self.bind {
            builder = builder.bind(address);
        }
        if let Some(file) = self.config {
            builder = builder.config(file);
        }
        for name in self.pipelines {
            builder = builder.definition(Definition::new(name));
        }
        if self.cluster {
            builder = builder.cluster(ClusterSettings {
                node: self.node,
                bind: self.cluster_bind,
                seeds: self.seed,
                nats: self.nats,
                ..ClusterSettings::default()
            });
        }
        if self.log_requests {
            builder = builder.log_requests();
        }
        let is_set = |url: &String| !url.trim().is_empty();
        let for_traces = || std::env::var("OTEL_EXPORTER_OTLP_TRACES_ENDPOINT").ok().filter(is_set);
        if let Some(collector) = self.traces.filter(is_set).or_else(for_traces) {
            builder = builder.traces(collector);
        }
        let server = builder.start()?;
        let (address, data) = (server.address(), self.data.display());
        anstream::eprintln!("listening on {address}, with the data in {data}; Ctrl-C stops the server");
        Ok(server.run()?)
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        match error {
            Error::Config(error) => error.into(),
            error => Self::new(Code::Failed, error.to_string()),
        }
    }
}
