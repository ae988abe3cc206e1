//! The definition of a pipeline, as written in a file or a request.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::Value;
use serde_with::skip_serializing_none;

use crate::error::Problem;
use crate::inputs::InputDefinition;
use crate::stages::StageDefinition;
use crate::units::{ByteSize, Retention};

/// The definition of a pipeline. A name is enough: `{"name": "orders"}` defines a durable stream.
#[skip_serializing_none]
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "describe", derive(schemars::JsonSchema, utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct Definition {
    /// The pipeline's name: 1 to 100 ASCII letters, digits, `-` and `_`.
    #[cfg_attr(feature = "describe", schema(example = "orders", pattern = "^[A-Za-z0-9_-]{1,100}$"))]
    pub name: String,
    /// The order of the stages, in the arrow syntax of `disruptor!`. Optional if the pipeline has only one
    /// stage.
    #[cfg_attr(feature = "describe", schema(example = "< journal -> check -> notify >"))]
    pub flow: Option<String>,
    /// The stages by name. The flow can also name the built-in `journal` stage and the server's custom
    /// stages.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub stages: BTreeMap<String, StageDefinition>,
    /// The inputs by name: TCP ports and files that the pipeline reads, in addition to the events that
    /// clients publish.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub inputs: BTreeMap<String, InputDefinition>,
    /// Test cases: events and the expected results of the stages. `disruptor test` runs them; servers ignore
    /// them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub examples: Vec<Example>,
    /// The number of slots in the queue, a power of two. Publishers block once that many events wait to
    /// be written to disk. The default is 8192.
    #[cfg_attr(feature = "describe", schema(example = 8192))]
    pub size: Option<usize>,
    /// Whether several clients can publish at the same time. The default is `multi`.
    pub producers: Option<Producers>,
    /// Whether the pipeline is replicated in a cluster, and whether publishing waits for the replicas. The
    /// flow of a replicated pipeline can include the built-in stage `replicate`. The default is `quorum` in a
    /// cluster, and `local` otherwise. A change that omits this key keeps the pipeline's value.
    pub consistency: Option<Consistency>,
    /// On how many servers of a cluster the pipeline is, at least 3. The default is all of them. After a
    /// change, `disruptor cluster rebalance` moves the replicas.
    #[cfg_attr(feature = "describe", schema(example = 3, minimum = 3))]
    pub replicas: Option<u32>,
    /// How the thread that writes the journal waits for events. The default is `blocking`.
    pub wait_strategy: Option<WaitStrategy>,
    /// Which events are kept: `all`, a time such as `7 days`, or a size such as `10 GiB`. Events that a stage
    /// hasn't handled yet are also kept. The default is `all`.
    #[cfg_attr(feature = "describe", schema(value_type = Option<String>, example = "7 days"))]
    pub retention: Option<Retention>,
    /// The maximum size of an event, including its envelope. The default is 1 MiB.
    #[cfg_attr(feature = "describe", schema(value_type = Option<String>, example = "1 MiB"))]
    pub max_event: Option<ByteSize>,
    /// The service that owns this pipeline as its log or its outputs. Only servers set this key, and they
    /// store and replicate it with the definition. A server that doesn't run the service therefore knows not
    /// to write to the pipeline, and a release without services refuses to open the pipeline.
    #[doc(hidden)]
    #[cfg_attr(feature = "describe", schemars(skip), schema(ignore))]
    pub service: Option<String>,
    /// How many partitions there are, if `service` is one of them. Only servers set this key.
    #[doc(hidden)]
    #[cfg_attr(feature = "describe", schemars(skip), schema(ignore))]
    pub partitions: Option<u32>,
}

impl Definition {
    /// Creates the definition of a durable stream without stages.
    #[must_use]
    pub fn new(name: impl Into<String>) -> Self {
        Self { name: name.into(), ..Self::default() }
    }

    /// Fills in the settings that the definition leaves out.
    #[must_use]
    pub fn with_defaults(self, defaults: &Defaults) -> Self {
        Self {
            size: self.size.or(defaults.size),
            producers: self.producers.or(defaults.producers),
            consistency: self.consistency.or(defaults.consistency),
            wait_strategy: self.wait_strategy.or(defaults.wait_strategy),
            retention: self.retention.or(defaults.retention),
            max_event: self.max_event.or(defaults.max_event),
            ..self
        }
    }

    /// Whether the pipeline is replicated in a cluster.
    #[must_use]
    pub fn is_replicated(&self) -> bool {
        self.consistency.unwrap_or_default() != Consistency::Local
    }
}

/// A test case: events and the expected results of the stages.
#[skip_serializing_none]
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "describe", derive(schemars::JsonSchema, utoipa::ToSchema))]
#[serde(deny_unknown_fields, default)]
pub struct Example {
    /// What the example shows.
    #[cfg_attr(feature = "describe", schema(example = "an order without a quantity is rejected"))]
    pub name: Option<String>,
    /// The data of the events to publish, in order.
    pub given: Vec<Value>,
    /// For each stage, the data of the events that pass it.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub passes: BTreeMap<String, Vec<Value>>,
    /// For each stage, the expected rejections and failures. Each entry is a substring of the reason for one
    /// event.
    #[serde(rename = "rejects", skip_serializing_if = "BTreeMap::is_empty")]
    pub refuses: BTreeMap<String, Vec<String>>,
}

/// Defaults for all pipelines in a file. Each definition can override them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "describe", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields, default)]
#[non_exhaustive]
pub struct Defaults {
    /// The number of slots in the queue, a power of two. The default is 8192.
    pub size: Option<usize>,
    /// Whether several clients can publish at the same time. The default is `multi`.
    pub producers: Option<Producers>,
    /// Whether pipelines are replicated in a cluster, and whether publishing waits for the replicas. The
    /// default is `local`.
    pub consistency: Option<Consistency>,
    /// How the thread that writes the journal waits for events. The default is `blocking`.
    pub wait_strategy: Option<WaitStrategy>,
    /// Which events are kept: `all`, a time such as `7 days`, or a size such as `10 GiB`. The default is
    /// `all`.
    pub retention: Option<Retention>,
    /// The maximum size of an event, including its envelope. The default is 1 MiB.
    pub max_event: Option<ByteSize>,
}

/// Whether several clients can publish at the same time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "describe", derive(schemars::JsonSchema, utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub enum Producers {
    /// Any number of clients publish at the same time.
    #[default]
    Multi,
    /// Only one request publishes at a time, and concurrent requests are rejected. So all events of a request
    /// get consecutive sequences, however large the request is.
    Single,
}

/// When an event is acknowledged in a cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "describe", derive(schemars::JsonSchema, utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub enum Consistency {
    /// An event is acknowledged once it is on disk. There are no replicas.
    #[default]
    Local,
    /// Like `quorum`, and a remote standby copies the events afterwards. An alert says if the cluster has none.
    Async,
    /// An event is acknowledged once it is on the leader's disk and a majority of the replicas has it. A
    /// failover loses nothing.
    Quorum,
}

/// How a thread waits while it has nothing to do. `docs/library/waits.md` compares them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "describe", derive(schemars::JsonSchema, utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum WaitStrategy {
    /// Sleeps until the kernel wakes it. Uses no CPU time while idle.
    #[default]
    Blocking,
    /// Like `blocking`, but the cost of a wake-up falls on the sleeping thread instead of the publishers.
    LiteBlocking,
    /// Spins, then yields, then sleeps for short intervals.
    PhasedBackoff,
    /// Sleeps for short intervals.
    Sleeping,
    /// Yields its core to other threads. Uses a core while idle.
    Yielding,
    /// Spins without yielding. The fastest strategy, provided that there are more cores than spinning
    /// threads.
    BusySpin,
}

/// Whether a definition is valid.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "describe", derive(utoipa::ToSchema))]
#[non_exhaustive]
pub struct Validity {
    /// Whether a pipeline can be created from the definition.
    pub valid: bool,
    /// All errors, with their locations.
    pub problems: Vec<Problem>,
}
