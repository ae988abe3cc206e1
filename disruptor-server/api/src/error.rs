//! Errors: a code for programs, and a cause and a hint for people.

use std::fmt;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use serde_with::skip_serializing_none;

/// The kind of an error, for programs. Messages may change; codes don't. Newer servers may add codes: fall
/// back to the HTTP status for an unknown one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
// OpenAPI describes a code as a string instead of an enum, because generated clients would reject codes that
// are added later.
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Code {
    /// The request is malformed.
    BadRequest,
    /// A parameter in the path or query, or a header, is unknown or invalid.
    InvalidParameter,
    /// The body isn't JSON.
    NotJson,
    /// The token is missing or unknown.
    Unauthorized,
    /// The token's role or scope, or the request's origin, doesn't allow this.
    Forbidden,
    /// The server has no tokens, so it only accepts requests for a local host name.
    HostNotAllowed,
    /// The resource doesn't exist, and no more specific code applies.
    NotFound,
    /// The API has no such route.
    RouteNotFound,
    /// There is no such pipeline.
    PipelineNotFound,
    /// The pipeline has no such stage.
    StageNotFound,
    /// The pipeline has no such consumer group.
    GroupNotFound,
    /// There is no such agent.
    AgentNotFound,
    /// The pipeline has no such dead letter.
    DeadLetterNotFound,
    /// The server belongs to no cluster.
    NoCluster,
    /// The cluster has no replicated pipeline of this name.
    NotReplicated,
    /// The route doesn't accept this method.
    MethodNotAllowed,
    /// The request conflicts with the current state.
    Conflict,
    /// A pipeline of this name exists with a different definition.
    PipelineExists,
    /// The change of a definition would drop or repeat events, and needs `force`. Nothing was changed.
    ForceNeeded,
    /// The pipeline has `producers: single`, and another request is publishing.
    ProducerBusy,
    /// The `Idempotency-Key` was already used for different data. Nothing was stored.
    IdempotencyKeyReused,
    /// The `Idempotency-Key` was used so long ago that the server can no longer compare the data. Nothing was
    /// stored.
    IdempotencyKeyExpired,
    /// The request has a precondition, such as `If-Match`, that doesn't hold or isn't supported.
    PreconditionFailed,
    /// The pipeline that was being read has been deleted or replaced.
    PipelineReplaced,
    /// Retention has removed the requested events.
    EventsRemoved,
    /// An event or the request exceeds a size limit.
    TooLarge,
    /// The body's media type or encoding isn't supported.
    UnsupportedMediaType,
    /// The definition has errors, which `problems` lists.
    InvalidDefinition,
    /// The client exceeds a rate or connection limit.
    RateLimited,
    /// An internal error occurred in the server.
    Internal,
    /// Another server of the cluster can't be reached.
    BadGateway,
    /// The server is temporarily unable to handle the request.
    Unavailable,
    /// The queue is full, because publishers are faster than the disk.
    RingFull,
    /// The server's memory budget has no room for the request.
    MemoryFull,
    /// Another server leads the pipeline, or it has no leader.
    NotLeader,
    /// The request has timed out. It may still take effect.
    Timeout,
    /// The disk is full.
    DiskFull,
    /// The pipeline isn't a service on this server, or the service has no queries.
    NotService,
    /// The service has partitions, and the request must name one of them.
    Partitioned,
    /// The pipeline is the log or the outputs of a service, and only the service may change it.
    OwnedByService,
    /// The body isn't a valid input or query of the service. Nothing was stored.
    InvalidInput,
    /// The service is replaying its log. The call wasn't applied.
    ServiceRecovering,
    /// The service has stopped, and needs an operator. The call wasn't applied.
    ServiceFailed,
    /// The call may be in the service's log, but the server has no reply for it. Or events without an
    /// `Idempotency-Key` may be stored, but the server can't confirm that.
    OutcomeUnknown,
    /// An operator has told the service to skip this call, so the call has no effect and no reply.
    CallSkipped,
    /// In `problems`: the text isn't valid TOML, YAML or JSON.
    Syntax,
    /// In `problems`: there is no such key.
    UnknownKey,
    /// In `problems`: a required key is missing.
    MissingKey,
    /// In `problems`: a value has the wrong type, or is out of range.
    InvalidValue,
    /// In `problems`: the flow is invalid, or doesn't match the stages.
    InvalidFlow,
    /// In `problems`: a jq filter doesn't compile.
    InvalidFilter,
    /// In `problems`: the server's `allow` section doesn't permit this target, path or program.
    NotAllowed,
    /// In `problems`: a secret is `***`, the placeholder that servers show instead of its value.
    MissingSecret,
    /// The session of the call is over. The call wasn't applied.
    SessionClosed,
    /// The service lacks a call that it has answered to this client, as after a restore.
    HistoryLost,
    /// The code is missing, or unknown to this version. Servers never send this.
    #[default]
    #[serde(other)]
    Unknown,
}

impl Code {
    /// Returns the most general code for an HTTP status.
    #[must_use]
    pub fn of_status(status: u16) -> Self {
        match status {
            307 => Self::NotLeader,
            401 => Self::Unauthorized,
            403 => Self::Forbidden,
            404 => Self::NotFound,
            405 => Self::MethodNotAllowed,
            408 | 504 => Self::Timeout,
            409 => Self::Conflict,
            410 => Self::EventsRemoved,
            412 => Self::PreconditionFailed,
            413 | 414 | 431 => Self::TooLarge,
            415 => Self::UnsupportedMediaType,
            421 => Self::HostNotAllowed,
            429 => Self::RateLimited,
            502 => Self::BadGateway,
            503 => Self::Unavailable,
            507 => Self::DiskFull,
            ..500 => Self::BadRequest,
            _ => Self::Internal,
        }
    }
}

/// Why a request failed: problem details as in RFC 9457.
#[skip_serializing_none]
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "describe", derive(utoipa::ToSchema), schema(as = FailureDetails))]
#[non_exhaustive]
pub struct Refusal {
    /// The HTTP status.
    #[serde(default)]
    #[cfg_attr(feature = "describe", schema(required, example = 404))]
    pub status: u16,
    /// The kind of the error, for programs. `docs/reference/http.md` lists the codes; newer servers may have
    /// more.
    #[serde(default)]
    #[cfg_attr(feature = "describe", schema(required, value_type = String))]
    pub code: Code,
    /// The reason phrase of the status.
    #[serde(default)]
    #[cfg_attr(feature = "describe", schema(required, example = "Not Found"))]
    pub title: String,
    /// What went wrong.
    #[serde(default)]
    #[cfg_attr(feature = "describe", schema(required, example = "there is no pipeline `oders`"))]
    pub detail: String,
    /// What to do about it.
    #[cfg_attr(feature = "describe", schema(example = "create it with POST /api/v1/disruptor"))]
    pub help: Option<String>,
    /// The first sequence that the pipeline still has, if older events were requested.
    pub first: Option<i64>,
    /// If a conditional append has failed, the sequence of the last event of the key or the pipeline. It is
    /// -1 if there is no such event.
    pub actual: Option<i64>,
    /// The number of events of this request that were stored before the error. Don't send them again.
    pub stored: Option<u64>,
    /// The valid names, if the request used a name that doesn't exist. Omitted if there are too many to list,
    /// except for the code `partitioned`, which always has all partitions in order.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub known: Vec<String>,
    /// All errors of a definition, with their locations.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub problems: Vec<Problem>,
    /// The `Retry-After` header: when to retry, if a retry can succeed.
    #[serde(skip)]
    pub retry_after: Option<Duration>,
}

/// An error in a definition or configuration, with its location and a hint. It prints as
/// `FILE:LINE:COLUMN: text`, with the hint on the next line.
#[skip_serializing_none]
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "describe", derive(utoipa::ToSchema))]
#[non_exhaustive]
pub struct Problem {
    /// The kind of the error, for programs. `docs/reference/http.md` lists the codes; newer servers may have
    /// more.
    #[serde(default)]
    #[cfg_attr(feature = "describe", schema(required, value_type = String))]
    pub code: Code,
    /// What is wrong.
    #[serde(default)]
    #[cfg_attr(feature = "describe", schema(required, example = "there is no key `retenton`"))]
    pub text: String,
    /// How to correct it.
    #[cfg_attr(feature = "describe", schema(example = "write `retention`"))]
    pub help: Option<String>,
    /// The file, if the text came from one.
    // Boxed, so that a `Result` that contains a problem stays under clippy's limit of 128 bytes.
    pub file: Option<Box<str>>,
    /// The line, counted from 1.
    pub line: Option<u32>,
    /// The column, counted from 1 in characters.
    pub column: Option<u32>,
    /// The location as a JSON pointer, such as `/stages/check/filter`.
    #[cfg_attr(feature = "describe", schema(example = "/retenton"))]
    pub pointer: Option<String>,
    /// The byte offset of the error within the value.
    #[serde(skip)]
    pub offset: Option<u32>,
    /// What the server that has found the problem decides by. It is never sent.
    #[doc(hidden)]
    #[serde(skip)]
    pub cause: ProblemCause,
}

/// The causes of a [`Problem`] to which a server reacts.
#[doc(hidden)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum ProblemCause {
    /// Any other cause, such as a wrong definition.
    #[default]
    Other,
    /// The disk is full, or the process has reached a limit of the OS.
    NoRoom,
    /// The disk has reported an I/O error, which may pass.
    DiskError,
    /// The pipeline's stream is damaged.
    Damage,
    /// The disk has reported an I/O error for a read of the stream. That may be damage, or may pass.
    Unreadable,
}

impl Problem {
    /// Creates a problem with the code [`Code::InvalidValue`], and without a location or a hint.
    #[must_use]
    pub fn new(text: impl Into<String>) -> Self {
        Self { code: Code::InvalidValue, text: text.into(), ..Self::default() }
    }

    /// Sets the code.
    #[must_use]
    pub fn code(self, code: Code) -> Self {
        Self { code, ..self }
    }

    /// Sets the hint.
    #[must_use]
    pub fn help(self, help: impl Into<String>) -> Self {
        Self { help: Some(help.into()), ..self }
    }

    /// Sets the location, as a JSON pointer.
    #[must_use]
    pub fn at(self, pointer: impl Into<String>) -> Self {
        Self { pointer: Some(pointer.into()), ..self }
    }

    /// Makes the location relative to an enclosing value, which is at this JSON pointer.
    #[must_use]
    pub fn within(self, pointer: &str) -> Self {
        let inner = self.pointer.as_deref().unwrap_or_default();
        Self { pointer: Some(format!("{pointer}{inner}")), ..self }
    }

    /// Sets the byte offset of the error within the value.
    #[must_use]
    pub fn offset(self, offset: usize) -> Self {
        Self { offset: u32::try_from(offset).ok(), ..self }
    }
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(file) = &self.file {
            write!(f, "{file}:")?;
        }
        match (self.line, &self.pointer) {
            (Some(line), _) => write!(f, "{line}:{}: ", self.column.unwrap_or(1))?,
            (None, Some(pointer)) if !pointer.is_empty() => write!(f, "{pointer}: ")?,
            _ if self.file.is_some() => f.write_str(" ")?,
            _ => {}
        }
        f.write_str(&self.text)?;
        self.help.as_ref().map_or(Ok(()), |help| write!(f, "\nhelp: {help}"))
    }
}

impl std::error::Error for Problem {}
