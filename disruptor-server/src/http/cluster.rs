//! The cluster to which the server belongs.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use axum::extract::State;
use axum::http::StatusCode;
use axum::response::Response;
use disruptor_api::{
    ClusterDetails, ClusterRecovery, Code, LostServers, MemberDetails, MemberState, RecoveredPipeline,
    RecoveryPlan, Replica, ReplicaRole, ReplicatedPipeline, Seed, SurvivingReplica, build,
};
use disruptor_cluster::membership;
use disruptor_cluster::replication::{Role, Status};
use serde::Deserialize;
use utoipa::IntoParams;

use super::Shared;
use super::access::Access;
use super::blocking::blocking;
use super::extract::{Path, Payload, Query};
use super::problem::{ApiError, Result, json};
use crate::app::App;
use crate::cluster::Cluster;

/// How long a request waits for another server to hand over.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(15);

/// How long a join request waits for the other server.
const JOIN_TIMEOUT: Duration = Duration::from_secs(5);

fn member_state(state: membership::State) -> MemberState {
    match state {
        membership::State::Alive => MemberState::Alive,
        membership::State::Suspected => MemberState::Suspected,
        membership::State::Down => MemberState::Down,
        membership::State::Left => MemberState::Left,
    }
}

/// Describes the cluster. A token that is scoped to some pipelines sees all servers, but only those
/// pipelines.
fn describe_cluster(app: &App, access: &Access, cluster: &Cluster) -> ClusterDetails {
    let is_visible = |name: &str| access.allows(app, name);
    let members = cluster.membership.members();
    let gossip_problem = cluster.membership.problem().map(|problem| problem.to_string());
    // Problems and warnings may name any pipeline, so a scoped token sees none.
    let (problems, warnings) = if access.is_scoped() {
        Default::default()
    } else {
        (gossip_problem.into_iter().chain(cluster.problem()).collect(), cluster.warnings())
    };
    let visible = cluster.all_statuses().into_iter().filter(|(name, _)| is_visible(name));
    let pipelines: Vec<_> =
        visible.map(|(name, status)| describe_pipeline(cluster, &members, name, status)).collect();
    build!(ClusterDetails {
        node: cluster.node().to_owned(),
        members: members.iter().map(|it| describe_member(cluster, it, &pipelines, &is_visible)).collect(),
        pipelines,
        problems,
        warnings,
    })
}

/// Describes the replicated pipeline `name`. `status` is that of this server's replica, so `role`, `next` and
/// `lag` are this server's. `copies` lists each server's replica, as gossip reports it.
fn describe_pipeline(
    cluster: &Cluster,
    members: &[membership::Member],
    name: String,
    status: Status,
) -> ReplicatedPipeline {
    let details = cluster.replicas.details(&name);
    let voters = details.as_ref().map(|it| it.voters.clone());
    let voters = voters.or_else(|| Some(cluster.elsewhere.report(&name)?.1.voters)).unwrap_or_default();
    build!(ReplicatedPipeline {
        copies: members
            .iter()
            .filter_map(|member| describe_replica(member, &name, status.leader.as_ref()))
            .collect(),
        name,
        leader: status.leader,
        url: status.url,
        epoch: status.epoch,
        role: if status.role == Role::Leader { ReplicaRole::Leader } else { ReplicaRole::Standby },
        next: status.next,
        lag: status.lag,
        voters,
        problem: status.problem,
        warning: details.and_then(|details| details.warning),
    })
}

/// Describes a server's replica of a pipeline, if it has one. Raft says who the `leader` is, because gossip
/// has only a server's last words, even if it has died since.
fn describe_replica(member: &membership::Member, name: &str, leader: Option<&String>) -> Option<Replica> {
    let pipeline = member.pipeline(name)?;
    Some(build!(Replica {
        node: member.name.clone(),
        role: if leader == Some(&member.name) { ReplicaRole::Leader } else { ReplicaRole::Standby },
        lag: pipeline.lag,
        state: member_state(member.state),
    }))
}

/// Describes a server. Its `leads`, `copies` and `lag` cover only the pipelines that the token may see.
fn describe_member(
    cluster: &Cluster,
    member: &membership::Member,
    replicated: &[ReplicatedPipeline],
    is_visible: &dyn Fn(&str) -> bool,
) -> MemberDetails {
    let pipelines = || member.pipelines().filter(|pipeline| is_visible(&pipeline.name));
    let leads = replicated.iter().filter(|pipeline| pipeline.leader.as_ref() == Some(&member.name));
    let time_in_state = SystemTime::now().duration_since(member.since).unwrap_or_default();
    build!(MemberDetails {
        name: member.name.clone(),
        address: member.address.to_string(),
        url: member.http.clone(),
        state: member_state(member.state),
        since: time_in_state.as_secs(),
        version: member.version.clone(),
        remote_standby: cluster.is_remote_standby(&member.name),
        leads: leads.map(|pipeline| pipeline.name.clone()).collect(),
        copies: pipelines().count(),
        lag: pipelines().map(|pipeline| pipeline.lag).sum(),
    })
}

pub(super) fn cluster(app: &App) -> Result<Arc<Cluster>> {
    app.cluster.clone().ok_or_else(|| {
        ApiError::not_found("this server isn't part of a cluster")
            .code(Code::NoCluster)
            .help("start it with `--node` and `--peers`")
    })
}

/// Show the cluster
#[utoipa::path(
    get,
    path = "/api/v1/cluster",
    tag = "cluster",
    responses(
        (status = 200, description = "The cluster's servers and replicated pipelines", body = ClusterDetails),
    ),
)]
pub(super) async fn show(State(app): State<Shared>, access: Access) -> Result<Response> {
    Ok(json(&describe_cluster(&app, &access, &*cluster(&app)?)))
}

/// Make this server the leader of a pipeline
///
/// The current leader finishes the requests that it has accepted, and then hands over. Nothing is lost.
#[utoipa::path(
    post,
    path = "/api/v1/cluster/pipelines/{pipeline}/promote",
    tag = "cluster",
    responses((status = 200, description = "It leads", body = ClusterDetails)),
)]
pub(super) async fn promote(
    State(app): State<Shared>,
    Path(pipeline): Path<String>,
    access: Access,
) -> Result<Response> {
    if cluster(&app)?.raft.is_remote_standby() {
        let help = "if the other site is lost, run `disruptor cluster recover`";
        return Err(ApiError::conflict("this server is a remote standby, so it leads nothing").help(help));
    }
    run_command(&app, &access, pipeline, |cluster, name| cluster.leaders.promote(name, HANDOVER_TIMEOUT))
        .await
}

/// Continue a pipeline from this server's replica
///
/// Use this when a pipeline has stopped because too few replicas are left, or because they have diverged.
/// Acknowledged events that exist only on other replicas are dropped from the pipeline, so call the server
/// whose events you want to keep.
#[utoipa::path(
    post,
    path = "/api/v1/cluster/pipelines/{pipeline}/resolve",
    tag = "cluster",
    responses((status = 200, description = "It takes events again", body = ClusterDetails)),
)]
pub(super) async fn resolve(
    State(app): State<Shared>,
    Path(pipeline): Path<String>,
    access: Access,
) -> Result<Response> {
    run_command(&app, &access, pipeline, |cluster, name| cluster.leaders.resolve(name, HANDOVER_TIMEOUT))
        .await
}

/// Runs a command for a replicated pipeline, and shows the cluster afterwards. `command` returns `None` if
/// there is no such pipeline.
async fn run_command(
    app: &App,
    access: &Access,
    pipeline: String,
    command: fn(&Cluster, &str) -> Option<Result<(), disruptor_cluster::Error>>,
) -> Result<Response> {
    let cluster = cluster(app)?;
    cluster.replicas.ensure_running()?;
    super::lookup::refuse_partitioned(app, &pipeline)?;
    if cluster.elsewhere.has(&pipeline) {
        let detail = format!("this server has no replica of `{pipeline}`");
        return Err(
            ApiError::conflict(detail).help("send this to one of its `voters` in GET /api/v1/cluster")
        );
    }
    let shared = Arc::clone(&cluster);
    let name = pipeline.clone();
    match blocking(move || command(&shared, &name)).await? {
        Some(Ok(())) => Ok(json(&describe_cluster(app, access, &cluster))),
        Some(Err(error)) => Err(ApiError::later(error.to_string())),
        None => {
            let detail = format!("there is no replicated pipeline `{}`", pipeline.escape_debug());
            Err(ApiError::not_found(detail).code(Code::NotReplicated).help("GET /api/v1/cluster lists them"))
        }
    }
}

/// Join the cluster of another server
#[utoipa::path(
    post,
    path = "/api/v1/cluster/join",
    tag = "cluster",
    request_body = Seed,
    responses((status = 200, description = "This server has joined the cluster", body = ClusterDetails)),
)]
pub(super) async fn join(
    State(app): State<Shared>,
    access: Access,
    Payload(body): Payload,
) -> Result<Response> {
    let cluster = cluster(&app)?;
    let seed: Seed = super::object::parse(&body, r#"{"seed": "10.0.0.2:7946"}"#)?;
    let (shared, address) = (Arc::clone(&cluster), seed.seed.clone());
    blocking(move || shared.check_join(&address)).await??;
    let shared = Arc::clone(&cluster);
    blocking(move || shared.join(&seed.seed, JOIN_TIMEOUT))
        .await?
        .map_err(|error| ApiError::new(StatusCode::BAD_GATEWAY, error.to_string()))?;
    Ok(json(&describe_cluster(&app, &access, &cluster)))
}

/// Leave the cluster
///
/// The server hands over the pipelines that it leads, and follows none until it starts again.
#[utoipa::path(
    post,
    path = "/api/v1/cluster/leave",
    tag = "cluster",
    responses((status = 200, description = "This server has left the cluster", body = ClusterDetails)),
)]
pub(super) async fn leave(State(app): State<Shared>, access: Access) -> Result<Response> {
    let cluster = cluster(&app)?;
    let shared = Arc::clone(&cluster);
    let still_voting = blocking(move || shared.leave(HANDOVER_TIMEOUT)).await??;
    if !still_voting.is_empty() {
        let detail = format!("these pipelines aren't handed over yet: {}", still_voting.join(", "));
        return Err(ApiError::later(detail).help("this server may still vote; restart it, and repeat this"));
    }
    Ok(json(&describe_cluster(&app, &access, &cluster)))
}

/// Remove a server that is lost for good
///
/// The cluster then has one voter less. For a server that a new one has replaced, this only ends the alert.
#[utoipa::path(
    delete,
    path = "/api/v1/cluster/members/{node}",
    tag = "cluster",
    responses((status = 200, description = "The server no longer votes", body = ClusterDetails)),
)]
pub(super) async fn remove_member(
    State(app): State<Shared>,
    Path(node): Path<String>,
    access: Access,
) -> Result<Response> {
    let cluster = cluster(&app)?;
    let shared = Arc::clone(&cluster);
    let name = node.clone();
    if !blocking(move || shared.remove_server(&name)).await?? {
        let detail = format!("the cluster has no voter `{}`", node.escape_debug());
        return Err(ApiError::not_found(detail).help("GET /api/v1/cluster lists the voters"));
    }
    Ok(json(&describe_cluster(&app, &access, &cluster)))
}

/// Which servers a plan counts as lost.
#[derive(Clone, Debug, Default, Deserialize, IntoParams)]
#[serde(deny_unknown_fields, default)]
#[into_params(parameter_in = Query)]
pub(super) struct PlanQuery {
    /// Their names, separated by commas. The default is those that have been silent for 10 s.
    lost: Option<String>,
}

/// Show what a recovery would do
///
/// This changes nothing.
#[utoipa::path(
    get,
    path = "/api/v1/cluster/recover",
    tag = "cluster",
    params(PlanQuery),
    responses(
        (status = 200, description = "The lost servers, and what each survivor has", body = RecoveryPlan),
    ),
)]
pub(super) async fn plan_recovery(
    State(app): State<Shared>,
    Query(query): Query<PlanQuery>,
) -> Result<Response> {
    let cluster = cluster(&app)?;
    let lost: Option<Vec<_>> =
        query.lost.map(|names| names.split(',').map(|it| it.trim().to_owned()).collect());
    let plan = blocking(move || cluster.plan_recovery(lost.as_deref())).await??;
    let mut shown = build!(RecoveryPlan { lost: plan.lost, closed: plan.has_closed });
    // A *survivor* is a replica on a server that isn't lost. `is_chosen` marks the survivor from which a
    // recovery would continue.
    for survivor in plan.survivors {
        if is_pipeline_list(&survivor.name) {
            // The cluster's list of pipelines has replicas too. Show only the node that has the chosen one.
            if survivor.is_chosen {
                shown.list = Some(survivor.node);
            }
        } else {
            shown.replicas.push(build!(SurvivingReplica {
                pipeline: survivor.name,
                node: survivor.node,
                next: survivor.next,
                chosen: survivor.is_chosen
            }));
        }
    }
    Ok(json(&shown))
}

/// Whether a replica with this name holds the cluster's list of pipelines. The list is replicated like a
/// pipeline, under an empty name.
fn is_pipeline_list(name: &str) -> bool {
    name.is_empty()
}

/// Recover from the loss of a majority
///
/// Each pipeline without a leader continues from its best surviving replica. Acknowledged events that only the
/// lost servers had are dropped. Pipelines that have a leader are left alone. The request fails if a server
/// that isn't lost doesn't respond, and can be repeated.
#[utoipa::path(
    post,
    path = "/api/v1/cluster/recover",
    tag = "cluster",
    request_body = Option<LostServers>,
    responses((status = 200, description = "What was recovered", body = ClusterRecovery)),
)]
pub(super) async fn recover(State(app): State<Shared>, Payload(body): Payload) -> Result<Response> {
    let cluster = cluster(&app)?;
    let LostServers { lost, .. } = super::object::parse(&body, r#"{"lost": ["n1", "n2"]}"#)?;
    let recovered = blocking(move || cluster.recover(lost.as_deref())).await??;
    let mut recovery = ClusterRecovery::default();
    for replica in recovered {
        if is_pipeline_list(&replica.name) {
            recovery.list = Some(replica.node);
        } else {
            let pipeline =
                build!(RecoveredPipeline { name: replica.name, node: replica.node, next: replica.next });
            recovery.pipelines.push(pipeline);
        }
    }
    Ok(json(&recovery))
}
