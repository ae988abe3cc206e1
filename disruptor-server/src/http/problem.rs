//! Errors as clients get them: problem details (RFC 9457) with cause and remedy.

use std::time::Duration;

use axum::http::header::{CONTENT_TYPE, RETRY_AFTER};
use axum::http::{HeaderValue, StatusCode};
use axum::response::{IntoResponse, Response};
use disruptor_engine::{CommitError, ConsumeError, Error, PublishError};
use serde::Serialize;
use utoipa::{IntoResponses, ToSchema};

use crate::pipeline::Problem;
use crate::text::{Mistake, MistakeKind};

/// Why a request failed. It is boxed, so that results stay small.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub(crate) struct Failure(Box<FailureDetails>);

/// Why a request failed.
#[derive(Clone, Debug, Serialize, ToSchema)]
struct FailureDetails {
    /// The HTTP status.
    #[schema(value_type = u16, example = 404)]
    #[serde(serialize_with = "status")]
    status: StatusCode,
    /// The meaning of the status.
    #[schema(example = "Not Found")]
    title: &'static str,
    /// What went wrong.
    #[schema(example = "there is no pipeline `oders`")]
    detail: String,
    /// What to do about it.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(example = "create it with POST /api/v1/disruptor, or choose from `orders`")]
    help: Option<String>,
    /// The first sequence that the stream still has, if older events were asked for.
    #[serde(skip_serializing_if = "Option::is_none")]
    first: Option<i64>,
    /// The number of events of this request that are stored nevertheless. Don't send them again.
    #[serde(skip_serializing_if = "Option::is_none")]
    stored: Option<u64>,
    /// All mistakes of a definition, with their places.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    problems: Vec<Problem>,
    /// When to try again.
    #[serde(skip)]
    retry: Option<Duration>,
}

/// What an operation answers beside the statuses that it describes itself.
#[derive(IntoResponses)]
#[response(
    status = "default",
    description = "What is wrong, and what to do about it",
    content_type = "application/problem+json"
)]
#[expect(dead_code, reason = "this is only for the description of the API")]
pub(crate) struct OtherResponses(Failure);

fn status<S: serde::Serializer>(status: &StatusCode, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_u16(status.as_u16())
}

impl Failure {
    pub(crate) fn new(status: StatusCode, detail: impl Into<String>) -> Self {
        Self(Box::new(FailureDetails {
            status,
            title: status.canonical_reason().unwrap_or("Error"),
            detail: detail.into(),
            help: None,
            first: None,
            stored: None,
            problems: Vec::new(),
            retry: None,
        }))
    }

    pub(crate) fn bad_request(detail: impl Into<String>) -> Self {
        Self::new(StatusCode::BAD_REQUEST, detail)
    }

    /// The server can't do this now, but can soon.
    pub(crate) fn later(detail: impl Into<String>) -> Self {
        Self::new(StatusCode::SERVICE_UNAVAILABLE, detail).retry(Duration::from_secs(1))
    }

    pub(crate) fn problems(status: StatusCode, problems: Vec<Problem>) -> Self {
        let detail = problems.iter().map(|problem| problem.text.as_str()).collect::<Vec<_>>().join("; ");
        let help = problems.first().and_then(|problem| problem.help.clone());
        let mut failure = Self::new(status, detail);
        (failure.0.problems, failure.0.help) = (problems, help);
        failure
    }

    pub(crate) fn help(mut self, help: impl Into<String>) -> Self {
        self.0.help = Some(help.into());
        self
    }

    pub(crate) fn retry(mut self, after: Duration) -> Self {
        self.0.retry = Some(after);
        self
    }

    pub(crate) fn stored(mut self, events: u64) -> Self {
        self.0.stored = Some(events);
        self
    }

    /// Adds events that the same request has stored in other pipelines.
    pub(crate) fn stored_before(mut self, events: u64) -> Self {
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

impl IntoResponse for Failure {
    fn into_response(self) -> Response {
        let mut response = (self.0.status, self.to_line()).into_response();
        let headers = response.headers_mut();
        headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/problem+json"));
        if let Some(retry) = self.0.retry {
            headers.insert(RETRY_AFTER, HeaderValue::from(retry.as_secs().max(1)));
        }
        if self.0.status == StatusCode::UNAUTHORIZED {
            let realm = HeaderValue::from_static("Bearer realm=\"disruptor\"");
            headers.insert(axum::http::header::WWW_AUTHENTICATE, realm);
        }
        response
    }
}

impl From<Mistake> for Failure {
    fn from(mistake: Mistake) -> Self {
        let status = match mistake.kind {
            MistakeKind::Wrong | MistakeKind::NotJson => StatusCode::BAD_REQUEST,
            MistakeKind::Encoding => StatusCode::UNSUPPORTED_MEDIA_TYPE,
            MistakeKind::TooLarge => StatusCode::PAYLOAD_TOO_LARGE,
        };
        let failure = Self::new(status, mistake.text);
        match mistake.help {
            Some(help) => failure.help(help),
            None => failure,
        }
    }
}

impl From<PublishError> for Failure {
    fn from(error: PublishError) -> Self {
        match error {
            PublishError::Full => Self::later("the disk is slower than the publishers, and the ring is full"),
            PublishError::Unavailable { reason } => {
                Self::later(format!("the pipeline's journal can't be written now: {reason}"))
            }
            PublishError::Standby => Self::later("this server doesn't lead the pipeline now"),
            PublishError::Closed => closed(),
            PublishError::TooLarge { bytes, most } => Self::new(
                StatusCode::PAYLOAD_TOO_LARGE,
                format!("an event has {bytes} bytes, and the pipeline takes at most {most}"),
            )
            .help("store large data elsewhere, and publish its address"),
            error => Self::bad_request(error.to_string()),
        }
    }
}

impl From<CommitError> for Failure {
    fn from(error: CommitError) -> Self {
        match error {
            CommitError::Lost => {
                Self::later("the journal failed before the events were on the disk").help("send them again")
            }
            CommitError::Closed => closed(),
            error => Self::new(StatusCode::GATEWAY_TIMEOUT, error.to_string()),
        }
    }
}

fn closed() -> Failure {
    Failure::later("the pipeline was closed, because it was deleted or the server stops")
}

impl From<ConsumeError> for Failure {
    fn from(error: ConsumeError) -> Self {
        match error {
            ConsumeError::Gone { wanted, first } => {
                let detail = format!("event {wanted} was removed by the retention");
                let help = format!("continue with ?from={first}, the first event that is left");
                let mut failure = Self::new(StatusCode::GONE, detail).help(help);
                failure.0.first = Some(first);
                failure
            }
            ConsumeError::Closed { .. } => closed(),
            error => Self::new(StatusCode::INTERNAL_SERVER_ERROR, error.to_string()),
        }
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        ConsumeError::from(error).into()
    }
}

/// An answer in JSON that ends with a line end, so that it looks right in a terminal.
pub(crate) fn json(status: StatusCode, value: &impl Serialize) -> Response {
    let mut text = Vec::with_capacity(256);
    if let Err(error) = serde_json::to_writer(&mut text, value) {
        return Failure::new(StatusCode::INTERNAL_SERVER_ERROR, error.to_string()).into_response();
    }
    text.push(b'\n');
    let mut response = Response::new(text.into());
    *response.status_mut() = status;
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    response
}
