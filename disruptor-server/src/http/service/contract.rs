//! Serves a service's contract.

use axum::extract::State;
use axum::response::Response;

use crate::http::Shared;
use crate::http::extract::Path;
use crate::http::lookup::{find, service_of};
use crate::http::problem::{Result, json};

/// Get a service's contract
///
/// An OpenAPI 3.1 description of the service's call and queries, with the types that its program has given
/// schemas. The schemas `ServiceOutput` and `ServiceMessage` describe its outputs and its private messages.
#[utoipa::path(
    get,
    path = "/api/v1/disruptor/{pipeline}/openapi.json",
    tag = "services",
    responses((status = 200, description = "The OpenAPI description", body = Object)),
)]
pub(in crate::http) async fn service_contract(
    State(app): State<Shared>,
    Path(pipeline): Path<String>,
) -> Result<Response> {
    let service = match app.pipelines.services().partitions(&pipeline) {
        Some(partitions) => partitions[0].clone(),
        None => service_of(&*find(&app, &pipeline)?)?,
    };
    let version = service.backend.status().build_version;
    Ok(json(&service.backend.client_schemas().openapi(&pipeline, version)))
}
