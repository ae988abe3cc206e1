//! Consumer groups: creating, showing, rewinding and deleting them.

mod pull;
mod report;

use std::sync::{Arc, Weak};
use std::time::Duration;

use axum::extract::State;
use axum::http::StatusCode;
use axum::response::Response;
use disruptor_api::{Code, GroupList, GroupSettings, GroupStart, GroupStatus, Rewind, build};
use disruptor_engine::{Group, GroupError, GroupOptions, PublishError, Start, Stream};

use super::Shared;
use super::access::Access;
use super::blocking::{NOTES_TIMEOUT, blocking};
use super::extract::{Path, Payload};
use super::lookup::{MAX_LISTED_NAMES, check_stage, find, find_as_leader};
use super::object::parse;
use super::problem::{ApiError, Result, json, json_with_status};
use crate::app::App;
use crate::cluster::export_groups;
use crate::pipeline::groups::{status, statuses};
use crate::pipelines::{Hosted, Pipelines};

pub(super) use pull::*;
pub(super) use report::*;

/// How often expired leases are ended while no worker pulls.
const MAINTENANCE_INTERVAL: Duration = Duration::from_millis(500);

/// The names in the path of a group.
#[derive(Clone, Debug, serde::Deserialize)]
pub(super) struct Names {
    pipeline: String,
    group: String,
}

impl From<GroupError> for ApiError {
    fn from(error: GroupError) -> Self {
        let detail = error.to_string();
        match error {
            GroupError::Unknown { .. } => Self::new(StatusCode::NOT_FOUND, detail).code(Code::GroupNotFound),
            GroupError::Invalid { .. } => Self::invalid_parameter(detail),
            GroupError::NoUpstream { .. } => Self::new(StatusCode::CONFLICT, detail),
            GroupError::Standby => PublishError::Standby.into(),
            GroupError::Closed => Self::later("the pipeline is closing, for example to change its leader")
                .help("send the request again"),
            GroupError::Stream(error @ disruptor_engine::ConsumeError::Gone { first, .. }) => {
                Self::from(error).help(format!("start at {first}, the oldest retained event"))
            }
            // The disk or the replicas may recover, and every request of a worker is safe to repeat.
            _ => Self::later(detail),
        }
    }
}

/// Returns the group with this name. If there is none, the error lists the groups that exist.
pub(super) fn find_group(stream: &Stream, name: &str) -> Result<Group> {
    stream.group(name).map_err(|error| match error {
        GroupError::Unknown { .. } => {
            let names = stream.groups().into_iter().map(|group| group.name).take(MAX_LISTED_NAMES);
            ApiError::from(error).help("create it with PUT …/groups/NAME").known(names.collect())
        }
        error => error.into(),
    })
}

/// Returns a pipeline whose groups this server may change. Fails on a standby, and for a service's outputs on
/// any server but the service's leader.
pub(super) fn find_with_writable_groups(app: &App, name: &str) -> Result<Arc<Hosted>> {
    let hosted = find_as_leader(app, name)?;
    if hosted.pipeline.runs_stages() { Ok(hosted) } else { Err(PublishError::Standby.into()) }
}

/// Runs `change`, which changes a pipeline's consumer groups, on a thread that may block. If the groups are
/// replicated, this succeeds only once the change is replicated too.
pub(super) async fn change_and_replicate<T: Send + 'static>(
    app: &Shared,
    hosted: Arc<Hosted>,
    change: impl FnOnce(&Hosted) -> Result<T> + Send + 'static,
) -> Result<T> {
    // Limit the threads that wait for this pipeline's groups, so that other pipelines still get threads.
    let permit = Arc::clone(&hosted.group_threads).acquire_owned().await;
    let definition = hosted.pipeline.spec();
    let service = definition.service.as_ref().filter(|it| **it != definition.name && app.cluster.is_some());
    let service_log = service.map(|service| find(app, service)).transpose()?;
    let run = move || {
        // The thread keeps running even if the request is cancelled, so the thread owns the permit.
        let _permit = permit;
        let result = change(&hosted)?;
        // Usually `change` itself waits for the replicas. But a service's outputs aren't replicated, so their
        // groups must be copied into the service's log, which is.
        if let Some(log) = service_log
            && log.pipeline.spec().is_replicated()
        {
            let log = log.pipeline.stream();
            export_groups(log, &hosted.pipeline).map_err(|error| ApiError::later(error.to_string()))?;
            if !log.wait_for_notes(NOTES_TIMEOUT) {
                return Err(GroupError::Unconfirmed.into());
            }
        }
        Ok::<_, ApiError>(result)
    };
    blocking(run).await?
}

/// Converts the start that a request names into a start in the stream.
fn start_in_stream(stream: &Stream, start: GroupStart) -> Result<Start> {
    Ok(match start {
        GroupStart::New => Start::Live,
        GroupStart::At(sequence) => Start::At(sequence),
        GroupStart::Since(time) => Start::At(stream.sequence_at(time)?),
        _ => Start::First,
    })
}

/// Ends expired leases and frees the memory of unused groups, until the server stops.
pub(crate) async fn maintain(pipelines: Weak<Pipelines>) {
    loop {
        tokio::time::sleep(MAINTENANCE_INTERVAL).await;
        let Some(pipelines) = pipelines.upgrade() else { return };
        let maintain = move || {
            // Keep only weak references, so that a pipeline can close while another is being maintained.
            let all: Vec<_> = pipelines.list().iter().map(Arc::downgrade).collect();
            // Skip the outputs of services that another server leads, because their groups run on that
            // server.
            let run_here = all.iter().filter_map(Weak::upgrade).filter(|it| it.pipeline.runs_stages());
            for hosted in run_here {
                hosted.pipeline.stream().maintain_groups();
            }
        };
        // If the task fails, the runtime is shutting down.
        let _ = blocking(maintain).await;
    }
}

/// Create a consumer group, or change its settings
///
/// An existing group keeps its progress. Omitted settings get their defaults, so a worker that sends this
/// request at each start must send all of the group's settings. Changing them needs the role `admin`.
#[utoipa::path(
    put,
    path = "/api/v1/disruptor/{pipeline}/groups/{group}",
    tag = "groups",
    request_body = Option<GroupSettings>,
    responses(
        (status = 201, description = "The group was created", body = GroupStatus),
        (status = 200, description = "The group existed, and has these settings now", body = GroupStatus),
    ),
)]
pub(super) async fn put_group(
    State(app): State<Shared>,
    Path(names): Path<Names>,
    access: Access,
    Payload(body): Payload,
) -> Result<Response> {
    let hosted = find_with_writable_groups(&app, &names.pipeline)?;
    let settings: GroupSettings = parse(&body, r#"JSON such as {"ack_wait": "30 s", "attempts": 5}"#)?;
    if let Some(stage) = &settings.after {
        check_stage(&hosted, stage)?;
    }
    let start = settings.start.unwrap_or_default();
    // A forgotten `after` must not give the workers what a map or a filter has kept from them.
    let followed = hosted.pipeline.stream().group(&names.group).ok().and_then(|it| it.info().options.after);
    let after = settings.after.or(followed.filter(|stage| check_stage(&hosted, stage).is_ok()));
    let mut options = GroupOptions::default();
    options.ack_wait = settings.ack_wait.map_or(options.ack_wait, |span| span.0);
    options.attempts = settings.attempts.unwrap_or(options.attempts);
    options.max_pending = settings.max_pending.unwrap_or(options.max_pending);
    // Every event has passed the journal, so naming it is the same as naming no stage.
    options.after = after.filter(|stage| stage != "journal");
    // The admin role is needed only to change an existing group's settings. `create_or_update` finds out
    // whether the request does that, so don't fail here.
    let admin_check = access.require(crate::Role::Admin);
    // A service's newest outputs may not be on disk yet, and `start` must take them into account.
    hosted.flush().await;
    let put = move |hosted: &Hosted| {
        create_or_update(hosted.pipeline.stream(), &names.group, &options, start, admin_check)
    };
    change_and_replicate(&app, hosted, put).await
}

/// Creates a group, or sets the options of an existing one, and responds with its status. Only an admin may
/// change the options of an existing group. `admin_check` is `Ok` if the caller is an admin.
fn create_or_update(
    stream: &Stream,
    name: &str,
    options: &GroupOptions,
    start: GroupStart,
    admin_check: Result,
) -> Result<Response> {
    let (status_code, start) = match stream.group(name) {
        // An existing group keeps its progress and ignores the start, so any value will do.
        Ok(_) => (StatusCode::OK, Start::First),
        // The group doesn't exist, or can't be read. A read error can be ignored here: the calls below load
        // the group again, and fail if the error persists.
        Err(_) => (StatusCode::CREATED, start_in_stream(stream, start)?),
    };
    let info = match admin_check {
        Ok(()) => stream.create_group(name, options, start)?.info(),
        Err(forbidden) => {
            // Don't rely on the look-up above: another request may have created or changed the group since.
            let info = stream.create_group_if_missing(name, options, start)?.info();
            if info.options != *options {
                let help = "the group exists with other settings: send its settings, or use an admin token";
                return Err(forbidden.help(help));
            }
            info
        }
    };
    Ok(json_with_status(status_code, &status(info)))
}

/// List the consumer groups of a pipeline
#[utoipa::path(
    get,
    path = "/api/v1/disruptor/{pipeline}/groups",
    tag = "groups",
    responses((status = 200, description = "The groups", body = GroupList)),
)]
pub(super) async fn list_groups(State(app): State<Shared>, Path(pipeline): Path<String>) -> Result<Response> {
    let groups = statuses(find(&app, &pipeline)?.pipeline.stream());
    Ok(json(&build!(GroupList { groups })))
}

/// Show a consumer group
#[utoipa::path(
    get,
    path = "/api/v1/disruptor/{pipeline}/groups/{group}",
    tag = "groups",
    responses((status = 200, description = "The group", body = GroupStatus)),
)]
pub(super) async fn get_group(State(app): State<Shared>, Path(names): Path<Names>) -> Result<Response> {
    let group = find_group(find(&app, &names.pipeline)?.pipeline.stream(), &names.group)?;
    Ok(json(&status(group.info())))
}

/// Delete a consumer group
///
/// Retention no longer keeps events for the group. Its dead letters stay.
#[utoipa::path(
    delete,
    path = "/api/v1/disruptor/{pipeline}/groups/{group}",
    tag = "groups",
    responses((status = 204, description = "The group was deleted")),
)]
pub(super) async fn delete_group(State(app): State<Shared>, Path(names): Path<Names>) -> Result<StatusCode> {
    let hosted = find_with_writable_groups(&app, &names.pipeline)?;
    change_and_replicate(&app, hosted, move |hosted| {
        Ok(hosted.pipeline.stream().remove_group(&names.group)?)
    })
    .await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Move a consumer group to an earlier or a later event
///
/// All leases end, and every event from `start` on is delivered again.
#[utoipa::path(
    post,
    path = "/api/v1/disruptor/{pipeline}/groups/{group}/rewind",
    tag = "groups",
    request_body = Rewind,
    responses((status = 200, description = "The group at its new position", body = GroupStatus)),
)]
pub(super) async fn rewind_group(
    State(app): State<Shared>,
    Path(names): Path<Names>,
    Payload(body): Payload,
) -> Result<Response> {
    let hosted = find_with_writable_groups(&app, &names.pipeline)?;
    let Rewind { start, .. } = parse(&body, r#"JSON such as {"start": "first"}"#)?;
    // A service's newest outputs may not be on disk yet, and `start` must take them into account.
    hosted.flush().await;
    let rewind = move |hosted: &Hosted| {
        let stream = hosted.pipeline.stream();
        let group = find_group(stream, &names.group)?;
        group.rewind(start_in_stream(stream, start)?)?;
        Ok(json(&status(group.info())))
    };
    change_and_replicate(&app, hosted, rewind).await
}
