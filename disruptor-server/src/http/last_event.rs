//! The id of an event, with which a reader resumes and a publisher states a condition.
//!
//! A pipeline that is deleted and recreated restarts at sequence 0. A reader therefore identifies its last
//! event by both sequence and time. These two values are the same on every replica, and survive changes to
//! the definition. They aren't always enough, because a routed event has the same time in every pipeline. So
//! the server also adds the pipeline's [`Instance`], a random number that it gets when it is created.

use std::fmt;
use std::str::FromStr;
use std::time::SystemTime;

use axum::http::header::ETAG;
use axum::http::{HeaderName, HeaderValue};
use disruptor_engine::Sequence;

use super::problem::{ApiError, Result};
use crate::pipelines::{Hosted, Instance};

/// The last event that a reader has received: `41@2026-12-20T21:39:00.123456789Z`, or `41` if the event's
/// time isn't known. Before the first event, the value is `-1`. The time may be followed by `~` and the
/// instance.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct LastEvent {
    pub(super) sequence: Sequence,
    pub(super) time: Option<SystemTime>,
    pub(super) instance: Option<Instance>,
}

impl FromStr for LastEvent {
    type Err = ApiError;

    fn from_str(text: &str) -> Result<Self> {
        parse_id(text).ok_or_else(|| {
            ApiError::invalid_parameter("the last event's id must be a sequence, or SEQUENCE@TIME")
                .help("use the event's `sequence` and `time`, as in 41@2026-12-20T21:39:00.123456789Z")
        })
    }
}

/// Parses `SEQUENCE`, which may be followed by `@TIME` and by `~INSTANCE`.
fn parse_id(text: &str) -> Option<LastEvent> {
    let (sequence_and_time, instance) = match text.split_once('~') {
        Some((before, instance)) => (before, Some(Instance::parse(instance)?)),
        None => (text, None),
    };
    let (digits, time) = match sequence_and_time.split_once('@') {
        Some((before, time)) => (before, Some(humantime::parse_rfc3339(time).ok()?)),
        None => (sequence_and_time, None),
    };
    let sequence: Sequence = digits.parse().ok()?;
    // A reader that has received no event yet has the id -1.
    (sequence >= -1).then_some(LastEvent { sequence, time, instance })
}

impl fmt::Display for LastEvent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.sequence)?;
        let Some(time) = self.time else { return Ok(()) };
        write!(f, "@{}", humantime::format_rfc3339_nanos(time))?;
        let Some(instance) = self.instance else { return Ok(()) };
        write!(f, "~{instance}")
    }
}

impl LastEvent {
    /// Returns the id of a committed event.
    pub(super) fn of(hosted: &Hosted, sequence: Sequence) -> Self {
        Self { sequence, time: hosted.time_of(sequence), instance: hosted.instance }
    }

    /// Returns this id as an `ETag` header. Unlike an id, a tag has its instance even without a time.
    pub(super) fn to_tag(self) -> (HeaderName, HeaderValue) {
        let tag = match (self.time, self.instance) {
            (None, Some(instance)) => format!("\"{self}~{instance}\""),
            _ => format!("\"{self}\""),
        };
        (ETAG, HeaderValue::try_from(tag).expect("it is ASCII"))
    }

    /// Whether this is a bare sequence that a restore may have given to another event.
    pub(super) fn is_ambiguous_in(self, hosted: &Hosted) -> bool {
        self.time.is_none() && self.instance.is_none() && hosted.may_have_reused(self.sequence)
    }

    /// Whether this id provably names an event that the pipeline doesn't have. `key` is the event's.
    pub(super) fn is_foreign_to(self, hosted: &Hosted, key: Option<&str>) -> bool {
        // The id's `instance` may show that the event is from another pipeline, such as a deleted one of the
        // same name.
        if self.instance.is_some_and(|instance| hosted.lacks_event_of(instance, self.sequence)) {
            return true;
        }
        let Some(time) = self.time else { return false };
        // The pipeline has no committed event at that sequence.
        if self.sequence >= hosted.pipeline.stream().committed() {
            return true;
        }
        // If the event at that sequence has another time, it is another event. If retention has removed that
        // event, its time is unknown, and nothing is proved.
        hosted.time_of_keyed(self.sequence, key).is_some_and(|stored_time| stored_time != time)
    }

    pub(super) fn to_header(self) -> HeaderValue {
        HeaderValue::try_from(self.to_string()).expect("it is ASCII")
    }
}
