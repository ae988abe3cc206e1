//! Consumer groups: workers that share a pipeline's events.

use std::fmt;
use std::str::FromStr;
use std::time::SystemTime;

use serde::{Deserialize, Deserializer, Serialize, Serializer, de};
use serde_json::Value;
use serde_with::skip_serializing_none;

use crate::events::Event;
use crate::units::TimeSpan;

/// The settings of a consumer group.
#[skip_serializing_none]
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "describe", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct GroupSettings {
    /// How long a worker has to acknowledge an event. The default is 30 s.
    #[cfg_attr(feature = "describe", schema(value_type = Option<String>, example = "30 s"))]
    pub ack_wait: Option<TimeSpan>,
    /// How often an event may fail before it becomes a dead letter. The default is 5.
    #[cfg_attr(feature = "describe", schema(minimum = 1, maximum = 1_000_000_000))]
    pub attempts: Option<u32>,
    /// Where a new group begins. The default is the first event. An existing group ignores this setting.
    pub start: Option<GroupStart>,
    /// The stage that the group follows. Workers get only the events that this stage has passed on.
    pub after: Option<String>,
    /// The maximum number of events that are with workers, are waiting for a retry, or are queued behind an
    /// event with the same key. The default is 10,000.
    #[cfg_attr(feature = "describe", schema(minimum = 1, maximum = 100_000))]
    pub max_pending: Option<u32>,
}

/// The event at which a group begins.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum GroupStart {
    /// The oldest retained event.
    #[default]
    First,
    /// The next event that is published.
    New,
    /// The event with this sequence.
    At(i64),
    /// The first event at or after this time.
    Since(SystemTime),
}

const START_HELP: &str = "`first`, `new`, a sequence, or a time such as `2026-12-20T21:39:00Z`";

impl FromStr for GroupStart {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let wrong = |_| format!("`{}` isn't a start: write {START_HELP}", text.escape_debug());
        match text {
            "first" => Ok(Self::First),
            "new" | "live" => Ok(Self::New),
            _ => text
                .parse()
                .map(Self::At)
                .or_else(|_| crate::parse_time(text).map(Self::Since).map_err(wrong)),
        }
    }
}

impl Serialize for GroupStart {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self {
            Self::First => serializer.serialize_str("first"),
            Self::New => serializer.serialize_str("new"),
            Self::At(sequence) => serializer.serialize_i64(*sequence),
            Self::Since(time) => serializer.collect_str(&humantime::format_rfc3339_nanos(*time)),
        }
    }
}

impl<'de> Deserialize<'de> for GroupStart {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct Start;

        impl de::Visitor<'_> for Start {
            type Value = GroupStart;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(START_HELP)
            }

            fn visit_str<E: de::Error>(self, text: &str) -> Result<GroupStart, E> {
                text.parse().map_err(E::custom)
            }

            fn visit_u64<E: de::Error>(self, number: u64) -> Result<GroupStart, E> {
                self.visit_str(&number.to_string())
            }
        }

        deserializer.deserialize_any(Start)
    }
}

#[cfg(feature = "describe")]
impl utoipa::ToSchema for GroupStart {}

#[cfg(feature = "describe")]
impl utoipa::PartialSchema for GroupStart {
    fn schema() -> utoipa::openapi::RefOr<utoipa::openapi::Schema> {
        use utoipa::openapi::{ObjectBuilder, OneOfBuilder, Schema, Type};
        let either = OneOfBuilder::new()
            .item(ObjectBuilder::new().schema_type(Type::Integer).minimum(Some(0)))
            .item(ObjectBuilder::new().schema_type(Type::String).examples(["first"]));
        Schema::OneOf(either.description(Some(START_HELP)).build()).into()
    }
}

/// The settings and the state of a consumer group. The counts survive restarts.
#[skip_serializing_none]
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "describe", derive(utoipa::ToSchema))]
#[non_exhaustive]
pub struct GroupStatus {
    /// The group's name.
    pub name: String,
    /// How long a worker has to acknowledge an event.
    #[cfg_attr(feature = "describe", schema(value_type = String, example = "30 s"))]
    pub ack_wait: TimeSpan,
    /// How often an event may fail before it becomes a dead letter.
    pub attempts: u32,
    /// The stage that the group follows.
    pub after: Option<String>,
    /// The maximum number of events that are with workers, are waiting for a retry, or are queued behind an
    /// event with the same key.
    pub max_pending: u32,
    /// The group has finished every event below this sequence.
    pub position: u64,
    /// The number of events that the group hasn't finished.
    pub lag: u64,
    /// The part of the lag that is waiting for a worker or for room in the group, and not for the upstream
    /// stage or for a delay.
    pub waiting: u64,
    /// Whether new events can't be delivered, because the group has `max_pending` unfinished events, and none
    /// of them is available.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub blocked: bool,
    /// The number of events that are with workers.
    pub pending: u64,
    /// The number of pulls that are waiting for events.
    pub waiting_workers: u64,
    /// The number of events that workers have acknowledged.
    pub acknowledged: u64,
    /// The number of deliveries of events that had been delivered before.
    pub redeliveries: u64,
    /// The number of events that became dead letters.
    pub dead: u64,
    /// The number of events that upstream stages withheld from the group.
    pub filtered: u64,
    /// The number of events that a rewind jumped over.
    pub skipped: u64,
    /// The number of events that the pipeline no longer had when the group needed them.
    pub expired: u64,
    /// Why the group can't deliver events.
    pub problem: Option<String>,
}

impl GroupStatus {
    /// Returns the name under which the group appears as a stage, in dead letters and alerts.
    #[must_use]
    pub fn stage_name(&self) -> String {
        format!("group:{}", self.name)
    }

    /// Returns the number of events that the group has finished in any way.
    #[must_use]
    pub fn finished(&self) -> u64 {
        self.acknowledged + self.dead + self.filtered + self.skipped + self.expired
    }
}

/// The consumer groups of a pipeline.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "describe", derive(utoipa::ToSchema))]
#[non_exhaustive]
pub struct GroupList {
    /// The groups, ordered by name.
    pub groups: Vec<GroupStatus>,
}

/// The events that a worker has pulled.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "describe", derive(utoipa::ToSchema), schema(bound = ""))]
#[non_exhaustive]
pub struct Pulled<T = Value> {
    /// The events. Events with the same key are in order.
    #[cfg_attr(feature = "describe", schema(value_type = Vec<Event>))]
    pub events: Vec<Event<T>>,
    /// The number that identifies this pull. Send it back with the acknowledgement.
    pub lease: u64,
}

impl<T> Pulled<T> {
    /// Returns the sequences of the events.
    #[must_use]
    pub fn sequences(&self) -> Vec<i64> {
        self.events.iter().map(|event| event.sequence).collect()
    }
}

/// Declares the body of a worker's request about its events.
macro_rules! report {
    ($(#[$meta:meta])* $name:ident { $($(#[$field_meta:meta])* $field:ident: $type:ty,)* }) => {
        $(#[$meta])*
        #[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
        #[cfg_attr(feature = "describe", derive(utoipa::ToSchema))]
        #[serde(deny_unknown_fields)]
        #[non_exhaustive]
        pub struct $name {
            /// The sequences of the events.
            pub sequences: Vec<i64>,
            /// The `lease` of the pull. It keeps a late worker from releasing an event that another worker
            /// has, and from finishing another event with the same sequence after a restore.
            #[cfg_attr(feature = "describe", schema(format = "uint64"))]
            pub lease: u64,
            $(
                $(#[$field_meta])*
                #[serde(default, skip_serializing_if = "Option::is_none")]
                #[cfg_attr(feature = "describe", schema(value_type = Option<String>))]
                pub $field: Option<$type>,
            )*
        }
    };
}

report! {
    /// Finishes events.
    Ack {}
}

report! {
    /// Asks for more time.
    Extension {
        /// The new time limit, counted from now. The default is the group's `ack_wait`.
        ack_wait: TimeSpan,
    }
}

report! {
    /// Returns events, so that they are delivered again.
    Nack {
        /// How long to wait before the next delivery, such as `10 s`. The default is 1 s after an event's
        /// first failure, and four times as long after each further failure, up to 5 minutes.
        delay: TimeSpan,
        /// Why the attempt failed. After the last attempt, the dead letter shows this text.
        reason: String,
    }
}

report! {
    /// Turns events into dead letters.
    Rejection {
        /// The text that the dead letters show.
        reason: String,
    }
}

/// The response to a worker's acknowledgement, extension, return or rejection.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "describe", derive(utoipa::ToSchema))]
#[non_exhaustive]
pub struct Accepted {
    /// The number of events that the request changed.
    pub accepted: u64,
    /// The other events. They are finished, are with another worker, or were never delivered.
    pub ignored: Vec<i64>,
}

/// Moves a group to an earlier or a later event.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "describe", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct Rewind {
    /// The event with which the group continues.
    pub start: GroupStart,
}
