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
use super::blocking::{blocking, wait_for_replicated_notes};
use super::extract::{Count, Path, Payload, Query};
use super::groups::{change_and_replicate, find_group, find_with_writable_groups};
use super::headers::prefers_json;
use super::lookup::{find, find_as_leader};
use super::object::expect_empty;
use super::ownership::refuse_resend_in_replicated_service;
use super::problem::{ApiError, Result, json};
use crate::letters::{EventId, Settlement, Settlements, dead_letters, scope, stage_of};
use crate::lines::{Frame, Writer};
use crate::pipeline::Obstacle;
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
    #[param(value_type = i64, minimum = 0)]
    from: Option<Count>,
    /// The maximum number of dead letters to return, up to 10,000. A response also ends after 8 MiB.
    #[param(value_type = i64, minimum = 0)]
    limit: Option<Count>,
    /// Return only the dead letters of this stage.
    stage: Option<String>,
    /// Include dead letters that were resent or dismissed.
    done: bool,
    /// Return the newest first. `from` is then the highest number to return.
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
fn write_letter(
    letter: &DeadLetter<'_>,
    settlement: Option<Settlement>,
    writer: &mut Writer,
    into: &mut BytesMut,
) {
    let to_json = |text: &str| serde_json::to_string(text).unwrap_or_default();
    let number = letter.number;
    let stage = to_json(letter.consumer);
    let reason = to_json(letter.reason);
    let time = humantime::format_rfc3339_millis(letter.time);
    let settled = match settlement {
        None => String::new(),
        Some(Settlement::Sent(sequence)) => format!("\"sent\":{sequence},"),
        Some(Settlement::Dismissed) => "\"dismissed\":true,".to_owned(),
    };
    let head = format!(
        "{{\"number\":{number},\"stage\":{stage},\"reason\":{reason},\"time\":\"{time}\",{settled}\"event\":"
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
    params(DeadQuery),
    responses(
        (status = 200, description = "The dead letters", content(
            (DeadLetterPage = "application/json"),
            (disruptor_api::DeadLetter = "application/x-ndjson"),
        )),
    ),
)]
pub(super) async fn list(
    State(app): State<Shared>,
    Path(pipeline): Path<String>,
    Query(query): Query<DeadQuery>,
    headers: HeaderMap,
) -> Result<Response> {
    let hosted = find(&app, &pipeline)?;
    let is_one_object = prefers_json(&headers);
    let turn = Arc::clone(&app.listing_letters).lock_owned().await;
    let read_body = move || -> Result<_> {
        let lines = read_lines(&hosted, &query)?;
        Ok((if is_one_object { to_page(&lines) } else { lines }, turn))
    };
    let (body, _turn) = blocking(read_body).await??;
    let media = if is_one_object { "application/json" } else { "application/x-ndjson" };
    Ok(([(CONTENT_TYPE, HeaderValue::from_static(media))], body).into_response())
}

/// Joins lines of JSON into a [`DeadLetterPage`].
fn to_page(lines: &[u8]) -> Bytes {
    let opening = br#"{"letters":["#.iter().copied();
    let comma_separated = lines.trim_ascii_end().iter().map(|&byte| if byte == b'\n' { b',' } else { byte });
    let closing = *b"]}\n";
    opening.chain(comma_separated).chain(closing).collect()
}

/// Reads the pipeline's dead letters that the query selects, as lines of JSON.
fn read_lines(hosted: &Hosted, query: &DeadQuery) -> Result<Bytes> {
    let Some(letters) = dead_letters(hosted.pipeline.stream())? else { return Ok(Bytes::new()) };
    let write_lines = |settlements: &Settlements| -> Result<_> {
        let mut listing = Listing {
            query,
            settlements,
            remaining: query.limit.map_or(MAX_LETTERS, |limit| limit.0.min(MAX_LETTERS)),
            lines: BytesMut::new(),
            writer: Writer::new(Frame::Nothing),
        };
        if query.newest {
            listing.add_newest_first(&letters)?;
        } else {
            listing.add_oldest_first(&letters)?;
        }
        Ok(listing.lines.freeze())
    };
    hosted.settlements.with_current(&letters, write_lines).map_err(unreadable)?
}

/// The response to a query for dead letters, while it is written.
struct Listing<'a> {
    query: &'a DeadQuery,
    settlements: &'a Settlements,
    /// How many more dead letters the response may have.
    remaining: u64,
    lines: BytesMut,
    writer: Writer,
}

impl Listing<'_> {
    /// Appends the selected dead letters, oldest first, until the response is full.
    fn add_oldest_first(&mut self, letters: &DeadLetters) -> Result {
        let from = self.query.from.map_or(0, |from| from.0 as Sequence);
        let Some(first) = self.first_candidate(from) else { return Ok(()) };
        let Some(last) = self.last_candidate(Sequence::MAX) else { return Ok(()) };
        letters.read_while(first, |letter| self.add_if_wanted(letter) && letter.number < last)?;
        Ok(())
    }

    /// Appends the selected dead letters, newest first, until the response is full.
    fn add_newest_first(&mut self, letters: &DeadLetters) -> Result {
        let newest = letters.len() as Sequence - 1;
        let mut highest_unread = self.query.from.map_or(newest, |from| newest.min(from.0 as Sequence));
        // `letters` can only be read forwards. So step back one block at a time, and reverse each block.
        while let Some(block_last) = self.last_candidate(highest_unread)
            && block_last >= 0
        {
            let block_first = (block_last - BLOCK_LETTERS + 1).max(0);
            // A dead letter is only borrowed while it is read. So first collect the wanted numbers, and then
            // read each of those dead letters again, in reverse order.
            let mut wanted = Vec::new();
            letters.read_while(block_first, |letter| {
                if self.is_wanted(letter) {
                    wanted.push(letter.number);
                }
                letter.number < block_last
            })?;
            for number in wanted.into_iter().rev() {
                if letters.get(number, |letter| self.add_if_wanted(letter))? != Some(true) {
                    return Ok(());
                }
            }
            highest_unread = block_first - 1;
        }
        Ok(())
    }

    fn first_candidate(&self, from: Sequence) -> Option<Sequence> {
        if self.query.done {
            return Some(from);
        }
        self.settlements.open_numbers().range(from..).next().copied()
    }

    fn last_candidate(&self, up_to: Sequence) -> Option<Sequence> {
        if self.query.done {
            return Some(up_to);
        }
        self.settlements.open_numbers().range(..=up_to).next_back().copied()
    }

    fn is_wanted(&self, letter: &DeadLetter<'_>) -> bool {
        self.query.stage.as_ref().is_none_or(|stage| stage == letter.consumer)
            && (self.query.done || self.settlements.find(letter).is_none())
    }

    /// Appends a dead letter if the query selects it. Returns whether the response has room for more.
    fn add_if_wanted(&mut self, letter: &DeadLetter<'_>) -> bool {
        if self.remaining > 0 && self.is_wanted(letter) {
            write_letter(letter, self.settlements.find(letter), &mut self.writer, &mut self.lines);
            self.remaining -= 1;
        }
        self.remaining > 0 && self.lines.len() < MAX_RESPONSE_BYTES
    }
}

/// A dead letter that a request names.
struct RequestedLetter {
    letters: DeadLetters,
    number: Sequence,
    stage: String,
    /// The scope that covers only this dead letter.
    scope: String,
    event: EventId,
    settlement: Option<Settlement>,
    /// The scopes of all open dead letters of the event.
    open_scopes: Vec<String>,
}

fn letter_not_found(number: Sequence) -> ApiError {
    ApiError::not_found(format!("the pipeline has no dead letter {number}")).code(Code::DeadLetterNotFound)
}

impl RequestedLetter {
    /// Reads the dead letter with this number, and its settlement. Fails with 404 if there is no such dead
    /// letter.
    fn find(hosted: &Hosted, number: Sequence) -> Result<Self> {
        let letters = dead_letters(hosted.pipeline.stream())?.ok_or_else(|| letter_not_found(number))?;
        let look_up = |settlements: &Settlements| {
            letters.get(number, |letter| Self {
                stage: letter.consumer.to_owned(),
                scope: scope(letter),
                event: EventId::of(letter),
                settlement: settlements.find(letter),
                open_scopes: settlements.open_scopes(EventId::of(letter)),
                letters: letters.clone(),
                number,
            })
        };
        hosted
            .settlements
            .with_current(&letters, look_up)
            .map_err(unreadable)??
            .ok_or_else(|| letter_not_found(number))
    }

    /// Publishes the event again under a new sequence, unless it has been resent already. `data` replaces its
    /// data, unless it is empty.
    fn resend(&self, hosted: &Hosted, data: &[u8]) -> Result<Published> {
        let stream = hosted.pipeline.stream();
        let correction = if data.is_empty() { None } else { Some(to_json_line(data)?) };
        // A retry within the event's consumer group must not prevent a resend, because the group may have
        // dropped the retry, for example in a rewind.
        if let Some(sequence) = self.earlier_resend_or_retry(stream)
            && !self.is_retry(sequence)
        {
            correction.iter().try_for_each(|line| ensure_same_correction(stream, sequence, line))?;
            // The earlier request has saved its resend in a note, which may not be replicated yet.
            wait_for_replicated_notes(hosted)?;
            return Ok(duplicate_of(sequence));
        }
        let open: Vec<_> = self.open_scopes.iter().map(|scope| stage_of(scope)).collect();
        let planned = hosted.pipeline.plan_resend(&self.stage, &open, self.event);
        let (id, recipients) = planned.map_err(|obstacle| match obstacle {
            Obstacle::Gone => ApiError::conflict(format!("`{}` no longer exists", self.stage))
                .help("publish the data as a new event, and dismiss the dead letter"),
            Obstacle::Undecided(stage) => ApiError::later(format!(
                "`{stage}` hasn't handled the event yet, and a later stage needs both"
            )),
        })?;
        recipients.iter().try_for_each(|it| self.check_reaches(hosted, it, correction.as_deref()))?;
        let published = self.letters.get(self.number, |letter| {
            let message = match &correction {
                Some(line) => letter.event.with_payload(line).message().json(),
                None => letter.event.message(),
            };
            stream.publisher().publish(message.id(&id))
        });
        let receipt = published?.ok_or_else(|| letter_not_found(self.number))??;
        let sequence = receipt.wait()?;
        // A concurrent or interrupted request has published the event under the same id.
        let duplicate = !receipt.is_new();
        if duplicate && let Some(line) = &correction {
            ensure_same_correction(stream, sequence, line)?;
        }
        let others = self.open_scopes.iter().filter(|scope| **scope != self.scope);
        let others = others.map(String::as_str).filter(|scope| recipients.contains(&stage_of(scope)));
        self.settle(hosted, &Vec::from_iter(others.chain([&*self.scope])), Settlement::Sent(sequence))?;
        wait_for_replicated_notes(hosted)?;
        Ok(build!(Published { sequence, events: 1, duplicate }))
    }

    /// Fails if a filter or a map would keep the event from `recipient`, so that the letter stays open.
    fn check_reaches(&self, hosted: &Hosted, recipient: &str, data: Option<&[u8]>) -> Result {
        let found = self.letters.get(self.number, |letter| {
            hosted.pipeline.blocker(recipient, &data.map_or(letter.event, |it| letter.event.with_payload(it)))
        })?;
        let Some(blocker) = found.flatten() else { return Ok(()) };
        let detail = format!("`{blocker}` doesn't let dead letter {} pass to `{recipient}`", self.number);
        let help = "change that stage, resend the dead letter with other data, or dismiss it";
        Err(ApiError::conflict(detail).help(help))
    }

    /// Makes the consumer group that gave up on the event deliver it again under its old sequence, unless the
    /// event has been retried or resent already. The caller must record a new retry with `settle`.
    fn retry_once(&self, hosted: &Hosted) -> Result<Published> {
        let (number, stream) = (self.number, hosted.pipeline.stream());
        let Some(group) = self.stage.strip_prefix(GROUP_STAGE_PREFIX) else {
            let detail =
                format!("dead letter {number} belongs to the stage `{}`, not to a group", self.stage);
            return Err(ApiError::conflict(detail).help("resend it instead"));
        };
        if let Some(sequence) = self.earlier_resend_or_retry(stream) {
            return Ok(duplicate_of(sequence));
        }
        self.check_reaches(hosted, &self.stage, None)?;
        let group =
            find_group(stream, group).map_err(|it| it.help("create it, or dismiss the dead letter"))?;
        group.retry(number).map_err(|error| match error {
            GroupError::Invalid { reason } => ApiError::conflict(reason),
            error => error.into(),
        })?;
        let sequence = self.event.sequence;
        Ok(build!(Published { sequence, events: 1, duplicate: false }))
    }

    /// Returns the sequence of the retry or resend that the letter records. Returns `None` if it records
    /// neither, or if the stream has lost the event that the resend published.
    fn earlier_resend_or_retry(&self, stream: &Stream) -> Option<Sequence> {
        let Some(Settlement::Sent(sequence)) = self.settlement else { return None };
        (self.is_retry(sequence) || !self.is_resend_lost(stream, sequence)).then_some(sequence)
    }

    /// Whether the event that was sent again at `sequence` was retried, as opposed to resent. A retry keeps
    /// the event's sequence, and a resend gets a new one.
    fn is_retry(&self, sequence: Sequence) -> bool {
        sequence == self.event.sequence
    }

    /// Whether a truncation or a failover has removed the event that a resend published at `sequence`.
    fn is_resend_lost(&self, stream: &Stream, sequence: Sequence) -> bool {
        match stream.consumer(Start::At(sequence)).try_next() {
            // After a loss, another event may have taken this sequence.
            Ok(Some(event)) => !event.id().is_some_and(|id| self.is_id_of_resend(id)),
            Ok(None) => true,
            // Retention has removed the event, or the read has failed. Neither counts as a loss.
            Err(_) => false,
        }
    }

    /// Whether a message with this `id` may be a resend of `self.event`. A resend's id begins with `dead/`,
    /// and ends with `/event-SEQUENCE@TIME`, which names the original event. Releases up to 63fbeac wrote ids
    /// without the time, or without that whole ending.
    fn is_id_of_resend(&self, id: &str) -> bool {
        if !id.starts_with("dead/") {
            return false;
        }
        let Some((_, ending)) = id.rsplit_once("/event-") else {
            // The id is from release 63fbeac and names no event, so it may belong to `self.event`.
            return true;
        };
        let sequence = ending.split_once('@').map_or(ending, |(sequence, _time)| sequence);
        sequence.parse::<Sequence>() == Ok(self.event.sequence)
    }

    /// Settles the event's dead letters that `scopes` cover.
    fn settle(&self, hosted: &Hosted, scopes: &[&str], settlement: Settlement) -> Result {
        let saved = hosted.settlements.settle(&self.letters, scopes, self.event, settlement);
        saved.map_err(|error| {
            ApiError::later(format!("cannot record that the dead letter was resent or dismissed: {error}"))
        })
    }
}

/// The response to a request whose event has already been sent again, with this sequence.
fn duplicate_of(sequence: Sequence) -> Published {
    build!(Published { sequence, events: 1, duplicate: true })
}

fn unreadable(error: std::io::Error) -> ApiError {
    ApiError::new(
        StatusCode::INTERNAL_SERVER_ERROR,
        format!("cannot read which dead letters were resent or dismissed: {error}"),
    )
}

/// Publish a dead letter's event again
///
/// The event gets a new sequence, and goes to the stage or group that failed, and to those after it. A
/// request body replaces its data. The request is idempotent: the event is published only once.
#[utoipa::path(
    post,
    path = "/api/v1/disruptor/{pipeline}/dead/{number}",
    tag = "events",
    params(("number" = i64, Path, description = "The number of the dead letter", minimum = 0)),
    request_body(content = Option<serde_json::Value>, description = "Replacement data for the event"),
    responses((status = 200, description = "The event is on the disk", body = Published)),
)]
pub(super) async fn resend(
    State(app): State<Shared>,
    Path((pipeline, number)): Path<(String, Sequence)>,
    Payload(body): Payload,
) -> Result<Response> {
    let hosted = find_as_leader(&app, &pipeline)?;
    refuse_resend_in_replicated_service(&app, &hosted)?;
    let publish = move || RequestedLetter::find(&hosted, number)?.resend(&hosted, &body);
    Ok(json(&blocking(publish).await??))
}

/// Puts the data of a correction on one line. Fails if it isn't JSON.
fn to_json_line(data: &[u8]) -> Result<Vec<u8>> {
    serde_json::from_slice::<IgnoredAny>(data)
        .map_err(|error| ApiError::bad_request(format!("the new data isn't JSON: {error}")))?;
    // JSON strings can't contain raw line breaks, so any line break is just whitespace between tokens.
    let is_break = |byte: &u8| matches!(byte, b'\n' | b'\r');
    Ok(data.iter().map(|byte| if is_break(byte) { b' ' } else { *byte }).collect())
}

/// Fails with 409 unless the correction that was published with this sequence has `line` as its data.
fn ensure_same_correction(stream: &Stream, sequence: Sequence, line: &[u8]) -> Result {
    let mut consumer = stream.consumer(Start::At(sequence));
    // Retention may have removed the event.
    if consumer.try_next().ok().flatten().is_none_or(|event| event.payload() == line) {
        return Ok(());
    }
    let detail = format!("the stage's event was already resent with other data, as event {sequence}");
    let help = "publish the data as a new event";
    Err(ApiError::conflict(detail).help(help))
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
    params(("number" = i64, Path, description = "The number of the dead letter", minimum = 0)),
    responses((status = 200, description = "The group will deliver the event", body = Published)),
)]
pub(super) async fn retry(
    State(app): State<Shared>,
    Path((pipeline, number)): Path<(String, Sequence)>,
    Payload(body): Payload,
) -> Result<Response> {
    let hosted = find_with_writable_groups(&app, &pipeline)?;
    expect_empty(&body, "no body, or resend the dead letter to change its data")?;
    let retry_once = move |hosted: &Hosted| {
        let letter = RequestedLetter::find(hosted, number)?;
        let response = letter.retry_once(hosted)?;
        Ok((letter, response))
    };
    // Replicate the retry before `settle` marks the dead letter as retried. In the opposite order, a failover
    // could keep the mark and lose the retry.
    let (letter, response) = change_and_replicate(&app, Arc::clone(&hosted), retry_once).await?;
    let Published { sequence, duplicate, .. } = response;
    let settle = move || {
        if !duplicate {
            letter.settle(&hosted, &[&letter.scope], Settlement::Sent(sequence))?;
        }
        // Wait even if this request is a duplicate, because the earlier request's mark might not be
        // replicated yet.
        wait_for_replicated_notes(&hosted)
    };
    blocking(settle).await??;
    Ok(json(&response))
}

/// Dismiss a dead letter
///
/// It is kept, but counts as done: alerts and lists of open dead letters omit it. It can still be published
/// again.
#[utoipa::path(
    delete,
    path = "/api/v1/disruptor/{pipeline}/dead/{number}",
    tag = "events",
    params(("number" = i64, Path, description = "The number of the dead letter", minimum = 0)),
    responses((status = 204, description = "It is done")),
)]
pub(super) async fn dismiss(
    State(app): State<Shared>,
    Path((pipeline, number)): Path<(String, Sequence)>,
) -> Result<StatusCode> {
    let hosted = find_as_leader(&app, &pipeline)?;
    let dismiss = move || {
        let letter = RequestedLetter::find(&hosted, number)?;
        if letter.settlement.is_none() {
            letter.settle(&hosted, &[&letter.scope], Settlement::Dismissed)?;
        }
        // The change must be replicated before the response. Wait even if this request has changed nothing,
        // because an earlier request's change might not be replicated yet.
        wait_for_replicated_notes(&hosted)?;
        Ok(StatusCode::NO_CONTENT)
    };
    blocking(dismiss).await?
}
