//! Finds the first event of a read from the parameters `from`, `since` and `key`, or from the
//! event after which the reader resumes.

use std::sync::Arc;

use axum::http::HeaderMap;
use disruptor_api::{Retention, parse_time};
use disruptor_engine::{ConsumeError, Sequence, Start};

use super::ReadQuery;
use crate::app::App;
use crate::http::Shared;
use crate::http::access::Caller;
use crate::http::blocking::blocking;
use crate::http::headers::LAST_EVENT_ID;
use crate::http::last_event::LastEvent;
use crate::http::problem::ApiError;
use crate::pipeline::Pipeline;
use crate::pipelines::Hosted;
use crate::services::{find_last_calls, is_log};

/// Where a read begins.
pub(super) struct Beginning {
    /// The sequence of the first event to read.
    pub(super) sequence: Sequence,
    /// Whether the request needs exactly that event. Otherwise it takes whatever retention has left.
    pub(super) is_named: bool,
    /// The event after which the reader resumes.
    pub(super) last: Option<LastEvent>,
    /// The sequence of the oldest retained event.
    pub(super) oldest: Sequence,
}

impl Beginning {
    /// Finds where a read begins. Fails if the first event is gone, or if the reader's last event belongs to
    /// another pipeline.
    pub(super) async fn find(
        app: &Shared,
        name: &str,
        hosted: &Arc<Hosted>,
        query: &ReadQuery,
        caller: Caller,
        headers: &HeaderMap,
    ) -> Result<Self, ApiError> {
        let mut start = from_parameters(hosted, query).await?;
        let last = parse_last_event(query, headers)?;
        if let Some(last) = last {
            last.verify(app, name, hosted, caller, headers).await?;
            start = Start::At(last.sequence.saturating_add(1));
        }
        let oldest = hosted.pipeline.stream().first_sequence()?;
        let is_named = last.is_some() || query.from.as_ref().is_some_and(|from| !from.starts_with('-'));
        let sequence = match start {
            Start::At(wanted) if is_named => wanted,
            Start::At(wanted) => wanted.max(oldest),
            Start::First | Start::Live => oldest,
        };
        if sequence < oldest {
            return Err(gone(app, hosted, sequence, oldest));
        }
        Ok(Self { sequence, is_named, last, oldest })
    }

    /// Returns the id of the event just before the first one to read. A reader that receives no event resumes
    /// with this id. If the request hasn't given that event's time, it is looked up only for a reader that
    /// `follows` new events.
    pub(super) fn event_before(&self, hosted: &Hosted, follows: bool) -> LastEvent {
        let sequence = self.sequence - 1;
        let mut time = self.last.and_then(|last| last.time);
        if follows && time.is_none() {
            time = hosted.time_of(sequence);
        }
        LastEvent { sequence, time, instance: hosted.instance }
    }
}

/// Returns the event after which the reader resumes. The header takes precedence over the parameter.
fn parse_last_event(query: &ReadQuery, headers: &HeaderMap) -> Result<Option<LastEvent>, ApiError> {
    let text = match headers.get(LAST_EVENT_ID) {
        Some(header) if !header.is_empty() => Some(header.to_str().unwrap_or_default()),
        _ => query.last_event_id.as_deref(),
    };
    text.map(str::parse::<LastEvent>).transpose()
}

/// Returns the start that `from`, `since` and `key` select. With `key`, it also updates the stream's index,
/// unless `from` is `live`.
async fn from_parameters(hosted: &Arc<Hosted>, query: &ReadQuery) -> Result<Start, ApiError> {
    let invalid_since = |reason: String| ApiError::invalid_parameter(format!("`since` is invalid: {reason}"));
    let since_time = query.since.as_deref().map(parse_time).transpose().map_err(invalid_since)?;
    let (from_sequence, count_from_end) = match query.from.as_deref() {
        None => (None, None),
        Some("live") => return Ok(Start::At(hosted.pipeline.stream().committed())),
        Some(text) => match text.parse::<Sequence>() {
            Ok(number) if number < 0 => (None, Some(number.unsigned_abs())),
            Ok(sequence) => (Some(sequence), None),
            Err(_) => {
                return Err(ApiError::invalid_parameter(
                    "`from` must be a sequence, `live`, or a negative number for the last events",
                ));
            }
        },
    };
    let needs_search = since_time.is_some() || count_from_end.is_some() || query.key.is_some();
    if !needs_search {
        return Ok(from_sequence.map_or(Start::First, Start::At));
    }
    let hosted = Arc::clone(hosted);
    let key = query.key.clone();
    let search = move || {
        let stream = hosted.pipeline.stream();
        if key.is_some() {
            // Building a missing index can take long, and a reader would hold a permit for filters meanwhile.
            stream.update_index()?;
        }
        let from = match count_from_end {
            Some(count) => Some(find_last(&hosted.pipeline, key.as_deref(), count)?),
            None => from_sequence,
        };
        let since = since_time.map(|time| stream.sequence_at(time)).transpose()?;
        Ok::<_, ApiError>(later_start(from, since, stream.first_sequence()?))
    };
    blocking(search).await?
}

/// Returns the later of the sequences to which `from` and `since` lead.
fn later_start(from: Option<Sequence>, since: Option<Sequence>, oldest: Sequence) -> Start {
    let Some(from) = from else { return since.map_or(Start::First, Start::At) };
    let Some(since) = since else { return Start::At(from) };
    // If `since` leads to the oldest retained event, removed events may be recent enough too. Then let `from`
    // alone decide, so that a reader whose `from` was removed gets an error.
    Start::At(if since <= oldest { from } else { from.max(since) })
}

/// Returns the sequence from which a reader gets the last `count` events, or all events if there are fewer.
fn find_last(pipeline: &Pipeline, key: Option<&str>, count: u64) -> Result<Sequence, ApiError> {
    let stream = pipeline.stream();
    let end = stream.committed();
    Ok(match key {
        Some(key) => stream.last_of_key(key, count)?.unwrap_or(end),
        None if is_log(pipeline.spec()) => find_last_calls(stream, count)?,
        None => end.saturating_sub_unsigned(count).max(stream.first_sequence()?),
    })
}

/// Explains why a pipeline begins after the event that a reader wants. Retention is the only possible cause,
/// unless the pipeline holds a service's outputs, which can begin at a snapshot.
fn gone(app: &App, hosted: &Hosted, wanted: Sequence, first: Sequence) -> ApiError {
    let definition = hosted.pipeline.spec();
    let is_outputs = definition.service.is_some() && !is_log(definition);
    let is_clustered = app.cluster.is_some();
    let retains_all = matches!(definition.retention.unwrap_or_default(), Retention::All);
    let may_begin_at_snapshot = is_outputs && (retains_all || is_clustered);
    if !may_begin_at_snapshot {
        return ConsumeError::Gone { wanted, first }.into();
    }
    let cause = if retains_all {
        "this server started from a snapshot"
    } else {
        "of retention, or because this server started from a snapshot"
    };
    let detail =
        format!("output {wanted} isn't on this server: its outputs begin at {first} because {cause}");
    let elsewhere = if is_clustered { "read from another server, or " } else { "" };
    ApiError::gone(detail, first).help(format!("{elsewhere}skip the earlier outputs with ?from={first}"))
}
