//! The headers that describe the events of a request that an HTTP stage sends.

use disruptor_engine::{Attributes, Event, Sequence};
use percent_encoding::{AsciiSet, CONTROLS, utf8_percent_encode};
use sha2::{Digest, Sha256};
use ureq::http::header::CONTENT_TYPE;
use ureq::http::{HeaderName, HeaderValue};

use super::signature::ID;
use crate::content::{self, content_type, has_attributes_besides_content_type};
use crate::stages::delivery::delivery_id;

const FIRST: HeaderName = HeaderName::from_static("disruptor-sequence");
const LAST: HeaderName = HeaderName::from_static("disruptor-last-sequence");

const IDEMPOTENCY_KEY: HeaderName = HeaderName::from_static("idempotency-key");

/// Lists the headers that didn't fit into [`MAX_TEXT_BYTES`].
const OMITTED: HeaderName = HeaderName::from_static("disruptor-omitted");

/// A request without one of these attributes isn't a CloudEvent, so they are the last to be omitted.
const REQUIRED_ATTRIBUTES: [&str; 4] = ["specversion", "id", "source", "type"];

/// The characters that the HTTP binding of CloudEvents encodes, besides those that aren't ASCII.
const ENCODED: &AsciiSet = &CONTROLS.add(b' ').add(b'"').add(b'%');

/// The maximum total size of the headers with an event's texts. Many web servers reject a request whose head
/// exceeds 8 KiB, which would turn the event into a dead letter.
const MAX_TEXT_BYTES: usize = 6 << 10;

/// Whether a header in the stage's definition may replace the generated header with this name. Only the two
/// headers with the events' sequences can't be replaced.
pub(super) fn is_overridable(name: &HeaderName) -> bool {
    *name != FIRST && *name != LAST
}

/// The events of a request.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Events {
    first: Sequence,
    last: Sequence,
}

impl Events {
    pub(super) fn only(sequence: Sequence) -> Self {
        Self { first: sequence, last: sequence }
    }
}

/// The headers that differ between the requests of a stage.
pub(super) struct EventHeaders(Vec<(HeaderName, HeaderValue)>);

impl EventHeaders {
    /// Returns the headers of a request whose body is this event's data.
    pub(super) fn new(source: &str, event: &Event<'_>) -> Self {
        let media = media_type(event);
        let mut headers = Self::common(Events::only(event.sequence), identity(source, event), media);
        headers.add_texts(attribute_texts(event).chain(field_texts(event)));
        headers
    }

    /// Adds a header for each name and text, with the text percent-encoded. These headers may take
    /// `MAX_TEXT_BYTES` in total. If a header doesn't fit or isn't valid, its name is listed in the header
    /// `OMITTED` instead.
    fn add_texts<'a>(&mut self, texts: impl Iterator<Item = (String, &'a str)>) {
        let mut room = MAX_TEXT_BYTES;
        let mut omitted = Vec::new();
        for (name, text) in texts {
            let value = utf8_percent_encode(text, ENCODED).to_string();
            let header_bytes = name.len() + value.len();
            if header_bytes <= room
                && let Ok(header_name) = name.parse::<HeaderName>()
                && let Ok(header_value) = value.parse::<HeaderValue>()
            {
                room -= header_bytes;
                self.0.push((header_name, header_value));
            } else {
                omitted.push(name);
            }
        }
        if !omitted.is_empty()
            && let Ok(names) = omitted.join(", ").parse()
        {
            self.0.push((OMITTED, names));
        }
    }

    /// Returns the headers that every request has: the sequences of its first and last event, and an id.
    /// `identity` is a hash that is the same for each retry. `media` is the `Content-Type`, if there is one.
    fn common(events: Events, identity: Sha256, media: Option<HeaderValue>) -> Self {
        // The id is the first 128 bits of the hash. It is sent both as `webhook-id` (`ID`) and as
        // `Idempotency-Key`, so that the target can recognize a retry by either header.
        let hash = u128::from_be_bytes(*identity.finalize().first_chunk().expect("it has 32 bytes"));
        let id: HeaderValue = format!("msg_{hash:032x}").parse().expect("it is ASCII");
        let always = [
            (FIRST, events.first.into()),
            (LAST, events.last.into()),
            (HeaderName::from_static(ID), id.clone()),
            (IDEMPOTENCY_KEY, id),
        ];
        let content_type = media.map(|media| (CONTENT_TYPE, media));
        Self(content_type.into_iter().chain(always).collect())
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &(HeaderName, HeaderValue)> {
        self.0.iter()
    }

    /// Returns an estimate of the memory that the headers use.
    pub(super) fn bytes(&self) -> usize {
        // 128 bytes are allowed for each header's overhead.
        self.iter().map(|(name, value)| 128 + name.as_str().len() + value.len()).sum()
    }
}

/// Returns a header's name and text for each of the event's CloudEvents attributes.
fn attribute_texts<'a>(event: &Event<'a>) -> impl Iterator<Item = (String, &'a str)> {
    // Leave out the content type. The HTTP binding of CloudEvents sends it as `Content-Type`, without
    // percent-encoding, and not as a `ce-` header.
    let mut attributes: Vec<_> =
        event.attributes().filter(|(name, _)| *name != Attributes::CONTENT_TYPE).collect();
    // The required attributes go first, because headers are omitted once their total size has reached its
    // limit.
    attributes.sort_by_key(|(name, _)| !REQUIRED_ATTRIBUTES.contains(name));
    attributes.into_iter().map(|(name, text)| (format!("ce-{name}"), text))
}

/// Returns a header's name and text for the event's key, kind and id, as far as it has them.
fn field_texts<'a>(event: &Event<'a>) -> impl Iterator<Item = (String, &'a str)> {
    let fields =
        [("disruptor-key", event.key()), ("disruptor-kind", event.kind()), ("disruptor-id", event.id())];
    fields.into_iter().filter_map(|(name, text)| Some((name.to_owned(), text?)))
}

/// Returns the `Content-Type` for an event's data, or `None` if the request must have none.
fn media_type(event: &Event<'_>) -> Option<HeaderValue> {
    match content_type(event).and_then(|media| media.parse().ok()) {
        Some(declared) => Some(declared),
        None if event.is_json() => Some(HeaderValue::from_static(content::JSON)),
        // An event with attributes is sent as a CloudEvent. The receiver reads `Content-Type` as one more
        // attribute, so a default would give the event an attribute that it never had.
        None if has_attributes_besides_content_type(event) => None,
        None => Some(HeaderValue::from_static("application/octet-stream")),
    }
}

/// Returns the hash from which a request's id is made. It covers `source`, and the event's sequence, time and
/// id. The journal stores all three fields, so every replica gets the same hash.
fn identity(source: &str, event: &Event<'_>) -> Sha256 {
    Sha256::new()
        .chain_update(delivery_id(source, event))
        .chain_update("\n")
        .chain_update(event.id().unwrap_or_default())
}

/// The headers of a request with one line for each event.
pub(super) struct BatchHeaders {
    pub(super) events: Events,
    identity: Sha256,
}

impl BatchHeaders {
    pub(super) fn new(source: &str, first: &Event<'_>) -> Self {
        Self { events: Events::only(first.sequence), identity: identity(source, first) }
    }

    /// Adds a further event to the request.
    pub(super) fn add(&mut self, event: &Event<'_>) {
        self.events.last = event.sequence;
        // The request's id is made from this hash, so a request with other events gets another id.
        self.identity.update(event.sequence.to_le_bytes());
    }

    pub(super) fn finish(self) -> EventHeaders {
        EventHeaders::common(
            self.events,
            self.identity,
            Some(HeaderValue::from_static("application/x-ndjson")),
        )
    }
}
