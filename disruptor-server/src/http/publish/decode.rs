//! Splits a complete body into events, within the memory budget.
//!
//! Events can need much more memory than the body they came from: each event has an entry in an index, and
//! each CSV row repeats the names of all columns. The decoder therefore runs with a memory limit, which is
//! doubled until decoding succeeds.

use axum::body::Bytes;
use disruptor_decode::{Error, ErrorKind, Events, Format, Options};

use crate::http::body::{BodyMemory, COPIES};
use crate::http::problem::ApiError;

/// Decoding may use this much memory before reserving it. Decoding doesn't yield, so at most one request per
/// thread has unreserved memory.
const UNRESERVED_BYTES: usize = 8 << 20;

/// The size of an event's entry in the index, including the index's unused capacity.
const INDEX_BYTES_PER_EVENT: usize = 32;

/// The memory that CSV needs while it is converted, as a multiple of the resulting JSON.
const CSV_FACTOR: usize = 3;

/// How a body is split into events.
pub(super) enum Layout {
    Bytes,
    Json { takes_text: bool },
    Lines,
    Table(Options),
}

/// Returns the events of a body, or `None` if decoding needs more than `max_bytes` of additional memory.
fn decode_within(body: &Bytes, layout: &Layout, max_bytes: usize) -> Option<Result<Events, Error>> {
    let max_events = max_bytes / INDEX_BYTES_PER_EVENT;
    let unless_too_large = |decoded: Result<Events, Error>| match decoded {
        Err(error) if error.kind == ErrorKind::TooLarge => None,
        decoded => Some(decoded),
    };
    match layout {
        Layout::Bytes => Some(Ok(Events::one(body.clone()))),
        Layout::Json { takes_text } => {
            unless_too_large(Events::find_at_most(body.clone(), *takes_text, max_events))
        }
        Layout::Lines => {
            let has_too_many_lines = memchr::memchr2_iter(b'\n', b'\r', body).nth(max_events).is_some();
            if has_too_many_lines {
                return None;
            }
            Some(disruptor_decode::decode(body.clone(), Options::new(Format::Ndjson)))
        }
        Layout::Table(options) => {
            let mut options = options.clone();
            let has_lowered_limit = options.limit_json_bytes(max_bytes / CSV_FACTOR);
            let decoded = disruptor_decode::decode(body.clone(), options);
            // Unless the limit was lowered, `TooLarge` refers to a limit of the format, and is final.
            if has_lowered_limit { unless_too_large(decoded) } else { Some(decoded) }
        }
    }
}

/// Splits a body into events. `memory` must already cover the body, and grows by what the events need in
/// addition. Decoding is repeated with a higher memory limit until it fits, and fails if the request may not
/// use that much.
pub(super) async fn decode(
    body: Bytes,
    layout: &Layout,
    memory: &mut BodyMemory<'_>,
) -> Result<Events, ApiError> {
    let before = memory.bytes();
    let mut max_bytes = UNRESERVED_BYTES;
    let events = loop {
        if let Some(decoded) = decode_within(&body, layout, max_bytes) {
            break decoded?;
        }
        let available = memory.max_bytes().saturating_sub(before);
        if max_bytes >= available {
            return Err(memory.too_large());
        }
        max_bytes = (2 * max_bytes).max(body.len()).min(available);
        memory.reserve(before + max_bytes).await?;
    };
    let added_bytes = events.held_bytes().saturating_sub(body.len());
    memory.charge(before + COPIES * added_bytes);
    Ok(events)
}
