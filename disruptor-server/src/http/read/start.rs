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
        let header = headers.get(LAST_EVENT_ID).filter(|id| !id.is_empty());
        let last = header.map(|id| id.to_str().unwrap_or_default()).or(query.last_event_id.as_deref());
        let last = last.map(str::parse::<LastEvent>).transpose()?;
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

/// Returns the start that `from`, `since` and `key` select.
async fn from_parameters(hosted: &Arc<Hosted>, query: &ReadQuery) -> Result<Start, ApiError> {
    let since = query.since.as_deref().map(parse_time).transpose();
    let since =
        since.map_err(|reason| ApiError::invalid_parameter(format!("`since` is invalid: {reason}")))?;
    let (start, last_events) = match query.from.as_deref() {
        None => (Start::First, None),
        Some("live") => return Ok(Start::At(hosted.pipeline.stream().committed())),
        Some(from) => match from.parse::<Sequence>() {
            Ok(from) if from < 0 => (Start::First, Some(from.unsigned_abs())),
            Ok(from) => (Start::At(from), None),
            Err(_) => {
                return Err(ApiError::invalid_parameter(
                    "`from` must be a sequence, `live`, or a negative number for the last events",
                ));
            }
        },
    };
    if since.is_none() && last_events.is_none() && query.key.is_none() {
        return Ok(start);
    }
    let hosted = Arc::clone(hosted);
    let key = query.key.clone();
    let search = move || {
        let stream = hosted.pipeline.stream();
        if key.is_some() {
            // Building a missing index can take long, and a reader would hold a permit for filters meanwhile.
            stream.update_index()?;
        }
        let last = last_events.map(|count| find_last(&hosted.pipeline, key.as_deref(), count)).transpose()?;
        let from = if let Start::At(from) = start { Some(from) } else { last };
        let since = since.map(|time| stream.sequence_at(time)).transpose()?;
        let first = stream.first_sequence()?;
        // If `since` leads to the oldest retained event, removed events may be recent enough too. Then let
        // `from` alone decide, so that a reader whose `from` was removed gets an error.
        let since = since.filter(|since| *since > first || from.is_none());
        // `None` is less than any sequence, so this is the later of those that are set.
        let later = from.max(since);
        Ok::<_, ApiError>(later.map_or(Start::First, Start::At))
    };
    blocking(search).await?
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
    let cause = match definition.retention.unwrap_or_default() {
        Retention::All if is_outputs => "this server started from a snapshot",
        _ if is_outputs && is_clustered => "of retention, or because this server started from a snapshot",
        _ => return ConsumeError::Gone { wanted, first }.into(),
    };
    let detail =
        format!("output {wanted} isn't on this server: its outputs begin at {first} because {cause}");
    let elsewhere = if is_clustered { "read from another server, or " } else { "" };
    ApiError::gone(detail, first).help(format!("{elsewhere}skip the earlier outputs with ?from={first}"))
}
