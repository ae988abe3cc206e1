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
    /// The whole body is one event.
    Bytes,
    /// One or several JSON values, or an array of events. With `takes_text`, a body that doesn't look like
    /// JSON is one event.
    Json { takes_text: bool },
    /// NDJSON.
    Lines,
    /// CSV, with an event for each row.
    Table(Options),
}

/// Why an attempt to decode a body has failed.
enum Undecoded {
    /// An attempt with a higher memory limit may succeed.
    NeedsMoreMemory,
    /// More memory wouldn't help.
    Invalid(Error),
}

impl Undecoded {
    /// Classifies the error of a decoder whose size limit was derived from the memory limit.
    fn under_memory_limit(error: Error) -> Self {
        if error.kind == ErrorKind::TooLarge { Self::NeedsMoreMemory } else { Self::Invalid(error) }
    }
}

/// Splits a body into events, with at most `max_bytes` of additional memory.
fn decode_within(body: &Bytes, layout: &Layout, max_bytes: usize) -> Result<Events, Undecoded> {
    let max_events = max_bytes / INDEX_BYTES_PER_EVENT;
    match layout {
        Layout::Bytes => Ok(Events::one(body.clone())),
        Layout::Json { takes_text } => {
            Events::find_at_most(body.clone(), *takes_text, max_events).map_err(Undecoded::under_memory_limit)
        }
        Layout::Lines => decode_lines(body, max_events),
        Layout::Table(options) => decode_table(body, options.clone(), max_bytes),
    }
}

/// Splits NDJSON into events, unless it has more than `max_events` line breaks.
fn decode_lines(body: &Bytes, max_events: usize) -> Result<Events, Undecoded> {
    let has_too_many_lines = memchr::memchr2_iter(b'\n', b'\r', body).nth(max_events).is_some();
    if has_too_many_lines {
        return Err(Undecoded::NeedsMoreMemory);
    }
    disruptor_decode::decode(body.clone(), Options::new(Format::Ndjson)).map_err(Undecoded::Invalid)
}

/// Converts the rows of a table to events, with at most `max_bytes` of additional memory.
fn decode_table(body: &Bytes, mut options: Options, max_bytes: usize) -> Result<Events, Undecoded> {
    // The options already limit the size of the JSON. Lower that limit if `max_bytes` requires it. Only then
    // can `TooLarge` mean that more memory would help.
    let has_lowered_limit = options.limit_json_bytes(max_bytes / CSV_FACTOR);
    let decoded = disruptor_decode::decode(body.clone(), options);
    if has_lowered_limit {
        decoded.map_err(Undecoded::under_memory_limit)
    } else {
        // `TooLarge` refers to the options' own limit, so it is final.
        decoded.map_err(Undecoded::Invalid)
    }
}

/// Splits a body into events. `memory` must already cover the body, and grows by what the events need in
/// addition. Fails if the body is invalid, or the request can't get that much memory.
pub(super) async fn decode(
    body: Bytes,
    layout: &Layout,
    memory: &mut BodyMemory<'_>,
) -> Result<Events, ApiError> {
    let body_memory = memory.bytes();
    let mut extra_memory = UNRESERVED_BYTES;
    // The first attempt may use `UNRESERVED_BYTES` without reserving them. While the events don't fit, raise
    // the limit, reserve it, and decode again.
    let events = loop {
        match decode_within(&body, layout, extra_memory) {
            Ok(events) => break events,
            Err(Undecoded::Invalid(error)) => return Err(error.into()),
            Err(Undecoded::NeedsMoreMemory) => {}
        }
        let available = memory.max_bytes().saturating_sub(body_memory);
        extra_memory = raise_limit(extra_memory, body.len(), available).ok_or_else(|| memory.too_large())?;
        memory.reserve(body_memory + extra_memory).await?;
    };
    // Now count what the events really add to the body, instead of the limit. The added bytes count `COPIES`
    // times, because the events are in memory a second time once they are encoded for the journal.
    let added_bytes = events.held_bytes().saturating_sub(body.len());
    memory.charge(body_memory + COPIES * added_bytes);
    Ok(events)
}

/// Returns the memory limit for the next attempt to decode a body: twice `limit`, or the body's size if that
/// is more, but at most what is `available`. Returns `None` if `limit` already covers all that is available.
fn raise_limit(limit: usize, body_bytes: usize, available: usize) -> Option<usize> {
    if limit >= available {
        return None;
    }
    let wanted = (2 * limit).max(body_bytes);
    Some(wanted.min(available))
}
