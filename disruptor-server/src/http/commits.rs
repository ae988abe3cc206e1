//! Waits until this server has the committed events, for responses that depend on where a pipeline ends.

use std::sync::Arc;
use std::time::{Duration, Instant};

use disruptor_engine::{Sequence, Stream};

use super::blocking::blocking;
use super::lookup::find;
use super::problem::ApiError;
use crate::app::App;

/// How long a request waits for events that were published earlier to be committed.
const TIMEOUT: Duration = Duration::from_secs(5);

const POLL_INTERVAL: Duration = Duration::from_millis(1);

/// For a pipeline on Raft, waits until this server has every event that the cluster has committed, and fails
/// if that can't be confirmed. This is needed because a leader that was cut off or paused may not know yet
/// that it was replaced. The pipeline may be reopened meanwhile, so the caller must look it up again
/// afterwards.
pub(super) async fn confirm_lead(app: &App, name: &str) -> Result<(), ApiError> {
    let Some(cluster) = app.cluster.as_ref().filter(|it| it.is_raft() && it.has(name)) else { return Ok(()) };
    let last = cluster.read_index(name).await.map_err(|error| ApiError::later(error.to_string()))?;
    let hosted = find(app, name)?;
    wait_for_commit(hosted.pipeline.stream(), || last + 1).await
}

/// Like [`confirm_lead`], and on NATS fails unless the log there shows that no other server has taken over.
/// Call this before telling a client that its pipeline was replaced because it lacks an event.
pub(super) async fn confirm_end(app: &App, name: &str) -> Result<(), ApiError> {
    let Some(cluster) = app.cluster.as_ref().filter(|it| !it.is_raft() && it.has(name)) else {
        return confirm_lead(app, name).await;
    };
    let cluster = Arc::clone(cluster);
    let pipeline = name.to_owned();
    match blocking(move || cluster.leads_log(&pipeline)).await? {
        Ok(true) => Ok(()),
        Ok(false) => Err(ApiError::later(format!("another server may have taken over `{name}`"))),
        Err(error) => Err(ApiError::later(error.to_string())),
    }
}

/// Waits until the events below `end` are committed.
pub(super) async fn wait_for_commit(stream: &Stream, end: impl Fn() -> Sequence) -> Result<(), ApiError> {
    let started = Instant::now();
    while stream.committed() < end() {
        if started.elapsed() >= TIMEOUT {
            return Err(ApiError::later(format!("event {} isn't committed yet", stream.committed())));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}
