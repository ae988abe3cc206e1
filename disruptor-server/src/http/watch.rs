//! Alerts, and the history of the last day.

use std::sync::Arc;

use axum::extract::State;
use axum::response::Response;
use disruptor_api::{Alert, AlertOverrides, HealthStatus, Overview, PipelineHistory, ServerHistory, Span};
use serde::Deserialize;
use utoipa::IntoParams;

use super::Shared;
use super::access::Access;
use super::blocking::blocking;
use super::extract::{Count, Path, Query};
use super::lookup::find;
use super::problem::{ApiError, Result, json};
use super::reachability::unreachable_leaders;
use crate::util::lock;

/// List the active alerts
///
/// The most severe alert comes first. Each says when it began, and what to do about it.
#[utoipa::path(
    get,
    path = "/api/v1/alerts",
    tag = "server",
    responses((status = 200, description = "The active alerts; empty if there are none", body = Vec<Alert>)),
)]
pub(super) async fn alerts(State(app): State<Shared>, access: Access) -> Result<Response> {
    app.pipelines.wait_while_opening().await;
    let overview = evaluate(&app, &access, AlertOverrides::default()).await?;
    Ok(json(&overview.alerts))
}

/// Show all pipelines with their alerts
///
/// It includes the agents and the `disruptor!` pipelines of a program that embeds the server. The parameters
/// replace the server's limits for this request.
#[utoipa::path(
    get,
    path = "/api/v1/overview",
    tag = "server",
    params(AlertOverrides),
    responses((status = 200, description = "The pipelines and alerts", body = Overview)),
)]
pub(super) async fn overview(
    State(app): State<Shared>,
    Query(overrides): Query<AlertOverrides>,
    access: Access,
) -> Result<Response> {
    // A starting server lists only some of its pipelines.
    app.pipelines.wait_while_opening().await;
    // A server without tokens checks no access, so the caller has no role to show.
    let role = (!app.settings().tokens.is_empty()).then(|| access.role().to_string());
    let mut overview = evaluate(&app, &access, overrides).await?;
    overview.role = role;
    Ok(json(&overview))
}

/// Returns the overview that the caller may see.
async fn evaluate(app: &Shared, access: &Access, overrides: AlertOverrides) -> Result<Overview> {
    let shared = Arc::clone(app);
    let gathering = blocking(move || {
        let mut overview = shared.observer.evaluate(&overrides);
        if let Some(cluster) = &shared.cluster {
            cluster.add_leaders_alerts(&mut overview.alerts, &overrides);
        }
        overview
    });
    // Both wait for a leader that doesn't respond, so they run at the same time.
    let (gathered, forwarding_alerts) = tokio::join!(gathering, unreachable_leaders(app));
    let mut all = gathered?;
    if app.cluster.is_some() {
        all.alerts.extend(forwarding_alerts);
        // The most severe level sorts first.
        all.alerts.sort_by(|a, b| (a.level, a.kind, &a.pipeline).cmp(&(b.level, b.kind, &b.pipeline)));
        all.status = HealthStatus::of(&all.alerts);
    }
    // A scoped token sees only its pipelines and their alerts, and nothing about the server itself.
    if access.is_scoped() {
        all.pipelines.retain(|pipeline| access.allows(app, &pipeline.name));
        all.alerts.retain(|alert| alert.pipeline.as_ref().is_some_and(|name| access.allows(app, name)));
        // Only the listed fields are copied, so a field that is added later stays hidden.
        return Ok(disruptor_api::build!(Overview {
            status: HealthStatus::of(&all.alerts),
            alerts: all.alerts,
            pipelines: all.pipelines,
        }));
    }
    all.memory = Some(crate::memory::status(&app.memory));
    Ok(all)
}

/// Which part of a history to return.
#[derive(Clone, Debug, Default, Deserialize, IntoParams)]
#[serde(deny_unknown_fields, default)]
#[into_params(parameter_in = Query)]
pub(super) struct HistoryQuery {
    /// The period that the history covers. The default is `hour`.
    #[param(inline)]
    span: Option<Span>,
    /// The maximum number of points for each metric. Adjacent points are merged to fit: a merged point has
    /// their mean rate, their maximum backlog and latency, and the sum of their failures.
    #[param(value_type = i64, minimum = 1)]
    points: Option<Count>,
}

impl HistoryQuery {
    fn points(&self) -> Result<Option<u64>> {
        match self.points {
            Some(Count(0)) => Err(ApiError::invalid_parameter("`points` must be at least 1")),
            points => Ok(points.map(|points| points.0)),
        }
    }
}

/// Show what all pipelines did in the last five minutes, hour or day
#[utoipa::path(
    get,
    path = "/api/v1/history",
    tag = "server",
    params(HistoryQuery),
    responses((status = 200, description = "The history", body = ServerHistory)),
)]
pub(super) async fn history(
    State(app): State<Shared>,
    Query(query): Query<HistoryQuery>,
    access: Access,
) -> Result<Response> {
    let points = query.points()?;
    let mut history = lock(&app.observer.history).all(query.span.unwrap_or_default(), points);
    history.pipelines.retain(|pipeline| access.allows(&app, &pipeline.name));
    Ok(json(&history))
}

/// Show what a pipeline did in the last five minutes, hour or day
///
/// The response has a series for each metric of each stage.
#[utoipa::path(
    get,
    path = "/api/v1/disruptor/{pipeline}/history",
    tag = "pipelines",
    params(HistoryQuery),
    responses((status = 200, description = "The history", body = PipelineHistory)),
)]
pub(super) async fn pipeline_history(
    State(app): State<Shared>,
    Path(pipeline): Path<String>,
    Query(query): Query<HistoryQuery>,
) -> Result<Response> {
    // A program that embeds the server may have its own agents and `disruptor!` pipelines. They have a
    // history too, but `find` would refuse their names, because it knows only served pipelines.
    if app.observer.embedded_status(&pipeline).is_none() {
        // This only checks that the server has such a pipeline.
        find(&app, &pipeline)?;
    }
    let span = query.span.unwrap_or_default();
    let points = query.points()?;
    let history = lock(&app.observer.history).pipeline(&pipeline, span, points);
    Ok(json(&history))
}
