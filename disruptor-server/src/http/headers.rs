//! The headers that the `http` crate has no names for.

use axum::http::header::{ACCEPT, ETAG};
use axum::http::{HeaderMap, HeaderName, HeaderValue};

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

/// Whether an `Accept` header contains this string, ignoring case.
pub(super) fn accepts(headers: &HeaderMap, media: &str) -> bool {
    headers.get_all(ACCEPT).iter().any(|accept| {
        accept.as_bytes().windows(media.len()).any(|text| text.eq_ignore_ascii_case(media.as_bytes()))
    })
}

/// Whether a request ranks JSON above NDJSON. A tie doesn't count, because libraries such as axios send
/// `application/json, text/plain, */*` by default, and their users expect NDJSON.
pub(super) fn prefers_json(headers: &HeaderMap) -> bool {
    let weight_of = |media: &str| {
        let values = headers.get_all(ACCEPT).iter().filter_map(|value| value.to_str().ok());
        let mut ranges =
            values.flat_map(|value| value.split(',')).map(|range| range.split(';').map(str::trim));
        let mut parameters =
            ranges.find_map(|mut parts| parts.next()?.eq_ignore_ascii_case(media).then_some(parts))?;
        Some(
            parameters
                .find_map(|it| it.strip_prefix(['q', 'Q'])?.strip_prefix('=')?.parse().ok())
                .unwrap_or(1.0),
        )
    };
    let lines: Option<f64> = ["application/x-ndjson", "application/*", "*/*"].into_iter().find_map(weight_of);
    weight_of("application/json").is_some_and(|json| json > lines.unwrap_or(0.0))
}

/// Returns the `ETag` of a pipeline whose last event has this sequence.
pub(super) fn entity_tag(last: i64) -> (HeaderName, HeaderValue) {
    let tag = ["\"", itoa::Buffer::new().format(last), "\""].concat();
    (ETAG, HeaderValue::try_from(tag).expect("it is ASCII"))
}
