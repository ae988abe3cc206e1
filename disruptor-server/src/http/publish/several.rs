//! One request for several pipelines.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use axum::Extension;
use axum::body::{Body, Bytes};
use axum::extract::State;
use axum::http::header::{CONTENT_ENCODING, CONTENT_TYPE, RETRY_AFTER};
use axum::http::{HeaderMap, HeaderValue, Request, StatusCode};
use axum::response::Response;
use disruptor_api::{Published, build};
use disruptor_decode::Events;
use serde::Deserialize;
use serde_json::value::RawValue;

use super::{Envelope, PublishHeaders, PublishQuery, read_all, store};
use crate::http::forward::{Caller, Leader};
use crate::http::problem::{Failure, OtherResponses, json};
use crate::http::{Shared, find};
use crate::pipelines::Hosted;

/// Publish events to several pipelines
///
/// The request names each pipeline with an array of events. If a pipeline doesn't exist or an event is wrong,
/// nothing is published. If a journal or a leader fails in between, `stored` says how many events are on the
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
    headers: HeaderMap,
    body: Body,
) -> Result<Response, Failure> {
    let envelope = Envelope::new(PublishQuery::default(), &headers)?;
    let limits = &app.settings().limits;
    let body = read_all(body, limits).await?;
    let all: BTreeMap<String, &RawValue> = serde_json::from_slice(&body).map_err(|error| {
        Failure::bad_request(format!("this isn't an object with pipelines: {error}"))
            .help("send {\"PIPELINE\": [EVENT, …], …}")
    })?;
    let mut found = Vec::new();
    for (pipeline, events) in all {
        let target = match Leader::find(&app, &pipeline, &headers).await? {
            Some(leader) => Target::Leader(leader),
            None => Target::Here(find(&app, &pipeline)?),
        };
        if !events.get().starts_with('[') {
            let detail = format!("the events of `{pipeline}` aren't an array");
            return Err(Failure::bad_request(detail).help("put them in brackets"));
        }
        let text = body.slice_ref(events.get().as_bytes());
        let events = Events::find(text.clone(), false)?;
        found.push((pipeline, target, text, events));
    }
    let (mut answer, mut stored) = (BTreeMap::new(), 0);
    for (pipeline, target, text, events) in found {
        let published = match target {
            Target::Here(hosted) => store(&hosted, &envelope, &events).await,
            Target::Leader(leader) => {
                let response = leader.forward(&app, caller, request(&pipeline, &headers, text));
                let published = async { read_response(&pipeline, response.await?).await }.await;
                published
                    .map(|published| build!(Published { hint: events.hint.map(str::to_owned), ..published }))
            }
        };
        let published = published.map_err(|failure| failure.stored_before(stored))?;
        stored += published.events;
        answer.insert(pipeline, published);
    }
    Ok(json(StatusCode::OK, &answer))
}

/// Where the events of one pipeline go.
enum Target {
    Here(Arc<Hosted>),
    Leader(Leader),
}

/// Returns the request for one pipeline. Its events get the same ids as here, so a retry may go to any
/// server.
fn request(pipeline: &str, headers: &HeaderMap, events: Bytes) -> Request<Body> {
    let request = Request::post(format!("/api/v1/disruptor/{pipeline}/events")).body(events.into());
    let mut request = request.expect("the name is that of a pipeline");
    request.headers_mut().clone_from(headers);
    request.headers_mut().remove(CONTENT_ENCODING);
    request.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    request
}

/// What a leader answers.
#[derive(Deserialize)]
#[serde(untagged)]
enum LeaderResponse {
    Published {
        sequence: i64,
        events: u64,
        #[serde(default)]
        duplicate: bool,
    },
    Refused {
        detail: String,
        help: Option<String>,
        stored: Option<u64>,
    },
}

async fn read_response(pipeline: &str, response: Response) -> Result<Published, Failure> {
    let (head, body) = response.into_parts();
    let body = axum::body::to_bytes(body, usize::MAX).await.unwrap_or_default();
    match serde_json::from_slice(&body) {
        Ok(LeaderResponse::Published { sequence, events, duplicate }) => {
            Ok(build!(Published { sequence, events, duplicate }))
        }
        Ok(LeaderResponse::Refused { detail, help, stored }) => {
            let mut failure = Failure::new(head.status, format!("at the leader of `{pipeline}`: {detail}"));
            if let Some(help) = help {
                failure = failure.help(help);
            }
            if let Some(seconds) = head.headers.get(RETRY_AFTER).and_then(|it| it.to_str().ok()?.parse().ok())
            {
                failure = failure.retry(Duration::from_secs(seconds));
            }
            Err(failure.stored_before(stored.unwrap_or(0)))
        }
        Err(_) => {
            let detail = format!("the leader of `{pipeline}` answered {} in an unknown format", head.status);
            Err(Failure::new(StatusCode::BAD_GATEWAY, detail)
                .help("check `server.cluster.url` on that server"))
        }
    }
}
