//! CloudEvents over HTTP.
//!
//! In binary mode, the attributes arrive in headers, and are stored with the event. In structured and batch
//! mode, they are part of the data, which is stored unchanged. In all modes, some attributes also become the
//! event's key, kind and id.

use std::borrow::Cow;

use axum::body::Bytes;
use axum::http::HeaderMap;
use axum::http::header::CONTENT_TYPE;
use disruptor_decode::{ContentType, Events};
use disruptor_engine::{Attributes, Message, PublishError};
use percent_encoding::percent_decode;
use serde::Deserialize;
use serde_json::value::RawValue;
use sha2::{Digest, Sha256};

use super::media::Media;
use super::query::{MAX_FIELD_CHARS, PublishQuery};
use crate::http::headers::{CLOUD_EVENT_PREFIX, is_structured};
use crate::http::problem::{ApiError, Result};

/// The memory that [`CloudFields`] need, besides the strings that they copy from the event.
pub(super) const FIELDS_BYTES: usize = 192;

/// How a request carries CloudEvents.
#[derive(Clone, Debug)]
pub(super) enum Mode {
    Binary(Attributes),
    /// Structured mode or batch mode.
    Structured,
}

/// The envelope fields that an event gets from its attributes.
#[derive(Clone, Debug)]
pub(super) struct CloudFields {
    key: Option<String>,
    kind: String,
    id: String,
}

/// The attributes that identify an event.
struct Identity<'a> {
    id: Cow<'a, str>,
    source: Cow<'a, str>,
    kind: Cow<'a, str>,
    subject: Option<Cow<'a, str>>,
    partitionkey: Option<Cow<'a, str>>,
}

/// The members of a CloudEvent in JSON that the server uses. `null` means that a member isn't set.
#[derive(Deserialize)]
struct Members<'a> {
    #[serde(borrow)]
    id: Option<&'a RawValue>,
    source: Option<&'a RawValue>,
    #[serde(rename = "type")]
    kind: Option<&'a RawValue>,
    subject: Option<&'a RawValue>,
    partitionkey: Option<&'a RawValue>,
    data: Option<&'a RawValue>,
    data_base64: Option<&'a RawValue>,
}

/// Returns the contents of a JSON string, or the JSON text of any other value, because senders also use
/// numbers as ids and keys.
fn text_of(value: &RawValue) -> Cow<'_, str> {
    serde_json::from_str(value.get()).map_or(Cow::Borrowed(value.get()), Cow::Owned)
}

impl<'a> Identity<'a> {
    /// Parses a CloudEvent in JSON. Returns its identifying attributes, and the data that goes into the hash
    /// for its id. Returns `None` if `event` isn't a CloudEvent.
    fn of_json(event: &'a [u8]) -> Option<(Self, &'a [u8])> {
        // Insist on an object, because serde would also fill `Members` from an array.
        if !event.starts_with(b"{") {
            return None;
        }
        let members: Members<'a> = serde_json::from_slice(event).ok()?;
        let identity = Self {
            id: text_of(members.id?),
            source: text_of(members.source?),
            kind: text_of(members.kind?),
            subject: members.subject.map(text_of),
            partitionkey: members.partitionkey.map(text_of),
        };
        let data = match (members.data, members.data_base64) {
            // The format forbids having both. Hash the whole event, so that a difference in either counts.
            (Some(_), Some(_)) => event,
            (Some(data), None) | (None, Some(data)) => data.get().as_bytes(),
            (None, None) => &[],
        };
        Some((identity, data))
    }

    /// Returns the identity of a CloudEvent in binary mode, or `None` if a required attribute is missing.
    fn of_attributes(attributes: &'a Attributes) -> Option<Self> {
        Some(Self {
            id: Cow::Borrowed(attributes.get("id")?),
            source: Cow::Borrowed(attributes.get("source")?),
            kind: Cow::Borrowed(attributes.get("type")?),
            subject: attributes.get("subject").map(Cow::Borrowed),
            partitionkey: attributes.get("partitionkey").map(Cow::Borrowed),
        })
    }

    /// Returns the fields that the event gets from its attributes. The id is a hash, by which a repeated
    /// event is recognised. A key or kind in `query` takes the place of the event's own.
    fn to_fields(&self, data: &[u8], query: &PublishQuery) -> Result<CloudFields> {
        let own_key = self.partitionkey.as_deref().or(self.subject.as_deref());
        let own_kind: &str = &self.kind;
        let final_key = query.key.as_deref().or(own_key);
        let final_kind = query.kind.as_deref().unwrap_or(own_kind);
        check_length("key", final_key.unwrap_or_default())?;
        check_length("kind", final_kind)?;
        let hash = self.digest(final_key, data);
        // If `query` has a key or a kind, `Envelope::messages_with_fields` sets it on every event later.
        // Leave that field empty here, which avoids a copy for each event.
        Ok(CloudFields {
            key: if query.key.is_some() { None } else { own_key.map(str::to_owned) },
            kind: if query.kind.is_some() { String::new() } else { own_kind.to_owned() },
            id: format!("ce/{hash:032x}"),
        })
    }

    /// Returns the hash for the event's id. `source` and `id` identify a CloudEvent. The hash also covers the
    /// data, so that no event is lost if a sender reuses an id. It omits attributes such as `traceparent`,
    /// which can change in a retry.
    fn digest(&self, key: Option<&str>, data: &[u8]) -> u128 {
        let subject = self.subject.as_deref().unwrap_or_default();
        let key = key.unwrap_or_default();
        let texts = [&*self.source, &*self.id, &*self.kind, subject, key].map(str::as_bytes);
        let mut hash = Sha256::new();
        for part in texts.into_iter().chain([data]) {
            // The length keeps the parts apart, so that "ab", "c" and "a", "bc" get different hashes.
            hash.update((part.len() as u64).to_le_bytes());
            hash.update(part);
        }
        u128::from_be_bytes(*hash.finalize().first_chunk().expect("it has 32 bytes"))
    }
}

/// Fails if the text is too long for the field `name`, which is `key` or `kind`.
fn check_length(name: &str, text: &str) -> Result {
    if text.chars().count() > MAX_FIELD_CHARS {
        let detail = format!("the {name} of a CloudEvent has more than {MAX_FIELD_CHARS} characters");
        return Err(ApiError::invalid_parameter(detail)
            .help(format!("shorten the attribute, or add the parameter `{name}`")));
    }
    Ok(())
}

impl CloudFields {
    pub(super) fn apply<'a>(&'a self, mut message: Message<'a>) -> Message<'a> {
        if let Some(key) = &self.key {
            message = message.key(key);
        }
        message.kind(&self.kind).id(&self.id)
    }
}

/// Decodes a header's value as the HTTP binding of CloudEvents specifies. It first removes any enclosing
/// quotes and the backslash escapes between them, and then percent-decodes once. Returns `None` if the result
/// isn't UTF-8.
fn decode_header(value: &[u8]) -> Option<String> {
    let decoded: Vec<u8> = match value {
        [b'"', inner @ .., b'"'] => percent_decode(&unescape(inner)).collect(),
        plain => percent_decode(plain).collect(),
    };
    String::from_utf8(decoded).ok()
}

/// Replaces each backslash and the byte after it with just that byte. A backslash at the end stays.
fn unescape(text: &[u8]) -> Vec<u8> {
    let mut unescaped = Vec::new();
    let mut bytes = text.iter().copied();
    while let Some(byte) = bytes.next() {
        let literal = if byte == b'\\' { bytes.next().unwrap_or(byte) } else { byte };
        unescaped.push(literal);
    }
    unescaped
}

/// Returns the attributes in the `ce-` headers and in Content-Type.
fn parse_attributes(headers: &HeaderMap) -> Result<Attributes> {
    let mut attributes = Attributes::default();
    let media = headers.get(CONTENT_TYPE);
    for (header, value) in headers {
        let header = header.as_str();
        let Some(name) = header.strip_prefix(CLOUD_EVENT_PREFIX) else { continue };
        // Ignore the header `ce-datacontenttype` if there is a Content-Type. The CloudEvents specification
        // takes that attribute from Content-Type, which is added below.
        if name == Attributes::CONTENT_TYPE && media.is_some() {
            continue;
        }
        let text = decode_header(value.as_bytes()).ok_or_else(|| not_utf8(header))?;
        attributes.add(name, &text).map_err(|error| invalid_header(header, &error))?;
    }
    if let Some(media) = media {
        let header = "content-type";
        let text = str::from_utf8(media.as_bytes()).map_err(|_| not_utf8(header))?;
        attributes.add(Attributes::CONTENT_TYPE, text).map_err(|error| invalid_header(header, &error))?;
    }
    Ok(attributes)
}

fn not_utf8(header: &str) -> ApiError {
    ApiError::invalid_parameter(format!("the header `{header}` isn't UTF-8"))
        .help("percent-encode the UTF-8 bytes of the value")
}

fn invalid_header(header: &str, error: &PublishError) -> ApiError {
    ApiError::invalid_parameter(format!("the header `{header}` is invalid: {error}"))
}

impl Mode {
    /// Returns how a request carries CloudEvents: with their attributes in the body (structured), or in `ce-`
    /// headers (binary). Returns `None` if it carries none. Fails if a `ce-` header is invalid, or a required
    /// one is missing.
    pub(super) fn of(headers: &HeaderMap) -> Result<Option<Self>> {
        if is_structured(headers) {
            return Ok(Some(Self::Structured));
        }
        if !headers.keys().any(|name| name.as_str() == "ce-specversion") {
            return Ok(None);
        }
        let attributes = parse_attributes(headers)?;
        let is_missing = |name: &&str| attributes.get(name).is_none_or(str::is_empty);
        if let Some(name) = ["id", "source", "type"].into_iter().find(is_missing) {
            return Err(ApiError::invalid_parameter(format!("the CloudEvent has no header `ce-{name}`"))
                .help("send `ce-specversion`, `ce-id`, `ce-source` and `ce-type`"));
        }
        Ok(Some(Self::Binary(attributes)))
    }

    pub(super) fn attributes(&self) -> Option<&Attributes> {
        if let Self::Binary(attributes) = self { Some(attributes) } else { None }
    }

    /// Returns the fields of each event. In structured mode, a value that isn't a CloudEvent gets no fields.
    pub(super) fn fields(&self, events: &Events, query: &PublishQuery) -> Result<Vec<Option<CloudFields>>> {
        events.iter().map(|event| self.fields_of(event, query)).collect()
    }

    /// Returns the fields of one event, or `None` if it isn't a CloudEvent.
    fn fields_of(&self, event: &[u8], query: &PublishQuery) -> Result<Option<CloudFields>> {
        let identified = match self {
            Self::Structured => Identity::of_json(event),
            // In binary mode, the whole event is the data.
            Self::Binary(attributes) => Identity::of_attributes(attributes).map(|identity| (identity, event)),
        };
        let Some((identity, data)) = identified else { return Ok(None) };
        identity.to_fields(data, query).map(Some)
    }
}

/// Returns the data of a CloudEvent in binary mode. The body is always one event, even if it is a JSON array
/// or empty.
pub(super) fn binary_data(body: Bytes, media: Media) -> Result<Events> {
    // Only JSON is parsed. Any other body, or a blank one, is stored as it is.
    if media != Media::Json || body.trim_ascii().is_empty() {
        return Ok(Events::one(body));
    }
    let text = disruptor_decode::to_utf8(body)?;
    // The decoder splits the outermost array into events. Wrap an array in another, so that it stays whole.
    let text = if text.trim_ascii_start().starts_with(b"[") {
        [b"[", &text[..], b"]"].concat().into()
    } else {
        text
    };
    let not_one_value = || ApiError::bad_request("the data of a CloudEvent must be one JSON value");
    // Any count but 1 is an error. This limit only bounds the memory for a body with many values.
    let max_events = 2;
    match Events::find(text, ContentType::Json, max_events) {
        Ok(events) if events.len() == 1 => Ok(events),
        Ok(_) => Err(not_one_value()),
        // This is how the decoder reports more than `max_events` values.
        Err(error) if error.kind == disruptor_decode::ErrorKind::TooLarge => Err(not_one_value()),
        Err(error) => Err(error.into()),
    }
}
