//! Determines where a reader resumes, and checks that the pipeline wasn't replaced in the meantime.
//!
//! A pipeline that is deleted and recreated restarts at sequence 0. A reader therefore identifies its last
//! event by both sequence and time. These two values are the same on every replica, and survive changes to
//! the definition. The server also adds the pipeline's [`Instance`], because a routed event has the same time
//! in every pipeline.

use std::fmt;
use std::str::FromStr;
use std::time::SystemTime;

use axum::body::Body;
use axum::http::header::ETAG;
use axum::http::{HeaderMap, HeaderName, HeaderValue, Request, StatusCode};
use disruptor_api::{Code, ServicePhase};
use disruptor_engine::Sequence;

use crate::http::Shared;
use crate::http::forward::{Caller, Leader};
use crate::http::headers::LAST_EVENT_ID;
use crate::http::problem::ApiError;
use crate::pipelines::{Hosted, Instance};

/// The last event that a reader has received: `41@2026-12-20T21:39:00.123456789Z`, or `41` if the event's
/// time isn't known. Before the first event, the value is `-1`. The time may be followed by `~` and the
/// instance.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::http) struct LastEvent {
    pub(in crate::http) sequence: Sequence,
    pub(in crate::http) time: Option<SystemTime>,
    pub(super) instance: Option<Instance>,
}

impl FromStr for LastEvent {
    type Err = ApiError;

    fn from_str(text: &str) -> Result<Self, ApiError> {
        let parse = || {
            let (text, instance) = match text.split_once('~') {
                Some((text, instance)) => (text, Some(Instance::parse(instance)?)),
                None => (text, None),
            };
            let (sequence, time) = match text.split_once('@') {
                Some((sequence, time)) => (sequence, Some(humantime::parse_rfc3339(time).ok()?)),
                None => (text, None),
            };
            Some(Self { sequence: sequence.parse().ok().filter(|sequence| *sequence >= -1)?, time, instance })
        };
        parse().ok_or_else(|| {
            ApiError::bad_request("the last event's id must be a sequence, or SEQUENCE@TIME")
                .code(Code::InvalidParameter)
                .help("use the event's `sequence` and `time`, as in 41@2026-12-20T21:39:00.123456789Z")
        })
    }
}

impl fmt::Display for LastEvent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.sequence)?;
        let Some(time) = self.time else { return Ok(()) };
        write!(f, "@{}", humantime::format_rfc3339_nanos(time))?;
        self.instance.map_or(Ok(()), |instance| write!(f, "~{instance}"))
    }
}

impl LastEvent {
    /// Returns the id of a committed event.
    pub(in crate::http) fn of(hosted: &Hosted, sequence: Sequence) -> Self {
        Self { sequence, time: hosted.time_of(sequence), instance: hosted.instance }
    }

    /// Returns the id as a strict `ETag`.
    pub(in crate::http) fn to_tag(self) -> (HeaderName, HeaderValue) {
        (ETAG, HeaderValue::try_from(format!("\"{self}\"")).expect("it is ASCII"))
    }

    /// Whether the id has a time, and names no event that this pipeline has committed.
    pub(in crate::http) fn is_foreign_to(self, hosted: &Hosted) -> bool {
        self.time.is_some_and(|time| {
            self.sequence >= hosted.pipeline.stream().committed()
                || self.instance.is_some_and(|instance| hosted.lacks(instance, self.sequence))
                || hosted.time_of(self.sequence).is_some_and(|own| own != time)
        })
    }

    pub(super) fn to_header(self) -> HeaderValue {
        HeaderValue::try_from(self.to_string()).expect("it is ASCII")
    }

    /// Rejects a reader whose last event doesn't belong to this pipeline.
    pub(super) async fn verify(
        self,
        app: &Shared,
        (name, hosted): (&str, &Hosted),
        caller: Caller,
        headers: &HeaderMap,
    ) -> Result<(), ApiError> {
        let stream = hosted.pipeline.stream();
        // Don't compare instance ids for the outputs of a replicated service. Each replica has its own
        // outputs pipeline with a different id, although the events are the same.
        let cluster = app.cluster.as_ref();
        let service = hosted.pipeline.spec().service.as_deref();
        let service = service.filter(|it| *it != name && cluster.is_some_and(|cluster| cluster.has(it)));
        let instance = self.instance.filter(|_| service.is_none());
        let is_other = if instance.is_some_and(|instance| hosted.lacks(instance, self.sequence)) {
            true
        } else if self.sequence < stream.committed() {
            self.time.is_some_and(|time| hosted.time_of(self.sequence).is_some_and(|own| own != time))
        } else if let Some(leader) = Leader::find(app, service.unwrap_or(name), headers).await? {
            // The event isn't committed here, but this replica may just be behind the server that the reader
            // used before. Ask the leader whether the event exists.
            let request =
                Request::get(format!("/api/v1/disruptor/{name}/events?limit=0")).body(Body::empty());
            let mut request = request.expect("the name is that of a pipeline");
            request.headers_mut().clone_from(headers);
            request.headers_mut().insert(LAST_EVENT_ID, self.to_header());
            let status = leader.forward(app, caller, request).await?.status();
            if status.is_server_error() {
                return Err(ApiError::later(format!("the leader can't confirm event {}", self.sequence)));
            }
            status == StatusCode::GONE
        } else if self.sequence < stream.next_sequence() || service.is_some_and(|it| is_behind(app, it)) {
            return Err(ApiError::later(format!("event {} isn't committed here yet", self.sequence)));
        } else {
            true
        };
        if !is_other {
            return Ok(());
        }
        let detail = format!("the pipeline `{name}` was replaced: it doesn't have the event {self}");
        Err(ApiError::new(StatusCode::GONE, detail)
            .code(Code::PipelineReplaced)
            .help("read the new pipeline from its first event"))
    }
}

/// Whether a service on this server may still produce outputs that another replica already has.
fn is_behind(app: &Shared, service: &str) -> bool {
    let status = app.pipelines.kinds().services.get(service).map(|host| host.status());
    status.is_none_or(|it| it.phase != ServicePhase::Live || it.processed < it.committed)
}
