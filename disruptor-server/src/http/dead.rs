//! Dead letters: the events that a stage failed to handle.

use std::sync::Arc;

use axum::body::Bytes;
use axum::extract::State;
use axum::http::header::{CONTENT_TYPE, HeaderValue};
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse, Response};
use bytes::BytesMut;
use disruptor_api::{Code, Published, build};
use disruptor_engine::{DeadLetter, DeadLetters, GROUP_STAGE_PREFIX, GroupError, Sequence, Start, Stream};
use serde::Deserialize;
use serde::de::IgnoredAny;
use utoipa::{IntoParams, ToSchema};

use super::Shared;
use super::blocking::{blocking, wait_for_notes};
use super::extract::{Count, Path, Payload, Query};
use super::groups::{change, find_group, find_writable};
use super::headers::prefers_json;
use super::lookup::{find, find_led};
use super::object::expect_empty;
use super::ownership::check_resend;
use super::problem::{ApiError, OtherResponses, json};
use crate::letters::{ALL_STAGES, EventId, Known, Settlement, dead_letters, scope};
use crate::lines::{Frame, Writer};
use crate::pipelines::Hosted;

/// The maximum number of dead letters in a response.
const MAX_LETTERS: u64 = 10_000;

/// Once a response exceeds this size, no further dead letters are added.
const MAX_RESPONSE_BYTES: usize = 8 << 20;

/// The number of dead letters that are read at a time for `newest`, because the journal only reads forwards.
const BLOCK_LETTERS: Sequence = 256;

/// Which dead letters to read.
#[derive(Clone, Debug, Default, Deserialize, IntoParams)]
#[serde(deny_unknown_fields, default)]
#[into_params(parameter_in = Query)]
pub(super) struct DeadQuery {
    /// The number of the first dead letter to return.
    #[param(required = false, value_type = i64, minimum = 0)]
    from: Option<Count>,
    /// The maximum number of dead letters to return, up to 10,000. A response also ends after 8 MiB.
    #[param(required = false, value_type = i64, minimum = 0)]
    limit: Option<Count>,
    /// Return only the dead letters of this stage.
    #[param(required = false)]
    stage: Option<String>,
    /// Include dead letters that were resent or dismissed.
    #[param(required = false)]
    done: bool,
    /// Return the newest first. `from` is then the highest number to return.
    #[param(required = false)]
    newest: bool,
}

/// Dead letters as one JSON value.
#[derive(ToSchema)]
#[expect(dead_code, reason = "this is only the schema of a response")]
struct DeadLetterPage {
    /// To read the next page, set `from` to the number after the last dead letter.
    letters: Vec<disruptor_api::DeadLetter>,
}

/// Appends a dead letter as one line of JSON.
fn write(letter: &DeadLetter<'_>, done: Option<Settlement>, writer: &mut Writer, into: &mut BytesMut) {
    let text = |text: &str| serde_json::to_string(text).unwrap_or_default();
    let number = letter.number;
    let stage = text(letter.consumer);
    let reason = text(letter.reason);
    let time = humantime::format_rfc3339_millis(letter.time);
    let done = match done {
        None => String::new(),
        Some(Settlement::Sent(sequence)) => format!("\"sent\":{sequence},"),
        Some(Settlement::Dismissed) => "\"dismissed\":true,".to_owned(),
    };
    let head = format!(
        "{{\"number\":{number},\"stage\":{stage},\"reason\":{reason},\"time\":\"{time}\",{done}\"event\":"
    );
    into.extend_from_slice(head.as_bytes());
    writer.write(&letter.event, into);
    into.extend_from_slice(b"}\n");
}

/// List the events that stages gave up on
///
/// Each line is a dead letter that hasn't been resent or dismissed. `done=true` includes the others. With
/// `Accept: application/json`, the response is one JSON object.
#[utoipa::path(
    get,
    path = "/api/v1/disruptor/{pipeline}/dead",
    operation_id = "list_dead_letters",
    tag = "events",
    params(("pipeline" = String, Path, description = "The name of the pipeline"), DeadQuery),
    responses(
        (status = 200, description = "The dead letters", content(
            (DeadLetterPage = "application/json"),
            (disruptor_api::DeadLetter = "application/x-ndjson"),
        )),
        OtherResponses,
    ),
)]
pub(super) async fn list(
    State(app): State<Shared>,
    Path(pipeline): Path<String>,
    Query(query): Query<DeadQuery>,
    headers: HeaderMap,
) -> Result<Response, ApiError> {
    let hosted = find(&app, &pipeline)?;
    let is_page = prefers_json(&headers);
    let body =
        blocking(move || read(&hosted, &query).map(|lines| if is_page { to_page(&lines) } else { lines }));
    let media = if is_page { "application/json" } else { "application/x-ndjson" };
    Ok(([(CONTENT_TYPE, HeaderValue::from_static(media))], body.await??).into_response())
}

/// Joins lines of JSON into a [`DeadLetterPage`].
fn to_page(lines: &[u8]) -> Bytes {
    let letters = lines.trim_ascii_end().iter().map(|&byte| if byte == b'\n' { b',' } else { byte });
    br#"{"letters":["#.iter().copied().chain(letters).chain(*b"]}\n").collect()
}

fn read(hosted: &Hosted, query: &DeadQuery) -> Result<Bytes, ApiError> {
    let Some(letters) = dead_letters(hosted.pipeline.stream())? else { return Ok(Bytes::new()) };
    let lines = hosted.settled.read(&letters, |settled| write_all(&letters, settled, query));
    Ok(lines.map_err(unreadable)??.freeze())
}

/// Returns the dead letters that the query selects, as lines of JSON.
fn write_all(letters: &DeadLetters, settled: &Known, query: &DeadQuery) -> Result<BytesMut, ApiError> {
    let most = query.limit.map_or(MAX_LETTERS, |limit| limit.0.min(MAX_LETTERS));
    let mut lines = BytesMut::new();
    let mut count = 0;
    let is_bare = false;
    let mut writer = Writer::new(Frame::Nothing, is_bare);
    let is_wanted = |letter: &DeadLetter<'_>| {
        query.stage.as_ref().is_none_or(|stage| stage == letter.consumer)
            && (query.done || settled.find(letter).is_none())
    };
    // The result says whether the response has room for more.
    let mut add = |letter: &DeadLetter<'_>| {
        if count < most && is_wanted(letter) {
            write(letter, settled.find(letter), &mut writer, &mut lines);
            count += 1;
        }
        count < most && lines.len() < MAX_RESPONSE_BYTES
    };
    // Unless `done` is set, read only from the first to the last unsettled dead letter in the range.
    let from = query.from.map(|from| from.0 as Sequence);
    let open = settled.open_numbers();
    if !query.newest {
        let from = from.unwrap_or(0);
        let first = if query.done { Some(from) } else { open.range(from..).next().copied() };
        let last = if query.done { Some(Sequence::MAX) } else { open.last().copied() };
        if let Some(first) = first
            && let Some(last) = last
        {
            letters.read_while(first, |letter| add(letter) && letter.number < last)?;
        }
        return Ok(lines);
    }
    let at_or_below =
        |number: Sequence| if query.done { Some(number) } else { open.range(..=number).next_back().copied() };
    // The journal only reads forwards, so go back one block at a time, and reverse each block.
    let newest = letters.len() as Sequence - 1;
    let mut next = at_or_below(from.unwrap_or(Sequence::MAX).min(newest));
    while let Some(last) = next
        && last >= 0
    {
        let first = (last - BLOCK_LETTERS + 1).max(0);
        let mut wanted = Vec::new();
        letters.read_while(first, |letter| {
            if is_wanted(letter) {
                wanted.push(letter.number);
            }
            letter.number < last
        })?;
        for number in wanted.into_iter().rev() {
            let has_room = letters.get(number, &mut add)?.unwrap_or(false);
            if !has_room {
                return Ok(lines);
            }
        }
        next = at_or_below(first - 1);
    }
    Ok(lines)
}

/// A dead letter that a request names.
struct Named {
    letters: DeadLetters,
    stage: String,
    scope: String,
    event: EventId,
    settlement: Option<Settlement>,
    /// Whether this particular dead letter was resent or dismissed. This ignores the dead letters that other
    /// stages created for the same event.
    own_settlement: Option<Settlement>,
}

fn unknown(number: Sequence) -> ApiError {
    ApiError::new(StatusCode::NOT_FOUND, format!("the pipeline has no dead letter {number}"))
        .code(Code::DeadLetterNotFound)
}

impl Named {
    /// Reads the dead letter with this number, and whether it was resent or dismissed. Fails with 404 if
    /// there is no such dead letter.
    fn find(hosted: &Hosted, number: Sequence) -> Result<Self, ApiError> {
        let letters = dead_letters(hosted.pipeline.stream())?.ok_or_else(|| unknown(number))?;
        let found = hosted.settled.read(&letters, |settled| {
            letters.get(number, |letter| {
                let stage = letter.consumer.to_owned();
                let scope = scope(letter);
                let event = EventId::of(letter);
                let settlement = settled.find(letter);
                let own_settlement = settled.find_own(letter);
                Self { letters: letters.clone(), stage, scope, event, settlement, own_settlement }
            })
        });
        found.map_err(unreadable)??.ok_or_else(|| unknown(number))
    }

    /// If `settlement` says that the event was sent again, returns the sequence under which it was: a new one
    /// after a resend, or its own after a retry. Returns `None` if the event wasn't sent again, or if a
    /// truncation or a failover has removed the resent event since.
    fn sent(&self, stream: &Stream, settlement: Option<Settlement>) -> Option<Sequence> {
        let Some(Settlement::Sent(sent)) = settlement else { return None };
        // A retry keeps the event's sequence, and publishes nothing that could be lost.
        if sent == self.event.sequence {
            return Some(sent);
        }
        // A resent event has an id that begins with `dead/` and ends with `/event-SEQUENCE@TIME`. The ids of
        // earlier versions may lack the time, or that whole ending.
        let is_own = |id: &str| {
            let event = id.rsplit_once("/event-").and_then(|(_, event)| event.split('@').next());
            id.starts_with("dead/") && event.is_none_or(|event| event.parse() == Ok(self.event.sequence))
        };
        let is_lost = match stream.consumer(Start::At(sent)).try_next() {
            Ok(event) => !event.and_then(|event| event.id()).is_some_and(is_own),
            // Retention has removed the event.
            Err(_) => false,
        };
        if is_lost { None } else { Some(sent) }
    }

    /// Records that the event was resent or dismissed. Each of the `scopes` covers either one dead letter of
    /// the event, or all of them (`ALL_STAGES`).
    fn settle(&self, hosted: &Hosted, scopes: &[&str], settlement: Settlement) -> Result<(), ApiError> {
        let saved = hosted.settled.settle(&self.letters, scopes, self.event, settlement);
        saved.map_err(|error| {
            ApiError::later(format!("cannot record that the dead letter was resent or dismissed: {error}"))
        })
    }
}

/// The error for when the settlements of dead letters can't be read.
fn unreadable(error: std::io::Error) -> ApiError {
    ApiError::new(
        StatusCode::INTERNAL_SERVER_ERROR,
        format!("cannot read which dead letters were resent or dismissed: {error}"),
    )
}

/// Publish a dead letter's event again
///
/// The event gets a new sequence, and passes through all stages. A request body replaces its data. The
/// request is idempotent: the event is published only once. Every group gets the new event, so retry a
/// group's dead letter instead.
#[utoipa::path(
    post,
    path = "/api/v1/disruptor/{pipeline}/dead/{number}",
    tag = "events",
    params(
        ("pipeline" = String, Path, description = "The name of the pipeline"),
        ("number" = i64, Path, description = "The number of the dead letter", minimum = 0),
    ),
    request_body(content = Option<serde_json::Value>, description = "Replacement data for the event"),
    responses(
        (status = 200, description = "The event is on the disk", body = Published),
        OtherResponses,
    ),
)]
pub(super) async fn resend(
    State(app): State<Shared>,
    Path((pipeline, number)): Path<(String, Sequence)>,
    Payload(body): Payload,
) -> Result<Response, ApiError> {
    let hosted = find_led(&app, &pipeline)?;
    check_resend(&app, &hosted)?;
    let publish = move || {
        let answer = |sequence, duplicate| build!(Published { sequence, events: 1, duplicate });
        let named = Named::find(&hosted, number)?;
        // An unchanged event is resent once for all stages, but each letter can get its own corrected data.
        let settlement = if body.is_empty() { named.settlement } else { named.own_settlement };
        let stream = hosted.pipeline.stream();
        // A retry may have come to nothing, for example in a rewind, so it doesn't rule out a resend.
        if let Some(sequence) = named.sent(stream, settlement)
            && sequence != named.event.sequence
        {
            wait_for_notes(&hosted)?;
            return Ok(answer(sequence, true));
        }
        let receipt = named.letters.get(number, |letter| {
            if body.is_empty() {
                // Several stages may have dead-lettered the same event. Derive the id from the event, so that
                // it is published only once even if those dead letters are resent concurrently.
                let id = format!("dead/event-{}@{:x}", named.event.sequence, named.event.time);
                return Ok(stream.publisher().publish(letter.event.message().id(&id))?);
            }
            if let Err(error) = serde_json::from_slice::<IgnoredAny>(&body) {
                return Err(ApiError::bad_request(format!("the new data isn't JSON: {error}")));
            }
            // JSON strings can't contain raw line breaks, so any line break is just whitespace between
            // tokens.
            let is_end = |byte: &u8| matches!(byte, b'\n' | b'\r');
            let line: Vec<u8> = body.iter().map(|byte| if is_end(byte) { b' ' } else { *byte }).collect();
            let message = letter.event.with_payload(&line).message().json();
            Ok::<_, ApiError>(letter.send_again(message, &mut stream.publisher())?)
        })?;
        let receipt = receipt.ok_or_else(|| unknown(number))??;
        let sequence = receipt.wait()?;
        let scopes: &[&str] = if body.is_empty() { &[&named.scope, ALL_STAGES] } else { &[&named.scope] };
        named.settle(&hosted, scopes, Settlement::Sent(sequence))?;
        wait_for_notes(&hosted)?;
        Ok::<_, ApiError>(answer(sequence, !receipt.is_new()))
    };
    Ok(json(StatusCode::OK, &blocking(publish).await??))
}

/// Retry a group's dead letter in that group alone
///
/// The group delivers the event again, with its original sequence and with new attempts. Nothing is
/// published, so stages, readers and other groups don't see the event twice. The request is idempotent.
#[utoipa::path(
    post,
    path = "/api/v1/disruptor/{pipeline}/dead/{number}/retry",
    operation_id = "retry_dead_letter",
    tag = "events",
    params(
        ("pipeline" = String, Path, description = "The name of the pipeline"),
        ("number" = i64, Path, description = "The number of the dead letter", minimum = 0),
    ),
    responses(
        (status = 200, description = "The group will deliver the event", body = Published),
        OtherResponses,
    ),
)]
pub(super) async fn retry(
    State(app): State<Shared>,
    Path((pipeline, number)): Path<(String, Sequence)>,
    Payload(body): Payload,
) -> Result<Response, ApiError> {
    let hosted = find_writable(&app, &pipeline)?;
    expect_empty(&body, "no body, or resend the dead letter to change its data")?;
    let reopen = move |hosted: &Hosted| {
        let named = Named::find(hosted, number)?;
        let stream = hosted.pipeline.stream();
        let conflict = |detail: String| ApiError::new(StatusCode::CONFLICT, detail);
        let Some(group) = named.stage.strip_prefix(GROUP_STAGE_PREFIX) else {
            let detail =
                format!("dead letter {number} belongs to the stage `{}`, not to a group", named.stage);
            return Err(conflict(detail).help("resend it instead"));
        };
        let sent = named.sent(stream, named.settlement);
        if sent.is_none() {
            let group =
                find_group(stream, group).map_err(|it| it.help("create it, or resend the dead letter"))?;
            group.retry(number).map_err(|error| match error {
                GroupError::Invalid { reason } => conflict(reason),
                error => error.into(),
            })?;
        }
        Ok((named, sent))
    };
    // The dead letter is settled only once the group's change is replicated, so a failover can't lose the
    // event.
    let (named, sent) = change(&app, Arc::clone(&hosted), reopen).await?;
    let sequence = sent.unwrap_or(named.event.sequence);
    let settle = move || {
        if sent.is_none() {
            named.settle(&hosted, &[&named.scope], Settlement::Sent(sequence))?;
        }
        wait_for_notes(&hosted)
    };
    blocking(settle).await??;
    Ok(json(StatusCode::OK, &build!(Published { sequence, events: 1, duplicate: sent.is_some() })))
}

/// Dismiss a dead letter
///
/// It is kept, but counts as done: alerts and lists of open dead letters omit it. It can still be published
/// again.
#[utoipa::path(
    delete,
    path = "/api/v1/disruptor/{pipeline}/dead/{number}",
    tag = "events",
    params(
        ("pipeline" = String, Path, description = "The name of the pipeline"),
        ("number" = i64, Path, description = "The number of the dead letter", minimum = 0),
    ),
    responses(
        (status = 204, description = "It is done"),
        OtherResponses,
    ),
)]
pub(super) async fn dismiss(
    State(app): State<Shared>,
    Path((pipeline, number)): Path<(String, Sequence)>,
) -> Result<StatusCode, ApiError> {
    let hosted = find_led(&app, &pipeline)?;
    let dismiss = move || {
        let named = Named::find(&hosted, number)?;
        if named.settlement.is_none() {
            named.settle(&hosted, &[&named.scope], Settlement::Dismissed)?;
        }
        wait_for_notes(&hosted)?;
        Ok(StatusCode::NO_CONTENT)
    };
    blocking(dismiss).await?
}
