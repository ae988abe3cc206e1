//! Waits until this server has the committed events, for responses that depend on where a pipeline ends.

use std::time::Duration;

use disruptor_engine::{Sequence, Stream};

use super::lookup::find;
use super::problem::{ApiError, Result};
use crate::app::App;
use crate::pipelines::Hosted;
use crate::util::poll_until;

/// How long a request waits for events that were published earlier to be committed.
const TIMEOUT: Duration = Duration::from_secs(5);

const POLL_INTERVAL: Duration = Duration::from_millis(1);

/// Waits until this server has every event that Raft has committed for a pipeline, and fails if that can't be
/// confirmed. Does nothing for a pipeline that isn't replicated.
///
/// Call this before telling a client that an event doesn't exist. The event may be on a new leader that this
/// server doesn't know of yet.
///
/// The pipeline may be reopened meanwhile, so the caller must look it up again afterwards.
pub(super) async fn catch_up_with_leader(app: &App, name: &str) -> Result {
    let Some(cluster) = app.cluster.as_ref().filter(|it| it.replicas.has(name)) else { return Ok(()) };
    // Ask the cluster for the last committed sequence, instead of trusting this server's replica. This server
    // may have been cut off or paused, and may not know yet that another leader has replaced it.
    let (last_committed, _) =
        cluster.read_index(name).await.map_err(|error| ApiError::later(error.to_string()))?;
    wait_for_commit(find(app, name)?.pipeline.stream(), || last_committed + 1).await
}

/// Waits until a read of this pipeline sees every event that was acknowledged before, on any server.
pub(super) async fn make_linearizable(app: &App, hosted: &Hosted) -> Result {
    let Some(cluster) = &app.cluster else { return Ok(()) };
    let definition = hosted.pipeline.spec();
    let log = definition.service.as_deref().unwrap_or(&definition.name);
    if definition.service.is_none() && !definition.is_replicated() {
        return Ok(());
    }
    let end = cluster.read_index(log).await.map_err(unconfirmed)?.0 + 1;
    // Each server derives a service's outputs from the service's log.
    let service = if log == definition.name { None } else { app.pipelines.services().get(log).cloned() };
    let reached =
        || service.as_ref().map_or_else(|| hosted.pipeline.stream().committed(), |it| it.status().processed);
    if poll_until(TIMEOUT, POLL_INTERVAL, || reached() >= end).await {
        return Ok(());
    }
    Err(unconfirmed(format!("this server has reached only sequence {} of {end} in `{log}`", reached())))
}

/// Returns the error for a read that can't be made linearizable.
pub(super) fn unconfirmed(reason: impl ToString) -> ApiError {
    ApiError::later(reason.to_string()).help("try again, or ask for a `stale` read of what this server has")
}

/// Waits until the events below `end` are committed, and fails after `TIMEOUT`. `end` is a closure, so that a
/// caller can lower it if the stream becomes shorter during the wait.
pub(super) async fn wait_for_commit(stream: &Stream, end: impl Fn() -> Sequence) -> Result {
    if poll_until(TIMEOUT, POLL_INTERVAL, || stream.committed() >= end()).await {
        return Ok(());
    }
    Err(ApiError::later(format!("event {} isn't committed yet", stream.committed())))
}
