//! One request that publishes to several pipelines.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use axum::Extension;
use axum::body::{Body, Bytes};
use axum::extract::State;
use axum::http::header::{CONTENT_TYPE, RETRY_AFTER};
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
use crate::http::access::{Access, ClientAddress};
use crate::http::body::read_all;
use crate::http::extract::Query;
use crate::http::forward::{self, Leader};
use crate::http::headers::DRY_RUN;
use crate::http::ownership::find_writable;
use crate::http::problem::{ApiError, Result, json};
use crate::http::{IGNORE_LOGGED, Shared};
use crate::pipelines::Hosted;

/// The maximum number of pipelines in one request.
const MAX_PIPELINES: usize = 100_000;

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
    params(PublishHeaders),
    request_body(
        content = BTreeMap<String, Vec<Value>>,
        example = json!({"orders": [{"quantity": 5}], "audit": [{"user": "eve"}]}),
    ),
    responses((status = 200, description = "All events are on the disk", body = BTreeMap<String, Published>)),
)]
pub(in crate::http) async fn publish_to_several(
    State(app): State<Shared>,
    Extension(client_address): Extension<ClientAddress>,
    access: Access,
    Query(NoParameters {}): Query<NoParameters>,
    headers: HeaderMap,
    body: Body,
) -> Result<Response> {
    let envelope = Envelope::new(PublishQuery::default(), &headers)?;
    // The body's memory isn't charged to any of the pipelines that it names.
    let no_pipeline = "";
    let (body, mut memory) = read_all(&app, no_pipeline, client_address, &headers, body).await?;
    let json_by_pipeline = parse(&body)?;
    for pipeline in json_by_pipeline.keys() {
        access.require_pipeline(&app, pipeline)?;
    }
    let mut here = Vec::new();
    let mut elsewhere = Vec::new();
    for (pipeline, raw_events) in json_by_pipeline {
        if let Some(leader) = Leader::find(&app, &pipeline, &headers).await? {
            let text = array_text(&body, &pipeline, raw_events)?;
            // Decode the events only to find a wrong one before anything is published. The leader gets the
            // text, and decodes it again.
            decode(text.clone(), &Layout::Json, &mut memory).await?;
            elsewhere.push(Remote { pipeline, leader, text });
        } else {
            let hosted = find_writable(&app, &pipeline)?;
            let events =
                decode(array_text(&body, &pipeline, raw_events)?, &Layout::Json, &mut memory).await?;
            here.push(Local { pipeline, hosted, events });
        }
    }
    // Every pipeline must accept the idempotency key before anything is published. Check the remote pipelines
    // here, and `store_here` checks the local ones. A single pipeline needs no check in advance, because
    // publishing checks the key too.
    if envelope.has_idempotency_key() && here.len() + elsewhere.len() > 1 {
        for remote in &elsewhere {
            remote.check_key(&app, client_address, &headers).await?;
        }
    }
    let mut stored = store_here(&envelope, &here).await?;
    for remote in elsewhere {
        let result = remote.publish(&app, client_address, &headers).await;
        let (pipeline, published) = result.map_err(|failure| failure.add_stored_events(stored.events))?;
        stored.add(pipeline, published);
    }
    Ok(json(&stored.by_pipeline))
}

/// Publishes to the pipelines of this server, one after another, if all of them accept the idempotency key.
async fn store_here(envelope: &Envelope, here: &[Local]) -> Result<Stored> {
    // All claims end within this function, because holding one while the request waits for another server
    // could cause a deadlock.
    let mut claims = Vec::new();
    // All requests take their claims in name order, which avoids deadlocks between them.
    for Local { hosted, events, .. } in here {
        claims.push(envelope.claim_idempotency_key(hosted).await);
        envelope.check_key_reuse(hosted, events)?;
    }

    let mut stored = Stored::default();
    for (Local { pipeline, hosted, events }, claim) in here.iter().zip(claims) {
        let result = store(hosted, envelope, events, claim, IGNORE_LOGGED).await;
        let published = result.map_err(|failure| failure.add_stored_events(stored.events))?;
        stored.add(pipeline.clone(), published);
    }
    Ok(stored)
}

/// What a request has published so far.
#[derive(Default)]
struct Stored {
    by_pipeline: BTreeMap<String, Published>,
    /// The number of events in all these pipelines, which a failure reports.
    events: u64,
}

impl Stored {
    fn add(&mut self, pipeline: String, published: Published) {
        self.events += published.events;
        self.by_pipeline.insert(pipeline, published);
    }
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
    /// Asks the leader whether it would accept the idempotency key for these events. The request is a dry
    /// run, so the leader stores nothing.
    async fn check_key(&self, app: &Shared, client_address: ClientAddress, headers: &HeaderMap) -> Result {
        let mut request = request(&self.pipeline, headers, self.text.clone());
        request.headers_mut().insert(DRY_RUN, HeaderValue::from_static("true"));
        let response = self.leader.clone().forward(app, client_address, request).await?;
        if !response.status().is_success() {
            // For an error status, `read_response` always fails, with the leader's reason if it can be read.
            read_response(&self.pipeline, response).await?;
        }
        Ok(())
    }

    /// Sends the events to the leader. Returns the pipeline's name, and what the leader has published.
    async fn publish(
        self,
        app: &Shared,
        client_address: ClientAddress,
        headers: &HeaderMap,
    ) -> Result<(String, Published)> {
        let Self { pipeline, leader, text } = self;
        let response = leader.forward(app, client_address, request(&pipeline, headers, text)).await?;
        let published = read_response(&pipeline, response).await?;
        Ok((pipeline, published))
    }
}

/// Returns the JSON that a body has for each pipeline.
fn parse(body: &[u8]) -> Result<BTreeMap<String, &RawValue>> {
    let mut json_text = serde_json::Deserializer::from_slice(body);
    let invalid = |error: serde_json::Error| {
        ApiError::bad_request(format!("this isn't an object with pipelines: {error}"))
            .help("send {\"PIPELINE\": [EVENT, …], …}")
    };
    let events_by_pipeline = json_text.deserialize_map(ByPipeline).map_err(invalid)?;
    // `end` rejects anything after the object.
    json_text.end().map_err(invalid)?;
    Ok(events_by_pipeline)
}

/// Returns the part of `body` that holds the events of a pipeline, which must be an array.
fn array_text(body: &Bytes, pipeline: &str, events: &RawValue) -> Result<Bytes> {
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

/// Builds the request that publishes one pipeline's events at its leader. It keeps the client's headers,
/// including the idempotency key. The events thus get the same ids as they would on this server, so a retry
/// may go to any server.
fn request(pipeline: &str, headers: &HeaderMap, events: Bytes) -> Request<Body> {
    let target =
        format!("/api/v1/disruptor/{pipeline}/events").parse().expect("the name is that of a pipeline");
    let mut request = forward::post(target, headers, events);
    // This server's pipelines ignore a dry-run header from the client, so the leader must not act on it
    // either.
    request.headers_mut().remove(DRY_RUN);
    // This route doesn't take CloudEvents, so the leader must not treat the array as one.
    request.headers_mut().remove("ce-specversion");
    request.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    request
}

/// Returns what a leader has published, or its error with the pipeline's name added. A response that can't be
/// read becomes a 502.
async fn read_response(pipeline: &str, response: Response) -> Result<Published> {
    let (head, body) = response.into_parts();
    let body = axum::body::to_bytes(body, usize::MAX).await.unwrap_or_default();
    let unreadable = || {
        let detail = format!("the leader of `{pipeline}` answered {} in an unknown format", head.status);
        ApiError::new(StatusCode::BAD_GATEWAY, detail).help("check `server.cluster.url` on that server")
    };
    if head.status.is_success() {
        return serde_json::from_slice(&body).map_err(|_| unreadable());
    }
    let mut refusal = serde_json::from_slice::<Refusal>(&body).map_err(|_| unreadable())?;
    // A missing `status` is parsed as 0. Such JSON isn't an error from one of our servers.
    if refusal.status == 0 {
        return Err(unreadable());
    }
    refusal.detail = format!("at the leader of `{pipeline}`: {}", refusal.detail);
    // The delay for a retry is only in the header, and not in the JSON.
    let seconds = head.headers.get(RETRY_AFTER).and_then(|seconds| seconds.to_str().ok()?.parse().ok());
    refusal.retry_after = seconds.map(Duration::from_secs);
    Err(refusal.into())
}
