//! Waits until this server has the committed events, for responses that depend on where a pipeline ends.

use std::time::{Duration, Instant};

use disruptor_engine::{Sequence, Stream};

use super::lookup::find;
use super::problem::ApiError;
use crate::app::App;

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
pub(super) async fn catch_up_with_leader(app: &App, name: &str) -> Result<(), ApiError> {
    let Some(cluster) = app.cluster.as_ref().filter(|it| it.has_replica(name)) else { return Ok(()) };
    // Ask the cluster for the last committed sequence, instead of trusting this server's replica. This server
    // may have been cut off or paused, and may not know yet that another leader has replaced it.
    let last_committed =
        cluster.read_index(name).await.map_err(|error| ApiError::later(error.to_string()))?;
    let hosted = find(app, name)?;
    let committed_end = || last_committed + 1;
    wait_for_commit(hosted.pipeline.stream(), committed_end).await
}

/// Waits until the events below `end` are committed, and fails after `TIMEOUT`. `end` is a closure, so that a
/// caller can lower it if the stream becomes shorter during the wait.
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
