//! Changing the definition of a pipeline that exists.

use axum::extract::State;
use axum::http::{HeaderMap, StatusCode};
use axum::response::Response;
use disruptor_api::{Code, Definition, PipelineDetails, Problem, build};
use serde::Deserialize;
use utoipa::IntoParams;

use super::Shared;
use super::access::Access;
use super::blocking::blocking;
use super::extract::{Path, Payload, Query};
use super::lookup::find;
use super::manage::{STOP_TIMEOUT, details_after_change, read_definition, revision};
use super::problem::{ApiError, Result, json};
use crate::pipelines::{Original, Refusal};
use crate::util::lock;

/// The condition of a change.
#[derive(Clone, Debug, Default, Deserialize, IntoParams)]
// As `docs/reference/http.md` says, an unknown parameter gets a warning instead of an error.
#[serde(default)]
#[into_params(parameter_in = Query)]
pub(super) struct ChangeQuery {
    /// The `revision` of the definition that you edited. If the pipeline has another revision, the response is
    /// 412. With this parameter, a secret that is `***` keeps its value, unless its stage's URL has
    /// changed.
    revision: Option<String>,
    /// Make the change even if it drops a backlog, filters it in another way, repeats events, halts a group,
    /// or shortens the retention of stored events.
    force: bool,
    /// Change nothing. The response is 409 if the change needs `force`, removes a stage, or shortens the
    /// retention.
    dry_run: bool,
}

/// Change the definition of a pipeline
///
/// The events are kept, and stages with the same name resume at their positions. A stage that the new
/// definition omits loses its position. Clients are asked to retry during the change, which takes a few
/// milliseconds. In a cluster, a `local` pipeline can become `quorum` or `async`: the other servers then
/// replicate its events.
#[utoipa::path(
    put,
    path = "/api/v1/disruptor/{pipeline}",
    tag = "pipelines",
    params(ChangeQuery),
    request_body(content = Definition, example = json!({"name": "orders", "retention": "7 days"})),
    responses(
        (status = 200, description = "It has this definition", body = PipelineDetails),
        (
            status = 409,
            description = "The change would drop or repeat events, as `problems` says, and needs `force`",
            body = ApiError,
            content_type = "application/problem+json",
        ),
        (
            status = 412,
            description = "The definition has changed since `revision`",
            body = ApiError,
            content_type = "application/problem+json",
        ),
        (
            status = 422,
            description = "The definition is invalid; `problems` lists the errors with their locations",
            body = ApiError,
            content_type = "application/problem+json",
        ),
    ),
)]
pub(super) async fn change(
    State(app): State<Shared>,
    Path(pipeline): Path<String>,
    Query(query): Query<ChangeQuery>,
    access: Access,
    headers: HeaderMap,
    Payload(body): Payload,
) -> Result<Response> {
    Ok(json(
        &blocking(move || change_definition(&app, &pipeline, &query, &access, (&headers, &body))).await??,
    ))
}

/// Gives a pipeline the definition in `body`. Returns the pipeline's details, which also say whether the
/// definition has changed.
fn change_definition(
    app: &Shared,
    pipeline: &str,
    query: &ChangeQuery,
    access: &Access,
    body: (&HeaderMap, &[u8]),
) -> Result<PipelineDetails> {
    if let Some(cluster) = &app.cluster {
        // Apply any change to this pipeline that this server has missed, so that the request isn't checked
        // against an outdated definition.
        let action_in_errors = "change the pipeline";
        cluster.list.catch_up(pipeline, action_in_errors)?;
    }
    // Keep other edits out, from the check of the revision until the definition is replaced.
    let _one_at_a_time = lock(&app.editing);
    // `original` is the pipeline as the client has read it, or `None` if the request names no revision.
    let original = check_revision(app, pipeline, query.revision.as_deref())?;
    // Clients see secrets masked as `***`. If `body` still has such a mask, the secret comes from `original`.
    let secrets_source = original.as_ref().map(|original| &original.definition);
    let definition = read_definition(app, access, body, secrets_source).map_err(ApiError::definition)?;
    if definition.name != pipeline {
        let text = format!("the pipeline's name is `{pipeline}`, and can't be changed");
        let problem = Problem::new(text).at("/name").help("create a pipeline with the new name");
        return Err(ApiError::definition(vec![problem]));
    }

    if query.dry_run {
        let hosted = find(app, pipeline)?;
        refuse_losses([app.pipelines.losses(&definition), hosted.pipeline.removals(&definition)].concat())?;
        return Ok(details_after_change(app, &hosted));
    }
    if !query.force {
        refuse_losses(app.pipelines.losses(&definition))?;
    }
    let previous = app.pipelines.get(pipeline).map(|hosted| hosted.pipeline.spec().clone());
    // If there is an `original`, `change` fails if the pipeline has since been recreated, or changed to a
    // definition other than the requested one. The stages have `STOP_TIMEOUT` to finish their events.
    let hosted = app.pipelines.change(definition, original.as_ref(), STOP_TIMEOUT)?;
    let is_changed = previous.as_ref() != Some(hosted.pipeline.spec());
    Ok(build!(PipelineDetails { changed: Some(is_changed), ..details_after_change(app, &hosted) }))
}

fn refuse_losses(losses: Vec<String>) -> Result {
    if losses.is_empty() {
        return Ok(());
    }
    let problems = losses.into_iter().map(|loss| Problem::new(loss).code(Code::ForceNeeded)).collect();
    let failure = ApiError::problems(StatusCode::CONFLICT, problems).code(Code::ForceNeeded);
    Err(failure.help("add `force=true` to make the change anyway, or let any backlog drain first"))
}

/// Checks that the pipeline exists, and is still at `expected`, the revision that the client has edited.
///
/// Returns the pipeline as the client has read it, or `None` if the client has named no revision.
fn check_revision(app: &Shared, pipeline: &str, expected: Option<&str>) -> Result<Option<Original>> {
    let has_replica = app.cluster.as_ref().is_some_and(|cluster| cluster.replicas.has(pipeline));
    if has_replica && expected.is_none() {
        // Skip `find`, which needs an open pipeline. The edit may correct a definition that keeps the replica
        // from opening.
        return Ok(None);
    }
    let hosted = find(app, pipeline)?;
    let Some(expected) = expected else { return Ok(None) };
    if expected != revision(app, &hosted) {
        return Err(Refusal::Outdated.into());
    }
    Ok(Some(Original { definition: hosted.pipeline.spec().clone(), instance: hosted.instance }))
}
