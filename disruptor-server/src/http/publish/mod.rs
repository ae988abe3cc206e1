//! Publishing.

mod batch;
mod several;
mod stream;

use std::time::Duration;

use axum::body::{Body, Bytes};
use axum::extract::State;
use axum::http::header::{ACCEPT, CONTENT_ENCODING, CONTENT_LENGTH, CONTENT_TYPE};
use axum::http::{HeaderMap, StatusCode};
use axum::response::Response;
use disruptor_api::{Code, Outcome as StageOutcome, Published, build};
use disruptor_decode::{CsvOptions, Events, Format, Options, Part, Syntax};
use disruptor_engine::{Outcome, Receipt};
use serde::Deserialize;
use utoipa::IntoParams;

use super::problem::{Failure, OtherResponses, json};
use super::{Path, Query, Shared, find};
use crate::app::App;
use crate::inlet::messages;
use crate::pipeline::Turn;
use crate::pipelines::Hosted;
use crate::settings::Limits;

pub(super) use batch::{__path_publish_batch, publish_batch};
pub(super) use several::{__path_publish_to_several, publish_to_several};

/// The number of events that an `Idempotency-Key` covers. The stream knows the ids of ten times as many.
const MOST_WITH_KEY: u64 = 10_000;

/// The beginnings of ids that the server itself gives: to timers, dead letters that are sent again, events
/// from other pipelines and those of inputs.
const RESERVED: [&str; 4] = ["timer/", "dead/", "route/", "input/"];

/// The most characters of a key and of the other fields of an event.
const LONGEST_FIELD: usize = 1000;

/// The longest time for which a request waits for a stage.
const LONGEST_WAIT: f64 = 300.0;

/// What a request says about all its events.
#[derive(Clone, Debug, Default, Deserialize, IntoParams)]
#[serde(deny_unknown_fields, default)]
#[into_params(parameter_in = Query)]
pub(super) struct PublishQuery {
    /// What the events are about, such as an account.
    #[param(required = false, max_length = 1000)]
    key: Option<String>,
    /// The kind of the events, such as `order`.
    #[param(required = false, max_length = 1000)]
    kind: Option<String>,
    /// What the events belong to, such as a request.
    #[param(required = false, max_length = 1000)]
    correlation: Option<String>,
    /// The event that caused these events.
    #[param(required = false, max_length = 1000)]
    causation: Option<String>,
    /// Answer only when this stage has handled the event, with the outcome. For one event.
    #[param(required = false)]
    until: Option<String>,
    /// The longest time to wait for the stage, in seconds. The default is 30.
    #[param(required = false, minimum = 0, maximum = 300)]
    timeout: Option<f64>,
    /// `csv` makes an event of each row of a table, whatever the request's type is.
    #[param(required = false, pattern = "^csv$")]
    format: Option<String>,
    /// The separator of the table, such as `;` or `tab`. The default follows from the header.
    #[param(required = false)]
    separator: Option<String>,
    /// The decimal mark of the table, `point` or `comma`. The default follows from the numbers.
    #[param(required = false)]
    decimal: Option<String>,
    /// The types of the table's columns, such as `zip:string,price:number`. The default follows from each
    /// column's first value.
    #[param(required = false)]
    types: Option<String>,
}

impl PublishQuery {
    /// Returns how to read the request's table, if it asks for that.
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

/// How to repeat a request.
#[derive(IntoParams)]
#[into_params(parameter_in = Header)]
#[expect(dead_code, reason = "this is only the schema of a header")]
struct PublishHeaders {
    /// Makes a repeated request safe: its events are published only once.
    #[param(
        rename = "Idempotency-Key",
        required = false,
        value_type = String,
        min_length = 1,
        max_length = 1000,
        pattern = "^[!-~]+$"
    )]
    idempotency_key: Option<String>,
}

/// The longest time that a request waits until its events have copies on other servers.
const LONGEST_COMMIT: Duration = Duration::from_secs(10);

/// What events get beside their data.
#[derive(Clone, Debug, Default)]
struct Envelope {
    query: PublishQuery,
    idempotency_key: Option<String>,
}

impl Envelope {
    fn new(query: PublishQuery, headers: &HeaderMap) -> Result<Self, Failure> {
        let PublishQuery { key, kind, correlation, causation, .. } = &query;
        for (name, text) in
            [("key", key), ("kind", kind), ("correlation", correlation), ("causation", causation)]
        {
            if text.as_ref().is_some_and(|text| text.chars().count() > LONGEST_FIELD) {
                return Err(Failure::bad_request(format!(
                    "`{name}` has more than {LONGEST_FIELD} characters"
                )));
            }
        }
        let Some(key) = headers.get("idempotency-key") else {
            return Ok(Self { query, idempotency_key: None });
        };
        // The draft standard puts the key in quotes, and most clients don't.
        let key = key.to_str().unwrap_or_default();
        let quoted = key.strip_prefix('"').and_then(|key| key.strip_suffix('"'));
        let key = quoted.filter(|key| !key.is_empty()).unwrap_or(key);
        if !(1..=LONGEST_FIELD).contains(&key.len()) || !key.bytes().all(|byte| byte.is_ascii_graphic()) {
            let detail = "the Idempotency-Key must have 1 to 1,000 ASCII characters, and no spaces";
            return Err(Failure::bad_request(detail));
        }
        if let Some(reserved) = RESERVED.iter().find(|reserved| key.starts_with(**reserved)) {
            let detail = format!("an Idempotency-Key can't begin with `{reserved}`");
            return Err(Failure::bad_request(detail).help("put something before it"));
        }
        Ok(Self { query, idempotency_key: Some(key.to_owned()) })
    }

    /// Publishes events. `before` is the number of events before them in the request.
    async fn publish(&self, hosted: &Hosted, part: Part<'_>, before: u64) -> Result<Receipt, Failure> {
        let PublishQuery { key, kind, correlation, causation, .. } = &self.query;
        if [key, kind, correlation, causation, &self.idempotency_key].into_iter().all(Option::is_none) {
            return Ok(hosted.publish(messages(part)).await?);
        }
        let ids: Vec<Option<String>> = match &self.idempotency_key {
            None => vec![None; part.len()],
            Some(_) if before + part.len() as u64 > MOST_WITH_KEY => {
                let detail = format!("an Idempotency-Key covers at most {MOST_WITH_KEY} events");
                return Err(Failure::new(StatusCode::PAYLOAD_TOO_LARGE, detail)
                    .help("divide the events among several requests, each with a key of its own"));
            }
            Some(key) => (before..before + part.len() as u64)
                .map(|number| Some(if number == 0 { key.clone() } else { format!("{key}/{number}") }))
                .collect(),
        };
        let messages = messages(part).zip(&ids).map(|(mut message, id)| {
            let fields = [
                (key, disruptor_engine::Message::key as fn(_, _) -> _),
                (kind, disruptor_engine::Message::kind),
                (correlation, disruptor_engine::Message::correlation),
                (causation, disruptor_engine::Message::causation),
                (id, disruptor_engine::Message::id),
            ];
            for (text, set) in fields {
                if let Some(text) = text {
                    message = set(message, text.as_str());
                }
            }
            message
        });
        Ok(hosted.publish(messages).await?)
    }

    /// Publishes all events, and waits until they are on the disk.
    async fn publish_all(&self, hosted: &Hosted, events: &Events) -> Result<(Receipt, i64), Failure> {
        let (mut receipts, mut published) = (Vec::new(), 0);
        for part in events.parts(hosted.pipeline.stream().ring_size() / 2) {
            match self.publish(hosted, part, published).await {
                Ok(receipt) => receipts.push((receipt, part.len() as u64)),
                Err(failure) if published == 0 => return Err(failure),
                Err(failure) => {
                    published = 0;
                    for (receipt, events) in receipts {
                        published += if committed(hosted, &receipt).await.is_ok() { events } else { 0 };
                    }
                    return Err(failure.stored(published));
                }
            }
            published += part.len() as u64;
        }
        let mut last = None;
        for (receipt, _) in receipts {
            let sequence = committed(hosted, &receipt).await?;
            last = Some((receipt, sequence));
        }
        last.ok_or_else(|| disruptor_decode::Error::no_event().into())
    }
}

/// Waits until an event is committed. Copies on other servers can take any time, and then clients do better
/// to ask again.
async fn committed(hosted: &Hosted, receipt: &Receipt) -> Result<i64, Failure> {
    if !hosted.pipeline.spec().is_replicated() {
        return Ok(receipt.committed().await?);
    }
    match tokio::time::timeout(LONGEST_COMMIT, receipt.committed()).await {
        Ok(committed) => Ok(committed?),
        Err(_) => {
            let detail = "the event has no copy on another server yet, and may still get one";
            Err(Failure::later(detail).help("send it again with the same Idempotency-Key"))
        }
    }
}

/// The form in which events come.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Form {
    Json,
    Lines,
    /// curl says this of everything.
    Unknown,
    /// One event with any bytes.
    Bytes,
}

impl Form {
    fn of(headers: &HeaderMap) -> Result<Self, Failure> {
        if headers.get(CONTENT_ENCODING).is_some_and(|encoding| encoding != "identity") {
            let detail = "the request is compressed, which this server doesn't read";
            return Err(Failure::new(StatusCode::UNSUPPORTED_MEDIA_TYPE, detail).help("send it as it is"));
        }
        let media = headers.get(CONTENT_TYPE).map_or("", |media| media.to_str().unwrap_or_default());
        let media = media.split(';').next().unwrap_or_default().trim();
        if media == "application/json" {
            return Ok(Self::Json);
        }
        Ok(match &media.to_ascii_lowercase()[..] {
            "application/json" => Self::Json,
            "application/x-ndjson"
            | "application/ndjson"
            | "application/jsonl"
            | "application/x-jsonlines"
            | "application/jsonlines" => Self::Lines,
            // What has no length is a stream.
            "" | "application/x-www-form-urlencoded" if headers.get(CONTENT_LENGTH).is_none() => Self::Lines,
            "" | "application/x-www-form-urlencoded" => Self::Unknown,
            media if media.ends_with("+json") => Self::Json,
            _ => Self::Bytes,
        })
    }
}

/// Publish events
///
/// Answers when all of them are on the disk. Send one JSON value, an array of events, or a line for each
/// event (`application/x-ndjson`), which may go on for any time. Plain `curl -d` works, too. Every other type
/// is one event with these bytes, unless `format=csv` asks for an event for each row of a table.
///
/// With `Accept: application/x-ndjson`, lines are acknowledged as they become durable.
#[utoipa::path(
    post,
    path = "/api/v1/disruptor/{pipeline}/events",
    tag = "events",
    params(
        ("pipeline" = String, Path, description = "The name of the pipeline"),
        PublishQuery,
        PublishHeaders,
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
    headers: HeaderMap,
    body: Body,
) -> Result<Response, Failure> {
    publish_to(&app, &pipeline, query, &headers, body).await
}

/// Returns the pipeline to which a request with this target publishes, unless the target has anything
/// unusual.
pub(super) fn find_pipeline(target: &str) -> Option<&str> {
    let name = target.strip_prefix("/api/v1/disruptor/")?.strip_suffix("/events")?;
    name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-' || byte == b'_').then_some(name)
}

/// Publishes what a request sends.
pub(super) async fn publish_to(
    app: &App,
    pipeline: &str,
    query: PublishQuery,
    headers: &HeaderMap,
    body: Body,
) -> Result<Response, Failure> {
    let hosted = find(app, pipeline)?;
    let form = Form::of(headers)?;
    let table = query.table().map_err(|cause| Failure::bad_request(cause).code(Code::InvalidParameter))?;
    let envelope = Envelope::new(query, headers)?;
    if form == Form::Lines && table.is_none() && envelope.query.until.is_none() {
        let accepts = headers.get(ACCEPT).and_then(|accept| accept.to_str().ok()).unwrap_or_default();
        let acknowledges = accepts.contains("ndjson");
        return stream::publish_lines(hosted, envelope, body, app.stops(), acknowledges).await;
    }
    let limits = &app.settings().limits;
    let body = read_all(body, limits).await?;
    let events = match (table, form) {
        (Some(table), _) => disruptor_decode::decode(body, table)?,
        (None, Form::Bytes) => Events::one(body),
        (None, Form::Lines) if !body.trim_ascii().is_empty() => {
            disruptor_decode::decode(body, Options::new(Format::Ndjson))?
        }
        (None, form) => Events::find(body, form == Form::Unknown)?,
    };
    store(&hosted, &envelope, &events).await.map(|published| json(StatusCode::OK, &published))
}

/// Publishes events, and waits for the outcome if the request asks for that.
async fn store(hosted: &Hosted, envelope: &Envelope, events: &Events) -> Result<Published, Failure> {
    let until = envelope.query.until.as_deref();
    if let Some(stage) = until {
        check_stage(hosted, stage)?;
        if events.len() > 1 {
            let detail = format!("`until` needs one event, and the request has {}", events.len());
            return Err(Failure::bad_request(detail).help("send them one by one, or leave `until` out"));
        }
    }
    let timeout = envelope.query.timeout.unwrap_or(30.0);
    if !(0.0..=LONGEST_WAIT).contains(&timeout) {
        return Err(Failure::bad_request(format!("`timeout` must be from 0 to {LONGEST_WAIT} seconds")));
    }
    let turn = take_turn(hosted)?;
    if events.is_empty() {
        let sequence = hosted.pipeline.stream().committed() - 1;
        return Ok(build!(Published { sequence }));
    }
    let (receipt, sequence) = envelope.publish_all(hosted, events).await?;
    drop(turn);
    let mut published = build!(Published {
        sequence,
        events: events.len() as u64,
        duplicate: !receipt.is_new(),
        hint: events.hint.map(str::to_owned)
    });
    if let Some(stage) = until {
        let outcome =
            tokio::time::timeout(Duration::from_secs_f64(timeout), hosted.pipeline.outcome(&receipt, stage));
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

/// Takes the right to publish, which other requests may have if the pipeline has a single producer.
fn take_turn(hosted: &Hosted) -> Result<Turn, Failure> {
    hosted.pipeline.turn().ok_or_else(|| {
        let detail = "another request is publishing, and this pipeline has a single producer";
        Failure::new(StatusCode::CONFLICT, detail)
            .help("publish when that has ended")
            .retry(Duration::from_secs(1))
    })
}

/// Refuses the name of a stage that the pipeline doesn't have.
pub(super) fn check_stage(hosted: &Hosted, stage: &str) -> Result<(), Failure> {
    let names = hosted.pipeline.stage_names();
    if names.iter().any(|name| name == stage) {
        return Ok(());
    }
    let help = format!("choose from `{}`", names.join("`, `"));
    let detail = format!("the pipeline has no stage `{}`", stage.escape_debug());
    Err(Failure::new(StatusCode::NOT_FOUND, detail).help(help))
}

/// Reads a whole request.
async fn read_all(mut body: Body, limits: &Limits) -> Result<Bytes, Failure> {
    let most = usize::try_from(limits.request.0).unwrap_or(usize::MAX);
    let (mut first, mut whole) = (Bytes::new(), Vec::new());
    while let Some(part) = stream::next_part(&mut body, limits.pause.0).await? {
        if first.len().max(whole.len()) + part.len() > most {
            let detail = format!("the request has more than {most} bytes");
            let help = "send a line for each event as application/x-ndjson, which has no limit";
            return Err(Failure::new(StatusCode::PAYLOAD_TOO_LARGE, detail).help(help));
        }
        // Most requests have one part, which isn't copied.
        if first.is_empty() {
            first = part;
        } else {
            if whole.is_empty() {
                whole.extend_from_slice(&first);
            }
            whole.extend_from_slice(&part);
        }
    }
    Ok(if whole.is_empty() { first } else { whole.into() })
}
