//! What workers report about the events that they have pulled.

use axum::extract::State;
use axum::response::Response;
use disruptor_api::{Accepted, Ack, Extension, Nack, Rejection, build};
use disruptor_engine::{Group, GroupError, Sequence};

use super::{Names, change_and_replicate, find_group, find_with_writable_groups};
use crate::http::Shared;
use crate::http::extract::{Path, Payload};
use crate::http::object::parse;
use crate::http::problem::{Result, json};

const EXAMPLE: &str = r#"JSON such as {"sequences": [41, 42], "lease": 17}"#;

/// Applies a report (an ack, an extension, a nack or a rejection) to these sequences. Returns the sequences
/// that the group has ignored, for example because their events are finished or were never delivered.
type ApplyReport = dyn FnOnce(&Group, &[Sequence]) -> Result<Vec<Sequence>, GroupError> + Send;

/// Handles a worker's report, such as an ack or a nack, about the events at `sequences`. `apply` passes the
/// report to the group, and returns the sequences that the group has ignored. The response lists those.
async fn report(
    app: &Shared,
    names: Names,
    sequences: Vec<Sequence>,
    apply: Box<ApplyReport>,
) -> Result<Response> {
    let hosted = find_with_writable_groups(app, &names.pipeline)?;
    let count = sequences.len();
    let group = find_group(hosted.pipeline.stream(), &names.group)?;
    let ignored = change_and_replicate(app, hosted, move |_| Ok(apply(&group, &sequences)?)).await?;
    Ok(json(&build!(Accepted { accepted: (count - ignored.len()) as u64, ignored })))
}

/// Acknowledge events
///
/// The group never delivers these events again. The request is safe to repeat.
#[utoipa::path(
    post,
    path = "/api/v1/disruptor/{pipeline}/groups/{group}/ack",
    tag = "groups",
    request_body = Ack,
    responses((status = 200, description = "The change is durable", body = Accepted)),
)]
pub(in crate::http) async fn ack_events(
    State(app): State<Shared>,
    Path(names): Path<Names>,
    Payload(body): Payload,
) -> Result<Response> {
    let Ack { sequences, lease, .. } = parse(&body, EXAMPLE)?;
    report(&app, names, sequences, Box::new(move |group, sequences| group.ack(sequences, Some(lease)))).await
}

/// Ask for more time to handle events
#[utoipa::path(
    post,
    path = "/api/v1/disruptor/{pipeline}/groups/{group}/extend",
    tag = "groups",
    request_body = Extension,
    responses((status = 200, description = "The change is durable", body = Accepted)),
)]
pub(in crate::http) async fn extend_events(
    State(app): State<Shared>,
    Path(names): Path<Names>,
    Payload(body): Payload,
) -> Result<Response> {
    let Extension { sequences, lease, ack_wait, .. } = parse(&body, EXAMPLE)?;
    let ack_wait = ack_wait.map(|span| span.0);
    let extend = move |group: &Group, sequences: &[Sequence]| group.extend(sequences, Some(lease), ack_wait);
    report(&app, names, sequences, Box::new(extend)).await
}

/// Return events, so that they are delivered again
///
/// This counts as a failed attempt. Also return the later events that have the same key.
#[utoipa::path(
    post,
    path = "/api/v1/disruptor/{pipeline}/groups/{group}/nack",
    tag = "groups",
    request_body = Nack,
    responses((status = 200, description = "The change is durable", body = Accepted)),
)]
pub(in crate::http) async fn nack_events(
    State(app): State<Shared>,
    Path(names): Path<Names>,
    Payload(body): Payload,
) -> Result<Response> {
    let Nack { sequences, lease, delay, reason, .. } = parse(&body, EXAMPLE)?;
    let reason = reason.unwrap_or("a worker returned it".to_owned());
    let nack = move |group: &Group, sequences: &[Sequence]| match delay {
        Some(delay) => group.nack(sequences, Some(lease), delay.0, &reason),
        None => group.nack_with_backoff(sequences, Some(lease), &reason),
    };
    report(&app, names, sequences, Box::new(nack)).await
}

/// Turn events into dead letters, without another attempt
#[utoipa::path(
    post,
    path = "/api/v1/disruptor/{pipeline}/groups/{group}/reject",
    tag = "groups",
    request_body = Rejection,
    responses((status = 200, description = "The change is durable", body = Accepted)),
)]
pub(in crate::http) async fn reject_events(
    State(app): State<Shared>,
    Path(names): Path<Names>,
    Payload(body): Payload,
) -> Result<Response> {
    let Rejection { sequences, lease, reason, .. } = parse(&body, EXAMPLE)?;
    let reason = reason.unwrap_or("a worker rejected it".to_owned());
    let reject = move |group: &Group, sequences: &[Sequence]| group.reject(sequences, Some(lease), &reason);
    report(&app, names, sequences, Box::new(reject)).await
}
