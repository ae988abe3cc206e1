//! Sets a request's fields on its events, and publishes the events to the queue.

use axum::http::header::CONTENT_TYPE;
use axum::http::{HeaderMap, StatusCode};
use disruptor_decode::{Events, Part};
use disruptor_engine::{Attributes, IdempotencyKey, Message, Next, PublishError, Receipt};

use super::cloud_events::{CloudFields, FIELDS_BYTES, Mode};
use super::condition::Expectation;
use super::media::Media;
use super::progress::Sent;
use super::query::{MAX_FIELD_CHARS, PublishQuery};
use crate::content;
use crate::http::body::BodyMemory;
use crate::http::headers::IDEMPOTENCY_PART;
use crate::http::idempotency::idempotency_key;
use crate::http::problem::{ApiError, Result};
use crate::inlet::messages;
use crate::pipelines::{Claim, Hosted};

/// The maximum number of events in a request with an `Idempotency-Key`.
const MAX_EVENTS_WITH_KEY: u64 = 10_000;

/// The most events that a request without a condition queues at once, however large the queue is. Other
/// publishers, and the thread that replicates all pipelines, may have to wait while a chunk is queued.
const MAX_CHUNK_EVENTS: usize = 1 << 16;

/// What a request says besides its events: the fields that it sets on all of them, its idempotency key and
/// its condition. The events' key, `query.key`, is unrelated to the idempotency key, `request_key`.
#[derive(Clone, Debug)]
pub(super) struct Envelope {
    pub(super) query: PublishQuery,
    request_key: Option<RequestKey>,
    expectation: Option<Expectation>,
    cloud_mode: Option<Mode>,
    /// For CloudEvents, the fields of each event.
    cloud_fields: Vec<Option<CloudFields>>,
    /// The content type as an attribute, unless the events are plain JSON or a binary CloudEvent.
    content_type: Option<Attributes>,
}

/// The headers `Idempotency-Key` and `Idempotency-Part`.
#[derive(Clone, Debug)]
struct RequestKey {
    key: String,
    /// The request's number, if several requests share the key.
    part: Option<u32>,
    /// What follows the request's last event.
    followed_by: Next,
}

/// Where some events are in their request.
#[derive(Clone, Copy)]
pub(super) struct Place<'a> {
    pub(super) earlier_events: u64,
    /// The receipt of the earlier events.
    pub(super) previous_receipt: Option<&'a Receipt>,
    pub(super) followed_by: FollowedBy,
}

impl Place<'_> {
    pub(super) const WHOLE_REQUEST: Self =
        Self { earlier_events: 0, previous_receipt: None, followed_by: FollowedBy::EndOfRequest };
}

/// What follows some events in their request.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum FollowedBy {
    MoreEvents,
    EndOfRequest,
    Unknown,
}

impl RequestKey {
    /// Reads the request's idempotency key, if it has one.
    ///
    /// Several requests can share a key, as its parts. Each sends the key as `KEY-NUMBER`, and says in
    /// `Idempotency-Part` whether more parts follow.
    fn parse(headers: &HeaderMap) -> Result<Option<Self>> {
        let key = idempotency_key(headers)?;
        let Some(part_header) = headers.get(IDEMPOTENCY_PART) else {
            return Ok(key.map(|key| Self { key: key.to_owned(), part: None, followed_by: Next::End }));
        };
        let Some(numbered_key) = key else {
            return Err(ApiError::invalid_parameter("Idempotency-Part needs an Idempotency-Key"));
        };
        Self::parse_numbered(numbered_key, part_header.as_bytes()).map(Some).ok_or_else(|| {
            ApiError::invalid_parameter(
                "Idempotency-Part must be `more`, `last` or `unknown`, and the key must end in `-NUMBER`",
            )
        })
    }

    /// Parses a key of the form `KEY-NUMBER`, with the value of `Idempotency-Part`.
    fn parse_numbered(numbered_key: &str, part_header: &[u8]) -> Option<Self> {
        let followed_by = match part_header {
            b"more" => Next::Part,
            b"last" => Next::End,
            b"unknown" => Next::Unknown,
            _ => return None,
        };
        let (key, digits) = numbered_key.rsplit_once('-')?;
        if key.is_empty() {
            return None;
        }
        let part_number = digits.parse().ok()?;
        Some(Self { key: key.to_owned(), part: Some(part_number), followed_by })
    }

    /// Returns the idempotency key in the form that the stream takes, for the last `count` events of the
    /// request. `earlier_events` is the number of events before them. Fails if the request has too many
    /// events.
    fn stream_key(&self, earlier_events: u64, count: usize) -> Result<IdempotencyKey<'_>> {
        if earlier_events + count as u64 > MAX_EVENTS_WITH_KEY {
            let detail =
                format!("a request with an Idempotency-Key can have at most {MAX_EVENTS_WITH_KEY} events");
            return Err(ApiError::new(StatusCode::PAYLOAD_TOO_LARGE, detail)
                .help("divide the events among several requests, each with a key of its own"));
        }
        let key = IdempotencyKey::new(&self.key).after(earlier_events as u32).followed_by(self.followed_by);
        Ok(match self.part {
            Some(part) => key.part(part),
            None => key,
        })
    }
}

/// Adapts an idempotency key that was made for the end of a request to one chunk of the request's events.
#[inline]
fn key_for_chunk(key: IdempotencyKey<'_>, earlier_events: u64, next: FollowedBy) -> IdempotencyKey<'_> {
    let key = key.after(earlier_events as u32);
    match next {
        FollowedBy::MoreEvents => key.followed_by(Next::Event),
        FollowedBy::Unknown => key.followed_by(Next::Unknown),
        FollowedBy::EndOfRequest => key,
    }
}

impl Envelope {
    pub(super) fn new(query: PublishQuery, headers: &HeaderMap) -> Result<Self> {
        let PublishQuery { key, kind, correlation, causation, .. } = &query;
        for (name, text) in
            [("key", key), ("kind", kind), ("correlation", correlation), ("causation", causation)]
        {
            if text.as_ref().is_some_and(|text| text.chars().count() > MAX_FIELD_CHARS) {
                return Err(ApiError::invalid_parameter(format!(
                    "`{name}` has more than {MAX_FIELD_CHARS} characters"
                )));
            }
        }
        // The stream stores attributes in the correlation field, and marks them with this prefix.
        if correlation.as_ref().is_some_and(|id| id.starts_with("\0attributes")) {
            return Err(ApiError::invalid_parameter(
                "`correlation` can't begin with a NUL character and `attributes`",
            ));
        }
        let request_key = RequestKey::parse(headers)?;
        let expectation = Expectation::parse(&query, headers)?;
        Ok(Self {
            query,
            request_key,
            expectation,
            cloud_mode: None,
            cloud_fields: Vec::new(),
            content_type: None,
        })
    }

    /// Treats the request as CloudEvents, if its headers declare that.
    pub(super) fn with_cloud_events(self, headers: &HeaderMap) -> Result<Self> {
        Ok(Self { cloud_mode: Mode::of(headers)?, ..self })
    }

    /// Remembers the content type that is later stored with each event, if the request has one to store.
    pub(super) fn keep_content_type(&mut self, headers: &HeaderMap, media: Media, body: &[u8]) -> Result {
        let Some(kept) = self.content_type_to_keep(headers, media, body) else { return Ok(()) };
        // A tab is the only control character that a header can have, and means the same as a space.
        let kept = kept.replace('\t', " ");
        let attributes = self.content_type.insert(Attributes::default());
        attributes.add(Attributes::CONTENT_TYPE, &kept)?;
        Ok(())
    }

    /// Returns the content type to store with each event of the request, if any.
    fn content_type_to_keep<'a>(&self, headers: &'a HeaderMap, media: Media, body: &[u8]) -> Option<&'a str> {
        // A binary CloudEvent already has the content type among its attributes.
        if self.is_binary_cloud_event() {
            return None;
        }
        let declared = headers.get(CONTENT_TYPE).and_then(|it| it.to_str().ok()).unwrap_or_default();
        match media {
            // A type such as NDJSON describes the whole body, and not its events. `Unknown` means that the
            // request has no type, or only curl's default.
            Media::Lines | Media::Unknown => None,
            Media::Bytes => Some(declared),
            Media::Json if matches!(self.cloud_mode, Some(Mode::Structured)) => Some(content::CLOUD_EVENT),
            Media::Json if content::essence(declared).eq_ignore_ascii_case(content::JSON) => None,
            // An array is split, and its type doesn't describe its elements.
            Media::Json if body.trim_ascii_start().starts_with(b"[") => None,
            Media::Json => Some(declared),
        }
    }

    /// Returns the attributes that all events of the request get: those of a binary CloudEvent, or else only
    /// the content type.
    fn attributes(&self) -> Option<&Attributes> {
        self.cloud_mode.as_ref().and_then(Mode::attributes).or(self.content_type.as_ref())
    }

    pub(super) fn is_binary_cloud_event(&self) -> bool {
        matches!(self.cloud_mode, Some(Mode::Binary(_)))
    }

    /// Whether no event may be published before the whole body has arrived.
    pub(super) fn needs_whole_body(&self) -> bool {
        self.query.until.is_some() || self.expectation.is_some() || self.cloud_mode.is_some()
    }

    /// Derives the id, key and kind of each CloudEvent from its attributes. It first waits until `memory` has
    /// grown by the size of these fields. Does nothing if the request isn't declared as CloudEvents.
    pub(super) async fn read_cloud_fields(&mut self, events: &Events, memory: &mut BodyMemory<'_>) -> Result {
        if let Some(mode) = &self.cloud_mode {
            memory.reserve_total(memory.bytes() + events.len() * FIELDS_BYTES).await?;
            self.cloud_fields = mode.fields(events, &self.query)?;
        }
        Ok(())
    }

    pub(super) fn has_idempotency_key(&self) -> bool {
        self.request_key.is_some()
    }

    /// Whether the request can be repeated without storing any event twice.
    pub(super) fn is_idempotent(&self) -> bool {
        // A CloudEvent has an id, by which the stream drops duplicates.
        let has_only_cloud_events =
            self.cloud_mode.is_some() && self.cloud_fields.iter().all(Option::is_some);
        self.has_idempotency_key() || has_only_cloud_events
    }

    /// Returns the number of bytes that the request's fields add to this many stored events.
    pub(super) fn field_bytes(&self, events: usize) -> usize {
        let PublishQuery { key, kind, correlation, causation, .. } = &self.query;
        let id_bytes = self.request_key.as_ref().map_or(0, |it| it.key.len());
        let attribute_bytes = self.attributes().map_or(0, Attributes::stored_bytes);
        let text_bytes: usize =
            [key, kind, correlation, causation].into_iter().flatten().map(String::len).sum();
        events * (id_bytes + attribute_bytes + text_bytes)
    }

    /// Waits until no other request is publishing with this request's idempotency key, and keeps others from
    /// using the key until the result is dropped. Returns `None` if the request has no key.
    pub(super) async fn claim_idempotency_key<'a>(&self, hosted: &'a Hosted) -> Option<Claim<'a>> {
        Some(hosted.claim(&self.request_key.as_ref()?.key).await)
    }

    /// Whether the request's parameters, attributes or CloudEvents set any field of its events.
    fn has_fields(&self) -> bool {
        let PublishQuery { key, kind, correlation, causation, .. } = &self.query;
        [key, kind, correlation, causation].into_iter().any(Option::is_some)
            || self.attributes().is_some()
            || self.cloud_mode.is_some()
    }

    /// Returns the events of `part` as messages, with fields such as the key and the kind set.
    /// `earlier_events` is the number of events that precede `part` in the request.
    fn messages_with_fields<'a>(
        &'a self,
        part: Part<'a>,
        earlier_events: u64,
    ) -> impl Iterator<Item = Message<'a>> + Clone {
        let PublishQuery { key, kind, correlation, causation, .. } = &self.query;
        let attributes = self.attributes();
        messages(part).zip(earlier_events as usize..).map(move |(mut message, index)| {
            // Apply a CloudEvent's own fields first, so that the query's key and kind overwrite them.
            if let Some(Some(fields)) = self.cloud_fields.get(index) {
                message = fields.apply(message);
            }
            if let Some(attributes) = attributes {
                message = message.attributes(attributes);
            }
            if let Some(key) = key {
                message = message.key(key);
            }
            if let Some(kind) = kind {
                message = message.kind(kind);
            }
            if let Some(correlation) = correlation {
                message = message.correlation(correlation);
            }
            if let Some(causation) = causation {
                message = message.causation(causation);
            }
            message
        })
    }

    /// Fails if the request's idempotency key, if it has one, was already used for different events. `events`
    /// must be all that the request has for this pipeline. Nothing is published.
    pub(super) fn check_key_reuse(&self, hosted: &Hosted, events: &Events) -> Result {
        let earlier_events = 0;
        self.check_key_reuse_after(hosted, earlier_events, events)
    }

    /// Fails if the request's idempotency key, if it has one, was already used for different events. `events`
    /// must be the last events of the request. Nothing is published.
    pub(super) fn check_key_reuse_after(
        &self,
        hosted: &Hosted,
        earlier_events: u64,
        events: &Events,
    ) -> Result {
        let Some(key) = &self.request_key else { return Ok(()) };
        let messages =
            events.parts(usize::MAX).flat_map(|part| self.messages_with_fields(part, earlier_events));
        let publisher = hosted.pipeline.stream().publisher();
        Ok(publisher.check_key(key.stream_key(earlier_events, events.len())?, messages)?)
    }

    /// Queues events in chunks of at most `max_events`, and adds the chunks' receipts to `sent`. This doesn't
    /// wait for the commit. `place` says where the events are in their request.
    ///
    /// The caller must hold the lock from `claim_idempotency_key`, so that no other request uses that key.
    pub(super) async fn publish(
        &self,
        hosted: &Hosted,
        events: &Events,
        max_events: usize,
        place: Place<'_>,
        sent: &mut Vec<Sent>,
    ) -> Result {
        // `stream_key` assumes that `events` end the request. `publish_chunks` corrects that for each chunk.
        let key = self
            .request_key
            .as_ref()
            .map(|key| key.stream_key(place.earlier_events, events.len()))
            .transpose()?;
        let Some(expectation) = &self.expectation else {
            return self.publish_chunks(hosted, key, events, max_events, place, sent).await;
        };
        // Box this future, so that the futures of all other requests stay small.
        let receipt = Box::pin(self.publish_if(hosted, expectation, key, events)).await?;
        // The caller `store` recognises a request without events by an empty `sent`.
        if !events.is_empty() {
            sent.push(Sent { receipt, events: events.len() as u64 });
        }
        Ok(())
    }

    /// Queues events in chunks of at most `max_events`, and adds each chunk's receipt to `sent`. After a
    /// failure, `sent` still has the earlier chunks. `place` says where the events are in their request.
    async fn publish_chunks(
        &self,
        hosted: &Hosted,
        key: Option<IdempotencyKey<'_>>,
        events: &Events,
        max_events: usize,
        place: Place<'_>,
        sent: &mut Vec<Sent>,
    ) -> Result {
        let has_fields = self.has_fields();
        let mut start = place.earlier_events;
        let end = start + events.len() as u64;
        for chunk in events.parts(max_events.min(MAX_CHUNK_EVENTS)) {
            let length = chunk.len() as u64;
            let followed_by = if start + length >= end { place.followed_by } else { FollowedBy::MoreEvents };
            let chunk_key = key.map(|key| key_for_chunk(key, start, followed_by));
            // The request's stored events must have no gap. So pass the previous chunk's receipt: if the
            // journal has lost that chunk, `hosted.publish` refuses this one.
            let previous_receipt = sent.last().map(|sent| &sent.receipt).or(place.previous_receipt);
            let receipt = if has_fields {
                hosted.publish(previous_receipt, chunk_key, self.messages_with_fields(chunk, start)).await?
            } else {
                hosted.publish(previous_receipt, chunk_key, messages(chunk)).await?
            };
            sent.push(Sent { receipt, events: length });
            start += length;
        }
        Ok(())
    }

    /// Publishes all events of a request if `expectation` holds. The events get consecutive sequences.
    async fn publish_if(
        &self,
        hosted: &Hosted,
        expectation: &Expectation,
        idempotency_key: Option<IdempotencyKey<'_>>,
        events: &Events,
    ) -> Result<Receipt> {
        let stream = hosted.pipeline.stream();
        // The events are queued in one step, so they must all fit into the queue.
        if events.len() > stream.ring_size() {
            return Err(PublishError::TooManyEvents { events: events.len(), most: stream.ring_size() }.into());
        }
        // A conditional request is published whole (`needs_whole_body`), so no events come before these.
        let earlier_events = 0;
        let messages: Vec<_> = events
            .parts(usize::MAX)
            .flat_map(|part| self.messages_with_fields(part, earlier_events))
            .collect();
        // `query.key` can be missing only if the condition is on the whole pipeline. Such a condition ignores
        // `event_key`, so the empty default does no harm.
        let event_key = self.query.key.as_deref().unwrap_or_default();
        let condition = expectation.to_condition(event_key, hosted)?;
        Ok(hosted.publish_if(condition, idempotency_key, &messages).await?)
    }

    /// Whether the request's condition names an event as `SEQUENCE@TIME`, and this server hasn't committed
    /// that sequence.
    pub(super) fn expects_later_event(&self, hosted: &Hosted) -> bool {
        self.expectation.as_ref().is_some_and(|expectation| expectation.names_timed_event_ahead_of(hosted))
    }
}
