//! Events, their acknowledgements, and dead letters.

use std::collections::BTreeMap;
use std::time::SystemTime;

use serde::{Deserialize, Serialize};
use serde_json::Value;
use serde_json::value::RawValue;
use serde_with::skip_serializing_none;

/// The acknowledgement that all events of a request are on disk.
#[skip_serializing_none]
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "describe", derive(utoipa::ToSchema))]
#[non_exhaustive]
pub struct Published {
    /// The sequence of the request's last event. For an empty array, the sequence of the pipeline's last
    /// event.
    #[cfg_attr(feature = "describe", schema(example = 41))]
    pub sequence: i64,
    /// The number of events in the request.
    #[cfg_attr(feature = "describe", schema(example = 1))]
    pub events: u64,
    /// True if an earlier request with the same `Idempotency-Key` had already stored the events.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub duplicate: bool,
    /// What the stage did with the event, if the request waited for a stage.
    pub outcome: Option<Outcome>,
    /// Why the stage rejected the event, or which upstream stage withheld it.
    pub reason: Option<String>,
    /// A suggestion for improving the request.
    pub hint: Option<String>,
    /// Names the last event for a condition, like the response's `ETag`. The Rust client fills this in.
    #[serde(skip)]
    pub etag: Option<String>,
}

/// What a stage did with an event.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "describe", derive(utoipa::ToSchema), schema(as = StageOutcome))]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Outcome {
    /// The stage handled the event.
    Handled,
    /// The stage rejected the event, so downstream stages don't get it.
    Rejected,
    /// The stage failed, and the event is now a dead letter.
    Dead,
    /// An upstream stage withheld the event.
    Withheld,
    /// The wait timed out. The stage will still handle the event.
    Pending,
    /// A value that this version doesn't know. Servers never send it.
    #[serde(other)]
    Unknown,
}

/// An event with its sequence and metadata.
#[skip_serializing_none]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "describe", derive(utoipa::ToSchema), schema(as = ReadEvent, bound = ""))]
#[non_exhaustive]
pub struct Event<T = Value> {
    /// Its position in the stream.
    #[cfg_attr(feature = "describe", schema(example = 41))]
    pub sequence: i64,
    /// When it was published.
    #[serde(with = "time")]
    #[cfg_attr(feature = "describe", schema(value_type = String, example = "2026-12-20T21:39:00.123456789Z"))]
    pub time: SystemTime,
    /// The entity that the event is about, such as an account.
    pub key: Option<String>,
    /// The `Idempotency-Key` with which the event was published.
    pub id: Option<String>,
    /// Its kind.
    pub kind: Option<String>,
    /// The correlation id, such as the id of a request.
    pub correlation: Option<String>,
    /// The event that caused this event.
    pub causation: Option<String>,
    /// The version of the data's format.
    pub version: Option<u32>,
    /// The attributes of a CloudEvent that was published in binary mode.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub attributes: BTreeMap<String, String>,
    /// The media type with which the data was published. Absent for plain JSON, and if none was declared.
    pub content_type: Option<String>,
    /// How `data` holds bytes that aren't JSON: `text` for a string, or `base64` for `{"base64": "…"}`.
    pub encoding: Option<String>,
    /// In a consumer group, the number of this delivery. The first delivery has the number 1.
    pub attempt: Option<u32>,
    /// What was published: JSON, other text as a string, or other bytes as `{"base64": "…"}`.
    #[cfg_attr(feature = "describe", schema(value_type = Value))]
    pub data: T,
}

/// Some of the events of a pipeline, and the position of the next page.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "describe", derive(utoipa::ToSchema), schema(bound = ""))]
#[non_exhaustive]
pub struct EventPage<T = Value> {
    /// The events, in order.
    #[cfg_attr(feature = "describe", schema(value_type = Vec<Event>))]
    pub events: Vec<Event<T>>,
    /// The value of `from` for the next page.
    #[cfg_attr(feature = "describe", schema(example = 42))]
    pub next: i64,
    /// Whether the page ended before the last available event. The next page can still be empty.
    pub more: bool,
}

/// An event that a stage failed to handle, even after retries.
#[skip_serializing_none]
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "describe", derive(utoipa::ToSchema), schema(as = Dead))]
#[non_exhaustive]
pub struct DeadLetter {
    /// The dead letter's number.
    pub number: u64,
    /// The stage that failed.
    pub stage: String,
    /// Why it failed.
    pub reason: String,
    /// When the event was dead-lettered.
    #[serde(with = "time")]
    #[cfg_attr(feature = "describe", schema(value_type = String, example = "2026-12-20T21:39:00.123456789Z"))]
    pub time: SystemTime,
    /// The sequence that the event got when it was resent. After a retry in its group, this is its own
    /// sequence.
    pub sent: Option<i64>,
    /// Whether it was dismissed.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub dismissed: bool,
    /// The event, with its data as it was published.
    #[cfg_attr(feature = "describe", schema(value_type = Event))]
    pub event: Event<Box<RawValue>>,
}

/// Timestamps in RFC 3339 format.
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
