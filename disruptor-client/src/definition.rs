//! The definition of a pipeline.

use std::collections::BTreeMap;

use serde::Serialize;
use serde_json::{Value, json};

/// The definition of a pipeline. A name is enough for a durable stream.
///
/// ```
/// use disruptor_client::{Definition, Stage};
///
/// let orders = Definition::new("orders")
///     .retention("7 days")
///     .stage("check", Stage::filter(".quantity > 0"))
///     .stage("archive", Stage::file())
///     .flow("< journal -> check -> archive >");
/// ```
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
#[must_use = "`Client::create` makes a pipeline from this"]
pub struct Definition {
    name: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    flow: Option<String>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    stages: BTreeMap<String, Stage>,
    #[serde(flatten)]
    settings: BTreeMap<&'static str, Value>,
}

impl Definition {
    /// Begins the definition of a pipeline with this name: 1 to 100 ASCII letters, digits, `-` and `_`.
    pub fn new(name: impl Into<String>) -> Self {
        Self { name: name.into(), ..Self::default() }
    }

    /// Sets the order of the stages, such as `< journal -> check -> archive >`. With a single stage it can be
    /// left out.
    pub fn flow(self, flow: impl Into<String>) -> Self {
        Self { flow: Some(flow.into()), ..self }
    }

    /// Adds a stage.
    pub fn stage(mut self, name: impl Into<String>, stage: Stage) -> Self {
        self.stages.insert(name.into(), stage);
        self
    }

    /// Sets the number of events that can wait for the disk, a power of two.
    pub fn size(self, events: usize) -> Self {
        self.set("size", events)
    }

    /// Sets whether several clients may publish at the same time: `multi` or `single`.
    pub fn producers(self, producers: impl Into<String>) -> Self {
        self.set("producers", producers.into())
    }

    /// Sets how the writing thread waits: `blocking`, `yielding`, `busy_spin` …
    pub fn wait_strategy(self, strategy: impl Into<String>) -> Self {
        self.set("wait_strategy", strategy.into())
    }

    /// Sets which events are kept: `all`, a time such as `7 days`, or a size such as `10 GiB`.
    pub fn retention(self, retention: impl Into<String>) -> Self {
        self.set("retention", retention.into())
    }

    /// Sets the largest size of an event, such as `1 MiB`.
    pub fn max_event(self, size: impl Into<String>) -> Self {
        self.set("max_event", size.into())
    }

    /// Sets whether the servers of a cluster have replicas: `local`, `async` or `quorum`.
    pub fn consistency(self, consistency: impl Into<String>) -> Self {
        self.set("consistency", consistency.into())
    }

    fn set(mut self, key: &'static str, value: impl Into<Value>) -> Self {
        self.settings.insert(key, value.into());
        self
    }
}

/// What a stage does. `docs/server-stages.md` describes all kinds.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[serde(transparent)]
pub struct Stage(Value);

impl Stage {
    /// Lets an event pass if this jq filter returns something other than `false` and `null`.
    #[must_use]
    pub fn filter(filter: &str) -> Self {
        Self::other("filter", filter)
    }

    /// Changes events with this jq filter, for the stages after it.
    #[must_use]
    pub fn map(filter: &str) -> Self {
        Self::other("map", filter)
    }

    /// Writes events to files in the pipeline's directory.
    #[must_use]
    pub fn file() -> Self {
        Self::other("file", json!({}))
    }

    /// Sends events to a web address, which the server's operator must have allowed.
    #[must_use]
    pub fn http(url: &str) -> Self {
        Self::other("http", json!({ "url": url }))
    }

    /// Returns a stage of any kind, with its settings:
    /// `Stage::other("file", json!({"rotate": "64 MiB", "keep": 10}))`.
    #[must_use]
    pub fn other(kind: &str, settings: impl Into<Value>) -> Self {
        Self(json!({ kind: settings.into() }))
    }
}
