//! Sets the envelope fields from a request on its events, and publishes the events to the queue.
//!
//! The *envelope fields* are what an event has besides its data, such as its key, kind and attributes. The
//! events' key, `query.key`, is unrelated to the request's idempotency key, `Envelope::request_key`.
//!
//! A *condition*, or `Expectation`, says which event must be the last one, of a key or of the pipeline, for
//! the request to be published. A *binary* CloudEvent has its attributes in the headers, and a *structured*
//! one has them in its JSON body.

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
use crate::http::problem::ApiError;
use crate::inlet::messages;
use crate::pipelines::{Claim, Hosted};

/// The maximum number of events in a request with an `Idempotency-Key`.
const MAX_EVENTS_WITH_KEY: u64 = 10_000;

/// The most events that a request without a condition queues at once, however large the queue is. Other
/// publishers, and the thread that replicates all pipelines, may have to wait while a chunk is queued.
const MAX_CHUNK_EVENTS: usize = 1 << 16;

/// The fields that a request sets on all its events.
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
    part: Option<u32>,
    /// What follows the request's last event.
    followed_by: Next,
}

/// Where some events are in their request. The default stands for a whole request.
#[derive(Clone, Copy, Default)]
pub(super) struct Place<'a> {
    /// The number of earlier events in the request.
    pub(super) before: u64,
    /// The receipt of those earlier events.
    pub(super) previous: Option<&'a Receipt>,
    /// Whether more events follow. `None` at the end of the request.
    pub(super) next: Option<Next>,
}

impl RequestKey {
    /// Reads the request's idempotency key, if it has one.
    ///
    /// Several requests can share a key, as its parts. Each sends the key as `KEY-NUMBER`, and says in
    /// `Idempotency-Part` whether more parts follow.
    fn parse(headers: &HeaderMap) -> Result<Option<Self>, ApiError> {
        let key = idempotency_key(headers)?;
        let Some(part) = headers.get(IDEMPOTENCY_PART) else {
            return Ok(key.map(|key| Self { key: key.to_owned(), part: None, followed_by: Next::End }));
        };
        let key =
            key.ok_or_else(|| ApiError::invalid_parameter("Idempotency-Part needs an Idempotency-Key"))?;
        let detail =
            "Idempotency-Part must be `more`, `last` or `unknown`, and the key must end in `-NUMBER`";
        Self::of_part(key, part.as_bytes()).map(Some).ok_or_else(|| ApiError::invalid_parameter(detail))
    }

    /// Parses a key of the form `KEY-NUMBER`, with the value of `Idempotency-Part`.
    fn of_part(numbered_key: &str, part: &[u8]) -> Option<Self> {
        let followed_by = match part {
            b"more" => Next::Part,
            b"last" => Next::End,
            b"unknown" => Next::Unknown,
            _ => return None,
        };
        let (key, number) = numbered_key.rsplit_once('-').filter(|(key, _)| !key.is_empty())?;
        Some(Self { key: key.to_owned(), part: Some(number.parse().ok()?), followed_by })
    }

    /// Returns the idempotency key with which to publish the request's next `count` events. `before` is the
    /// number of its earlier events. Fails if together they exceed `MAX_EVENTS_WITH_KEY`.
    ///
    /// The key also tells the stream what follows these events. It assumes that they end the request, and
    /// `key_for_chunk` corrects that if they don't.
    fn stream_key(&self, before: u64, count: usize) -> Result<IdempotencyKey<'_>, ApiError> {
        if before + count as u64 > MAX_EVENTS_WITH_KEY {
            let detail =
                format!("a request with an Idempotency-Key can have at most {MAX_EVENTS_WITH_KEY} events");
            return Err(ApiError::new(StatusCode::PAYLOAD_TOO_LARGE, detail)
                .help("divide the events among several requests, each with a key of its own"));
        }
        let key = IdempotencyKey::new(&self.key).after(before as u32).followed_by(self.followed_by);
        Ok(match self.part {
            Some(part) => key.part(part),
            None => key,
        })
    }
}

/// Returns the key for one chunk of a request. `before` is the number of earlier events, and `next` says
/// what follows the chunk.
#[inline]
fn key_for_chunk(key: IdempotencyKey<'_>, before: u64, next: Option<Next>) -> IdempotencyKey<'_> {
    let key = key.after(before as u32);
    match next {
        Some(next) => key.followed_by(next),
        // The chunk ends the request, and the key already says what follows the request.
        None => key,
    }
}

impl Envelope {
    pub(super) fn new(query: PublishQuery, headers: &HeaderMap) -> Result<Self, ApiError> {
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
    pub(super) fn with_cloud_events(self, headers: &HeaderMap) -> Result<Self, ApiError> {
        Ok(Self { cloud_mode: Mode::of(headers)?, ..self })
    }

    /// Stores the request's content type with its events, if it describes each of them.
    pub(super) fn keep_content_type(
        &mut self,
        headers: &HeaderMap,
        media: Media,
        body: &[u8],
    ) -> Result<(), ApiError> {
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
        let is_structured_cloud_event = matches!(self.cloud_mode, Some(Mode::Structured));
        let declared = headers.get(CONTENT_TYPE).and_then(|it| it.to_str().ok()).unwrap_or_default();
        match media {
            // A type such as NDJSON describes the whole body, and not its events. `Unknown` means that the
            // request has no type, or only curl's default.
            Media::Lines | Media::Unknown => None,
            Media::Bytes => Some(declared),
            Media::Json if is_structured_cloud_event => Some(content::CLOUD_EVENT),
            // Plain JSON is stored without a type.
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
    pub(super) async fn read_cloud_fields(
        &mut self,
        events: &Events,
        memory: &mut BodyMemory<'_>,
    ) -> Result<(), ApiError> {
        if let Some(mode) = &self.cloud_mode {
            memory.reserve(memory.bytes() + events.len() * FIELDS_BYTES).await?;
            self.cloud_fields = mode.fields(events, &self.query)?;
        }
        Ok(())
    }

    pub(super) fn has_key(&self) -> bool {
        self.request_key.is_some()
    }

    /// Whether the request can be repeated without storing any event twice. That takes an idempotency key, or
    /// that all events are CloudEvents, whose ids let the stream drop duplicates.
    pub(super) fn is_idempotent(&self) -> bool {
        let has_only_cloud_events =
            self.cloud_mode.is_some() && self.cloud_fields.iter().all(Option::is_some);
        self.has_key() || has_only_cloud_events
    }

    /// Returns the number of bytes that the request's fields add to this many stored events.
    pub(super) fn field_bytes(&self, events: usize) -> usize {
        let PublishQuery { key, kind, correlation, causation, .. } = &self.query;
        // The idempotency key is stored as each event's id.
        let id_bytes = self.request_key.as_ref().map_or(0, |it| it.key.len());
        let attribute_bytes = self.attributes().map_or(0, Attributes::stored_bytes);
        let text_bytes: usize =
            [key, kind, correlation, causation].into_iter().flatten().map(String::len).sum();
        events * (id_bytes + attribute_bytes + text_bytes)
    }

    /// Waits until no other request is publishing with this request's idempotency key, and keeps others from
    /// using the key until the result is dropped. Returns `None` if the request has no key.
    pub(super) async fn claim<'a>(&self, hosted: &'a Hosted) -> Option<Claim<'a>> {
        match &self.request_key {
            Some(key) => Some(hosted.claim(&key.key).await),
            None => None,
        }
    }

    /// Whether the request's parameters, attributes or CloudEvents set any field of its events.
    fn has_fields(&self) -> bool {
        let PublishQuery { key, kind, correlation, causation, .. } = &self.query;
        let has_parameters = [key, kind, correlation, causation].into_iter().any(Option::is_some);
        has_parameters || self.attributes().is_some() || self.cloud_mode.is_some()
    }

    /// Returns the messages for some consecutive events of the request, with their envelope fields set.
    /// `before` is the number of earlier events in the request.
    fn messages<'a>(&'a self, part: Part<'a>, before: u64) -> impl Iterator<Item = Message<'a>> + Clone {
        let PublishQuery { key, kind, correlation, causation, .. } = &self.query;
        let attributes = self.attributes();
        messages(part).zip(before as usize..).map(move |(mut message, index)| {
            // A CloudEvent's own fields come first, so that the query's key and kind overwrite them.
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

    /// Checks the idempotency key without publishing anything. Fails if the key was already used for
    /// different events. `events` must be the last events of the request, and `before` is the number of
    /// earlier ones. A request without a key always passes.
    pub(super) fn check(&self, hosted: &Hosted, events: &Events, before: u64) -> Result<(), ApiError> {
        let Some(key) = &self.request_key else { return Ok(()) };
        let messages = events.parts(usize::MAX).flat_map(|part| self.messages(part, before));
        let publisher = hosted.pipeline.stream().publisher();
        Ok(publisher.check_key(key.stream_key(before, events.len())?, messages)?)
    }

    /// Queues events, and adds their receipts to `sent` without waiting for their commit. They go in chunks
    /// of at most `max_events`, or all at once if the request has a condition. The caller must hold the
    /// result of [`claim`](Self::claim), so that no other request publishes with the same idempotency key.
    pub(super) async fn publish(
        &self,
        hosted: &Hosted,
        events: &Events,
        max_events: usize,
        place: Place<'_>,
        sent: &mut Vec<Sent>,
    ) -> Result<(), ApiError> {
        let key = match &self.request_key {
            Some(key) => Some(key.stream_key(place.before, events.len())?),
            None => None,
        };
        let Some(expectation) = &self.expectation else {
            return self.publish_chunks(hosted, key, events, max_events, place, sent).await;
        };
        // Box this future, so that the futures of all other requests stay small.
        let receipt = Box::pin(self.publish_if(hosted, expectation, key, events)).await?;
        // `store` recognises a request without events by an empty `sent`.
        if !events.is_empty() {
            sent.push(Sent { receipt, events: events.len() as u64 });
        }
        Ok(())
    }

    /// Queues events in chunks of at most `max_events`, and adds each chunk's receipt to `sent`. After a
    /// failure, `sent` still has the earlier chunks.
    async fn publish_chunks(
        &self,
        hosted: &Hosted,
        key: Option<IdempotencyKey<'_>>,
        events: &Events,
        max_events: usize,
        place: Place<'_>,
        sent: &mut Vec<Sent>,
    ) -> Result<(), ApiError> {
        let has_fields = self.has_fields();
        // These count events from the start of the request.
        let mut start = place.before;
        let end = start + events.len() as u64;
        for chunk in events.parts(max_events.min(MAX_CHUNK_EVENTS)) {
            let length = chunk.len() as u64;
            let is_last_chunk = start + length >= end;
            // What follows this chunk in the request. `None` means that the request ends with it.
            let next = if is_last_chunk { place.next } else { Some(Next::Event) };
            let chunk_key = key.map(|key| key_for_chunk(key, start, next));
            // If the journal has lost the events of the `previous` receipt, `publish` refuses this chunk. So
            // the request's stored events never have a gap.
            let previous = sent.last().map(|sent| &sent.receipt).or(place.previous);
            // Both branches publish the same events. The second skips the checks for fields on each event.
            let receipt = if has_fields {
                hosted.publish(previous, chunk_key, self.messages(chunk, start)).await?
            } else {
                hosted.publish(previous, chunk_key, messages(chunk)).await?
            };
            sent.push(Sent { receipt, events: length });
            start += length;
        }
        Ok(())
    }

    /// Publishes all events of a conditional request with consecutive sequences.
    async fn publish_if(
        &self,
        hosted: &Hosted,
        expectation: &Expectation,
        key: Option<IdempotencyKey<'_>>,
        events: &Events,
    ) -> Result<Receipt, ApiError> {
        let stream = hosted.pipeline.stream();
        // The events are queued in one step, so they must all fit into the queue.
        if events.len() > stream.ring_size() {
            return Err(PublishError::TooManyEvents { events: events.len(), most: stream.ring_size() }.into());
        }
        // A conditional request is published whole (`needs_whole_body`), so it has 0 earlier events.
        let messages: Vec<_> = events.parts(usize::MAX).flat_map(|part| self.messages(part, 0)).collect();
        // This is the events' key, and not the idempotency key. A condition on the whole pipeline ignores it.
        let condition = expectation.to_condition(self.query.key.as_deref().unwrap_or_default(), hosted)?;
        Ok(hosted.publish_if(condition, key, &messages).await?)
    }

    /// Whether the request's condition names an event as `SEQUENCE@TIME`, and not by its sequence alone.
    pub(super) fn is_strict(&self) -> bool {
        self.expectation.as_ref().is_some_and(Expectation::is_strict)
    }

    /// Whether the request's condition names an event that this server hasn't committed. Only names of the
    /// form `SEQUENCE@TIME` count.
    pub(super) fn expects_later_event(&self, hosted: &Hosted) -> bool {
        self.expectation.as_ref().is_some_and(|expectation| expectation.is_strictly_ahead_of(hosted))
    }
}
