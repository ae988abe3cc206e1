//! Spreads a cluster's replicas and leaders.

use axum::extract::State;
use axum::response::Response;
use disruptor_api::Move;
use serde::Deserialize;
use utoipa::IntoParams;

use super::Shared;
use super::blocking::blocking;
use super::cluster::cluster;
use super::extract::Query;
use super::problem::{Result, json};

/// Which servers a rebalance empties.
#[derive(Clone, Debug, Default, Deserialize, IntoParams)]
#[serde(deny_unknown_fields, default)]
#[into_params(parameter_in = Query)]
pub(super) struct RebalanceQuery {
    /// The servers that are about to leave, separated by commas.
    without: Option<String>,
}

impl RebalanceQuery {
    fn without(&self) -> Vec<String> {
        self.without.iter().flat_map(|names| names.split(',')).map(|it| it.trim().to_owned()).collect()
    }
}

/// Show what a rebalance would move
///
/// This changes nothing.
#[utoipa::path(
    get,
    path = "/api/v1/cluster/rebalance",
    tag = "cluster",
    params(RebalanceQuery),
    responses((status = 200, description = "The moves, in order", body = Vec<Move>)),
)]
pub(super) async fn plan_rebalance(
    State(app): State<Shared>,
    Query(query): Query<RebalanceQuery>,
) -> Result<Response> {
    let cluster = cluster(&app)?;
    Ok(json(&blocking(move || cluster.plan_rebalance(&query.without())).await??))
}

/// Spread the replicas and the leaders evenly
///
/// This works on the moves for a few seconds. Repeat it, on any server, until none remains.
#[utoipa::path(
    post,
    path = "/api/v1/cluster/rebalance",
    tag = "cluster",
    params(RebalanceQuery),
    responses((status = 200, description = "The moves that remain, in order", body = Vec<Move>)),
)]
pub(super) async fn rebalance(
    State(app): State<Shared>,
    Query(query): Query<RebalanceQuery>,
) -> Result<Response> {
    let cluster = cluster(&app)?;
    Ok(json(&blocking(move || cluster.rebalance(&query.without())).await??))
}
