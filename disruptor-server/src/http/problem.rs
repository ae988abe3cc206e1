//! Error responses in the problem details format (RFC 9457), with a cause and a hint.

use std::time::Duration;

use axum::http::header::{CONTENT_TYPE, RETRY_AFTER};
use axum::http::{HeaderValue, StatusCode};
use axum::response::{IntoResponse, Response};
use disruptor_api::{Code, Problem, Refusal, build};
use disruptor_decode::ErrorKind;
use disruptor_engine::{CommitError, ConsumeError, Error, PublishError, Sequence};
use serde::Serialize;
use utoipa::{IntoResponses, ToSchema};

use crate::pipelines::{self, OUTDATED};

pub(crate) type Result<T = (), E = ApiError> = std::result::Result<T, E>;

/// Why a request failed. It is boxed, so that results stay small.
#[derive(Clone, Debug, Serialize, ToSchema, derive_more::From)]
#[schema(as = Failure)] // the name in generated clients
#[from(Refusal)]
pub(crate) struct ApiError(Box<Refusal>);

/// The default response of an operation, for statuses that it doesn't describe itself.
#[derive(IntoResponses)]
#[response(
    status = "default",
    description = "What is wrong, and what to do about it",
    content_type = "application/problem+json"
)]
#[expect(dead_code, reason = "this is only for the description of the API")]
pub(crate) struct OtherResponses(ApiError);

impl ApiError {
    /// Creates a failure with the generic error code for its status.
    pub(crate) fn new(status: StatusCode, detail: impl Into<String>) -> Self {
        Self(Box::new(build!(Refusal {
            status: status.as_u16(),
            code: Code::of_status(status.as_u16()),
            title: status.canonical_reason().unwrap_or("Error").to_owned(),
            detail: detail.into(),
        })))
    }

    pub(crate) fn code(mut self, code: Code) -> Self {
        self.0.code = code;
        self
    }

    pub(crate) fn bad_request(detail: impl Into<String>) -> Self {
        Self::new(StatusCode::BAD_REQUEST, detail)
    }

    pub(crate) fn not_found(detail: impl Into<String>) -> Self {
        Self::new(StatusCode::NOT_FOUND, detail)
    }

    pub(crate) fn conflict(detail: impl Into<String>) -> Self {
        Self::new(StatusCode::CONFLICT, detail)
    }

    /// A parameter or a header has a value that the route can't use.
    pub(crate) fn invalid_parameter(detail: impl Into<String>) -> Self {
        Self::bad_request(detail).code(Code::InvalidParameter)
    }

    /// The events before `first` aren't available.
    pub(crate) fn gone(detail: String, first: i64) -> Self {
        let mut failure = Self::new(StatusCode::GONE, detail);
        failure.0.first = Some(first);
        failure
    }

    /// A temporary failure: the client should retry soon.
    pub(crate) fn later(detail: impl Into<String>) -> Self {
        Self::new(StatusCode::SERVICE_UNAVAILABLE, detail).retry(Duration::from_secs(1))
    }

    /// Creates one failure from several problems, such as those of a definition or of a pipeline that can't
    /// be opened. The failure joins their texts, has the help of the first, and also lists them all.
    pub(crate) fn problems(status: StatusCode, mut problems: Vec<Problem>) -> Self {
        let detail = problems.iter().map(|problem| problem.text.as_str()).collect::<Vec<_>>().join("; ");
        let help = problems.first().and_then(|problem| problem.help.clone());
        let mut failure = Self::new(status, detail);
        let blames_definition = status.is_client_error() && status != StatusCode::FORBIDDEN;
        if blames_definition {
            failure.0.code = Code::InvalidDefinition;
        } else {
            // The server or the caller's token is at fault. So the failure keeps the generic code that `new`
            // has derived from `status`, and each problem gets that code too.
            for problem in &mut problems {
                problem.code = failure.0.code;
            }
        }
        failure.0.problems = problems;
        failure.0.help = help;
        failure
    }

    /// The error for a definition that is invalid, or outside the scope of the caller's token.
    pub(crate) fn definition(problems: Vec<Problem>) -> Self {
        let is_forbidden = problems.iter().any(|problem| problem.code == Code::Forbidden);
        Self::problems(
            if is_forbidden { StatusCode::FORBIDDEN } else { StatusCode::UNPROCESSABLE_ENTITY },
            problems,
        )
    }

    pub(crate) fn into_problem(self) -> Problem {
        let mut problem = Problem::new(self.0.detail).code(self.0.code);
        problem.help = self.0.help;
        problem
    }

    pub(crate) fn status(&self) -> u16 {
        self.0.status
    }

    pub(crate) fn has_code(&self, code: Code) -> bool {
        self.0.code == code
    }

    pub(crate) fn help(mut self, help: impl Into<String>) -> Self {
        self.0.help = Some(help.into());
        self
    }

    fn help_if_any(self, help: Option<impl Into<String>>) -> Self {
        match help {
            Some(help) => self.help(help),
            None => self,
        }
    }

    /// Lists the names that exist, in the error for an unknown name.
    pub(crate) fn known(mut self, names: Vec<String>) -> Self {
        self.0.known = names;
        self
    }

    pub(crate) fn retry(mut self, after: Duration) -> Self {
        self.0.retry_after = Some(after);
        self
    }

    /// Turns a temporary failure (503) into a 504 `outcome_unknown` with the same detail.
    ///
    /// Use this if the request may have taken effect, and isn't safe to repeat. Clients would retry a 503,
    /// even without an idempotency key.
    pub(crate) fn into_unknown_outcome(self) -> Self {
        Self::new(StatusCode::GATEWAY_TIMEOUT, self.0.detail).code(Code::OutcomeUnknown)
    }

    /// Adds `events` to the number of events that the request stored before it failed. The response has no
    /// such number if there were none.
    pub(crate) fn add_stored_events(mut self, events: u64) -> Self {
        if events > 0 {
            *self.0.stored.get_or_insert(0) += events;
        }
        self
    }

    /// Returns the failure as one line of JSON.
    pub(crate) fn to_line(&self) -> String {
        serde_json::to_string(self).unwrap_or_default() + "\n"
    }
}

impl IntoResponse for ApiError {
    fn into_response(self) -> Response {
        let status = StatusCode::from_u16(self.0.status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
        let mut response = (status, self.to_line()).into_response();
        let headers = response.headers_mut();
        headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/problem+json"));
        if let Some(retry) = self.0.retry_after {
            // The header takes whole seconds, so round up.
            headers.insert(RETRY_AFTER, HeaderValue::from(retry.as_millis().div_ceil(1000) as u64));
        }
        if status == StatusCode::UNAUTHORIZED {
            let realm = HeaderValue::from_static("Bearer realm=\"disruptor\"");
            headers.insert(axum::http::header::WWW_AUTHENTICATE, realm);
        }
        if self.has_code(Code::PipelineNotFound) {
            // The response should list the pipelines that the caller may see, but the caller isn't known
            // here. So attach the error to the response. The function `answer` then rebuilds the response
            // with that list.
            response.extensions_mut().insert(self);
        }
        response
    }
}

impl From<disruptor_decode::Error> for ApiError {
    fn from(error: disruptor_decode::Error) -> Self {
        let failure = match error.kind {
            ErrorKind::Encoding => Self::new(StatusCode::UNSUPPORTED_MEDIA_TYPE, error.text),
            ErrorKind::TooLarge => Self::new(StatusCode::PAYLOAD_TOO_LARGE, error.text),
            ErrorKind::NotJson => Self::bad_request(error.text).code(Code::NotJson),
            _ => Self::bad_request(error.text),
        };
        failure.help_if_any(error.help)
    }
}

impl From<PublishError> for ApiError {
    fn from(error: PublishError) -> Self {
        match error {
            PublishError::Full => {
                Self::later("the disk is slower than the publishers, and the queue is full")
                    .code(Code::RingFull)
            }
            PublishError::TooManyIds => {
                Self::later("the memory budget has no room for more idempotency keys")
                    .code(Code::MemoryFull)
                    .help("raise `server.memory`, or use shorter keys")
            }
            PublishError::Unavailable { reason } => {
                Self::later(format!("the pipeline's journal can't be written now: {reason}"))
            }
            error @ PublishError::IdUnknown { .. } => Self::later(error.to_string()),
            PublishError::Standby => {
                Self::later("this server doesn't lead the pipeline now").code(Code::NotLeader)
            }
            PublishError::Closed => closed(),
            PublishError::TooLarge { bytes, most } => Self::new(
                StatusCode::PAYLOAD_TOO_LARGE,
                format!("an event has {bytes} bytes, but the pipeline accepts at most {most}"),
            )
            .help("store large data elsewhere, and publish a reference to it"),
            PublishError::KeyReused { sequence } => Self::new(
                StatusCode::UNPROCESSABLE_ENTITY,
                format!("the Idempotency-Key was used for other events: see event {sequence}"),
            )
            .code(Code::IdempotencyKeyReused)
            .help("repeat the first request exactly, or give these events a new key"),
            PublishError::KeyExpired { last, is_complete } => key_expired(last, is_complete),
            PublishError::Conflict { actual } => conflict(actual),
            PublishError::HistoryRemoved { first } => history_removed(first),
            error @ PublishError::TooManyEvents { .. } => {
                Self::new(StatusCode::PAYLOAD_TOO_LARGE, error.to_string())
                    .help("send fewer events, or raise the pipeline's `size`")
            }
            error => Self::bad_request(error.to_string()),
        }
    }
}

/// The error for a request that repeats an idempotency key, when the events first stored with that key are
/// too old to compare. `last` is the last event with the key, and `is_complete` says whether the original
/// request was stored completely.
fn key_expired(last: Sequence, is_complete: bool) -> ApiError {
    let detail = format!(
        "the Idempotency-Key was last used for event {last}, and its first events are too old to compare \
         with this request"
    );
    let help = if is_complete {
        "all events of the original request are stored; if these are different events, give them a new key"
            .to_owned()
    } else {
        format!("read event {last}, and publish the remaining events with a new key")
    };
    ApiError::new(StatusCode::UNPROCESSABLE_ENTITY, detail).code(Code::IdempotencyKeyExpired).help(help)
}

/// The error for a conditional append whose condition doesn't hold. `actual` is the last event of the key or
/// the pipeline that the condition concerns. The response has -1 if there is no such event.
fn conflict(actual: Option<Sequence>) -> ApiError {
    let found = actual.map_or("there is no event".to_owned(), |it| format!("the last event is {it}"));
    let detail = format!("the condition doesn't hold, because {found}");
    let mut failure = ApiError::new(StatusCode::PRECONDITION_FAILED, detail);
    failure.0.actual = Some(actual.unwrap_or(-1));
    failure.help("read the new events, and then publish with the last one's id, SEQUENCE@TIME")
}

/// The error for an append whose condition on an event key can't be checked. No retained event has that key,
/// but one of the events before `first`, which retention has removed, might have had it.
fn history_removed(first: Sequence) -> ApiError {
    let detail = format!(
        "the condition can't be checked, because the key has no retained event, and retention has removed \
         the events before {first}"
    );
    let mut failure = ApiError::new(StatusCode::PRECONDITION_FAILED, detail);
    failure.0.first = Some(first);
    failure.help("if removed events don't matter, expect `none-retained`")
}

impl From<pipelines::Refusal> for ApiError {
    fn from(refusal: pipelines::Refusal) -> Self {
        match refusal {
            pipelines::Refusal::Wrong(problems) => Self::problems(StatusCode::UNPROCESSABLE_ENTITY, problems),
            pipelines::Refusal::Conflict(problem) => Self::conflict(problem.text).help_if_any(problem.help),
            pipelines::Refusal::Outdated => Self::new(StatusCode::PRECONDITION_FAILED, OUTDATED)
                .help("read it again, and repeat your edit"),
            pipelines::Refusal::Later(problem) => Self::later(problem.text).help_if_any(problem.help),
            pipelines::Refusal::NoRoom(problem) => {
                Self::new(StatusCode::INSUFFICIENT_STORAGE, problem.text).help_if_any(problem.help)
            }
            pipelines::Refusal::Failed(problem) => {
                Self::problems(StatusCode::INTERNAL_SERVER_ERROR, vec![problem])
            }
        }
    }
}

impl From<CommitError> for ApiError {
    fn from(error: CommitError) -> Self {
        match error {
            CommitError::Lost => {
                Self::later("the journal failed before the events were on the disk").help("send them again")
            }
            CommitError::Closed => closed(),
            // `Receipt::committed_unless_broken` reports a broken journal as `Timeout`. A timeout of
            // replication doesn't get here, because `explain_failed_commit` handles it first.
            CommitError::Timeout => {
                Self::later("the journal has failed, and it is unknown whether the events are on the disk")
                    .help("send them again with the same Idempotency-Key")
            }
            error => Self::new(StatusCode::GATEWAY_TIMEOUT, error.to_string()),
        }
    }
}

fn closed() -> ApiError {
    ApiError::later(
        "the pipeline was closed, because it was deleted, or this server is stopping or no longer leads it",
    )
}

impl From<ConsumeError> for ApiError {
    fn from(error: ConsumeError) -> Self {
        match error {
            ConsumeError::Gone { wanted, first } => {
                let detail = format!("event {wanted} was removed by retention");
                let help = format!("continue with ?from={first}, the oldest retained event");
                Self::gone(detail, first).help(help)
            }
            ConsumeError::Closed { .. } => closed(),
            error => Self::new(StatusCode::INTERNAL_SERVER_ERROR, error.to_string()),
        }
    }
}

impl From<Error> for ApiError {
    fn from(error: Error) -> Self {
        ConsumeError::from(error).into()
    }
}

pub(crate) fn json(value: &impl Serialize) -> Response {
    json_with_status(StatusCode::OK, value)
}

/// A JSON response with a trailing newline, so that it looks right in a terminal.
pub(crate) fn json_with_status(status: StatusCode, value: &impl Serialize) -> Response {
    let mut text = Vec::with_capacity(256);
    if let Err(error) = serde_json::to_writer(&mut text, value) {
        return ApiError::new(StatusCode::INTERNAL_SERVER_ERROR, error.to_string()).into_response();
    }
    text.push(b'\n');
    let mut response = Response::new(text.into());
    *response.status_mut() = status;
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    response
}
