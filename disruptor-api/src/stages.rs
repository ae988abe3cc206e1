//! The kinds of stages and their options.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::defaults::with_defaults;
use crate::secret::Secret;
use crate::units::{ByteSize, TimeSpan};

/// What a stage does.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schemars", derive(schemars::JsonSchema))]
#[cfg_attr(feature = "utoipa", derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum StageDefinition {
    /// Lets an event pass if this jq filter returns something other than `false` and `null`.
    #[cfg_attr(feature = "utoipa", schema(example = ".amount > 0"))]
    Filter(String),
    /// Changes events with this jq filter, for the stages behind it. An event without a result doesn't pass.
    #[cfg_attr(feature = "utoipa", schema(example = "del(.card)"))]
    Map(String),
    /// Writes events to files, a line of JSON for each.
    File(FileStage),
    /// Sends events to a web address.
    Http(HttpStage),
    /// Publishes events to NATS.
    Nats(NatsStage),
    /// Publishes events to another pipeline of the server.
    Route(RouteStage),
    /// Gives events to a program, which answers each with a line.
    Exec(ExecStage),
    /// A kind of stage that the server has of its own, by its name.
    Own(String),
}

/// Writes events to files, a line of JSON for each.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schemars", derive(schemars::JsonSchema))]
#[cfg_attr(feature = "utoipa", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields, default)]
#[non_exhaustive]
pub struct FileStage {
    /// The directory. The operator must have allowed it. The default is a directory of the pipeline.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "utoipa", schema(example = "/srv/archive/orders"))]
    pub directory: Option<String>,
    /// The size at which a new file begins. The default is 64 MiB.
    #[cfg_attr(feature = "utoipa", schema(value_type = String, example = "64 MiB"))]
    pub rotate: ByteSize,
    /// The number of files that are kept. By default all are.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub keep: Option<u32>,
}

impl Default for FileStage {
    fn default() -> Self {
        Self { directory: None, rotate: ByteSize(64 << 20), keep: None }
    }
}

/// Sends events to a web address with POST.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schemars", derive(schemars::JsonSchema))]
#[cfg_attr(feature = "utoipa", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct HttpStage {
    /// The address. The operator must have allowed it.
    #[cfg_attr(feature = "utoipa", schema(example = "https://hooks.example.com/orders"))]
    pub url: String,
    /// Headers to send, such as `authorization`. Their values are never shown.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[cfg_attr(feature = "utoipa", schema(value_type = BTreeMap<String, String>))]
    pub headers: BTreeMap<String, Secret>,
    /// The most events in a request. With 1, which is the default, the request is the event's data. With
    /// more, it has a line of JSON for each event.
    #[serde(default = "one")]
    #[cfg_attr(feature = "utoipa", schema(minimum = 1, maximum = 10000, default = 1))]
    pub batch: u32,
    /// How long a request may take. The default is 10 s.
    #[serde(default = "ten_seconds")]
    #[cfg_attr(feature = "utoipa", schema(value_type = String, example = "10 s"))]
    pub timeout: TimeSpan,
    /// How often an event is sent before it becomes a dead letter. The default is 10. Only answers count:
    /// while the target can't be reached, the stage waits.
    #[serde(default = "ten")]
    #[cfg_attr(feature = "utoipa", schema(minimum = 1, default = 10))]
    pub attempts: u32,
    /// The longest pause between two attempts. The first is 100 ms, and each is twice as long as the one
    /// before. The default is 1 min.
    #[serde(default = "one_minute")]
    #[cfg_attr(feature = "utoipa", schema(value_type = String, example = "1 min"))]
    pub longest_pause: TimeSpan,
}

impl HttpStage {
    /// Creates a stage with the default options.
    #[must_use]
    pub fn new(url: impl Into<String>) -> Self {
        with_defaults(json!({ "url": url.into() }))
    }
}

/// Publishes events to NATS. Each message has the event's data.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schemars", derive(schemars::JsonSchema))]
#[cfg_attr(feature = "utoipa", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct NatsStage {
    /// The server: `nats://HOST:PORT`, or `tls://HOST:PORT`. The operator must have allowed it.
    #[cfg_attr(feature = "utoipa", schema(example = "nats://127.0.0.1:4222"))]
    pub url: String,
    /// The subject.
    #[cfg_attr(feature = "utoipa", schema(example = "orders.new"))]
    pub subject: String,
    /// Whether a stream of JetStream takes the messages. It then acknowledges each, and leaves out those that
    /// come again after a crash.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[cfg_attr(feature = "utoipa", schema(default = false))]
    pub jetstream: bool,
    /// The token, if the server wants one. It is never shown.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "utoipa", schema(value_type = Option<String>))]
    pub token: Option<Secret>,
    /// The name of the user, if the server wants one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub user: Option<String>,
    /// The user's password. It is never shown.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "utoipa", schema(value_type = Option<String>))]
    pub password: Option<Secret>,
    /// The most messages that are sent before the stage waits for the server. The default is 256.
    #[serde(default = "many")]
    #[cfg_attr(feature = "utoipa", schema(minimum = 1, maximum = 10000, default = 256))]
    pub batch: u32,
    /// How long the server may take to connect, and to confirm messages. The default is 10 s.
    #[serde(default = "ten_seconds")]
    #[cfg_attr(feature = "utoipa", schema(value_type = String, example = "10 s"))]
    pub timeout: TimeSpan,
}

impl NatsStage {
    /// Creates a stage with the default options.
    #[must_use]
    pub fn new(url: impl Into<String>, subject: impl Into<String>) -> Self {
        with_defaults(json!({ "url": url.into(), "subject": subject.into() }))
    }
}

/// Publishes events to other pipelines of the server. Each event arrives once, also after a crash.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schemars", derive(schemars::JsonSchema))]
#[cfg_attr(feature = "utoipa", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields, default)]
#[non_exhaustive]
pub struct RouteStage {
    /// The pipeline that gets the events. With `cases`, it gets those that fit none; without it, they stay
    /// here.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "utoipa", schema(example = "large-orders"))]
    pub to: Option<String>,
    /// Only events for which this jq filter returns something other than `false` and `null` are published.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "utoipa", schema(example = ".amount > 1000"))]
    pub when: Option<String>,
    /// A jq filter whose result is looked up in `cases`.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "utoipa", schema(example = ".region"))]
    pub by: Option<String>,
    /// The pipeline for each result of `by`.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub cases: BTreeMap<String, String>,
}

/// Gives events to a program. It reads a line for each event from its standard input, and answers with a line
/// on its standard output.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schemars", derive(schemars::JsonSchema))]
#[cfg_attr(feature = "utoipa", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct ExecStage {
    /// The name under which the operator allows the program: a key of `allow.programs`.
    #[cfg_attr(feature = "utoipa", schema(example = "score"))]
    pub program: String,
    /// The pipeline that gets the answers.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "utoipa", schema(example = "scores"))]
    pub to: Option<String>,
    /// Whether lines have the event's sequence, time and key around the data.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[cfg_attr(feature = "utoipa", schema(default = false))]
    pub envelope: bool,
    /// The most events that the program gets before it has answered. The default is 1.
    #[serde(default = "one")]
    #[cfg_attr(feature = "utoipa", schema(minimum = 1, maximum = 10000, default = 1))]
    pub batch: u32,
    /// How long the program may take for an answer. It is then started again. The default is 10 s.
    #[serde(default = "ten_seconds")]
    #[cfg_attr(feature = "utoipa", schema(value_type = String, example = "10 s"))]
    pub timeout: TimeSpan,
    /// How often an event may end the program before it becomes a dead letter. The default is 5.
    #[serde(default = "five")]
    #[cfg_attr(feature = "utoipa", schema(minimum = 1, default = 5))]
    pub attempts: u32,
}

impl ExecStage {
    /// Creates a stage with the default options.
    #[must_use]
    pub fn new(program: impl Into<String>) -> Self {
        with_defaults(json!({ "program": program.into() }))
    }
}

fn one() -> u32 {
    1
}

fn five() -> u32 {
    5
}

fn ten() -> u32 {
    10
}

fn many() -> u32 {
    256
}

fn ten_seconds() -> TimeSpan {
    TimeSpan(Duration::from_secs(10))
}

fn one_minute() -> TimeSpan {
    TimeSpan(Duration::from_secs(60))
}
