//! Publishes the events of a complete body, and waits for their commit and for a stage's outcome.

use std::time::Duration;

use disruptor_api::{Code, Outcome as StageOutcome, Published, build};
use disruptor_decode::Events;
use disruptor_engine::Outcome;

use super::envelope::{Envelope, Place};
use super::progress::{Progress, Sent, wait_for_commit};
use crate::http::OnLogged;
use crate::http::lookup::check_stage;
use crate::http::problem::{ApiError, Result};
use crate::pipeline::Turn;
use crate::pipelines::{Claim, Hosted};

/// The default and the maximum time for which a request waits for a stage.
const DEFAULT_WAIT_SECONDS: f64 = 30.0;
const MAX_WAIT_SECONDS: f64 = 300.0;

/// Publishes events, and waits until they are committed.
pub(super) async fn store(
    hosted: &Hosted,
    envelope: &Envelope,
    events: &Events,
    claim: Option<Claim<'_>>,
    on_logged: OnLogged<'_>,
) -> Result<Published> {
    let timeout_seconds = check_wait(hosted, envelope, events)?;
    let (sent, progress) = publish_and_commit(hosted, envelope, events, claim, on_logged).await?;
    let Some(Sent { receipt, .. }) = sent.last() else {
        // The request has no events. Still fail if its idempotency key was used for a request that had some.
        envelope.check_key_reuse(hosted, events)?;
        let last_committed = hosted.pipeline.stream().committed() - 1;
        return Ok(build!(Published { sequence: last_committed }));
    };
    let mut published = build!(Published { hint: events.hint.map(str::to_owned), ..progress.to_published() });
    // `check_wait` has ensured that a request with `until` has only one event, so `receipt` is that event's.
    if let Some(stage) = envelope.query.until.as_deref() {
        let timeout = Duration::from_secs_f64(timeout_seconds);
        match tokio::time::timeout(timeout, hosted.pipeline.outcome(receipt, stage)).await {
            Ok(Ok(outcome)) => add_outcome(&mut published, outcome),
            // The pipeline has closed, but the event is stored. An idempotent request gets an error, so that
            // the client retries and learns the outcome. Any other request gets no error, because its retry
            // would store the event twice.
            Ok(Err(error)) if envelope.is_idempotent() => return Err(error.into()),
            _ => published.outcome = Some(StageOutcome::Pending),
        }
    }
    Ok(published)
}

/// Publishes events in chunks, and waits until they are committed. Returns the chunks and their totals.
async fn publish_and_commit(
    hosted: &Hosted,
    envelope: &Envelope,
    events: &Events,
    claim: Option<Claim<'_>>,
    on_logged: OnLogged<'_>,
) -> Result<(Vec<Sent>, Progress)> {
    let turn = take_turn(hosted)?;
    let mut sent = Vec::new();
    let max_events = hosted.pipeline.stream().ring_size() / 2;
    let publish_result = envelope.publish(hosted, events, max_events, Place::WHOLE_REQUEST, &mut sent).await;
    // The idempotency key needs its lock only while the events are being queued.
    drop(claim);
    // The events' order is fixed, so `on_logged` can let the connection's next request start. With an
    // exclusive `turn`, skip the call: the next request would fail to get the turn.
    if !turn.is_exclusive() {
        on_logged();
    }
    // Even if publishing has failed, wait for the events that were sent, so that the error can count them.
    let is_idempotent = envelope.is_idempotent();
    let mut progress = Progress::default();
    for sent in &sent {
        let result = wait_for_commit(hosted, &sent.receipt, is_idempotent).await;
        let sequence = result.map_err(|failure| progress.add_count_to(failure))?;
        progress.add(sequence, sent);
    }

    publish_result.map_err(|failure| progress.add_count_to(failure))?;
    drop(turn);
    Ok((sent, progress))
}

/// Checks the parameters `until` and `timeout`, and returns the timeout in seconds.
fn check_wait(hosted: &Hosted, envelope: &Envelope, events: &Events) -> Result<f64> {
    if let Some(stage) = envelope.query.until.as_deref() {
        check_stage(hosted, stage)?;
        if events.len() > 1 {
            let detail = format!("`until` needs exactly one event, but the request has {}", events.len());
            return Err(ApiError::bad_request(detail).help("send them one by one, or leave `until` out"));
        }
    }
    let timeout = envelope.query.timeout.unwrap_or(DEFAULT_WAIT_SECONDS);
    if !(0.0..=MAX_WAIT_SECONDS).contains(&timeout) {
        return Err(ApiError::invalid_parameter(format!(
            "`timeout` must be from 0 to {MAX_WAIT_SECONDS} seconds"
        )));
    }
    Ok(timeout)
}

/// Adds to a response what the stage in `until` has done with the event.
fn add_outcome(published: &mut Published, outcome: Outcome) {
    let (outcome, reason) = match outcome {
        Outcome::Handled => (StageOutcome::Handled, None),
        Outcome::Rejected(reason) => (StageOutcome::Rejected, Some(reason)),
        Outcome::Dead(reason) => (StageOutcome::Dead, Some(reason)),
        Outcome::Withheld { by } => (StageOutcome::Withheld, Some(format!("by `{by}`"))),
        _ => (StageOutcome::Pending, None),
    };
    published.outcome = Some(outcome);
    published.reason = reason;
}

/// Acquires the right to publish. If the pipeline has a single producer, another request may already hold
/// that right.
pub(super) fn take_turn(hosted: &Hosted) -> Result<Turn> {
    hosted.pipeline.turn().ok_or_else(|| {
        let detail = "another request is publishing, and this pipeline has a single producer";
        ApiError::conflict(detail)
            .code(Code::ProducerBusy)
            .help("retry when that request has finished")
            .retry(Duration::from_secs(1))
    })
}
