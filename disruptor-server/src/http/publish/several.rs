//! One request for several pipelines.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use axum::Extension;
use axum::body::{Body, Bytes};
use axum::extract::State;
use axum::http::header::{CONTENT_ENCODING, CONTENT_TYPE, RETRY_AFTER};
use axum::http::{HeaderMap, HeaderValue, Request, StatusCode};
use axum::response::Response;
use disruptor_api::{Published, Refusal};
use disruptor_decode::Events;
use serde::Deserialize;
use serde::de::{Deserializer, Error, MapAccess, Visitor};
use serde_json::value::RawValue;

use super::decode::{Layout, decode};
use super::envelope::Envelope;
use super::query::{PublishHeaders, PublishQuery};
use super::store::store;
use crate::http::Shared;
use crate::http::access::{Access, Caller};
use crate::http::body::read_all;
use crate::http::extract::Query;
use crate::http::forward::Leader;
use crate::http::headers::DRY_RUN;
use crate::http::ownership::find_writable;
use crate::http::problem::{ApiError, OtherResponses, json};
use crate::pipelines::Hosted;

/// The maximum number of pipelines in one request.
const MAX_PIPELINES: usize = 100_000;

const LAYOUT: Layout = Layout::Json { takes_text: false };

/// Rejects all query parameters, so that a condition such as `expect` is never ignored.
#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub(in crate::http) struct NoParameters {}

/// Publish events to several pipelines
///
/// The request names each pipeline with an array of events. If a pipeline doesn't exist, an event is wrong or
/// the `Idempotency-Key` was used for other events, nothing is published.
///
/// If a journal or a leader fails in between, `stored` says how many events are on the
/// disk; send the request again with the same `Idempotency-Key`. The pipelines may have different leaders.
#[utoipa::path(
    post,
    path = "/api/v1/events/batch",
    tag = "events",
    params(
        PublishHeaders,
    ),
    request_body(
        content = BTreeMap<String, Vec<Value>>,
        example = json!({"orders": [{"quantity": 5}], "audit": [{"user": "eve"}]}),
    ),
    responses(
        (status = 200, description = "All events are on the disk", body = BTreeMap<String, Published>),
        OtherResponses,
    ),
)]
pub(in crate::http) async fn publish_to_several(
    State(app): State<Shared>,
    Extension(caller): Extension<Caller>,
    access: Access,
    Query(NoParameters {}): Query<NoParameters>,
    headers: HeaderMap,
    body: Body,
) -> Result<Response, ApiError> {
    let envelope = Envelope::new(PublishQuery::default(), &headers)?;
    let (body, mut memory) = read_all(&app, "", caller, &headers, body).await?;
    let all = parse(&body)?;
    for pipeline in all.keys() {
        access.require_pipeline(&app, pipeline)?;
    }
    let mut here = Vec::new();
    let mut elsewhere = Vec::new();
    for (pipeline, raw_events) in all {
        if let Some(leader) = Leader::find(&app, &pipeline, &headers).await? {
            let text = array(&body, &pipeline, raw_events)?;
            // The leader decodes them again. Doing it here finds a wrong event before anything is published.
            decode(text.clone(), &LAYOUT, &mut memory).await?;
            elsewhere.push(Remote { pipeline, leader, text });
        } else {
            let hosted = find_writable(&app, &pipeline)?;
            let events = decode(array(&body, &pipeline, raw_events)?, &LAYOUT, &mut memory).await?;
            here.push(Local { pipeline, hosted, events });
        }
    }
    // Publish nothing unless every pipeline, elsewhere and here, accepts the idempotency key.
    let has_several_pipelines = here.len() + elsewhere.len() > 1;
    if envelope.has_key() && has_several_pipelines {
        for remote in &elsewhere {
            remote.check_key(&app, caller, &headers).await?;
        }
    }
    // To avoid deadlocks between requests, claims are taken in name order, and no claim is held during a call
    // to another server.
    let mut claims = Vec::new();
    for Local { hosted, events, .. } in &here {
        claims.push(envelope.claim(hosted).await);
        envelope.check(hosted, events, 0)?;
    }
    let mut answer = BTreeMap::new();
    let mut stored = 0;
    for (Local { pipeline, hosted, events }, claim) in here.iter().zip(claims) {
        let published = store(hosted, &envelope, events, claim, &|| ()).await;
        let published = published.map_err(|failure| failure.stored_before(stored))?;
        stored += published.events;
        answer.insert(pipeline.clone(), published);
    }
    for Remote { pipeline, leader, text } in elsewhere {
        let response = leader.forward(&app, caller, request(&pipeline, &headers, text)).await;
        let response = response.map_err(|failure| failure.stored_before(stored))?;
        let published = read_response(&pipeline, response).await;
        let published = published.map_err(|failure| failure.stored_before(stored))?;
        stored += published.events;
        answer.insert(pipeline, published);
    }
    Ok(json(StatusCode::OK, &answer))
}

/// The events for a pipeline to which this server publishes.
struct Local {
    pipeline: String,
    hosted: Arc<Hosted>,
    events: Events,
}

/// The events for a pipeline that another server leads.
struct Remote {
    pipeline: String,
    leader: Leader,
    text: Bytes,
}

impl Remote {
    /// Asks the leader whether it would accept the idempotency key for these events.
    async fn check_key(&self, app: &Shared, caller: Caller, headers: &HeaderMap) -> Result<(), ApiError> {
        let mut request = request(&self.pipeline, headers, self.text.clone());
        request.headers_mut().insert(DRY_RUN, HeaderValue::from_static("true"));
        let response = self.leader.clone().forward(app, caller, request).await?;
        if !response.status().is_success() {
            read_response(&self.pipeline, response).await?;
        }
        Ok(())
    }
}

/// Returns the JSON that a body has for each pipeline.
fn parse(body: &[u8]) -> Result<BTreeMap<String, &RawValue>, ApiError> {
    let mut json_text = serde_json::Deserializer::from_slice(body);
    // `end` rejects anything after the object.
    let all = json_text.deserialize_map(ByPipeline).and_then(|all| json_text.end().map(|()| all));
    all.map_err(|error| {
        ApiError::bad_request(format!("this isn't an object with pipelines: {error}"))
            .help("send {\"PIPELINE\": [EVENT, …], …}")
    })
}

/// Returns the part of `body` that holds the events of a pipeline, which must be an array.
fn array(body: &Bytes, pipeline: &str, events: &RawValue) -> Result<Bytes, ApiError> {
    if !events.get().starts_with('[') {
        let detail = format!("the events of `{pipeline}` aren't an array");
        return Err(ApiError::bad_request(detail).help("put them in brackets"));
    }
    Ok(body.slice_ref(events.get().as_bytes()))
}

/// Reads the events of each pipeline. A plain map would drop all but the last array of a repeated name.
struct ByPipeline;

impl<'a> Visitor<'a> for ByPipeline {
    type Value = BTreeMap<String, &'a RawValue>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'a>>(self, mut map: A) -> Result<Self::Value, A::Error> {
        let mut all = BTreeMap::new();
        while let Some((name, events)) = map.next_entry::<String, _>()? {
            if all.len() == MAX_PIPELINES {
                return Err(A::Error::custom(format_args!("it names more than {MAX_PIPELINES} pipelines")));
            }
            if all.insert(name.clone(), events).is_some() {
                return Err(A::Error::custom(format_args!("`{}` is named twice", name.escape_debug())));
            }
        }
        Ok(all)
    }
}

/// Builds the request for one pipeline. The events get the same ids as they would on this server, so a retry
/// may go to any server.
fn request(pipeline: &str, headers: &HeaderMap, events: Bytes) -> Request<Body> {
    let request = Request::post(format!("/api/v1/disruptor/{pipeline}/events")).body(events.into());
    let mut request = request.expect("the name is that of a pipeline");
    request.headers_mut().clone_from(headers);
    request.headers_mut().remove(CONTENT_ENCODING);
    request.headers_mut().remove(DRY_RUN);
    // This route doesn't take CloudEvents, so the leader must not treat the array as one.
    request.headers_mut().remove("ce-specversion");
    request.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    request
}

/// Reads the response of a leader.
async fn read_response(pipeline: &str, response: Response) -> Result<Published, ApiError> {
    let (head, body) = response.into_parts();
    let body = axum::body::to_bytes(body, usize::MAX).await.unwrap_or_default();
    let unknown = || {
        let detail = format!("the leader of `{pipeline}` answered {} in an unknown format", head.status);
        ApiError::new(StatusCode::BAD_GATEWAY, detail).help("check `server.cluster.url` on that server")
    };
    if head.status.is_success() {
        return serde_json::from_slice(&body).map_err(|_| unknown());
    }
    let refusal = serde_json::from_slice::<Refusal>(&body).ok().filter(|refusal| refusal.status > 0);
    let mut refusal = refusal.ok_or_else(unknown)?;
    refusal.detail = format!("at the leader of `{pipeline}`: {}", refusal.detail);
    let seconds = head.headers.get(RETRY_AFTER).and_then(|seconds| seconds.to_str().ok()?.parse().ok());
    refusal.retry_after = seconds.map(Duration::from_secs);
    Err(refusal.into())
}
