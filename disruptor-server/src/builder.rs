//! The settings of a server.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use disruptor_api::Definition;
use disruptor_engine::{Engine, MessageType};
use disruptor_runtime::Monitor;
use disruptor_service::Declaration;

use crate::observe::Embedded;
use crate::pipeline::{Stage, StageKinds};
use crate::services::Backend;
use crate::{ClusterSettings, Served, Token};

/// The settings of a server: `Server::builder().data("data").start()`.
#[derive(Clone, Debug)]
#[must_use = "a builder does nothing before `start` or `run`"]
pub struct Builder {
    pub(crate) address: Option<String>,
    pub(crate) data: PathBuf,
    pub(crate) config: Option<PathBuf>,
    pub(crate) tokens: Vec<Token>,
    pub(crate) origins: Vec<String>,
    pub(crate) pipelines: Vec<Definition>,
    pub(crate) streams: Vec<String>,
    pub(crate) kinds: StageKinds,
    pub(crate) services: Vec<(String, Arc<dyn Backend>)>,
    pub(crate) embedded: Embedded,
    pub(crate) cluster: Option<ClusterSettings>,
    /// Whether `--node` was given without `--cluster`, so that peers or the configuration must name a cluster.
    pub(crate) is_node_given_without_cluster: bool,
    pub(crate) logs: bool,
    pub(crate) traces: Option<String>,
    pub(crate) stop_within: Duration,
}

impl Default for Builder {
    fn default() -> Self {
        Self {
            address: None,
            data: "data".into(),
            config: None,
            tokens: Vec::new(),
            origins: Vec::new(),
            pipelines: Vec::new(),
            streams: Vec::new(),
            kinds: StageKinds::default(),
            services: Vec::new(),
            embedded: Embedded::default(),
            cluster: None,
            is_node_given_without_cluster: false,
            logs: false,
            traces: None,
            stop_within: Duration::from_secs(30),
        }
    }
}

impl Builder {
    /// Sets the address and port to listen on. The default comes from the configuration, or is
    /// `127.0.0.1:8080`. Port 0 picks a free port. Addresses that other machines can reach need
    /// [tokens](Self::token).
    pub fn bind(self, address: impl Into<String>) -> Self {
        Self { address: Some(address.into()), ..self }
    }

    /// Sets the directory that holds all pipelines and their events. The default is `data`.
    pub fn data(self, directory: impl Into<PathBuf>) -> Self {
        Self { data: directory.into(), ..self }
    }

    /// Sets the file that declares pipelines and settings. A reload reads it again.
    pub fn config(self, file: impl Into<PathBuf>) -> Self {
        Self { config: Some(file.into()), ..self }
    }

    /// Adds a pipeline in addition to the pipelines in the configuration. The server creates the pipeline if
    /// it doesn't exist.
    pub fn definition(mut self, definition: Definition) -> Self {
        self.pipelines.push(definition);
        self
    }

    /// Adds a pipeline that has only a name, as `disruptor serve NAME` does. On a server with peers, it is
    /// replicated, so that all servers share it.
    pub fn stream(mut self, name: impl Into<String>) -> Self {
        self.streams.push(name.into());
        self
    }

    /// Adds a token in addition to the tokens in the configuration.
    pub fn token(mut self, token: Token) -> Self {
        self.tokens.push(token);
        self
    }

    /// Adds a token that is limited to these pipelines. Each entry is a name, or a prefix followed by `*`.
    ///
    /// ```
    /// use disruptor_server::{Role, Server, Token};
    ///
    /// let (secret, token) = Token::generate("billing", Role::Write)?;
    /// let server = Server::builder().scoped_token(token, ["orders", "billing-*"]);
    /// # Ok::<(), std::io::Error>(())
    /// ```
    pub fn scoped_token(mut self, token: Token, pipelines: impl IntoIterator<Item: Into<String>>) -> Self {
        self.tokens.push(Token { pipelines: Some(pipelines.into_iter().map(Into::into).collect()), ..token });
        self
    }

    /// Lets web pages from this origin, such as `https://shop.example`, call the server, in addition to those in
    /// `server.origins`.
    pub fn origin(mut self, origin: impl Into<String>) -> Self {
        self.origins.push(origin.into());
        self
    }

    /// Registers a kind of stage that pipelines can use in their flow. `make` runs on the stage's thread, at
    /// startup and again after a panic. See [`Stage`] for stateful stages.
    ///
    /// ```
    /// use disruptor_server::Server;
    /// use disruptor_server::pipeline::{Event, Verdict};
    ///
    /// let server = Server::builder().stage("risk", || {
    ///     |order: &Event<'_>| {
    ///         Ok(if order.payload().len() < 1_000 {
    ///             Verdict::Pass
    ///         } else {
    ///             Verdict::Reject("too risky".to_owned())
    ///         })
    ///     }
    /// });
    /// ```
    pub fn stage<S: Stage + 'static>(
        mut self,
        name: impl Into<String>,
        make: impl Fn() -> S + Send + Sync + 'static,
    ) -> Self {
        self.kinds.add(name, make);
        self
    }

    /// Serves a declared service at `POST /api/v1/disruptor/NAME/call` and `…/query`. The server stores the
    /// service's log as the pipeline `NAME`, and its output events as the pipeline `NAME-outputs`. In a
    /// cluster, the server replicates the service. See [`Served`] for an example.
    ///
    /// Each [partition](disruptor_service::Builder::partitions) has such pipelines, under the name `NAME-INDEX`.
    pub fn service<D: Declaration>(mut self, name: impl Into<String>, service: Served<D>) -> Self {
        let name = name.into();
        for served in service.into_partitions() {
            self.services.push((name.clone(), Arc::new(served)));
        }
        self
    }

    /// Includes one of this program's engines in the metrics, alerts and history. The engine appears as a
    /// pipeline called `agents`, with one stage per agent. Additional engines are called `agents-2` and so
    /// on. Clients can also list and restart the agents at `/api/v1/agents`.
    ///
    /// You keep control of the engine. To [stop](Engine::stop) it, stop the server first, and take the engine
    /// out of the `Arc`.
    pub fn agents<M: MessageType>(mut self, engine: Arc<Engine<M>>) -> Self {
        self.embedded.add_engine(None, engine);
        self
    }

    /// Like [`agents`](Self::agents), but under a name of your choice.
    pub fn agents_as<M: MessageType>(mut self, name: impl Into<String>, engine: Arc<Engine<M>>) -> Self {
        self.embedded.add_engine(Some(name.into()), engine);
        self
    }

    /// Includes a running `disruptor!` pipeline in the metrics, alerts and history, under this name. Get the
    /// pipeline's monitor from [`Running::monitor`](disruptor_runtime::Running::monitor). Monitoring adds no
    /// overhead to the stages.
    ///
    /// The naming rules for served pipelines apply. If a served pipeline has the same name, the monitored
    /// pipeline is shown as `NAME.embedded`.
    pub fn monitor(mut self, name: impl Into<String>, monitor: Monitor) -> Self {
        self.embedded.add_monitor(name.into(), monitor);
        self
    }

    /// Joins a cluster. Settings that are left unset come from the configuration.
    pub fn cluster(self, settings: ClusterSettings) -> Self {
        Self { cluster: Some(settings), ..self }
    }

    /// Logs each request to standard error, without its query, headers or body.
    pub fn log_requests(self) -> Self {
        Self { logs: true, ..self }
    }

    /// Sends spans to this OpenTelemetry collector (OTLP over HTTP), such as `http://127.0.0.1:4318`. There
    /// is one span per request, and one for each event that a stage handles. The spans of
    /// [agents](disruptor_engine::Engine) in this process are collected too, so this option can't be combined
    /// with another `tracing` subscriber.
    pub fn traces(self, collector: impl Into<String>) -> Self {
        Self { traces: Some(collector.into()), ..self }
    }

    /// Sets how long [`run`](Self::run) waits for requests and stages to finish after SIGTERM. The default is
    /// 30 seconds.
    pub fn stop_within(self, limit: Duration) -> Self {
        Self { stop_within: limit, ..self }
    }
}
