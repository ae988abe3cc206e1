//! Events, their acknowledgements, and dead letters.

use std::time::SystemTime;

use serde::{Deserialize, Serialize};
use serde_json::Value;
use serde_json::value::RawValue;

/// The acknowledgement that all events are on the disk.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "utoipa", derive(utoipa::ToSchema))]
#[non_exhaustive]
pub struct Published {
    /// The sequence of the last event. If the request was an empty array, that of the last one before.
    #[cfg_attr(feature = "utoipa", schema(example = 41))]
    pub sequence: i64,
    /// The number of events in the request.
    #[cfg_attr(feature = "utoipa", schema(example = 1))]
    pub events: u64,
    /// True if the events were already there, from an earlier request with the same `Idempotency-Key`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub duplicate: bool,
    /// What the stage did with the event, if the request asked for that.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub outcome: Option<Outcome>,
    /// Why the stage rejected the event, or which upstream stage withheld it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
    /// Something to improve in the request.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hint: Option<String>,
}

/// What a stage did with an event.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "utoipa", derive(utoipa::ToSchema), schema(as = StageOutcome))]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Outcome {
    /// It handled the event.
    Handled,
    /// It rejected the event, so downstream stages don't get it.
    Rejected,
    /// It failed, and the event is now a dead letter.
    Dead,
    /// An upstream stage withheld the event.
    Withheld,
    /// It hasn't handled the event in time, but still will.
    Pending,
    /// A value that this version doesn't know. Servers never send it.
    #[serde(other)]
    Unknown,
}

/// An event with its place in the order.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "utoipa", derive(utoipa::ToSchema), schema(as = ReadEvent, bound = ""))]
#[non_exhaustive]
pub struct Event<T = Value> {
    /// Its place in the order of all events.
    #[cfg_attr(feature = "utoipa", schema(example = 41))]
    pub sequence: i64,
    /// When it was published.
    #[serde(with = "time")]
    #[cfg_attr(feature = "utoipa", schema(value_type = String, example = "2026-12-20T21:39:00.123456789Z"))]
    pub time: SystemTime,
    /// What it is about.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key: Option<String>,
    /// The `Idempotency-Key` with which it was published.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub id: Option<String>,
    /// Its kind.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub kind: Option<String>,
    /// What it belongs to.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub correlation: Option<String>,
    /// The event that caused it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub causation: Option<String>,
    /// The version of the data's format.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub version: Option<u32>,
    /// What was published: JSON, other text as a string, or other bytes as `{"base64": "…"}`.
    #[cfg_attr(feature = "utoipa", schema(value_type = Value))]
    pub data: T,
}

/// An event that a stage gave up on.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "utoipa", derive(utoipa::ToSchema), schema(as = Dead))]
#[non_exhaustive]
pub struct DeadLetter {
    /// Its number among the dead letters.
    pub number: u64,
    /// The stage that gave up.
    pub stage: String,
    /// Why it gave up.
    pub reason: String,
    /// When it gave up.
    #[serde(with = "time")]
    #[cfg_attr(feature = "utoipa", schema(value_type = String, example = "2026-12-20T21:39:00.123456789Z"))]
    pub time: SystemTime,
    /// The sequence that the event got when it was resent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sent: Option<i64>,
    /// Whether it was dismissed.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub dismissed: bool,
    /// The event, with its data as it was published.
    #[cfg_attr(feature = "utoipa", schema(value_type = Event))]
    pub event: Event<Box<RawValue>>,
}

/// Times as in RFC 3339.
mod time {
    use std::time::SystemTime;

    use serde::{Deserialize, Deserializer, Serializer, de};

    pub(super) fn serialize<S: Serializer>(time: &SystemTime, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(&humantime::format_rfc3339_nanos(*time))
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<SystemTime, D::Error> {
        humantime::parse_rfc3339(&String::deserialize(deserializer)?).map_err(de::Error::custom)
    }
}
