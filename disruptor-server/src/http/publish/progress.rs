//! Waits until a request's events are committed, and counts them for its response or its failure.

use std::time::Duration;

use axum::response::Response;
use disruptor_api::{Code, Published, build};
use disruptor_engine::{CommitError, Receipt};

use crate::http::last_event::LastEvent;
use crate::http::problem::{ApiError, Result, json};
use crate::pipelines::Hosted;

/// How long a request waits for its events to be replicated.
const REPLICATION_TIMEOUT: Duration = Duration::from_secs(10);

/// Events that were published to the queue.
pub(super) struct Sent {
    /// The receipt of the last event.
    pub(super) receipt: Receipt,
    pub(super) events: u64,
}

/// The events of a request that are committed.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Progress {
    /// The sequence of the last committed event.
    sequence: i64,
    pub(super) events: u64,
    /// Whether this request stored any of the events. If not, an earlier request with the same key stored
    /// them all.
    pub(super) has_new: bool,
}

impl Progress {
    /// Counts events that are now committed. `sequence` is that of the last one.
    pub(super) fn add(&mut self, sequence: i64, sent: &Sent) {
        self.sequence = sequence;
        self.events += sent.events;
        self.has_new |= sent.receipt.is_new();
    }

    pub(super) fn to_published(self) -> Published {
        let Self { sequence, events, has_new } = self;
        build!(Published { sequence, events, duplicate: !has_new })
    }

    /// Records in a failure how many events were stored despite the failure.
    pub(super) fn add_count_to(self, failure: ApiError) -> ApiError {
        // If nothing is new, `self.events` counts events that an earlier request with the same idempotency
        // key has stored. `IdempotencyKeyReused` shows that this request isn't a retry of that one. So those
        // events aren't this request's.
        let counts_other_request = failure.has_code(Code::IdempotencyKeyReused) && !self.has_new;
        if counts_other_request { failure } else { failure.add_stored_events(self.events) }
    }
}

/// Waits until the events of `receipt` are committed, and returns the last one's sequence. A failure says how
/// many of them are stored. `is_idempotent` says whether a retry of the request would be deduplicated.
pub(super) async fn wait_for_commit(hosted: &Hosted, receipt: &Receipt, is_idempotent: bool) -> Result<i64> {
    let is_replicated = hosted.pipeline.spec().is_replicated();
    let result = if is_replicated {
        // Replication can stall indefinitely.
        let waited = tokio::time::timeout(REPLICATION_TIMEOUT, receipt.committed()).await;
        waited.unwrap_or(Err(CommitError::Timeout))
    } else {
        // A local commit needs no timer. `committed_unless_broken` returns `Timeout` by itself if the journal
        // has failed and can't be opened again.
        receipt.committed_unless_broken().await
    };
    result.map_err(|error| {
        let failure = explain_failed_commit(error, is_replicated, is_idempotent);
        failure.add_stored_events(receipt.committed_events() as u64)
    })
}

/// Returns the failure that tells a client whether it may send the events again.
fn explain_failed_commit(error: CommitError, is_replicated: bool, is_idempotent: bool) -> ApiError {
    // Only `Lost` proves that the events aren't stored. After any other error, such as a closed stream, they
    // may still be committed.
    let is_retry_safe = error == CommitError::Lost || is_idempotent;
    let failure = if is_replicated && error == CommitError::Timeout {
        ApiError::later("replication timed out; the event may still be committed")
            .help("send it again with the same Idempotency-Key")
    } else {
        ApiError::from(error)
    };
    if is_retry_safe {
        return failure;
    }
    // A retry could store the events twice, so report an unknown outcome, which clients don't retry.
    failure.into_unknown_outcome().help("the events may be stored: look for them before you send them again")
}

/// Returns the response to a request whose events are committed.
pub(super) fn acknowledge(hosted: &Hosted, published: &Published) -> Response {
    let mut response = json(published);
    let (name, tag) = LastEvent::of(hosted, published.sequence).to_tag();
    response.headers_mut().insert(name, tag);
    response
}
