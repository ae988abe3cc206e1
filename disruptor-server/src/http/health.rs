//! Health, metrics and version.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write;
use std::sync::atomic::Ordering;

use axum::extract::State;
use axum::http::StatusCode;
use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse, Response};
use disruptor_api::{Health, PipelineState, PipelineStatus, StageStatus, Version, build};
use disruptor_cluster::replication::{Details, Role, Status};

use super::problem::{Failure, OtherResponses, json};
use super::{Path, Shared, find, is_replicated};
use crate::app::App;
use crate::observe::CLUSTER;

/// Tell whether the server and all its pipelines work
///
/// Needs no token. A replicated pipeline may be without a leader for three seconds before it counts.
#[utoipa::path(
    get,
    path = "/health",
    tag = "server",
    responses(
        (status = 200, description = "All pipelines take events", body = Health),
        (status = 503, description = "Some don't", body = Health),
        OtherResponses,
    ),
)]
pub(super) async fn health(State(app): State<Shared>) -> Response {
    let problems: BTreeMap<_, _> = app.outages().0.into_iter().map(|(name, it)| (name, it.reason)).collect();
    if app.settings().tokens.is_empty() {
        return answer(problems);
    }
    // Anybody may ask this. The health of a pipeline needs a token, and has the reason.
    let hidden =
        |name: &str| if name == CLUSTER { "see the alerts" } else { "see the health of the pipeline" };
    answer(problems.keys().map(|name| (name.clone(), hidden(name).to_owned())).collect())
}

fn answer(problems: BTreeMap<String, String>) -> Response {
    let status = if problems.is_empty() { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
    json(status, &build!(Health { healthy: problems.is_empty(), problems }))
}

/// Tell whether a pipeline works
///
/// It does if it takes events and its stages run, here or on the server that leads it.
#[utoipa::path(
    get,
    path = "/api/v1/disruptor/{pipeline}/health",
    tag = "pipelines",
    params(("pipeline" = String, Path, description = "The name of the pipeline")),
    responses(
        (status = 200, description = "It works", body = Health),
        (status = 503, description = "It doesn't", body = Health),
        OtherResponses,
    ),
)]
pub(super) async fn pipeline_health(
    State(app): State<Shared>,
    Path(pipeline): Path<String>,
) -> Result<Response, Failure> {
    let reason = match (app.outages().0.remove(&pipeline), find(&app, &pipeline)) {
        (Some(outage), _) => Some(outage.reason),
        (None, Ok(hosted)) => {
            let is_stopped = hosted.pipeline.report().state == PipelineState::Stopped;
            is_stopped.then(|| "its stages are stopped".to_owned())
        }
        // Its replica is closed for a handover.
        (None, Err(_)) if is_replicated(&app, &pipeline) => None,
        (None, Err(failure)) => return Err(failure),
    };
    Ok(answer(reason.map(|reason| (pipeline, reason)).into_iter().collect()))
}

/// Show the version
#[utoipa::path(
    get,
    path = "/api/v1/version",
    tag = "server",
    responses(
        (status = 200, description = "The version", body = Version),
        OtherResponses,
    ),
)]
pub(super) async fn version() -> Response {
    json(StatusCode::OK, &build!(Version { version: env!("CARGO_PKG_VERSION").into(), api: "v1".into() }))
}

/// Show the metrics of the server and all pipelines
///
/// In the text format of Prometheus.
#[utoipa::path(
    get,
    path = "/metrics",
    tag = "server",
    responses(
        (status = 200, description = "The metrics", body = String, content_type = "text/plain"),
        OtherResponses,
    ),
)]
pub(super) async fn metrics(State(app): State<Shared>) -> Response {
    let counters = &app.counters;
    let mut text = String::new();
    let seconds = app.started.elapsed().as_secs_f64();
    put(&mut text, "disruptor_uptime_seconds", "gauge", "Time since the server started", [("", seconds)]);
    let refused = counters.refused_connections.load(Ordering::Relaxed);
    let help = "Connections beyond the limit";
    put(&mut text, "disruptor_refused_connections_total", "counter", help, [("", refused)]);
    let answers = (1..=5)
        .map(|digit| (format!("status=\"{digit}xx\""), counters.answers[digit].load(Ordering::Relaxed)));
    put(&mut text, "disruptor_http_answers_total", "counter", "Answers by status", answers);
    put_pipelines(&mut text, &app, |_| true);
    text_response(text)
}

/// Show the metrics of a pipeline
///
/// In the text format of Prometheus.
#[utoipa::path(
    get,
    path = "/api/v1/disruptor/{pipeline}/metrics",
    tag = "pipelines",
    params(("pipeline" = String, Path, description = "The name of the pipeline")),
    responses(
        (status = 200, description = "The metrics", body = String, content_type = "text/plain"),
        OtherResponses,
    ),
)]
pub(super) async fn pipeline_metrics(
    State(app): State<Shared>,
    Path(pipeline): Path<String>,
) -> Result<Response, Failure> {
    find(&app, &pipeline)?;
    let mut text = String::new();
    put_pipelines(&mut text, &app, |name| name == pipeline);
    Ok(text_response(text))
}

fn text_response(text: String) -> Response {
    ([(CONTENT_TYPE, "text/plain; version=0.0.4; charset=utf-8")], text).into_response()
}

/// Appends a metric with a value for each set of labels.
fn put<L: AsRef<str>, V: std::fmt::Display>(
    text: &mut String,
    name: &str,
    kind: &str,
    help: &str,
    values: impl IntoIterator<Item = (L, V)>,
) {
    let _ = writeln!(text, "# HELP {name} {help}\n# TYPE {name} {kind}");
    for (labels, value) in values {
        let _ = match labels.as_ref() {
            "" => writeln!(text, "{name} {value}"),
            labels => writeln!(text, "{name}{{{labels}}} {value}"),
        };
    }
}

fn put_pipelines(text: &mut String, app: &App, is_wanted: impl Fn(&str) -> bool) {
    let hosted = app.pipelines.list().into_iter().filter(|it| is_wanted(&it.pipeline.spec().name));
    let pipelines: &[_] = &hosted.map(|hosted| hosted.pipeline.report()).collect::<Vec<_>>();
    // The names of pipelines and stages have no characters that need escaping.
    let each = |value: fn(&PipelineStatus) -> u64| {
        pipelines.iter().map(move |it| (format!("pipeline=\"{}\"", it.name), value(it)))
    };
    put(text, "disruptor_pipeline_events_total", "counter", "Events on the disk", each(|it| it.events));
    let outages = app.outages();
    let unopened = app.pipelines.failures().into_keys().filter(|name| is_wanted(name));
    let names: BTreeSet<_> = pipelines.iter().map(|it| it.name.clone()).chain(unopened).collect();
    let takes_events =
        names.iter().map(|name| (format!("pipeline=\"{name}\""), u8::from(!outages.0.contains_key(name))));
    put(text, "disruptor_pipeline_available", "gauge", "1 while the pipeline takes events", takes_events);
    let stages = |value: fn(&StageStatus) -> f64| {
        pipelines.iter().flat_map(move |it| {
            let labels = |stage: &str| format!("pipeline=\"{}\",stage=\"{stage}\"", it.name);
            it.stages.iter().map(move |stage| (labels(&stage.name), value(stage)))
        })
    };
    put(
        text,
        "disruptor_stage_lag",
        "gauge",
        "Events that the stage hasn't handled",
        stages(|it| it.lag as f64),
    );
    put(
        text,
        "disruptor_stage_handled_total",
        "counter",
        "Events that the stage handled",
        stages(|it| it.handled as f64),
    );
    put(
        text,
        "disruptor_stage_withheld_total",
        "counter",
        "Events kept from later stages",
        stages(|it| it.withheld as f64),
    );
    put(
        text,
        "disruptor_stage_failed_total",
        "counter",
        "Events that became dead letters",
        stages(|it| it.failed as f64),
    );
    let busy = stages(|it| it.busy_for.unwrap_or_default());
    put(text, "disruptor_stage_busy_seconds", "gauge", "Time since the stage began its present event", busy);
    if let Some(cluster) = &app.cluster {
        let statuses = cluster.statuses().into_iter().filter(|(name, _)| is_wanted(name));
        let replicas = statuses.filter_map(|(name, status)| Some((cluster.details(&name)?, status, name)));
        put_replicas(text, &replicas.collect::<Vec<_>>());
    }
}

fn put_replicas(text: &mut String, replicas: &[(Details, Status, String)]) {
    let mut add = |name: &str, kind, help, value: fn(&Details, &Status) -> u64| {
        let values = replicas
            .iter()
            .map(|(details, status, name)| (format!("pipeline=\"{name}\""), value(details, status)));
        put(text, &format!("disruptor_replication_{name}"), kind, help, values);
    };
    add("is_leader", "gauge", "1 while this server leads the pipeline", |_, it| {
        (it.role == Role::Leader).into()
    });
    add("has_leader", "gauge", "1 while this server knows a leader", |_, it| it.leader.is_some().into());
    add("epoch", "gauge", "Rises with each leader", |_, it| it.epoch);
    add("lag_events", "gauge", "Events that this server's replica is behind", |_, it| it.lag);
    add("voters", "gauge", "Replicas that count for the majority", |it, _| it.voters.len() as u64);
    add("failovers_total", "counter", "Changes of leader that this server has seen", |it, _| it.failovers);
}
