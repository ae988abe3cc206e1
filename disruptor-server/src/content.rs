//! What an event's bytes mean: their media type, and whether they are JSON, text or binary data.
//!
//! The media type that a publisher declares is only one of the event's attributes, and may be wrong. Only
//! `Event::is_json` says that the data is known to be JSON.

use disruptor_engine::{Attributes, Event};
use serde::Deserialize;
use serde::de::IgnoredAny;

pub(crate) const JSON: &str = "application/json";

/// The media type of one CloudEvent in structured mode.
pub(crate) const CLOUD_EVENT: &str = "application/cloudevents+json";

/// The media type that `curl -d` sends by default, whatever the body is.
const FORM: &str = "application/x-www-form-urlencoded";

/// How bytes are shown in JSON.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Data<'a> {
    Json(&'a [u8]),
    Text(&'a str),
    Binary(&'a [u8]),
}

/// Returns a media type without its parameters.
pub(crate) fn essence(media: &str) -> &str {
    media.split(';').next().unwrap_or_default().trim()
}

/// Whether a media type ends in `/json` or `+json` (CloudEvents JSON format, section 3.1.1).
fn declares_json(media: &str) -> bool {
    let suffix = essence(media).rsplit(['/', '+']).next().unwrap_or_default();
    suffix.eq_ignore_ascii_case("json")
}

/// Whether a media type declares a charset other than UTF-8.
fn has_foreign_charset(media: &str) -> bool {
    let mut parameters = media.split(';').skip(1).filter_map(|parameter| parameter.split_once('='));
    let Some((_, charset)) = parameters.find(|(name, _)| name.trim().eq_ignore_ascii_case("charset")) else {
        return false;
    };
    let charset = charset.trim().trim_matches('"');
    !charset.eq_ignore_ascii_case("utf-8") && !charset.eq_ignore_ascii_case("utf8")
}

/// Whether an event has any attribute besides its content type. A CloudEvent that was published in binary
/// mode, with `ce-` headers, has such attributes.
pub(crate) fn has_attributes_besides_content_type(event: &Event<'_>) -> bool {
    event.attributes().any(|(name, _)| name != Attributes::CONTENT_TYPE)
}

/// Whether the data is a JSON object with the four attributes that every CloudEvent has.
fn is_cloud_event(data: &[u8]) -> bool {
    #[derive(Deserialize)]
    struct Required {
        specversion: Option<IgnoredAny>,
        id: Option<IgnoredAny>,
        source: Option<IgnoredAny>,
        r#type: Option<IgnoredAny>,
    }
    data.starts_with(b"{")
        && serde_json::from_slice::<Required>(data)
            .is_ok_and(|it| [it.specversion, it.id, it.source, it.r#type].iter().all(Option::is_some))
}

/// Returns the media type of an event's data, or `None` if the type is unknown.
pub(crate) fn content_type<'a>(event: &Event<'a>) -> Option<&'a str> {
    let declared = event.attribute(Attributes::CONTENT_TYPE)?;
    // `declared` can be outdated, because the data can be replaced while the attributes stay. That happens in
    // a stage that maps the event or runs a program, and when a dead letter is corrected.
    if declared == CLOUD_EVENT && !is_cloud_event(event.payload()) {
        // The data was replaced. Its new type is known only if it is JSON.
        return if event.is_json() { Some(JSON) } else { None };
    }
    Some(if event.is_json() { type_of_json(declared) } else { declared })
}

/// Returns the media type to report for data that is known to be JSON. `declared` is the type that the
/// publisher gave it, and is kept if it is a JSON type.
fn type_of_json(declared: &str) -> &str {
    if !declares_json(declared) {
        return JSON;
    }
    // JSON is converted to UTF-8 when it is published, so a declared charset other than UTF-8 no longer
    // applies.
    if has_foreign_charset(declared) { essence(declared) } else { declared }
}

/// Whether a declared media type says nothing certain about the data: data that is declared as JSON may not
/// be JSON, and `curl -d` declares any body as a form.
fn is_unreliable(media: &str) -> bool {
    declares_json(media) || essence(media).eq_ignore_ascii_case(FORM)
}

/// Whether an event's data may be JSON although another type is declared. In browsers, `fetch` and
/// `sendBeacon` label even JSON as `text/plain`.
fn may_be_mislabelled_json(event: &Event<'_>) -> bool {
    let looks_like_json = matches!(event.payload().trim_ascii_start(), [b'{' | b'[', ..]);
    // The sender of an event with attributes, such as a CloudEvent, has chosen its type on purpose.
    looks_like_json && !has_attributes_besides_content_type(event)
}

impl<'a> Data<'a> {
    /// Classifies bytes of an unknown type as JSON, text or binary data.
    pub(crate) fn guess(bytes: &'a [u8]) -> Self {
        let Ok(text) = str::from_utf8(bytes) else { return Self::Binary(bytes) };
        // `Json` is copied unchanged into responses, where a line break would split a line of NDJSON.
        let is_one_line = !text.contains(['\n', '\r']);
        let is_json = is_one_line && serde_json::from_str::<IgnoredAny>(text).is_ok();
        if is_json { Self::Json(bytes) } else { Self::Text(text) }
    }

    /// Classifies the data of an event whose `is_json` flag isn't set. The data may still turn out to be
    /// JSON.
    #[cold]
    pub(crate) fn of_unmarked(event: &Event<'a>) -> Self {
        let bytes = event.payload();
        let Some(media) = content_type(event) else { return Self::guess(bytes) };
        if is_unreliable(media) {
            return Self::guess(bytes);
        }
        // In a charset other than UTF-8, only plain ASCII can be shown as text. UTF-16 can pass `is_ascii`
        // too, but has zero bytes.
        let is_ascii_text = || bytes.is_ascii() && !bytes.contains(&0);
        if has_foreign_charset(media) && !is_ascii_text() {
            return Self::Binary(bytes);
        }
        if may_be_mislabelled_json(event) {
            return Self::guess(bytes);
        }
        str::from_utf8(bytes).map_or(Self::Binary(bytes), Self::Text)
    }
}
