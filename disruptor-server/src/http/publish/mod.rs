//! Publishing.

mod batch;
mod cloud_events;
mod condition;
mod decode;
mod envelope;
mod several;
mod stream;

use std::time::Duration;

use axum::Extension;
use axum::body::Body;
use axum::extract::State;
use axum::http::header::{CONTENT_LENGTH, CONTENT_TYPE};
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse, Response};
use disruptor_api::{Code, Outcome as StageOutcome, Published, build};
use disruptor_decode::{CsvOptions, Events, Format, Options, Syntax};
use disruptor_engine::{Outcome, Receipt};
use serde::Deserialize;
use utoipa::IntoParams;

use super::body::{read_all, verify_compression};
use super::encoding::Encoded;
use super::forward::Caller;
use super::headers::{DRY_RUN, entity_tag, wants_lines};
use super::problem::{ApiError, OtherResponses, json};
use super::read::LastEvent;
use super::service::find_writable;
use super::{OnLogged, Path, Query, Shared};
use crate::pipeline::Turn;
use crate::pipelines::{Claim, Hosted};
use decode::{Layout, decode};
use envelope::{Envelope, Sent};

pub(super) use batch::{__path_publish_batch, publish_batch};
pub(super) use cloud_events::is_structured;
pub(super) use envelope::{check_key, idempotency_key};
pub(super) use several::{__path_publish_to_several, publish_to_several};

/// The maximum time for which a request waits for a stage.
const MAX_WAIT_SECONDS: f64 = 300.0;

/// The parameters that apply to all events of a request.
#[derive(Clone, Debug, Default, Deserialize, IntoParams)]
#[serde(deny_unknown_fields, default)]
#[into_params(parameter_in = Query)]
pub(super) struct PublishQuery {
    /// What the events are about, such as an account.
    #[param(required = false, max_length = 1000)]
    key: Option<String>,
    /// Publish only if the last event with this `key` has this sequence. Otherwise the status is 412. `none`
    /// expects that the key has never had an event, and `none-retained` that it has no retained event.
    /// Append `@` and the event's time, so that no other event with the same sequence matches.
    #[param(required = false, pattern = "^(none|none-retained|-1|[0-9]{1,18}(@[0-9T:.-]+Z(~[0-9a-z]+)?)?)$")]
    expect: Option<String>,
    /// The kind of the events, such as `order`.
    #[param(required = false, max_length = 1000)]
    kind: Option<String>,
    /// The correlation id of the events, such as the id of a request.
    #[param(required = false, max_length = 1000)]
    correlation: Option<String>,
    /// The event that caused these events.
    #[param(required = false, max_length = 1000)]
    causation: Option<String>,
    /// Respond only after this stage has handled the event, and include the outcome. The request must have
    /// exactly one event.
    #[param(required = false)]
    until: Option<String>,
    /// How long to wait for the stage, in seconds. The default is 30.
    #[param(required = false, minimum = 0, maximum = 300)]
    timeout: Option<f64>,
    /// `csv` publishes each CSV row as an event, regardless of the request's content type.
    #[param(required = false, pattern = "^csv$")]
    format: Option<String>,
    /// The CSV separator, such as `;` or `tab`. By default it is inferred from the header row.
    #[param(required = false)]
    separator: Option<String>,
    /// The decimal mark in the CSV, `point` or `comma`. By default it is inferred from the numbers.
    #[param(required = false)]
    decimal: Option<String>,
    /// The types of the CSV columns, such as `zip:string,price:number`. By default each is inferred from the
    /// column's first value.
    #[param(required = false)]
    types: Option<String>,
}

impl PublishQuery {
    /// Returns the CSV options, if the request asks for CSV.
    fn table(&self) -> Result<Option<Options>, String> {
        match self.format.as_deref() {
            Some("csv") => {}
            Some(other) => return Err(format!("`format` can only be `csv`, not `{}`", other.escape_debug())),
            None if [&self.separator, &self.decimal, &self.types].into_iter().all(Option::is_none) => {
                return Ok(None);
            }
            None => return Err("`separator`, `decimal` and `types` need `format=csv`".to_owned()),
        }
        let mut options = Options::new(Format::Csv);
        options.csv = CsvOptions::new(Syntax::Query);
        self.separator.iter().try_for_each(|separator| options.csv.set_separator(separator))?;
        self.decimal.iter().try_for_each(|mark| mark.parse().map(|mark| options.csv.set_decimal(mark)))?;
        self.types.iter().try_for_each(|list| options.csv.set_types(list))?;
        Ok(Some(options))
    }
}

/// The headers for retrying a request safely.
#[derive(IntoParams)]
#[into_params(parameter_in = Header)]
#[expect(dead_code, reason = "this is only the schema of a header")]
struct PublishHeaders {
    /// Makes a request safe to retry: its events are published only once. A request with the same key and
    /// different events gets 422.
    #[param(
        rename = "Idempotency-Key",
        required = false,
        value_type = String,
        min_length = 1,
        max_length = 1000,
        pattern = "^[!-~]+$"
    )]
    idempotency_key: Option<String>,
    /// For several requests under one key: whether `more` follow, this is the `last`, or that is `unknown`.
    /// Their keys are `KEY-0`, `KEY-1` and so on.
    #[param(
        rename = "Idempotency-Part",
        required = false,
        value_type = String,
        pattern = "^(more|last|unknown)$"
    )]
    idempotency_part: Option<String>,
}

/// The header for a condition on the whole pipeline.
#[derive(IntoParams)]
#[into_params(parameter_in = Header)]
#[expect(dead_code, reason = "this is only the schema of a header")]
struct ConditionHeaders {
    /// Publish only if the pipeline's last event has this sequence, such as `"41"`, or `"-1"` for an empty
    /// pipeline. Otherwise the status is 412. Reads and publish requests return this value as their `ETag`.
    /// The tag of a read with `strict_etag` works too.
    #[param(rename = "If-Match", required = false, value_type = String)]
    if_match: Option<String>,
}

/// How long a request waits for its events to be replicated.
const REPLICATION_TIMEOUT: Duration = Duration::from_secs(10);

/// The events of a request that are committed.
#[derive(Clone, Copy, Debug, Default)]
struct Progress {
    /// The sequence of the last committed event.
    sequence: i64,
    events: u64,
    /// Whether this request stored any of the events. If not, an earlier request with the same key stored
    /// them all.
    has_new: bool,
}

impl Progress {
    fn add(&mut self, sequence: i64, (receipt, events): &Sent) {
        *self = Self { sequence, events: self.events + events, has_new: self.has_new || receipt.is_new() };
    }

    fn to_published(self) -> Published {
        let Self { sequence, events, has_new } = self;
        build!(Published { sequence, events, duplicate: !has_new })
    }

    /// Records in a failure how many events were stored despite the failure.
    fn fail(self, failure: ApiError) -> ApiError {
        // If the idempotency key was rejected and this request stored nothing new, report no stored events.
        // The events that matched were stored by the earlier request with that key.
        let is_refused = failure.has_code(Code::IdempotencyKeyReused) && !self.has_new;
        if is_refused { failure } else { failure.stored_before(self.events) }
    }
}

/// Waits until an event is committed. Replication can stall indefinitely, so this times out and lets the
/// client retry. A failure says how many events of the receipt's batch are stored.
async fn committed(hosted: &Hosted, receipt: &Receipt) -> Result<i64, ApiError> {
    let count_stored = |failure: ApiError| failure.stored_before(receipt.committed_events() as u64);
    if !hosted.pipeline.spec().is_replicated() {
        return receipt.committed_unless_broken().await.map_err(|error| count_stored(error.into()));
    }
    match tokio::time::timeout(REPLICATION_TIMEOUT, receipt.committed()).await {
        Ok(committed) => committed.map_err(|error| count_stored(error.into())),
        Err(_) => {
            let detail = "replication timed out; the event may still be committed";
            Err(count_stored(ApiError::later(detail).help("send it again with the same Idempotency-Key")))
        }
    }
}

/// The format of the events in a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Media {
    Json,
    Lines,
    /// The content type that curl sends by default, whatever the body is.
    Unknown,
    /// A single event with arbitrary bytes.
    Bytes,
}

impl Media {
    fn of(headers: &HeaderMap) -> Self {
        let media = headers.get(CONTENT_TYPE).map_or("", |media| media.to_str().unwrap_or_default());
        let media = media.split(';').next().unwrap_or_default().trim();
        if media == "application/json" {
            return Self::Json;
        }
        match &media.to_ascii_lowercase()[..] {
            "application/json" => Self::Json,
            "application/x-ndjson"
            | "application/ndjson"
            | "application/jsonl"
            | "application/x-jsonlines"
            | "application/jsonlines" => Self::Lines,
            // If a body has neither a specific content type nor a `Content-Length`, treat it as a stream of
            // NDJSON lines.
            "" | "application/x-www-form-urlencoded" if headers.get(CONTENT_LENGTH).is_none() => Self::Lines,
            "" | "application/x-www-form-urlencoded" => Self::Unknown,
            media if media.ends_with("+json") => Self::Json,
            _ => Self::Bytes,
        }
    }
}

/// Publish events
///
/// Responds once all events are on disk. Send one JSON value, an array of events, or one line for each event
/// (`application/x-ndjson`), which can be streamed indefinitely. Plain `curl -d` works, too. With any other
/// content type, the body is a single event, unless `format=csv` asks for one event for each CSV row.
///
/// With `Accept: application/x-ndjson`, lines are acknowledged as they become durable. The body may be
/// compressed with `Content-Encoding: gzip` or `zstd`. CloudEvents keep their attributes.
#[utoipa::path(
    post,
    path = "/api/v1/disruptor/{pipeline}/events",
    tag = "events",
    params(
        ("pipeline" = String, Path, description = "The name of the pipeline"),
        PublishQuery,
        PublishHeaders,
        ConditionHeaders,
    ),
    request_body(content(
        (Value = "application/json", example = json!({"side": "sell", "quantity": 5})),
        (Value = "application/x-ndjson", example = json!({"side": "sell", "quantity": 5})),
        (String = "text/plain"),
    )),
    responses(
        (status = 200, description = "All events are on the disk", body = Published),
        OtherResponses,
    ),
)]
pub(super) async fn publish(
    State(app): State<Shared>,
    Path(pipeline): Path<String>,
    Query(query): Query<PublishQuery>,
    Extension(caller): Extension<Caller>,
    headers: HeaderMap,
    body: Body,
) -> Result<Response, ApiError> {
    publish_to(&app, &pipeline, caller, query, &headers, body, &|| ()).await
}

/// Returns the pipeline name from the target of a publish request, or `None` if the target isn't in the plain
/// format.
pub(super) fn find_pipeline(target: &str) -> Option<&str> {
    let name = target.strip_prefix("/api/v1/disruptor/")?.strip_suffix("/events")?;
    let is_plain = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-' || byte == b'_');
    (is_plain && !name.is_empty()).then_some(name)
}

/// Whether this route supports `If-Match`. The router rejects the methods that the route lacks.
pub(super) fn takes_conditions(path: &str) -> bool {
    let route = path.strip_prefix("/api/v1/disruptor/").and_then(|rest| rest.split_once('/'));
    matches!(route, Some((_, "events" | "events/batch")))
}

/// Returns the response to a request whose events are committed.
fn acknowledge(published: &Published) -> Response {
    let (mut response, (name, tag)) = (json(StatusCode::OK, published), entity_tag(published.sequence));
    response.headers_mut().insert(name, tag);
    response
}

/// Publishes the events in a request's body. `on_logged` may run once they have their places in the log.
pub(super) async fn publish_to(
    app: &Shared,
    pipeline: &str,
    caller: Caller,
    query: PublishQuery,
    headers: &HeaderMap,
    body: Body,
    on_logged: OnLogged<'_>,
) -> Result<Response, ApiError> {
    let hosted = find_writable(app, pipeline)?;
    let media = Media::of(headers);
    let table = query.table().map_err(|cause| ApiError::bad_request(cause).code(Code::InvalidParameter))?;
    let mut envelope = Envelope::new(query, headers)?.with_cloud_events(headers)?;
    if table.is_some() && envelope.is_binary_cloud_event() {
        let failure = ApiError::bad_request("a CloudEvent is one event, so `format=csv` can't split it");
        return Err(failure.code(Code::InvalidParameter).help("remove `format`, or the `ce-` headers"));
    }
    let is_dry_run = envelope.has_key() && headers.contains_key(DRY_RUN);
    if media == Media::Lines && table.is_none() && !envelope.needs_whole_body() && !is_dry_run {
        let lines = async {
            let body =
                (verify_compression(app, pipeline, caller, headers, body).await?, Encoded::of(headers)?);
            stream::publish_lines(app, hosted, caller, envelope, body, wants_lines(headers)).await
        };
        // Box this future, so that the futures of all small requests stay small.
        return Box::pin(lines).await;
    }
    let (body, mut memory) = read_all(app, pipeline, caller, headers, body).await?;
    if table.is_none() {
        envelope.keep_content_type(headers, media, &body)?;
    }
    let layout = match (table, media) {
        (Some(table), _) => Layout::Table(table),
        (None, Media::Bytes) => Layout::Bytes,
        (None, Media::Lines) if !body.trim_ascii().is_empty() => Layout::Lines,
        (None, media) => Layout::Json { takes_text: media == Media::Unknown },
    };
    let events = if envelope.is_binary_cloud_event() {
        cloud_events::binary_data(body, media)?
    } else {
        decode(body, &layout, &mut memory).await?
    };
    envelope.read_cloud_fields(&events, &mut memory).await?;
    let field_bytes = envelope.field_bytes(events.len().min(hosted.pipeline.stream().ring_size()));
    memory.reserve(memory.bytes() + field_bytes).await?;
    if is_dry_run {
        return envelope.check(&hosted, &events, 0).map(|()| StatusCode::NO_CONTENT.into_response());
    }
    let claim = envelope.claim(&hosted).await;
    let published = store(&hosted, &envelope, &events, claim, on_logged).await?;
    let mut response = acknowledge(&published);
    if envelope.is_strict() {
        let (name, tag) = LastEvent::of(&hosted, published.sequence).to_tag();
        response.headers_mut().insert(name, tag);
    }
    Ok(response)
}

/// Publishes events, and waits for the outcome if the request asks for that.
async fn store(
    hosted: &Hosted,
    envelope: &Envelope,
    events: &Events,
    claim: Option<Claim<'_>>,
    on_logged: OnLogged<'_>,
) -> Result<Published, ApiError> {
    let until = envelope.query.until.as_deref();
    if let Some(stage) = until {
        check_stage(hosted, stage)?;
        if events.len() > 1 {
            let detail = format!("`until` needs exactly one event, but the request has {}", events.len());
            return Err(ApiError::bad_request(detail).help("send them one by one, or leave `until` out"));
        }
    }
    let timeout = envelope.query.timeout.unwrap_or(30.0);
    if !(0.0..=MAX_WAIT_SECONDS).contains(&timeout) {
        return Err(ApiError::bad_request(format!("`timeout` must be from 0 to {MAX_WAIT_SECONDS} seconds"))
            .code(Code::InvalidParameter));
    }
    let turn = take_turn(hosted)?;
    let (mut sent, stream) = (Vec::new(), hosted.pipeline.stream());
    let result =
        envelope.publish(hosted, (events, stream.ring_size() / 2), (0, None), (None, &mut sent)).await;
    drop(claim);
    // The next request of a single producer needs the turn, which this one keeps until its events are committed.
    if !turn.is_exclusive() {
        on_logged();
    }
    let mut progress = Progress::default();
    for sent in &sent {
        progress.add(committed(hosted, &sent.0).await.map_err(|failure| progress.fail(failure))?, sent);
    }
    result.map_err(|failure| progress.fail(failure))?;
    drop(turn);
    let Some((receipt, _)) = sent.last() else {
        envelope.check(hosted, events, 0)?;
        return Ok(build!(Published { sequence: stream.committed() - 1 }));
    };
    let mut published = build!(Published { hint: events.hint.map(str::to_owned), ..progress.to_published() });
    if let Some(stage) = until {
        let outcome =
            tokio::time::timeout(Duration::from_secs_f64(timeout), hosted.pipeline.outcome(receipt, stage));
        let (outcome, reason) = match outcome.await {
            Err(_) => (StageOutcome::Pending, None),
            Ok(outcome) => match outcome? {
                Outcome::Handled => (StageOutcome::Handled, None),
                Outcome::Rejected(reason) => (StageOutcome::Rejected, Some(reason)),
                Outcome::Dead(reason) => (StageOutcome::Dead, Some(reason)),
                Outcome::Withheld { by } => (StageOutcome::Withheld, Some(format!("by `{by}`"))),
                _ => (StageOutcome::Pending, None),
            },
        };
        (published.outcome, published.reason) = (Some(outcome), reason);
    }
    Ok(published)
}

/// Acquires the right to publish. If the pipeline has a single producer, another request may already hold
/// that right.
fn take_turn(hosted: &Hosted) -> Result<Turn, ApiError> {
    hosted.pipeline.turn().ok_or_else(|| {
        let detail = "another request is publishing, and this pipeline has a single producer";
        ApiError::new(StatusCode::CONFLICT, detail)
            .code(Code::ProducerBusy)
            .help("retry when that request has finished")
            .retry(Duration::from_secs(1))
    })
}

/// Returns an error if the pipeline has no stage with this name.
pub(super) fn check_stage(hosted: &Hosted, stage: &str) -> Result<(), ApiError> {
    let names = hosted.pipeline.stage_names();
    if names.iter().any(|name| name == stage) {
        return Ok(());
    }
    let help = format!("choose from `{}`", names.join("`, `"));
    let detail = format!("the pipeline has no stage `{}`", stage.escape_debug());
    Err(ApiError::new(StatusCode::NOT_FOUND, detail).code(Code::StageNotFound).known(names).help(help))
}
