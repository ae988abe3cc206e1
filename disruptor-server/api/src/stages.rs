//! The kinds of stages and their options.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use serde_json::json;
use serde_with::skip_serializing_none;

use crate::defaults::with_defaults;
use crate::secret::Secret;
use crate::units::{ByteSize, TimeSpan};

/// What a stage does.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "describe", derive(schemars::JsonSchema, utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum StageDefinition {
    /// Lets an event pass if this jq filter returns something other than `false` and `null`.
    #[cfg_attr(feature = "describe", schema(example = ".amount > 0"))]
    Filter(String),
    /// Transforms events with this jq filter; downstream stages see the result. If the filter returns no
    /// result, the event is dropped.
    #[cfg_attr(feature = "describe", schema(example = "del(.card)"))]
    Map(String),
    /// Writes events to files, as one line of JSON each.
    File(FileStage),
    /// Posts events to a URL (a webhook).
    Http(HttpStage),
    /// Publishes events to NATS.
    Nats(NatsStage),
    /// Publishes events to another pipeline of the server.
    Route(RouteStage),
    /// Pipes events through a program, which responds to each event with one line.
    Exec(ExecStage),
    /// A custom stage that the embedding program has registered under this name.
    #[serde(rename = "custom")]
    Own(String),
}

/// Writes events to files, as one line of JSON each.
#[skip_serializing_none]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "describe", derive(schemars::JsonSchema, utoipa::ToSchema))]
#[serde(deny_unknown_fields, default)]
#[non_exhaustive]
pub struct FileStage {
    /// The output directory, which `allow.directories` must permit. The default is `files/STAGE` in the
    /// pipeline's directory.
    #[cfg_attr(feature = "describe", schema(example = "/srv/archive/orders"))]
    pub directory: Option<String>,
    /// The size at which a new file is started. The default is 64 MiB.
    #[cfg_attr(feature = "describe", schema(value_type = String, example = "64 MiB"))]
    pub rotate: ByteSize,
    /// The number of files to keep. The default is unlimited.
    pub keep: Option<u32>,
}

impl Default for FileStage {
    fn default() -> Self {
        Self { directory: None, rotate: ByteSize(64 << 20), keep: None }
    }
}

/// Posts events to a URL (a webhook).
#[skip_serializing_none]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "describe", derive(schemars::JsonSchema, utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct HttpStage {
    /// The URL, whose host `allow.targets` must permit.
    #[cfg_attr(feature = "describe", schema(example = "https://hooks.example.com/orders"))]
    pub url: String,
    /// Headers to send, such as `authorization`. Their values are never shown.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[cfg_attr(feature = "describe", schema(value_type = BTreeMap<String, String>))]
    pub headers: BTreeMap<String, Secret>,
    /// The maximum number of events per request. With 1, the body is the event's data. With a larger value,
    /// the body has one line of JSON per event. The default is 1.
    #[serde(default = "one")]
    #[cfg_attr(feature = "describe", schema(minimum = 1, maximum = 10000, default = 1))]
    pub batch: u32,
    /// The timeout of a request. The default is 10 s.
    #[serde(default = "ten_seconds")]
    #[cfg_attr(feature = "describe", schema(value_type = String, example = "10 s"))]
    pub timeout: TimeSpan,
    /// The number of attempts before an event becomes a dead letter. The default is 10. Only attempts that
    /// get a response count: while the target is unreachable, the stage keeps retrying.
    #[serde(default = "ten")]
    #[cfg_attr(feature = "describe", schema(minimum = 1, default = 10))]
    pub attempts: u32,
    /// The maximum delay between attempts. The backoff starts at 100 ms and doubles each time. The default is
    /// 1 min.
    #[serde(rename = "max_backoff", default = "one_minute")]
    #[cfg_attr(feature = "describe", schema(value_type = String, example = "1 min"))]
    pub longest_pause: TimeSpan,
    /// The maximum number of requests in flight. Events with the same key are sent one at a time and in
    /// order. A value above 1 requires `batch` to be 1. The default is 1, which keeps all events in order.
    #[serde(default = "one", skip_serializing_if = "is_one")]
    #[cfg_attr(feature = "describe", schema(minimum = 1, maximum = 256, default = 1))]
    pub concurrency: u32,
    /// The secret that signs requests as the Standard Webhooks specification describes: `whsec_` followed by
    /// 24 to 64 random bytes in Base64. It is never shown.
    #[cfg_attr(feature = "describe", schema(value_type = Option<String>))]
    pub secret: Option<Secret>,
    /// The old secret during a rotation. Each request then has two signatures. It is never shown.
    #[cfg_attr(feature = "describe", schema(value_type = Option<String>))]
    pub previous_secret: Option<Secret>,
}

impl HttpStage {
    /// Creates a stage with the default options.
    #[must_use]
    pub fn new(url: impl Into<String>) -> Self {
        with_defaults(json!({ "url": url.into() }))
    }
}

/// Publishes events to NATS. Each message has the event's data.
#[skip_serializing_none]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "describe", derive(schemars::JsonSchema, utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct NatsStage {
    /// The NATS server: `nats://HOST:PORT` or `tls://HOST:PORT`. `allow.targets` must permit it.
    #[cfg_attr(feature = "describe", schema(example = "nats://127.0.0.1:4222"))]
    pub url: String,
    /// The subject.
    #[cfg_attr(feature = "describe", schema(example = "orders.new"))]
    pub subject: String,
    /// Whether to publish to a JetStream stream. The stream acknowledges each message, and drops the
    /// duplicates that are sent after a crash. Core NATS drops a message that has no subscriber. The default
    /// is true.
    #[serde(default = "uses_jetstream")]
    #[cfg_attr(feature = "describe", schema(default = true))]
    pub jetstream: bool,
    /// The token, if the server requires one. It is never shown.
    #[cfg_attr(feature = "describe", schema(value_type = Option<String>))]
    pub token: Option<Secret>,
    /// The user name, if the server requires one.
    pub user: Option<String>,
    /// The user's password. It is never shown.
    #[cfg_attr(feature = "describe", schema(value_type = Option<String>))]
    pub password: Option<Secret>,
    /// The maximum number of messages sent before the stage waits for confirmation. The default is 256.
    #[serde(default = "many")]
    #[cfg_attr(feature = "describe", schema(minimum = 1, maximum = 10000, default = 256))]
    pub batch: u32,
    /// The timeout for connecting and for confirming messages. The default is 10 s.
    #[serde(default = "ten_seconds")]
    #[cfg_attr(feature = "describe", schema(value_type = String, example = "10 s"))]
    pub timeout: TimeSpan,
}

fn uses_jetstream() -> bool {
    true
}

impl NatsStage {
    /// Creates a stage with the default options.
    #[must_use]
    pub fn new(url: impl Into<String>, subject: impl Into<String>) -> Self {
        with_defaults(json!({ "url": url.into(), "subject": subject.into() }))
    }
}

/// Publishes events to other pipelines of the server. Each event arrives exactly once, even after a crash.
#[skip_serializing_none]
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "describe", derive(schemars::JsonSchema, utoipa::ToSchema))]
#[serde(deny_unknown_fields, default)]
#[non_exhaustive]
pub struct RouteStage {
    /// The destination pipeline. With `cases`, it receives the events that match no case. If it isn't set,
    /// those events aren't routed.
    #[cfg_attr(feature = "describe", schema(example = "large-orders"))]
    pub to: Option<String>,
    /// A jq filter. An event is routed only if the filter returns something other than `false` and `null`.
    #[cfg_attr(feature = "describe", schema(example = ".amount > 1000"))]
    pub when: Option<String>,
    /// A jq filter whose result is looked up in `cases`.
    #[cfg_attr(feature = "describe", schema(example = ".region"))]
    pub by: Option<String>,
    /// The destination pipeline for each result of `by`.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub cases: BTreeMap<String, String>,
}

/// Pipes events through a program. The program reads one line per event from its standard input, and responds
/// with one line on its standard output.
#[skip_serializing_none]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "describe", derive(schemars::JsonSchema, utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct ExecStage {
    /// The name of the program: a key of `allow.programs`.
    #[cfg_attr(feature = "describe", schema(example = "score"))]
    pub program: String,
    /// The pipeline to which the responses are published.
    #[cfg_attr(feature = "describe", schema(example = "scores"))]
    pub to: Option<String>,
    /// Whether each line wraps the data in an envelope with the event's sequence, time and key. The default
    /// is false.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[cfg_attr(feature = "describe", schema(default = false))]
    pub envelope: bool,
    /// The maximum number of events that the stage sends to the program before it waits for responses. The
    /// default is 1.
    #[serde(default = "one")]
    #[cfg_attr(feature = "describe", schema(minimum = 1, maximum = 10000, default = 1))]
    pub batch: u32,
    /// The timeout for a response, after which the program is restarted. The default is 10 s.
    #[serde(default = "ten_seconds")]
    #[cfg_attr(feature = "describe", schema(value_type = String, example = "10 s"))]
    pub timeout: TimeSpan,
    /// How many times the program may exit or time out on an event before that event becomes a dead letter.
    /// The default is 5.
    #[serde(default = "five")]
    #[cfg_attr(feature = "describe", schema(minimum = 1, default = 5))]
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

fn is_one(number: &u32) -> bool {
    *number == 1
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
