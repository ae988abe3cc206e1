//! The definition of a pipeline.

use std::fmt;

use disruptor_api::{self as api, with_secrets};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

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
///
/// The server checks the values. To have the compiler check them, convert an [`api::Definition`] with `into`.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(transparent)]
#[must_use = "`Client::create` makes a pipeline from this"]
pub struct Definition(Map<String, Value>);

impl Definition {
    /// Starts the definition of a pipeline with this name: 1 to 100 ASCII letters, digits, `-` and `_`.
    pub fn new(name: impl Into<String>) -> Self {
        Self::default().set("name", name.into())
    }

    /// Sets the order of the stages, such as `< journal -> check -> archive >`. You can omit the order if
    /// there is only one stage.
    pub fn flow(self, flow: impl Into<String>) -> Self {
        self.set("flow", flow.into())
    }

    /// Adds a stage: a [`Stage`], or an [`api::StageDefinition`].
    pub fn stage(self, name: impl Into<String>, stage: impl Into<Stage>) -> Self {
        self.add("stages", name.into(), stage.into().0)
    }

    /// Adds an input.
    pub fn input(self, name: impl Into<String>, input: api::InputDefinition) -> Self {
        self.add("inputs", name.into(), to_json(&input))
    }

    /// Sets the number of slots in the queue, a power of two.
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

    /// Sets the maximum size of an event, such as `1 MiB`.
    pub fn max_event(self, size: impl Into<String>) -> Self {
        self.set("max_event", size.into())
    }

    /// Sets how the pipeline is replicated in a cluster: `local` (not at all), `async` or `quorum`.
    pub fn consistency(self, consistency: impl Into<String>) -> Self {
        self.set("consistency", consistency.into())
    }

    fn set(mut self, key: &str, value: impl Into<Value>) -> Self {
        self.0.insert(key.to_owned(), value.into());
        self
    }

    fn add(mut self, key: &str, name: String, value: Value) -> Self {
        let mut entries = self.0.remove(key).filter(Value::is_object).unwrap_or_default();
        entries[name] = value;
        self.set(key, entries)
    }
}

impl From<api::Definition> for Definition {
    fn from(definition: api::Definition) -> Self {
        serde_json::from_value(to_json(&definition)).expect("a struct is an object")
    }
}

/// Omits the stages, because they may contain secrets.
impl fmt::Debug for Definition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self.0.iter().filter(|(key, _)| *key != "stages")).finish_non_exhaustive()
    }
}

fn to_json(value: &impl Serialize) -> Value {
    with_secrets(value).expect("definitions have only strings as keys")
}

/// What a stage does. `docs/server/stages.md` describes all kinds, and [`api::StageDefinition`] has their
/// options as types.
#[derive(Clone, PartialEq, Serialize)]
#[serde(transparent)]
pub struct Stage(Value);

impl From<api::StageDefinition> for Stage {
    fn from(stage: api::StageDefinition) -> Self {
        Self(to_json(&stage))
    }
}

/// Omits the options, because they may contain secrets.
impl fmt::Debug for Stage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.0.as_object().into_iter().flat_map(Map::keys)).finish()
    }
}

impl Stage {
    /// Passes an event if this jq filter returns anything other than `false` or `null`.
    #[must_use]
    pub fn filter(filter: &str) -> Self {
        Self::other("filter", filter)
    }

    /// Transforms events with this jq filter; downstream stages see the result.
    #[must_use]
    pub fn map(filter: &str) -> Self {
        Self::other("map", filter)
    }

    /// Writes events to files in the pipeline's directory.
    #[must_use]
    pub fn file() -> Self {
        Self::other("file", json!({}))
    }

    /// Sends events to a URL, which the server's operator must have allowed.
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
