//! The headers that the `http` crate has no names for.

use axum::http::header::ACCEPT;
use axum::http::{HeaderMap, HeaderName, HeaderValue};

pub(super) const IDEMPOTENCY_KEY: HeaderName = HeaderName::from_static("idempotency-key");

/// Indicates that the idempotency key ends in a part number, and whether more parts follow.
pub(super) const IDEMPOTENCY_PART: HeaderName = HeaderName::from_static("idempotency-part");

/// Asks a leader whether it would accept the idempotency key, without publishing.
pub(super) const DRY_RUN: HeaderName = HeaderName::from_static("disruptor-dry-run");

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
