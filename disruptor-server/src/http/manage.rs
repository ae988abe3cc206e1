//! Creating, watching and deleting pipelines.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use axum::Extension;
use axum::extract::State;
use axum::http::Uri;
use axum::http::header::LOCATION;
use axum::http::{HeaderMap, HeaderValue, StatusCode};
use axum::response::Response;
use disruptor_api::{
    Code, Defaults, Definition, PipelineDetails, PipelineStatus, Problem, Topology, Validity, build,
};
use disruptor_engine::Sequence;
use disruptor_engine::config::{Document, Format};

use super::Shared;
use super::access::{Access, ClientAddress};
use super::blocking::{blocking, wait_for_replicated_notes};
use super::extract::{Path, Payload};
use super::forward::{self, Leader};
use super::headers::media_type;
use super::lookup::{find, find_as_leader};
use super::ownership::{refuse_deletion_if_service_runs, refuse_start_or_stop_of_service};
use super::problem::{ApiError, Result, json, json_with_status};
use crate::app::App;
use crate::auth::Role;
use crate::pipeline::Pipeline;
use crate::pipelines::{Created, Hosted};
use crate::status::closed_status;

/// How long a request waits for stages to finish their current events.
pub(super) const STOP_TIMEOUT: Duration = Duration::from_secs(5);

const REVISION_HEX_DIGITS: usize = 16;

/// Describes a pipeline that the request has created, changed or restored. This never fails, because the
/// client would take an error to mean that nothing has changed.
pub(super) fn details_after_change(app: &App, hosted: &Hosted) -> PipelineDetails {
    let pipeline = &hosted.pipeline;
    // `first_sequence` finds the oldest retained event, but fails if the process has no file descriptor left.
    // In that case, report the event that was the oldest when the pipeline was opened.
    let first = pipeline.stream().first_sequence().unwrap_or(pipeline.first_at_opening);
    details_from(app, hosted, first)
}

/// Describes a pipeline. `first` is the sequence of its oldest retained event.
fn details_from(app: &App, hosted: &Hosted, first: Sequence) -> PipelineDetails {
    build!(PipelineDetails {
        definition: shown_definition(hosted),
        revision: revision(app, hosted),
        status: hosted.pipeline.report(),
        first,
        next: hosted.pipeline.stream().committed(),
    })
}

fn shown_definition(hosted: &Hosted) -> serde_json::Value {
    // Omit the key `service`, which only the server sets. With that key, the returned definition would differ
    // from the user's file.
    serde_json::json!(build!(Definition { service: None, ..hosted.pipeline.spec().clone() }))
}

/// Returns a hash that changes when the definition changes, or when the pipeline is recreated.
pub(super) fn revision(app: &App, hosted: &Hosted) -> String {
    // `instance` is a random id that a pipeline gets when it is created.
    let instance = hosted.instance.map(|instance| instance.to_string()).unwrap_or_default();
    // `shown_definition` has `***` for each secret. The real values count only through a signature, because a
    // reader could test guesses against their plain hash.
    let definition = hosted.pipeline.spec();
    let revealed =
        disruptor_api::with_secrets(definition).ok().filter(|it| *it != serde_json::json!(definition));
    let secrets = revealed.and_then(|it| app.settings().ticket_keys.sign_revision(&it.to_string()));
    let text = format!("{instance}{}{}", shown_definition(hosted), secrets.unwrap_or_default());
    let hash = crate::auth::digest(text.as_bytes());
    hash[..REVISION_HEX_DIGITS].to_owned()
}

/// Parses a definition, checks that the token's scope allows it, adds the server's defaults, and validates
/// it. On failure, returns the problems, each with its line in `body`.
///
/// `original` is the definition that this one replaces, if any.
pub(super) fn read_definition(
    app: &App,
    access: &Access,
    (headers, body): (&HeaderMap, &[u8]),
    original: Option<&Definition>,
) -> Result<Definition, Vec<Problem>> {
    let document = Document::parse_as(Format::of_name(media_type(headers)), "", body)?;
    let mut definition = document.get()?;
    if let Some(original) = original {
        // A secret that is written as `***` takes its value from `original`.
        definition = crate::stages::unmask(&definition, original).unwrap_or(definition);
    }
    // The scope is checked first, because other errors may describe pipelines outside the scope.
    let forbidden = access.check_definition(app, &definition);
    if !forbidden.is_empty() {
        return Err(document.locate_all(forbidden).problems);
    }
    let definition = app.pipelines.with_default_consistency(with_defaults(app, definition));
    Pipeline::validate(&definition, &app.pipelines.kinds())
        .map_err(|problems| document.locate_all(problems))?;
    Ok(definition)
}

/// Fills in the server's defaults for the settings that a definition omits.
fn with_defaults(app: &App, definition: Definition) -> Definition {
    let mut defaults = app.settings().defaults.clone();
    if defaults == Defaults::default() {
        return definition;
    }
    if let Some(existing) = app.pipelines.current_definition(&definition.name) {
        // The pipeline may have been created before a default was set. Sending its definition again must not
        // change it. So keep only the defaults whose values the pipeline already has.
        defaults.size = defaults.size.filter(|size| existing.size == Some(*size));
        defaults.producers = defaults.producers.filter(|producers| existing.producers == Some(*producers));
        defaults.wait_strategy = defaults.wait_strategy.filter(|wait| existing.wait_strategy == Some(*wait));
    }
    definition.with_defaults(&defaults)
}

/// Create a pipeline
///
/// A name is enough: `{"name": "orders"}` makes a durable stream. The definition can also be YAML, or TOML with
/// the content type `application/toml`. If the pipeline exists with the same definition, this changes nothing.
#[utoipa::path(
    post,
    path = "/api/v1/disruptor",
    tag = "pipelines",
    request_body(content = Definition, example = json!({"name": "orders"})),
    responses(
        (status = 200, description = "The same pipeline already exists", body = PipelineDetails),
        (
            status = 201,
            description = "It was created",
            body = PipelineDetails,
            headers(("Location" = String, description = "Its address")),
        ),
        (
            status = 409,
            description = "The pipeline already exists with a different definition",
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
pub(super) async fn create(
    State(app): State<Shared>,
    Extension(client_address): Extension<ClientAddress>,
    access: Access,
    headers: HeaderMap,
    Payload(body): Payload,
) -> Result<Response> {
    let definition = read_definition(&app, &access, (&headers, &body), None).map_err(ApiError::definition)?;
    if let Some(cluster) = app.cluster.as_ref().filter(|_| !forward::is_forwarded(&headers))
        && (definition.replicas.is_some() || cluster.elsewhere.has(&definition.name))
    {
        let list = Arc::clone(&cluster.list);
        let wanted = definition.clone();
        if let Some(server) = blocking(move || list.creator(&wanted)).await?? {
            let request = forward::post(Uri::from_static("/api/v1/disruptor"), &headers, body);
            return Leader::holder(cluster, &definition.name, server)?
                .forward(&app, client_address, request)
                .await;
        }
    }
    // Limit the concurrent creations, so that a burst of them doesn't occupy all blocking threads.
    let _permit = app.pipelines.creations.acquire().await.expect("the semaphore is never closed");
    let pipelines = Arc::clone(&app.pipelines);
    let created = blocking(move || pipelines.create(definition)).await??;
    let (status, hosted) = match created {
        Created::New(hosted) => (StatusCode::CREATED, hosted),
        Created::SameExists(hosted) => (StatusCode::OK, hosted),
        Created::OtherExists(hosted) => {
            let name = &hosted.pipeline.spec().name;
            let detail = format!("there is a pipeline `{name}` with another definition");
            let help = format!("choose another name, or change it with PUT /api/v1/disruptor/{name}");
            return Err(ApiError::conflict(detail).code(Code::PipelineExists).help(help));
        }
    };
    let mut response = json_with_status(status, &details_after_change(&app, &hosted));
    if status == StatusCode::CREATED {
        let address = format!("/api/v1/disruptor/{}", hosted.pipeline.spec().name);
        response.headers_mut().insert(LOCATION, HeaderValue::try_from(address).expect("names are ASCII"));
    }
    Ok(response)
}

/// List all pipelines
#[utoipa::path(
    get,
    path = "/api/v1/disruptor",
    tag = "pipelines",
    responses((status = 200, description = "All pipelines, by name", body = Vec<PipelineStatus>)),
)]
pub(super) async fn list(State(app): State<Shared>, access: Access) -> Response {
    // A starting server has opened only some of its pipelines, so the list would be incomplete.
    app.pipelines.wait_while_opening().await;
    let outages = app.outages();
    let mut by_name = BTreeMap::new();
    // A replica must be listed even while it is closed, as during a change of leader. So give every replica a
    // placeholder status first. The next loop overwrites the placeholders of the replicas that are open.
    let replicas = app.cluster.as_ref().map(|cluster| cluster.replicas.names()).unwrap_or_default();
    for name in replicas.into_iter().filter(|name| access.allows(&app, name)) {
        by_name.insert(name.clone(), closed_status(name));
    }
    for hosted in app.pipelines.list() {
        let name = &hosted.pipeline.spec().name;
        if access.allows(&app, name) {
            by_name.insert(name.clone(), hosted.pipeline.report());
        }
    }
    let mut list: Vec<_> = by_name.into_values().collect();
    list.iter_mut().for_each(|status| outages.mark_if_unavailable(status));
    if let Some(cluster) = app.cluster.clone().filter(|it| !it.elsewhere.names().is_empty()) {
        let mut elsewhere = blocking(move || cluster.statuses_elsewhere()).await.unwrap_or_default();
        elsewhere.retain(|name, _| access.allows(&app, name) && list.iter().all(|own| own.name != *name));
        list.extend(
            elsewhere.into_iter().map(|(name, status)| status.unwrap_or_else(|| closed_status(name))),
        );
        list.sort_by(|one, other| one.name.cmp(&other.name));
    }
    json(&list)
}

/// Show a pipeline
#[utoipa::path(
    get,
    path = "/api/v1/disruptor/{pipeline}",
    tag = "pipelines",
    responses((status = 200, description = "The pipeline", body = PipelineDetails)),
)]
pub(super) async fn get(
    State(app): State<Shared>,
    Path(pipeline): Path<String>,
    access: Access,
) -> Result<Response> {
    let hosted = find(&app, &pipeline)?;
    // Events that a service writes are synced with a delay. Sync them now, so that the response counts them.
    hosted.flush().await;
    let mut details = details_from(&app, &hosted, hosted.pipeline.stream().first_sequence()?);
    // Only an admin edits definitions, and so needs their URLs.
    if access.role() != Role::Admin {
        disruptor_api::mask_urls(&mut details.definition);
    }
    app.outages().mark_if_unavailable(&mut details.status);
    Ok(json(&details))
}

/// Delete a pipeline with its events
///
/// Deleting works even if a stage is stuck.
#[utoipa::path(
    delete,
    path = "/api/v1/disruptor/{pipeline}",
    tag = "pipelines",
    responses((status = 204, description = "It is deleted")),
)]
pub(super) async fn delete(State(app): State<Shared>, Path(pipeline): Path<String>) -> Result<StatusCode> {
    refuse_deletion_if_service_runs(&app, &pipeline)?;
    let shared = Arc::clone(&app);
    let name = pipeline.clone();
    if blocking(move || shared.pipelines.delete(&name)).await?? {
        return Ok(StatusCode::NO_CONTENT);
    }
    // There was nothing to delete, so find out which error to return.
    if let Some(cluster) = app.cluster.clone() {
        // This server may have missed the pipeline's creation on another server, and a 404 would then be
        // wrong. So first apply what the cluster's list of pipelines says about this name.
        let name = pipeline.clone();
        if cluster.elsewhere.has(&name) && app.pipelines.get(&name).is_none() {
            if blocking(move || cluster.list.delete_orphan(&name)).await?? {
                return Ok(StatusCode::NO_CONTENT);
            }
            let failure = ApiError::later("none of the pipeline's servers responds");
            return Err(failure.help("start one, or run `disruptor cluster remove` for each"));
        }
        blocking(move || cluster.list.catch_up(&name, "delete the pipeline")).await??;
    }
    match find(&app, &pipeline) {
        Ok(_) => Err(ApiError::later("the pipeline has just been recreated")),
        Err(why_absent) => Err(why_absent),
    }
}

/// Start the stages of a pipeline
#[utoipa::path(
    post,
    path = "/api/v1/disruptor/{pipeline}/start",
    tag = "pipelines",
    responses((status = 200, description = "They run", body = PipelineStatus)),
)]
pub(super) async fn start(State(app): State<Shared>, Path(pipeline): Path<String>) -> Result<Response> {
    let hosted = find_as_leader(&app, &pipeline)?;
    refuse_start_or_stop_of_service(&hosted)?;
    let status = blocking(move || {
        hosted
            .confirm_restore()
            .and_then(|()| hosted.pipeline.start_and_save())
            .map_err(|error| ApiError::later(format!("cannot store the stages' started state: {error}")))?;
        // `start_and_save` records the start in a note, a small value that is stored with the pipeline. Wait
        // until the note is replicated, so that the start survives a failover.
        wait_for_replicated_notes(&hosted)?;
        Ok::<_, ApiError>(hosted.pipeline.report())
    });
    Ok(json(&status.await??))
}

/// Stop the stages of a pipeline
///
/// Clients can still publish and read. The stages stay stopped after a restart or a failover, and continue
/// where they were when they are started.
#[utoipa::path(
    post,
    path = "/api/v1/disruptor/{pipeline}/stop",
    tag = "pipelines",
    responses(
        (status = 200, description = "They have stopped", body = PipelineStatus),
        (status = 202, description = "Some stages are still handling an event", body = PipelineStatus),
    ),
)]
pub(super) async fn stop(State(app): State<Shared>, Path(pipeline): Path<String>) -> Result<Response> {
    let hosted = find_as_leader(&app, &pipeline)?;
    refuse_start_or_stop_of_service(&hosted)?;
    let stopped = blocking(move || {
        let busy_stages = hosted.pipeline.stop_and_save(STOP_TIMEOUT).map_err(|error| {
            ApiError::later(format!(
                "the stages are stopped, but a restart or a failover would start them again: {error}"
            ))
        })?;
        // `stop_and_save` records the stop in a note, a small value that is stored with the pipeline. Wait
        // until the note is replicated, so that the stop survives a failover.
        wait_for_replicated_notes(&hosted)?;
        Ok::<_, ApiError>((busy_stages, hosted.pipeline.report()))
    });
    let (busy_stages, status) = stopped.await??;
    Ok(json_with_status(if busy_stages.is_empty() { StatusCode::OK } else { StatusCode::ACCEPTED }, &status))
}

/// Show the stages of a pipeline and their order
///
/// The response includes diagram sources for Mermaid and Graphviz.
#[utoipa::path(
    get,
    path = "/api/v1/disruptor/{pipeline}/topology",
    tag = "pipelines",
    responses((status = 200, description = "The stages", body = Topology)),
)]
pub(super) async fn topology(State(app): State<Shared>, Path(pipeline): Path<String>) -> Result<Response> {
    Ok(json(&find(&app, &pipeline)?.pipeline.topology()))
}

/// Check a definition without creating a pipeline
#[utoipa::path(
    post,
    path = "/api/v1/validate",
    tag = "pipelines",
    request_body(content = Definition, example = json!({"name": "orders"})),
    responses((status = 200, description = "Whether the definition is valid", body = Validity)),
)]
pub(super) async fn validate(
    State(app): State<Shared>,
    access: Access,
    headers: HeaderMap,
    Payload(body): Payload,
) -> Result<Response> {
    if body.is_empty() {
        return Err(
            ApiError::bad_request("the request has no definition").help("send one: {\"name\": \"orders\"}")
        );
    }
    let problems = read_definition(&app, &access, (&headers, &body), None).err().unwrap_or_default();
    Ok(json(&build!(Validity { valid: problems.is_empty(), problems })))
}
