//! Finds the pipeline, the service or the stage that a request names, or explains why there is none.

use std::sync::Arc;

use axum::http::StatusCode;
use disruptor_api::{Code, Problem};
use disruptor_engine::PublishError;

use super::access::Access;
use super::problem::{ApiError, Result};
use crate::app::App;
use crate::pipelines::Hosted;
use crate::services::ServiceHost;

/// The maximum number of alternatives that an error lists for an unknown name.
pub(super) const MAX_LISTED_NAMES: usize = 20;

const CREATE_HELP: &str = "create it with POST /api/v1/disruptor";

/// Returns the pipeline with this name. The error is 503 instead of 404 if the pipeline isn't open, but
/// exists or may exist.
pub(super) fn find(app: &App, name: &str) -> Result<Arc<Hosted>> {
    app.pipelines.get(name).ok_or_else(|| explain_absence(app, name))
}

/// Fails if the name stands for all partitions of a service.
pub(super) fn refuse_partitioned(app: &App, name: &str) -> Result {
    let names = app.pipelines.services().pipelines_of(name);
    let (Some(first), Some(last)) = (names.first(), names.last()) else { return Ok(()) };
    let help = format!("send this request to one of them, from `{first}` to `{last}`");
    let detail = format!("`{name}` has {} partitions", names.len());
    Err(ApiError::bad_request(detail).code(Code::Partitioned).known(names).help(help))
}

/// Returns the error that says why no pipeline with this name is open.
fn explain_absence(app: &App, name: &str) -> ApiError {
    if let Err(refusal) = refuse_partitioned(app, name) {
        return refusal;
    }
    // Ask this before `is_replicated` below. When this server's replica appears, this answer can turn false
    // as `is_replicated` turns true. In the opposite order, both calls could return false, and an existing
    // pipeline would get a 404.
    let cluster_may_have_it =
        app.cluster.as_ref().is_some_and(|cluster| cluster.list.may_await_replica(name));
    // The pipeline exists, but has failed to open.
    if let Some(mut problems) = app.pipelines.failure(name) {
        let status = app.cluster.as_ref().and_then(|cluster| cluster.replicas.status(name));
        if let Some(cause) = status.and_then(|status| status.problem)
            && !problems.iter().any(|problem| cause.contains(&problem.text))
        {
            problems.push(Problem::new(cause));
        }
        return ApiError::problems(StatusCode::SERVICE_UNAVAILABLE, problems);
    }
    let Some(cluster) = &app.cluster else { return no_such_pipeline(name) };
    if is_replicated(app, name) {
        return ApiError::later(format!("this server's replica of `{name}` isn't open yet"));
    }
    // This program declares a service with this name, so the pipeline will exist once the service starts.
    if cluster.has_service(name) {
        let reason = cluster.problem().unwrap_or_else(|| "this server is joining the cluster".to_owned());
        return ApiError::later(format!("the service `{name}` hasn't started yet: {reason}"));
    }
    if cluster_may_have_it {
        let cause = cluster.problem().map(|problem| format!(": {problem}")).unwrap_or_default();
        return ApiError::later(format!(
            "this server doesn't know yet which pipelines the cluster has{cause}"
        ));
    }
    no_such_pipeline(name)
}

fn no_such_pipeline(name: &str) -> ApiError {
    ApiError::not_found(format!("there is no pipeline `{}`", name.escape_debug()))
        .code(Code::PipelineNotFound)
        .help(CREATE_HELP)
}

/// Extends `failure`, the error for an unknown pipeline, with the names of the pipelines that the caller may
/// see. Adds nothing if there are none, or too many to list.
pub(super) fn suggest_pipelines(app: &App, access: &Access, failure: ApiError) -> ApiError {
    let names = app.pipelines.list().into_iter().map(|it| it.pipeline.spec().name.clone());
    let names = names.chain(app.cluster.iter().flat_map(|it| it.elsewhere.names()));
    // Take one name more than the limit, to find out whether there are too many.
    let names: Vec<_> = names.filter(|name| access.allows(app, name)).take(MAX_LISTED_NAMES + 1).collect();
    if names.is_empty() || names.len() > MAX_LISTED_NAMES {
        return failure;
    }
    failure.help(format!("{CREATE_HELP}, or choose from `{}`", names.join("`, `"))).known(names)
}

/// Returns a pipeline for a change that only its leader may make, and fails on a standby.
///
/// A standby forwards most such requests before they reach a handler, but the leader may have just changed.
pub(super) fn find_as_leader(app: &App, name: &str) -> Result<Arc<Hosted>> {
    let hosted = find(app, name)?;
    // A replica that is stopping has no status any more, while its pipeline is still open.
    match &app.cluster {
        Some(cluster) if cluster.replicas.has(name) && !cluster.replicas.leads(name) => {
            Err(PublishError::Standby.into())
        }
        _ => Ok(hosted),
    }
}

/// Whether this server runs a replica of the pipeline. The pipeline itself may not be open yet.
pub(super) fn is_replicated(app: &App, name: &str) -> bool {
    app.cluster.as_ref().is_some_and(|cluster| cluster.replicas.status(name).is_some())
}

/// Returns the service whose log this pipeline is.
pub(super) fn service_of(hosted: &Hosted) -> Result<Arc<ServiceHost>> {
    hosted.pipeline.service().cloned().ok_or_else(|| {
        let name = hosted.pipeline.spec().name.as_str();
        // This server runs no service on this pipeline, so explain why. A service `NAME` has two pipelines,
        // its log `NAME` and `NAME-outputs`. The definitions of both name the service.
        let (detail, help) = match hosted.pipeline.spec().service.as_deref() {
            Some(service) if service == name => (
                format!("this server has the log of `{name}`, but doesn't run the service"),
                "send the request to the program that declares the service".to_owned(),
            ),
            Some(service) => (
                format!("`{name}` holds the outputs of a service"),
                format!("send the request to the service `{service}`"),
            ),
            None => (
                format!("the pipeline `{name}` isn't a service"),
                format!("publish events to it with POST /api/v1/disruptor/{name}/events"),
            ),
        };
        ApiError::not_found(detail).code(Code::NotService).help(help)
    })
}

/// Returns an error if the pipeline has no stage with this name.
pub(super) fn check_stage(hosted: &Hosted, stage: &str) -> Result {
    let names = hosted.pipeline.stage_names();
    if names.iter().any(|name| name == stage) {
        return Ok(());
    }
    let help = format!("choose from `{}`", names.join("`, `"));
    let detail = format!("the pipeline has no stage `{}`", stage.escape_debug());
    Err(ApiError::not_found(detail).code(Code::StageNotFound).known(names).help(help))
}
