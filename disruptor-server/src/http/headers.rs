//! The headers that the `http` crate has no names for, and media types.

use axum::http::header::{ACCEPT, CONTENT_TYPE};
use axum::http::{HeaderMap, HeaderName, HeaderValue};

use crate::content::{JSON, essence};

pub(super) const IDEMPOTENCY_KEY: HeaderName = HeaderName::from_static("idempotency-key");

/// Indicates that the idempotency key ends in a part number, and whether more parts follow.
pub(super) const IDEMPOTENCY_PART: HeaderName = HeaderName::from_static("idempotency-part");

/// Asks a leader whether it would accept the idempotency key, without publishing.
pub(super) const DRY_RUN: HeaderName = HeaderName::from_static("disruptor-dry-run");

/// The prefix of the headers that hold the attributes of a CloudEvent in binary mode.
pub(super) const CLOUD_EVENT_PREFIX: &str = "ce-";

pub(super) const LAST_EVENT_ID: HeaderName = HeaderName::from_static("last-event-id");

/// Sent in responses that contain events. The value is the `Last-Event-ID` to resume from if the client
/// receives no event.
pub(super) const RESUME_ID: HeaderName = HeaderName::from_static("disruptor-last-event-id");

/// Sent in responses that contain events. The value is an id that distinguishes the pipeline from other
/// pipelines with the same name.
pub(super) const INSTANCE: HeaderName = HeaderName::from_static("disruptor-instance");

pub(super) const ACCEL_BUFFERING: HeaderName = HeaderName::from_static("x-accel-buffering");

/// Stops nginx from buffering the response.
pub(super) const UNBUFFERED: (HeaderName, HeaderValue) = (ACCEL_BUFFERING, HeaderValue::from_static("no"));

/// Names a part of a request that had no effect.
pub(super) const WARNING: HeaderName = HeaderName::from_static("disruptor-warning");

const NDJSON: &str = "application/x-ndjson";
const EVENT_STREAM: &str = "text/event-stream";

/// Returns the media ranges in `Accept`, each with its weight, which is its `q` value. For example,
/// `text/*;q=0.5` gives `("text/*", 0.5)`. A missing or invalid weight counts as 1.
fn ranges(headers: &HeaderMap) -> impl Iterator<Item = (&str, f32)> {
    let values = headers.get_all(ACCEPT).iter().filter_map(|value| value.to_str().ok());
    values.flat_map(|value| value.split(',')).map(|range| {
        let mut parts = range.split(';').map(str::trim);
        let media = parts.next().unwrap_or_default();
        let weight =
            parts.find_map(|part| part.strip_prefix(['q', 'Q'])?.strip_prefix('=')?.parse::<f32>().ok());
        (media, weight.filter(|weight| (0.0..=1.0).contains(weight)).unwrap_or(1.0))
    })
}

/// Returns the `q` value that `Accept` gives to exactly this media range, or `None` if the range isn't
/// listed.
fn listed_weight(headers: &HeaderMap, range: &str) -> Option<f32> {
    ranges(headers).find(|(media, _)| media.eq_ignore_ascii_case(range)).map(|(_, weight)| weight)
}

/// Returns how much the `Accept` header favours `media`, which must be an `application/` type. That is the
/// `q` value of the most specific range that covers it (RFC 9110, section 12.5.1), or 0 if none does.
fn weight(headers: &HeaderMap, media: &str) -> f32 {
    [media, "application/*", "*/*"].into_iter().find_map(|range| listed_weight(headers, range)).unwrap_or(0.0)
}

/// Whether the `Accept` header lists NDJSON by name, with a weight above 0 and at least that of JSON. A
/// wildcard such as `*/*` doesn't ask for NDJSON, because its sender expects one JSON value.
pub(super) fn prefers_ndjson(headers: &HeaderMap) -> bool {
    ranges(headers).any(|(media, media_weight)| {
        let is_ndjson =
            media.eq_ignore_ascii_case(NDJSON) || media.eq_ignore_ascii_case("application/ndjson");
        is_ndjson && media_weight > 0.0 && media_weight >= weight(headers, JSON)
    })
}

/// Whether a request ranks JSON above NDJSON. A tie doesn't count, because libraries such as axios send
/// `application/json, text/plain, */*` by default, and their users expect NDJSON.
pub(super) fn prefers_json(headers: &HeaderMap) -> bool {
    weight(headers, JSON) > weight(headers, NDJSON)
}

/// Whether `Accept` ranks server-sent events at least as high as the route's other formats. Those are NDJSON,
/// and JSON if the route `offers_json`.
pub(super) fn prefers_event_stream(headers: &HeaderMap, offers_json: bool) -> bool {
    let ndjson_weight = weight(headers, NDJSON);
    let json_weight = if offers_json { weight(headers, JSON) } else { 0.0 };
    // The type must be listed by name. A client that sends only `*/*` expects a response that ends.
    let Some(events_weight) = listed_weight(headers, EVENT_STREAM) else { return false };
    events_weight > 0.0 && events_weight >= ndjson_weight.max(json_weight)
}

/// Whether a request has CloudEvents in structured mode, where the body holds their attributes too. In binary
/// mode, the attributes are headers.
pub(super) fn is_structured(headers: &HeaderMap) -> bool {
    const PREFIX: &[u8] = b"application/cloudevents";
    let start = headers.get(CONTENT_TYPE).and_then(|media| media.as_bytes().get(..PREFIX.len()));
    start.is_some_and(|start| start.eq_ignore_ascii_case(PREFIX))
}

/// Returns the `Content-Type` without its parameters, or an empty string.
pub(super) fn media_type(headers: &HeaderMap) -> &str {
    essence(headers.get(CONTENT_TYPE).and_then(|it| it.to_str().ok()).unwrap_or_default())
}
