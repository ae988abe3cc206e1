//! Waits for a service: for its replies, and for it to take requests while it is busy or recovering.

use std::time::{Duration, Instant};

use disruptor_cluster::Turn;
use disruptor_engine::memory::{Account, Use};
use disruptor_service::CallError;

use crate::app::App;
use crate::http::body::{count_refusal, resize_patiently};
use crate::http::commits::unconfirmed;
use crate::http::problem::Result;
use crate::services::{Answers, Changed, Payer, QueryLimits, RequestError, Responding, ServiceHost};

/// How long a request waits for a recovery to end. Most recoveries are short.
pub(super) const RECOVERY_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns the sequence that the service must have processed before it answers a linearizable query, or -1 if
/// there is nothing to wait for, as without a cluster. Fails if the cluster can't confirm that sequence
/// within the query's timeout.
pub(super) async fn read_index(
    app: &App,
    service: &ServiceHost,
    limits: QueryLimits,
) -> Result<(i64, Option<Turn>)> {
    let Some(cluster) = &app.cluster else { return Ok((-1, None)) };
    let reading =
        tokio::time::timeout_at((limits.arrived + limits.timeout).into(), cluster.read_index(&service.name));
    match reading.await {
        Ok(Ok(confirmed)) => Ok(confirmed),
        Ok(Err(error)) => Err(unconfirmed(error)),
        Err(_) => Err(unconfirmed("no majority has confirmed the leader within the timeout")),
    }
}

/// Answers at least the first of the queries. If the budget has no room for that answer, this waits for the
/// memory, and runs the query again.
pub(super) async fn run_queries(
    app: &App,
    service: &ServiceHost,
    account: &Account,
    name: Option<&str>,
    identity: Option<&disruptor_service::Caller>,
    bodies: &[&[u8]],
    limits: QueryLimits,
) -> Result<Answers, RequestError> {
    let mut reserved = None;
    loop {
        let payer = Payer { account, has_reserved: reserved.is_some() };
        // The wait for the replies needs no timeout here, because the query applies its own, with an
        // error that names the cause.
        let query = || service.backend.query(name, bodies, identity, limits, payer);
        let responding = send_with_retries(app, service, limits.arrived, limits.timeout, query).await?;
        // `after` is negative unless the service must have processed a sequence before it answers.
        let answers = if limits.after >= 0 {
            wait_for_reply_after(app, service, responding, limits.after).await
        } else {
            responding.await
        }?;
        if !answers.list.is_empty() {
            return Ok(answers);
        }
        let reservation = reserved.insert(account.empty(Use::Requests));
        // Box this future, so that the futures of all other queries stay small.
        if !Box::pin(resize_patiently(reservation, answers.lacking_bytes)).await {
            count_refusal(app);
            return Err(RequestError::NoMemory);
        }
    }
}

/// Waits for the reply to a query that is answered only after the service has processed `sequence`. Fails if
/// the server stops before the service has got that far.
async fn wait_for_reply_after(
    app: &App,
    service: &ServiceHost,
    mut responding: Responding<Answers>,
    sequence: i64,
) -> Result<Answers, RequestError> {
    let mut stops = app.stops();
    tokio::select! {
        biased;
        replied = &mut responding => return replied,
        _ = stops.wait_for(|stops| *stops) => {}
    }
    // The server is stopping. Don't delay the stop by waiting for the service to process `sequence`. But if
    // the service has already done so, wait for the reply.
    let first_unprocessed = service.status().processed;
    if first_unprocessed <= sequence {
        return Err(RequestError::Stopping);
    }
    drop(stops);
    responding.await
}

/// Calls `send`, and retries while the service is busy or recovering. A retry happens whenever the service
/// makes progress or changes its status.
///
/// Gives up, and returns the last error, when the server stops or `timeout` has passed since `arrived`. For a
/// recovering service, the timeout is at most `RECOVERY_TIMEOUT`.
pub(super) async fn send_with_retries<T>(
    app: &App,
    service: &ServiceHost,
    arrived: Instant,
    timeout: Duration,
    send: impl Fn() -> Result<T, RequestError>,
) -> Result<T, RequestError> {
    // Most requests succeed at once, so try once without the cost of listening for changes.
    match send() {
        Err(error) if retry_time_limit(&error, timeout).is_some() => {}
        sent => return sent,
    }
    loop {
        // Start to listen, and only then try again. Otherwise a change right after a failed attempt could be
        // missed.
        let changed = service.backend.changed();
        let error = match send() {
            Ok(sent) => return Ok(sent),
            Err(error) => error,
        };
        let Some(max_wait) = retry_time_limit(&error, timeout) else { return Err(error) };
        if !Box::pin(wait_for_change(app, changed, arrived + max_wait)).await {
            return Err(error);
        }
    }
}

/// Returns for how long after its arrival a request is repeated if it gets this error, or `None` if the error
/// is final.
fn retry_time_limit(error: &RequestError, timeout: Duration) -> Option<Duration> {
    match error {
        RequestError::Service(CallError::Busy) => Some(timeout),
        RequestError::Service(CallError::Recovering) => Some(timeout.min(RECOVERY_TIMEOUT)),
        _ => None,
    }
}

/// Waits until the service changes. Returns false if the deadline passes first, or the server stops.
pub(super) async fn wait_for_change(app: &App, changed: Changed, deadline: Instant) -> bool {
    let mut stops = app.stops();
    // Check the deadline first. The `select!` prefers a change, so a service that keeps changing would
    // otherwise keep the caller retrying past the deadline.
    if Instant::now() >= deadline {
        return false;
    }
    tokio::select! {
        biased;
        _ = stops.wait_for(|stops| *stops) => false,
        () = changed => true,
        () = tokio::time::sleep_until(deadline.into()) => false,
    }
}
