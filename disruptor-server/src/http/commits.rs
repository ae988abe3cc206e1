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

/// Waits until this server has every event that Raft has committed for a pipeline, and fails if that can't be
/// confirmed. Does nothing for a pipeline that isn't on Raft.
///
/// The pipeline may be reopened meanwhile, so the caller must look it up again afterwards.
pub(super) async fn confirm_lead(app: &App, name: &str) -> Result<(), ApiError> {
    // `has` is true if this server has a replica of the pipeline.
    let Some(cluster) = app.cluster.as_ref().filter(|it| it.is_raft() && it.has(name)) else { return Ok(()) };
    // Ask the cluster for the last committed sequence. This server's own may be outdated, because a leader
    // that was cut off or paused may not know yet that it was replaced.
    let last_committed =
        cluster.read_index(name).await.map_err(|error| ApiError::later(error.to_string()))?;
    let hosted = find(app, name)?;
    wait_for_commit(hosted.pipeline.stream(), || last_committed + 1).await
}

/// Makes sure that this server has a pipeline's newest events, which a later leader may have added.
///
/// Call this if a client names an event that this server lacks, before telling the client that the pipeline
/// was replaced. The event may merely be on a new leader that this server doesn't know of yet.
///
/// On Raft, [`confirm_lead`] waits for those events. On NATS, this fails if another server may have taken
/// over.
pub(super) async fn confirm_end(app: &App, name: &str) -> Result<(), ApiError> {
    let nats_cluster = app.cluster.as_ref().filter(|it| !it.is_raft() && it.has(name));
    // `confirm_lead` handles all other cases: a replica on Raft, or no replica at all.
    let Some(cluster) = nats_cluster else { return confirm_lead(app, name).await };
    let cluster = Arc::clone(cluster);
    let pipeline = name.to_owned();
    // `leads_log` blocks while it checks that the pipeline's log in NATS shows no later leader.
    let answer = blocking(move || cluster.leads_log(&pipeline)).await?;
    let still_leads = answer.map_err(|error| ApiError::later(error.to_string()))?;
    if !still_leads {
        return Err(ApiError::later(format!("another server may have taken over `{name}`")));
    }
    Ok(())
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
