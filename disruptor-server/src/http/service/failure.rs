//! Turns the errors of calls and queries into responses.

use std::time::Duration;

use axum::http::StatusCode;
use disruptor_api::Code;
use disruptor_engine::PublishError;
use disruptor_service::{CallError, Failure, FailureKind};

use crate::http::body::memory_full;
use crate::http::problem::ApiError;
use crate::http::target::Route;
use crate::services::{RequestError, ServiceHost};

/// Converts the error of a call or a query to a response.
///
/// A call that may have been applied must never get a 503 (`ApiError::later`). Clients retry a 503 even
/// without an idempotency key, so the call could be applied twice.
pub(super) fn to_http_error(service: &ServiceHost, route: Route<'_>, error: RequestError) -> ApiError {
    match error {
        RequestError::Service(error) => call_failure(service, route, error),
        RequestError::Invalid(detail) => ApiError::bad_request(detail).code(Code::InvalidInput),
        RequestError::Stopping => ApiError::later("the server is stopping"),
        RequestError::NoMemory => memory_full("the server has no memory for the answer now"),
        RequestError::NoQuery => no_query(service, route),
        RequestError::Reply(sequence, error) => internal(format!(
            "the service replied at sequence {sequence}, but not with JSON or postcard: {error}"
        )),
    }
}

/// Converts an error that the service itself has returned.
fn call_failure(service: &ServiceHost, route: Route<'_>, error: CallError) -> ApiError {
    match error {
        // The call may be in the log already. A 503 would make the client retry, and so could apply it twice.
        CallError::Timeout if route == Route::Call => unknown_outcome("no reply arrived before the timeout"),
        CallError::Interrupted { reason } if route == Route::Call => unknown_outcome(&reason),
        // These two arms are for queries, which change nothing, and are safe to repeat.
        CallError::Timeout => {
            ApiError::new(StatusCode::GATEWAY_TIMEOUT, "no reply arrived before the timeout")
        }
        CallError::Interrupted { reason } => {
            ApiError::later(format!("the request was interrupted: {reason}"))
        }
        // In an outage, such as a replay after a restart, the service answers no requests at all.
        CallError::Recovering => match service.outage_reason() {
            Some(reason) => ApiError::later(reason).code(Code::ServiceRecovering),
            None => ApiError::later(format!(
                "the service hasn't caught up: it has only applied the log entries before sequence {}",
                service.status().processed
            )),
        },
        CallError::Closed => {
            ApiError::later(service.outage_reason().unwrap_or_else(|| "the service is restarting".into()))
        }
        CallError::Busy => ApiError::later("the service has too many calls in flight").code(Code::RingFull),
        error @ CallError::ChannelFull { .. } => ApiError::later(error.to_string()),
        // Respond as to a publish on a standby: a 503 with the code `NotLeader`.
        CallError::NotLeader => PublishError::Standby.into(),
        CallError::Failed(failure) => failed(service, &failure),
        CallError::IdReused { sequence } => {
            let detail = format!(
                "the Idempotency-Key belongs to call {sequence}, which has a different input or caller"
            );
            let help = "that call was accepted, so don't send it again with a new key: repeat its body to \
                        get its reply, and use a new key only for an additional call";
            unprocessable(Code::IdempotencyKeyReused, detail).help(help)
        }
        CallError::Skipped { sequence } => unprocessable(
            Code::CallSkipped,
            format!("this call was skipped at sequence {sequence}, by an operator or because of its output"),
        )
        .help("use a new Idempotency-Key to send the input again"),
        CallError::Invalid { reason } => ApiError::bad_request(reason).code(Code::InvalidInput),
        CallError::SessionClosed => {
            ApiError::new(StatusCode::GONE, "the session is closed, so the call has no effect")
                .code(Code::SessionClosed)
                .help("connect as a new client")
        }
        error @ CallError::TooManySessions { .. } => {
            ApiError::new(StatusCode::TOO_MANY_REQUESTS, error.to_string()).retry(Duration::from_secs(1))
        }
        error @ CallError::HistoryLost { .. } => ApiError::conflict(error.to_string())
            .code(Code::HistoryLost)
            .help("query the service to learn which of your calls it has, and connect as a new client"),
        CallError::Publish(error) => error.into(),
        error => internal(error.to_string()),
    }
}

/// Returns the 404 for a query that the service doesn't have, with the names of those that it has.
fn no_query(service: &ServiceHost, route: Route<'_>) -> ApiError {
    let name = &service.name;
    let known = service.backend.query_names();
    let (code, lack) = match route {
        Route::Query(Some(query)) => (Code::NotFound, format!("no query `{}`", query.escape_debug())),
        // In the remaining arms, the request names no query, so it asks for the service's unnamed query.
        _ if known.is_empty() => (Code::NotService, "no queries".to_owned()),
        _ => (Code::NotService, "only named queries".to_owned()),
    };
    let help = if known.is_empty() {
        "the service's program can add queries with `Served::named_query`".to_owned()
    } else {
        format!("use POST /api/v1/disruptor/{name}/query/NAME with one of `{}`", known.join("`, `"))
    };
    ApiError::not_found(format!("the service `{name}` has {lack}")).code(code).help(help).known(known)
}

fn internal(detail: String) -> ApiError {
    ApiError::new(StatusCode::INTERNAL_SERVER_ERROR, detail)
}

fn unprocessable(code: Code, detail: String) -> ApiError {
    ApiError::new(StatusCode::UNPROCESSABLE_ENTITY, detail).code(code)
}

fn unknown_outcome(reason: &str) -> ApiError {
    ApiError::new(StatusCode::GATEWAY_TIMEOUT, format!("the call may have been applied: {reason}"))
        .code(Code::OutcomeUnknown)
        .help("repeat the call with the same Idempotency-Key to get its reply")
}

/// Returns the 503 for a service that has failed, with the commands that resolve the failure.
fn failed(service: &ServiceHost, failure: &Failure) -> ApiError {
    let described = service.describe_failure(failure);
    let failed = ApiError::new(StatusCode::SERVICE_UNAVAILABLE, described.reason).help(described.help);
    // The service recovers from a storage failure automatically, so tell the client to retry.
    if failure.kind == FailureKind::Storage {
        failed.retry(Duration::from_secs(1))
    } else {
        failed.code(Code::ServiceFailed)
    }
}
