//! The stored format of an event: its envelope, then the user's bytes.
//!
//! | bytes | content |
//! |---|---|
//! | 1 | version, 1 |
//! | 1 | flags of the fields below: 1 key, 2 id, 4 kind, 8 version, 16 correlation, 32 causation, 64 due |
//! | 8 | time: nanoseconds since 1970 |
//! | … | the fields, in this order. A text has a length (2 bytes) and UTF-8, `version` 4 bytes, `due` 8 |
//! | rest | the payload |
//!
//! Flag 128 has no field: it is [`Message::json`]. Numbers are little-endian. In an event with an id, 16
//! reserved values of `version` encode a [`Mark`] instead of a version. The field `correlation` also holds
//! the event's [attributes](crate::attributes).

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use disruptor_journal::{BoxError, Decode};
use disruptor_runtime::Sequence;
use twox_hash::XxHash64;

use crate::PublishError;
use crate::attributes::{self, Attributes};
use crate::fields::Fields;
use crate::idempotency::{IdempotencyKey, Mark};

const FORMAT_VERSION: u8 = 1;

/// Where the flags and the time are in a stored event.
const FLAGS_OFFSET: usize = 1;
const TIME_OFFSET: usize = 2;

/// The maximum length of a string in an envelope, in bytes.
const MAX_STRING_BYTES: usize = u16::MAX as usize;

const KEY: u8 = 1;
const ID: u8 = 2;
const KIND: u8 = 4;
const EVENT_VERSION: u8 = 8;
const CORRELATION: u8 = 16;
const CAUSATION: u8 = 32;
const DUE: u8 = 64;
const JSON: u8 = 128;

/// An event to publish: its bytes, and optional fields that describe it.
///
/// ```
/// use disruptor_engine::Message;
///
/// let message = Message::new(b"{\"quantity\": 5}").key("account-7").id("request-42").kind("order");
/// ```
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[must_use = "a message does nothing before it is published"]
pub struct Message<'a> {
    pub(crate) payload: &'a [u8],
    /// In nanoseconds since 1970.
    pub(crate) time: Option<u64>,
    pub(crate) key: Option<&'a str>,
    pub(crate) id: Option<&'a str>,
    pub(crate) kind: Option<&'a str>,
    pub(crate) version: Option<u32>,
    pub(crate) correlation: Option<&'a str>,
    pub(crate) causation: Option<&'a str>,
    pub(crate) attributes: Option<&'a str>,
    pub(crate) due: Option<SystemTime>,
    pub(crate) is_json: bool,
}

impl<'a> Message<'a> {
    /// Creates a message with these bytes as its payload.
    pub fn new(payload: &'a (impl AsRef<[u8]> + ?Sized)) -> Self {
        Self { payload: payload.as_ref(), ..Self::default() }
    }

    /// Sets the key of the event, such as an account. You can use it to send all events of a key to one
    /// worker.
    pub fn key(self, key: &'a str) -> Self {
        Self { key: Some(key), ..self }
    }

    /// Sets an id that makes publishing idempotent. A second message with the same id isn't published, and
    /// its receipt has the sequence of the first message. The stream remembers an id for
    /// [`Options::id_time`](crate::Options::id_time), even across a restart.
    pub fn id(self, id: &'a str) -> Self {
        Self { id: Some(id), ..self }
    }

    /// Sets the kind of the event, such as `order`.
    pub fn kind(self, kind: &'a str) -> Self {
        Self { kind: Some(kind), ..self }
    }

    /// Sets the version of the payload's format. In a message with an id, the values from `0xD15A17E0` to
    /// `0xD15A17EF` are reserved, and count as no version.
    pub fn version(self, version: u32) -> Self {
        Self { version: Some(version), ..self }
    }

    /// Sets the correlation id, such as the id of a request. All events that result from that request share
    /// it.
    ///
    /// Ids that begin with a NUL character followed by the word `attributes` are reserved, because the
    /// event's attributes are stored in the same field.
    pub fn correlation(self, correlation: &'a str) -> Self {
        match attributes::split(correlation) {
            (None, correlation) => Self { correlation, ..self },
            // An id with the reserved prefix, as `Event::stored_correlation` returns. It contains attributes.
            (attributes @ Some(_), correlation) => Self { attributes, correlation, ..self },
        }
    }

    /// Sets the attributes. Together with the correlation id, they can have up to 64 KiB.
    pub fn attributes(self, attributes: &'a Attributes) -> Self {
        Self { attributes: attributes.encoded(), ..self }
    }

    /// Sets the event that caused this one.
    pub fn causation(self, causation: &'a str) -> Self {
        Self { causation: Some(causation), ..self }
    }

    /// Sets the time at which the event happened. The default is the time at which it is published.
    pub fn time(self, time: SystemTime) -> Self {
        self.time_nanos(nanos(time))
    }

    /// Like [`time`](Self::time), in nanoseconds since 1970.
    #[inline]
    pub fn time_nanos(self, time: u64) -> Self {
        Self { time: Some(time), ..self }
    }

    /// Declares that the payload is one JSON value in UTF-8, without line breaks. Readers can then copy it
    /// into JSON without parsing it. The stream doesn't check this.
    pub fn json(self) -> Self {
        Self { is_json: true, ..self }
    }

    /// Returns a hash that shows whether a retry has the same content as the original message. It covers the
    /// payload, key, kind, correlation id, causation and attributes, but not the id or the time. It is never
    /// stored.
    pub(crate) fn digest(&self) -> u64 {
        // Leave out the attributes if the only one is the content type. Releases up to bfcde3e didn't store
        // the content type, and a request that is retried after an upgrade must still match its stored
        // events.
        let has_other_attribute = self.attributes.is_some_and(|encoded| {
            attributes::pairs(encoded).any(|(name, _)| name != Attributes::CONTENT_TYPE)
        });
        let counted_attributes = if has_other_attribute { self.attributes } else { None };
        let texts = [self.key, self.kind, self.correlation, self.causation, counted_attributes];
        let mut digest = XxHash64::oneshot(0, self.payload);
        // Each hash seeds the next. Adding the field's number tells apart equal texts in different fields.
        for (field_number, text) in (1..).zip(texts) {
            if let Some(text) = text {
                digest = XxHash64::oneshot(digest.wrapping_add(field_number), text.as_bytes());
            }
        }
        digest
    }

    fn mark(&self) -> Option<Mark> {
        // The key is stored in `id`, and its mark as a reserved value of `version`.
        if self.id.is_some() { Mark::from_version(self.version?) } else { None }
    }

    pub(crate) fn without_mark(self) -> Self {
        if self.mark().is_some() { Self { version: None, ..self } } else { self }
    }

    /// Appends the envelope and the payload. `now` is the default timestamp, in the stored format.
    #[inline(always)]
    pub(crate) fn encode(&self, now: u64, into: &mut Vec<u8>) -> Result<(), PublishError> {
        let time = self.time.unwrap_or(now);
        if self.has_texts_or_due() {
            return self.encode_fields(time, into);
        }
        self.encode_plain(time, into);
        Ok(())
    }

    /// Whether the message has an optional field other than the version.
    #[inline(always)]
    fn has_texts_or_due(&self) -> bool {
        self.key.is_some()
            || self.id.is_some()
            || self.kind.is_some()
            || self.correlation.is_some()
            || self.causation.is_some()
            || self.attributes.is_some()
            || self.due.is_some()
    }

    /// The fast path of `encode`, for a message whose only optional field, if any, is the version.
    #[inline(always)]
    fn encode_plain(&self, time: u64, into: &mut Vec<u8>) {
        let mut head = [0; PLAIN_BYTES];
        head[0] = FORMAT_VERSION;
        head[FLAGS_OFFSET] = flag_if(self.is_json, JSON) | flag_if(self.version.is_some(), EVENT_VERSION);
        head[TIME_OFFSET..].copy_from_slice(&time.to_le_bytes());
        into.extend_from_slice(&head);
        if let Some(version) = self.version {
            into.extend_from_slice(&version.to_le_bytes());
        }
        into.extend_from_slice(self.payload);
    }

    /// Appends the envelope with any optional fields, and the payload. Appends nothing if a text is too long.
    #[inline]
    fn encode_fields(&self, time: u64, into: &mut Vec<u8>) -> Result<(), PublishError> {
        // The attributes are stored together with the correlation id, in its field.
        let joined = self.attributes.map(|encoded| attributes::join(encoded, self.correlation));
        let correlation = joined.as_deref().or(self.correlation);
        let correlation_name = if joined.is_some() { "list of attributes" } else { "correlation" };
        check_length("key", self.key)?;
        check_length("id", self.id)?;
        check_length("kind", self.kind)?;
        check_length(correlation_name, correlation)?;
        check_length("causation", self.causation)?;

        into.extend([FORMAT_VERSION, self.flags()]);
        into.extend(time.to_le_bytes());
        put_text(into, self.key);
        put_text(into, self.id);
        put_text(into, self.kind);
        if let Some(version) = self.version {
            into.extend(version.to_le_bytes());
        }
        put_text(into, correlation);
        put_text(into, self.causation);
        if let Some(due) = self.due {
            into.extend(nanos(due).to_le_bytes());
        }
        into.extend(self.payload);
        Ok(())
    }

    #[inline(always)]
    fn flags(&self) -> u8 {
        let has_correlation_field = self.correlation.is_some() || self.attributes.is_some();
        flag_if(self.key.is_some(), KEY)
            | flag_if(self.id.is_some(), ID)
            | flag_if(self.kind.is_some(), KIND)
            | flag_if(self.version.is_some(), EVENT_VERSION)
            | flag_if(has_correlation_field, CORRELATION)
            | flag_if(self.causation.is_some(), CAUSATION)
            | flag_if(self.due.is_some(), DUE)
            | flag_if(self.is_json, JSON)
    }
}

impl<'a> From<&'a [u8]> for Message<'a> {
    fn from(payload: &'a [u8]) -> Self {
        Self::new(payload)
    }
}

impl<'a, const N: usize> From<&'a [u8; N]> for Message<'a> {
    fn from(payload: &'a [u8; N]) -> Self {
        Self::new(payload)
    }
}

impl<'a> From<&'a str> for Message<'a> {
    fn from(payload: &'a str) -> Self {
        Self::new(payload)
    }
}

/// An event that was read from a stream. It borrows the bytes from its consumer or reader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Event<'a> {
    /// Its sequence in the stream.
    pub sequence: Sequence,
    /// The envelope and the payload. [`decode`](Self::decode) has checked them.
    stored: &'a [u8],
    payload: &'a [u8],
    is_json: bool,
}

/// The bytes of an envelope without optional fields.
const PLAIN_BYTES: usize = 10;

impl<'a> Event<'a> {
    /// Decodes an event from its bytes in the journal, for tools. Returns `None` if it is damaged or has an
    /// unknown format version.
    #[inline]
    #[must_use]
    pub fn decode(sequence: Sequence, stored: &'a [u8]) -> Option<Self> {
        let (head, rest) = stored.split_at_checked(PLAIN_BYTES)?;
        let (format_version, flags) = (head[0], head[FLAGS_OFFSET]);
        let payload = match (format_version, flags) {
            // A shortcut for an event without optional fields.
            (FORMAT_VERSION, 0) | (FORMAT_VERSION, JSON) => rest,
            // A shortcut for an event whose only optional field is the payload's version, a `u32`.
            (FORMAT_VERSION, EVENT_VERSION) => rest.get(size_of::<u32>()..)?,
            _ => Fields(stored).message()?.payload,
        };
        Some(Self { sequence, stored, payload, is_json: flags & JSON != 0 })
    }

    /// Returns the user's bytes.
    #[must_use]
    #[inline]
    pub fn payload(&self) -> &'a [u8] {
        self.payload
    }

    /// Whether the publisher declared that the payload is [JSON on one line](Message::json).
    #[must_use]
    #[inline]
    pub fn is_json(&self) -> bool {
        self.is_json
    }

    /// Whether the event has a key, an id or another optional field.
    #[must_use]
    #[inline]
    pub fn has_fields(&self) -> bool {
        // Each flag except `JSON` stands for a field.
        self.stored[FLAGS_OFFSET] & !JSON != 0
    }

    /// Returns the time at which the event happened. The default is the time at which it was published.
    #[must_use]
    pub fn time(&self) -> SystemTime {
        time(self.time_nanos().to_le_bytes())
    }

    /// Returns the [time](Self::time) in nanoseconds since 1970.
    #[must_use]
    #[inline]
    pub fn time_nanos(&self) -> u64 {
        // `decode` has checked the length, so the 0 is never used.
        self.stored[TIME_OFFSET..].first_chunk().map_or(0, |time| u64::from_le_bytes(*time))
    }

    /// Parses the whole envelope, or returns `None` at once if the event lacks the field with this flag.
    #[inline(always)]
    fn message_if_has(&self, flag: u8) -> Option<Message<'a>> {
        if self.stored[FLAGS_OFFSET] & flag == 0 { None } else { Some(self.message()) }
    }

    /// Returns the text field with this flag, if the event has it.
    #[inline]
    fn text(&self, flag: u8) -> Option<&'a str> {
        let flags = self.stored[FLAGS_OFFSET];
        if flags & flag == 0 {
            return None;
        }
        let mut fields = Fields(&self.stored[PLAIN_BYTES..]);
        // The fields are stored in the order of their flags, so skip those with a lower flag.
        for other in [KEY, ID, KIND, EVENT_VERSION, CORRELATION] {
            if flags & other != 0 && other < flag {
                fields.skip_field(other)?;
            }
        }
        fields.text()
    }

    /// Returns the [key](Message::key), such as an account.
    #[must_use]
    #[inline]
    pub fn key(&self) -> Option<&'a str> {
        self.text(KEY)
    }

    /// Returns the [id](Message::id), which makes publishing idempotent.
    #[must_use]
    pub fn id(&self) -> Option<&'a str> {
        self.text(ID)
    }

    /// Returns the kind of the event.
    #[must_use]
    pub fn kind(&self) -> Option<&'a str> {
        self.text(KIND)
    }

    /// Whether the event has a kind. This is faster than [`kind`](Self::kind).
    #[inline]
    pub(crate) fn has_kind(&self) -> bool {
        self.stored[FLAGS_OFFSET] & KIND != 0
    }

    /// Returns the version of the payload's format.
    #[must_use]
    pub fn version(&self) -> Option<u32> {
        self.message_if_has(EVENT_VERSION)?.version
    }

    /// Returns the version if the event has no other optional field, and isn't marked as JSON. Otherwise
    /// returns `None`. This is faster than [`version`](Self::version).
    #[doc(hidden)]
    #[must_use]
    #[inline]
    pub fn only_version(&self) -> Option<u32> {
        let first_field = self.stored[PLAIN_BYTES..].first_chunk()?;
        let flags = self.stored[FLAGS_OFFSET];
        (flags == EVENT_VERSION).then(|| u32::from_le_bytes(*first_field))
    }

    /// Returns the correlation id, such as the id of a request.
    #[must_use]
    pub fn correlation(&self) -> Option<&'a str> {
        self.message_if_has(CORRELATION)?.correlation
    }

    /// Returns the event that caused this one.
    #[must_use]
    pub fn causation(&self) -> Option<&'a str> {
        self.text(CAUSATION)
    }

    /// Returns the names and values of the [attributes](Message::attributes), in the order in which they were
    /// added.
    pub fn attributes(&self) -> impl Iterator<Item = (&'a str, &'a str)> + use<'a> {
        let encoded = self.message_if_has(CORRELATION).and_then(|message| message.attributes);
        encoded.into_iter().flat_map(attributes::pairs)
    }

    /// Returns the value of an attribute.
    #[must_use]
    pub fn attribute(&self, name: &str) -> Option<&'a str> {
        self.attributes().find(|(known, _)| *known == name).map(|(_, value)| value)
    }

    /// Returns the correlation id and the attributes as one string, from which [`Message::correlation`]
    /// restores both. This lets attributes pass through formats that only have a correlation id.
    #[doc(hidden)]
    #[must_use]
    pub fn stored_correlation(&self) -> Option<String> {
        let Message { attributes, correlation, .. } = self.message();
        match attributes {
            Some(encoded) => Some(attributes::join(encoded, correlation)),
            None => correlation.map(str::to_owned),
        }
    }

    /// Returns the key of a stored event without decoding its other fields. A timer counts as an event
    /// without a key, because consumers never receive it.
    #[inline]
    pub(crate) fn key_of(stored: &[u8]) -> Option<&[u8]> {
        let flags = *stored.get(FLAGS_OFFSET)?;
        if flags & KEY == 0 || Self::is_timer(stored) {
            return None;
        }
        // The key is the first optional field.
        Fields(stored.get(PLAIN_BYTES..)?).text_bytes()
    }

    /// The ids of resent dead letters begin with this. Such a copy keeps its key, so that consumers keep the
    /// key's order, but it is no new event of that key.
    #[doc(hidden)]
    pub const RESENT_ID_PREFIX: &'static str = "dead/to:";

    /// Whether a stored event has this key, and isn't a resent dead letter.
    #[inline]
    pub(crate) fn is_original_with_key(stored: &[u8], key: &str) -> bool {
        Self::key_of(stored) == Some(key.as_bytes())
            && !Self::request_of(stored).is_some_and(|id| id.starts_with(Self::RESENT_ID_PREFIX))
    }

    /// Returns the idempotency key of a stored event, or else its id, without decoding its other fields.
    #[inline]
    pub(crate) fn request_of(stored: &[u8]) -> Option<&str> {
        let flags = *stored.get(FLAGS_OFFSET)?;
        if flags & ID == 0 {
            return None;
        }
        let mut fields = Fields(stored.get(PLAIN_BYTES..)?);
        if flags & KEY != 0 {
            fields.skip_field(KEY)?;
        }
        let id = fields.text()?;
        if flags & KIND != 0 {
            fields.skip_field(KIND)?;
        }
        let mark = if flags & EVENT_VERSION == 0 { None } else { Mark::from_version(fields.u32()?) };
        Some(mark.and_then(|mark| IdempotencyKey::of_stored(id, mark)).map_or(id, |request| request.key))
    }

    /// Returns the time of a stored event in nanoseconds, or `None` for a timer.
    #[inline]
    pub(crate) fn time_of(stored: &[u8]) -> Option<u64> {
        let time = stored.get(TIME_OFFSET..)?.first_chunk()?;
        if Self::is_timer(stored) {
            return None;
        }
        Some(u64::from_le_bytes(*time))
    }

    #[inline]
    pub(crate) fn set_time(stored: &mut [u8], nanos: u64) {
        stored[TIME_OFFSET..PLAIN_BYTES].copy_from_slice(&nanos.to_le_bytes());
    }

    /// Whether a stored event is a timer: it has a `due` time, at which the stream publishes its message
    /// again as an ordinary event. Consumers receive only that one.
    #[inline]
    pub(crate) fn is_timer(stored: &[u8]) -> bool {
        stored.get(FLAGS_OFFSET).is_some_and(|flags| flags & DUE != 0)
    }

    /// Whether a stored event is a timer or has an id. A standby has to remember such events, so that it can
    /// fire the timers and recognise repeated ids once it leads.
    pub(crate) fn is_timer_or_has_id(stored: &[u8]) -> bool {
        stored.get(FLAGS_OFFSET).is_some_and(|flags| flags & (DUE | ID) != 0)
    }

    /// Returns the time at which a timer will publish the event. Consumers don't receive events that still
    /// have a due time.
    pub(crate) fn due(&self) -> Option<SystemTime> {
        self.message().due
    }

    /// Returns the event as a message, which you can change and publish again.
    pub fn message(&self) -> Message<'a> {
        let message = Fields(self.stored).message().expect("`decode` has checked it");
        // Take the payload and `is_json` from `self`, because `with_payload` or `with_json` may have replaced
        // the stored ones.
        let message = Message { payload: self.payload, is_json: self.is_json, ..message };
        // With an idempotency key, `version` holds a `Mark`, which the user must not see.
        message.without_mark()
    }

    /// Returns the idempotency key with which the event was published, or `None` if the event has only a
    /// plain message id.
    pub(crate) fn idempotency_key(&self) -> Option<IdempotencyKey<'a>> {
        // `id` holds the encoded key, and `mark()` says how to decode it. `self.message()` would remove the
        // mark, so read the stored fields directly.
        let message = Fields(self.stored).message()?;
        IdempotencyKey::of_stored(message.id?, message.mark()?)
    }

    /// Returns the event with another payload. If the event [is JSON](Self::is_json), the new payload must be
    /// JSON too.
    #[must_use]
    pub fn with_payload<'b>(&self, payload: &'b [u8]) -> Event<'b>
    where
        'a: 'b,
    {
        Event { payload, ..*self }
    }

    /// Returns the event with another payload that is [JSON on one line](Message::json), whatever the
    /// original payload was.
    #[must_use]
    pub fn with_json<'b>(&self, payload: &'b str) -> Event<'b>
    where
        'a: 'b,
    {
        Event { payload: payload.as_bytes(), is_json: true, ..*self }
    }

    /// Decodes the payload.
    ///
    /// # Errors
    /// Returns the error of [`Decode`] if the bytes are wrong.
    pub fn decode_payload<T: Decode + Default>(&self) -> Result<T, BoxError> {
        let mut value = T::default();
        value.decode(self.payload())?;
        Ok(value)
    }
}

#[inline(always)]
fn flag_if(is_set: bool, flag: u8) -> u8 {
    if is_set { flag } else { 0 }
}

/// Fails if the text of this field is too long for an envelope.
#[inline(always)]
fn check_length(field: &'static str, text: Option<&str>) -> Result<(), PublishError> {
    let bytes = text.map_or(0, str::len);
    if bytes > MAX_STRING_BYTES {
        return Err(PublishError::Field { field, bytes, most: MAX_STRING_BYTES });
    }
    Ok(())
}

/// Appends a text's length and bytes, or nothing for `None`. The text must have passed `check_length`.
#[inline(always)]
fn put_text(into: &mut Vec<u8>, text: Option<&str>) {
    if let Some(text) = text {
        into.extend((text.len() as u16).to_le_bytes());
        into.extend(text.as_bytes());
    }
}

/// Returns a time as it is stored: in nanoseconds since 1970.
pub(crate) fn nanos(time: SystemTime) -> u64 {
    // Times before 1970 or after 2554 are out of range, and are clamped.
    let since = time.duration_since(UNIX_EPOCH).unwrap_or_default().as_nanos();
    u64::try_from(since).unwrap_or(u64::MAX)
}

fn time(nanos: [u8; 8]) -> SystemTime {
    UNIX_EPOCH + Duration::from_nanos(u64::from_le_bytes(nanos))
}

impl<'a> Fields<'a> {
    /// Reads a whole event. Returns `None` if a field is damaged, or if the format is unknown.
    fn message(mut self) -> Option<Message<'a>> {
        let [format_version, flags] = self.array()?;
        if format_version != FORMAT_VERSION {
            return None;
        }
        let has = |flag: u8| flags & flag != 0;
        let nanos = self.u64()?;
        let key = if has(KEY) { Some(self.text()?) } else { None };
        let id = if has(ID) { Some(self.text()?) } else { None };
        let kind = if has(KIND) { Some(self.text()?) } else { None };
        let version = if has(EVENT_VERSION) { Some(self.u32()?) } else { None };
        let (attributes, correlation) =
            if has(CORRELATION) { attributes::split(self.text()?) } else { (None, None) };
        let causation = if has(CAUSATION) { Some(self.text()?) } else { None };
        let due = if has(DUE) { Some(time(self.array()?)) } else { None };
        Some(Message {
            payload: self.0,
            time: Some(nanos),
            key,
            id,
            kind,
            version,
            correlation,
            causation,
            attributes,
            due,
            is_json: has(JSON),
        })
    }

    pub(crate) fn text(&mut self) -> Option<&'a str> {
        str::from_utf8(self.text_bytes()?).ok()
    }

    /// Skips the field with this flag, which is the version or a text. A text isn't decoded, because checking
    /// UTF-8 is most of the cost.
    #[inline(always)]
    fn skip_field(&mut self, flag: u8) -> Option<()> {
        if flag == EVENT_VERSION {
            self.u32()?;
        } else {
            self.text_bytes()?;
        }
        Some(())
    }

    #[inline]
    fn text_bytes(&mut self) -> Option<&'a [u8]> {
        let length = u16::from_le_bytes(self.array()?);
        self.take(length.into())
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn envelope_fields_survive_encoding(
            texts in prop::array::uniform5(prop::option::of(".{0,20}")),
            payload in prop::collection::vec(any::<u8>(), 0..50),
            version in any::<Option<u32>>(),
            due in any::<Option<u64>>(),
            at in any::<u64>(),
            is_json in any::<bool>(),
            attributes in prop::option::of("\x1fa=[a-z=]{0,5}"),
        ) {
            let [key, id, kind, correlation, causation] = texts.each_ref().map(Option::as_deref);
            let at = Some(at);
            let due = due.map(|due| time(due.to_le_bytes()));
            let (payload, attributes) = (&payload[..], attributes.as_deref());
            let message = Message {
                payload, time: at, key, id, kind, version, correlation, causation, attributes, due, is_json,
            };
            let mut stored = Vec::new();
            message.encode(0, &mut stored).expect("short enough");
            let event = Event::decode(9, &stored).expect("whole");
            prop_assert_eq!((event.sequence, event.message()), (9, message));
            prop_assert_eq!([event.key(), event.id(), event.kind(), event.causation()], [key, id, kind, causation]);
            let has_fields = message != Message { payload, time: at, is_json, ..Message::default() };
            prop_assert_eq!((event.is_json(), event.has_fields()), (is_json, has_fields));
        }

        #[test]
        fn arbitrary_bytes_never_panic(stored in prop::collection::vec(any::<u8>(), 0..80)) {
            if let Some(event) = Event::decode(0, &stored) {
                let mut again = Vec::new();
                event.message().encode(0, &mut again).expect("it was stored");
                prop_assert_eq!(again, stored);
            }
        }
    }

    #[test]
    fn a_retry_matches_an_event_that_was_stored_without_its_content_type() {
        let (message, mut attributes) = (Message::new("a"), Attributes::default());
        attributes.add(Attributes::CONTENT_TYPE, "text/plain").expect("valid");
        assert_eq!(message.attributes(&attributes).digest(), message.digest());
        attributes.add("source", "/shop").expect("valid");
        assert_ne!(message.attributes(&attributes).digest(), message.digest());
    }

    #[test]
    fn a_text_beyond_64_kib_is_refused() {
        let long = "x".repeat(MAX_STRING_BYTES + 1);
        let refused = Message::new(b"").id(&long).encode(0, &mut Vec::new());
        assert_eq!(refused, Err(PublishError::Field { field: "id", bytes: 65_536, most: 65_535 }));
    }
}
