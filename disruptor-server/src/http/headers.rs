//! The headers that the `http` crate has no names for.

use axum::http::header::ACCEPT;
use axum::http::{HeaderMap, HeaderName, HeaderValue};

pub(super) const IDEMPOTENCY_KEY: HeaderName = HeaderName::from_static("idempotency-key");

/// Says that the key ends in the number of a part, and whether more parts follow.
pub(super) const IDEMPOTENCY_PART: HeaderName = HeaderName::from_static("idempotency-part");

/// Asks a leader whether it would accept the idempotency key, without publishing.
pub(super) const DRY_RUN: HeaderName = HeaderName::from_static("disruptor-dry-run");

pub(super) const LAST_EVENT_ID: HeaderName = HeaderName::from_static("last-event-id");

/// In a response with events: the `Last-Event-ID` with which to resume if none of them arrives.
pub(super) const RESUME_ID: HeaderName = HeaderName::from_static("disruptor-last-event-id");

/// In a response with events: the id that distinguishes their pipeline from others with the same name.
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
