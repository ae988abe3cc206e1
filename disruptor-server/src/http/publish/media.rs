//! Tells from a request's content type how its body holds events.

use axum::http::HeaderMap;
use axum::http::header::CONTENT_LENGTH;

use crate::http::headers::media_type;

/// The format of the events in a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Media {
    Json,
    Lines,
    /// No content type, or the one that curl sends by default for any body. The body must be JSON.
    Unknown,
    /// A single event with arbitrary bytes.
    Bytes,
}

impl Media {
    pub(super) fn of(headers: &HeaderMap) -> Self {
        let media = media_type(headers);
        // A fast path for the most common type, which avoids allocating the lower-case copy below.
        if media == "application/json" {
            return Self::Json;
        }
        match &media.to_ascii_lowercase()[..] {
            "application/json" => Self::Json,
            "application/x-ndjson"
            | "application/ndjson"
            | "application/jsonl"
            | "application/x-jsonlines"
            | "application/jsonlines" => Self::Lines,
            // curl sends the form type by default, so that type says as little as a missing one. If such a
            // body has no `Content-Length` either, treat it as a stream of NDJSON lines.
            "" | "application/x-www-form-urlencoded" if headers.get(CONTENT_LENGTH).is_none() => Self::Lines,
            "" | "application/x-www-form-urlencoded" => Self::Unknown,
            media if media.ends_with("+json") => Self::Json,
            _ => Self::Bytes,
        }
    }
}
