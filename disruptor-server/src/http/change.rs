//! Changing the definition of a pipeline that exists.

use std::time::Duration;

use axum::extract::State;
use axum::http::StatusCode;
use axum::response::Response;
use disruptor_api::{Definition, PipelineDetails, Problem};

use super::manage::{blocking, details, read_definition};
use super::problem::{Failure, OtherResponses, json};
use super::{Path, Payload, Shared, find};

/// How long a request waits for stages to finish their current events.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);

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
    params(("pipeline" = String, Path, description = "The name of the pipeline")),
    request_body(content = Definition, example = json!({"name": "orders", "retention": "7 days"})),
    responses(
        (status = 200, description = "It has this definition", body = PipelineDetails),
        (
            status = 422,
            description = "The definition is invalid; `problems` lists the errors with their locations",
            body = Failure,
            content_type = "application/problem+json",
        ),
        OtherResponses,
    ),
)]
pub(super) async fn change(
    State(app): State<Shared>,
    Path(pipeline): Path<String>,
    Payload(body): Payload,
) -> Result<Response, Failure> {
    let refused = |problems| Failure::problems(StatusCode::UNPROCESSABLE_ENTITY, problems);
    find(&app, &pipeline)?;
    let definition = read_definition(&body, &app.pipelines.kinds()).map_err(refused)?;
    if definition.name != pipeline {
        let text = format!("the pipeline's name is `{pipeline}`, and can't be changed");
        return Err(refused(vec![
            Problem::new(text).at("/name").help("create a pipeline with the new name"),
        ]));
    }
    let hosted = blocking(move || app.pipelines.change(definition, STOP_TIMEOUT)).await??;
    Ok(json(StatusCode::OK, &details(&hosted)?))
}
