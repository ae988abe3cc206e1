//! The work of a handler that blocks its thread.

use std::time::Duration;

use axum::http::StatusCode;

use super::problem::{ApiError, Result};
use crate::pipelines::Hosted;

/// How long a request waits for its change to be replicated.
pub(super) const NOTES_TIMEOUT: Duration = Duration::from_secs(5);

/// Runs a function that blocks on the disk, without holding up other requests.
pub(super) async fn blocking<T: Send + 'static>(run: impl FnOnce() -> T + Send + 'static) -> Result<T> {
    let failed = |error| ApiError::new(StatusCode::INTERNAL_SERVER_ERROR, format!("this failed: {error}"));
    tokio::task::spawn_blocking(run).await.map_err(failed)
}

/// Blocks until the pipeline's notes are replicated, because only then does a change that a request has saved
/// in them survive a failover. After `NOTES_TIMEOUT`, this fails with an error that asks the client to retry.
pub(super) fn wait_for_replicated_notes(hosted: &Hosted) -> Result {
    if hosted.pipeline.stream().wait_for_notes(NOTES_TIMEOUT) {
        return Ok(());
    }
    Err(ApiError::later(
        "the change was applied here, but the replicas haven't confirmed it, so a failover may undo it",
    )
    .help("send the request again"))
}
