//! Finds the first event of a read from the parameters `from`, `since` and `key`, or from the
//! event after which the reader resumes.

use std::sync::Arc;
use std::time::SystemTime;

use axum::http::HeaderMap;
use disruptor_api::{Retention, parse_time};
use disruptor_engine::{ConsumeError, Sequence, Start};

use super::ReadQuery;
use crate::app::App;
use crate::http::Shared;
use crate::http::access::ClientAddress;
use crate::http::blocking::blocking;
use crate::http::headers::LAST_EVENT_ID;
use crate::http::last_event::LastEvent;
use crate::http::problem::{ApiError, Result};
use crate::pipeline::Pipeline;
use crate::pipelines::Hosted;
use crate::services::{find_last_calls, is_log};

/// Where a read begins.
pub(super) struct Beginning {
    /// The sequence of the first event to read.
    pub(super) sequence: Sequence,
    /// Whether the request needs exactly that event. Otherwise it takes whatever retention has left.
    pub(super) must_be_exact: bool,
    /// The event after which the reader resumes.
    pub(super) resumes_after: Option<LastEvent>,
    pub(super) has_removed_events: bool,
}

impl Beginning {
    /// Finds where a read begins. Fails if the reader needs an event that is gone, or if it resumes after an
    /// event of another pipeline.
    pub(super) async fn find(
        app: &Shared,
        name: &str,
        hosted: &Arc<Hosted>,
        query: &ReadQuery,
        client_address: ClientAddress,
        headers: &HeaderMap,
    ) -> Result<Self> {
        let start = start_from_parameters(hosted, query).await?;
        let resumes_after = parse_last_event(query, headers)?;
        if let Some(last) = resumes_after {
            last.verify(app, name, hosted, client_address, headers).await?;
        }
        let wanted = match (resumes_after, start) {
            // A reader that resumes continues after its last event, whatever the parameters select.
            (Some(last), _) => last.sequence.saturating_add(1),
            (None, Start::At(sequence)) => sequence,
            // `Start::Live` doesn't occur: `start_from_parameters` turns `from=live` into `Start::At`.
            (None, Start::First | Start::Live) => 0,
        };
        let stream = hosted.pipeline.stream();
        // Listing the files takes longer than a short read.
        let retained_from = stream.retained_from();
        let oldest = if wanted >= retained_from { retained_from } else { stream.first_sequence()? };
        // `from=41` and `from=live` name an exact event, but `from=-10` asks for up to the last ten events.
        let must_be_exact =
            resumes_after.is_some() || query.from.as_ref().is_some_and(|from| !from.starts_with('-'));
        if must_be_exact && wanted < oldest {
            return Err(gone(app, hosted, wanted, oldest));
        }
        // A reader that needs no exact first event takes what retention has left.
        Ok(Self {
            sequence: wanted.max(oldest),
            must_be_exact,
            resumes_after,
            has_removed_events: oldest > 0,
        })
    }

    /// Returns the id of the event just before the first one to read. A reader that receives no event resumes
    /// with this id. `follows` says whether the reader waits for new events.
    pub(super) fn event_before(&self, hosted: &Hosted, follows: bool) -> LastEvent {
        let sequence = self.sequence - 1;
        // A recreated pipeline reuses sequences, so the id should also have the event's time. A resuming
        // reader has sent the id of this very event as `resumes_after`, so try to take the time from there.
        let mut time = self.resumes_after.and_then(|last| last.time);
        if follows && time.is_none() {
            // This lookup may have to read a whole segment file, so other readers go without the time.
            time = hosted.time_of(sequence);
        }
        LastEvent { sequence, time, instance: hosted.instance }
    }
}

/// Returns the event after which the reader resumes. The header takes precedence over the parameter.
fn parse_last_event(query: &ReadQuery, headers: &HeaderMap) -> Result<Option<LastEvent>> {
    let text = match headers.get(LAST_EVENT_ID) {
        // A header that isn't ASCII becomes "", which then fails to parse.
        Some(header) if !header.is_empty() => Some(header.to_str().unwrap_or_default()),
        _ => query.last_event_id.as_deref(),
    };
    text.map(str::parse::<LastEvent>).transpose()
}

/// A number in the parameter `from`.
#[derive(Clone, Copy)]
enum FromNumber {
    At(Sequence),
    /// This many events before the end.
    Last(u64),
}

fn parse_from(text: &str) -> Result<FromNumber> {
    match text.parse::<Sequence>() {
        Ok(number) if number < 0 => Ok(FromNumber::Last(number.unsigned_abs())),
        Ok(sequence) => Ok(FromNumber::At(sequence)),
        Err(_) => Err(ApiError::invalid_parameter(
            "`from` must be a sequence, `live`, or a negative number for the last events",
        )),
    }
}

/// Returns the start that `from`, `since` and `key` select.
async fn start_from_parameters(hosted: &Arc<Hosted>, query: &ReadQuery) -> Result<Start> {
    let since = query
        .since
        .as_deref()
        .map(parse_time)
        .transpose()
        .map_err(|reason| ApiError::invalid_parameter(format!("`since` is invalid: {reason}")))?;
    if query.from.as_deref() == Some("live") {
        return Ok(Start::At(hosted.pipeline.stream().committed()));
    }
    let from = query.from.as_deref().map(parse_from).transpose()?;
    let has_since_or_key = since.is_some() || query.key.is_some();
    match from {
        None if !has_since_or_key => Ok(Start::First),
        Some(FromNumber::At(sequence)) if !has_since_or_key => Ok(Start::At(sequence)),
        // `since`, `key` and a count of the last events need the stream's files.
        _ => {
            let hosted = Arc::clone(hosted);
            let key = query.key.clone();
            blocking(move || search_start(&hosted.pipeline, from, since, key.as_deref())).await?
        }
    }
}

/// Searches the stream's files for the start. With a `key`, it also updates the stream's index of keys.
fn search_start(
    pipeline: &Pipeline,
    from: Option<FromNumber>,
    since: Option<SystemTime>,
    key: Option<&str>,
) -> Result<Start> {
    let stream = pipeline.stream();
    if key.is_some() {
        // Updating the index can take long, so do it now. Otherwise the read itself would do it, while
        // holding one of the few permits that limit how many readers may block a thread.
        stream.update_index()?;
    }
    let from_sequence = match from {
        None => None,
        Some(FromNumber::At(sequence)) => Some(sequence),
        Some(FromNumber::Last(count)) => Some(find_last(pipeline, key, count)?),
    };
    let since_sequence = since.map(|time| stream.sequence_at(time)).transpose()?;
    Ok(later_start(from_sequence, since_sequence, stream.first_sequence()?))
}

/// Returns where a read starts, which is usually the later of `from` and `since`.
///
/// - `from` is the requested first sequence.
/// - `since` is the first retained event at or after the requested time.
/// - `oldest` is the first retained event.
fn later_start(from: Option<Sequence>, since: Option<Sequence>, oldest: Sequence) -> Start {
    match (from, since) {
        (None, None) => Start::First,
        (Some(only), None) | (None, Some(only)) => Start::At(only),
        // The requested time is no later than the oldest retained event, so retention may have removed wanted
        // events. Starting at `since` would hide that. Start at `from`, so that the reader gets an error if
        // the event at `from` is gone.
        (Some(from), Some(since)) if since <= oldest => Start::At(from),
        (Some(from), Some(since)) => Start::At(from.max(since)),
    }
}

/// Returns the sequence from which a reader gets the last `count` events, or all events if there are fewer.
/// With a `key`, only that key's events count. In a service's log, only calls count, because readers don't
/// receive its internal entries.
fn find_last(pipeline: &Pipeline, key: Option<&str>, count: u64) -> Result<Sequence> {
    let stream = pipeline.stream();
    let end = stream.committed();
    Ok(match key {
        Some(key) => stream.last_of_key(key, count)?.unwrap_or(end),
        None if is_log(pipeline.spec()) => find_last_calls(stream, count)?,
        None => end.saturating_sub_unsigned(count).max(stream.first_sequence()?),
    })
}

/// Returns the error for a reader that wants an event before the pipeline's `first` one.
fn gone(app: &App, hosted: &Hosted, wanted: Sequence, first: Sequence) -> ApiError {
    let Some(cause) = cause_of_missing_outputs(app, &hosted.pipeline) else {
        return ConsumeError::Gone { wanted, first }.into();
    };
    let detail =
        format!("output {wanted} isn't on this server: its outputs begin at {first} because {cause}");
    let elsewhere = if app.cluster.is_some() { "read from another server, or " } else { "" };
    ApiError::gone(detail, first).help(format!("{elsewhere}skip the earlier outputs with ?from={first}"))
}

/// Explains why a service's earliest outputs are missing, in words that follow "because" in an error message.
/// Returns `None` if the usual error, which blames retention, applies.
fn cause_of_missing_outputs(app: &App, pipeline: &Pipeline) -> Option<&'static str> {
    let definition = pipeline.spec();
    // A service consists of two pipelines: its log and its outputs.
    if definition.service.is_none() || is_log(definition) {
        return None;
    }
    // Retention isn't the only possible cause. A server that has started the service from a snapshot lacks
    // the outputs of the calls before that snapshot.
    if matches!(definition.retention.unwrap_or_default(), Retention::All) {
        Some("this server started from a snapshot")
    } else if app.cluster.is_some() {
        Some("of retention, or because this server started from a snapshot")
    } else {
        None
    }
}
