//! Splits a complete body into events, within the memory budget.
//!
//! Events can need much more memory than the body they came from: each event has an entry in an index, and
//! each CSV row repeats the names of all columns. The decoder therefore runs with a memory limit, which is
//! doubled until decoding succeeds.

use axum::body::Bytes;
use disruptor_decode::{ContentType, Error, ErrorKind, Events, Format, Options};

use crate::http::body::{BodyMemory, COPIES};
use crate::http::problem::Result;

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
    /// One or several JSON values, or an array of events.
    Json,
    /// Like `Json`, in a request that doesn't say so.
    Untyped,
    /// NDJSON.
    Lines,
    /// CSV, with an event for each row.
    Csv(Options),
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
    let find = |content_type| {
        Events::find(body.clone(), content_type, max_events).map_err(Undecoded::under_memory_limit)
    };
    match layout {
        Layout::Bytes => Ok(Events::one(body.clone())),
        Layout::Json => find(ContentType::Json),
        Layout::Untyped => find(ContentType::Missing),
        Layout::Lines => {
            if memchr::memchr2_iter(b'\n', b'\r', body).nth(max_events).is_some() {
                return Err(Undecoded::NeedsMoreMemory);
            }
            disruptor_decode::decode(body.clone(), Options::new(Format::Ndjson)).map_err(Undecoded::Invalid)
        }
        Layout::Csv(options) => decode_csv(body, options.clone(), max_bytes),
    }
}

/// Converts the rows of a CSV table to JSON events, with at most `max_bytes` of additional memory.
fn decode_csv(body: &Bytes, mut options: Options, max_bytes: usize) -> Result<Events, Undecoded> {
    // The conversion needs `CSV_FACTOR` times as much memory as the JSON that it produces, so cap the size of
    // that JSON. This returns false if the limit in `options` was already low enough.
    let has_lowered_limit = options.limit_json_bytes(max_bytes / CSV_FACTOR);
    let decoded = disruptor_decode::decode(body.clone(), options);
    if has_lowered_limit {
        // A `TooLarge` error may be due to the lowered limit, so more memory may help.
        decoded.map_err(Undecoded::under_memory_limit)
    } else {
        // More memory wouldn't raise the limit, so even a `TooLarge` error is final.
        decoded.map_err(Undecoded::Invalid)
    }
}

/// Splits a body into events. `memory` must already cover the body, and grows by what the events need in
/// addition. Fails if the body is invalid, or the request can't get that much memory.
pub(super) async fn decode(body: Bytes, layout: &Layout, memory: &mut BodyMemory<'_>) -> Result<Events> {
    if matches!(layout, Layout::Csv(_)) && memchr::memchr2(b'\n', b'\r', &body).is_none() {
        let help = "`curl --data` removes line breaks: use `curl --data-binary @FILE`";
        return Err(Error::no_event().help(help).into());
    }
    let body_memory = memory.bytes();
    // The decoder may use up to `limit` bytes besides the body. The first attempt runs without reserving
    // them.
    let mut limit = UNRESERVED_BYTES;
    let events = loop {
        match decode_within(&body, layout, limit) {
            Ok(events) => break events,
            Err(Undecoded::Invalid(error)) => return Err(error.into()),
            Err(Undecoded::NeedsMoreMemory) => {}
        }
        // Reserve more memory, and decode again.
        let available = memory.max_bytes().saturating_sub(body_memory);
        limit = raise_limit(limit, body.len(), available).ok_or_else(|| memory.too_large())?;
        memory.reserve_total(body_memory + limit).await?;
    };
    // Replace the estimate `limit` with what decoding has really added to the body. The added bytes count
    // `COPIES` times, because they are later copied when the events are encoded for the journal.
    let added_bytes = events.held_bytes().saturating_sub(body.len());
    memory.charge_total(body_memory + COPIES * added_bytes);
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
