//! Finds the first event of a read from the parameters `from`, `since` and `key`.

use std::sync::Arc;

use disruptor_api::{Retention, parse_time};
use disruptor_engine::{ConsumeError, Sequence, Start};

use super::ReadQuery;
use crate::app::App;
use crate::http::blocking::blocking;
use crate::http::problem::ApiError;
use crate::pipeline::Pipeline;
use crate::pipelines::Hosted;
use crate::services::{find_last_calls, is_log};

pub(super) async fn find(hosted: &Arc<Hosted>, query: &ReadQuery) -> Result<Start, ApiError> {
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
    let (hosted, key) = (Arc::clone(hosted), query.key.clone());
    let search = move || {
        let stream = hosted.pipeline.stream();
        if key.is_some() {
            // Building a missing index can take long, and a reader would hold a permit for filters meanwhile.
            stream.update_index()?;
        }
        let last = last_events.map(|count| find_last(&hosted.pipeline, key.as_deref(), count)).transpose()?;
        let from = if let Start::At(from) = start { Some(from) } else { last };
        let since = since.map(|time| stream.sequence_at(time)).transpose()?;
        // If the time leads to the oldest retained event, removed events may match too. A reader whose `from`
        // was removed must then get an error.
        let first = stream.first_sequence()?;
        let since = since.filter(|since| *since > first || from.is_none());
        Ok::<_, ApiError>(from.max(since).map_or(Start::First, Start::At))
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
pub(super) fn gone(app: &App, hosted: &Hosted, wanted: Sequence, first: Sequence) -> ApiError {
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
