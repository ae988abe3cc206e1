//! FIX's tag=value encoding: framing, checksums, fields and timestamps.

use std::fmt::{self, Write as _};
use std::time::{Duration, UNIX_EPOCH};

use serde::{Deserialize, Serialize};

/// The BeginString of the only protocol version that the gateway speaks.
pub const VERSION: &str = "FIX.4.4";
/// The largest BodyLength.
pub const MAX_BODY_BYTES: usize = 65_536;
/// The longest value of a field, except for binary data fields.
const MAX_FIELD_BYTES: usize = 1_000;
/// The fields BeginString and BodyLength must end within this many bytes.
const MAX_PREFIX_BYTES: usize = 40;
const START: &[u8] = b"8=FIX";
const TRAILER_BYTES: usize = "10=000|".len();
const SOH: u8 = 1;

/// A message whose length and checksum are correct.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Message {
    fields: Vec<(u32, String)>,
    /// The first field that is malformed. Such a field isn't among `fields`.
    pub defect: Option<Rejection>,
}

/// The content of a session-level Reject.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rejection {
    /// The SessionRejectReason.
    pub reason: Reason,
    /// The tag of the offending field, if it is known.
    pub tag: Option<u32>,
    /// An explanation for the client's operator.
    pub text: String,
}

/// The values of SessionRejectReason (373) that the gateway uses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the names are those of the FIX specification")]
pub enum Reason {
    InvalidTagNumber = 0,
    RequiredTagMissing = 1,
    TagWithoutValue = 4,
    IncorrectValue = 5,
    IncorrectFormat = 6,
    CompIdProblem = 9,
    SendingTimeAccuracy = 10,
    InvalidMsgType = 11,
    TagRepeated = 13,
}

impl Reason {
    /// Returns a rejection of this field. `problem` continues a sentence that begins with the tag.
    pub fn at(self, tag: u32, problem: impl fmt::Display) -> Rejection {
        Rejection { reason: self, tag: Some(tag), text: format!("tag {tag} {problem}") }
    }
}

impl Message {
    /// Returns the first value of a tag.
    #[must_use]
    pub fn get(&self, tag: u32) -> Option<&str> {
        self.values(tag).next()
    }

    /// Whether a Boolean field is present and true.
    #[must_use]
    pub fn flag(&self, tag: u32) -> bool {
        self.get(tag) == Some("Y")
    }

    /// Returns the value of a tag that may occur once.
    ///
    /// # Errors
    /// Returns a rejection if the tag is repeated.
    pub fn optional(&self, tag: u32) -> Result<Option<&str>, Rejection> {
        match self.values(tag).nth(1) {
            Some(_) => Err(Reason::TagRepeated.at(tag, "appears more than once")),
            None => Ok(self.get(tag)),
        }
    }

    /// Returns the value of a tag that must occur once.
    ///
    /// # Errors
    /// Returns a rejection if the tag is missing or repeated.
    pub fn required(&self, tag: u32) -> Result<&str, Rejection> {
        self.optional(tag)?.ok_or_else(|| Reason::RequiredTagMissing.at(tag, "is missing"))
    }

    /// Returns the value of a required integer field.
    ///
    /// # Errors
    /// Fails like [`required`](Self::required), and if the value isn't an unsigned integer.
    pub fn number(&self, tag: u32) -> Result<u64, Rejection> {
        digits(self.required(tag)?.as_bytes())
            .ok_or_else(|| Reason::IncorrectFormat.at(tag, "must be a whole number of at most 18 digits"))
    }

    /// Returns the value of a required UTCTimestamp field, in milliseconds since 1970.
    ///
    /// # Errors
    /// Fails like [`required`](Self::required), and if the value isn't a timestamp.
    pub fn time(&self, tag: u32) -> Result<u64, Rejection> {
        let text = self.required(tag)?;
        let parse = || {
            let (date, time) = text.split_once('-').filter(|(date, _)| text.is_ascii() && date.len() == 8)?;
            let text = format!("{}-{}-{}T{time}Z", &date[..4], &date[4..6], &date[6..]);
            Some(humantime::parse_rfc3339(&text).ok()?.duration_since(UNIX_EPOCH).ok()?.as_millis() as u64)
        };
        parse()
            .ok_or_else(|| Reason::IncorrectFormat.at(tag, "must be a UTC time like 20260105-09:30:00.000"))
    }

    fn values(&self, tag: u32) -> impl Iterator<Item = &str> {
        self.fields.iter().filter(move |field| field.0 == tag).map(|field| field.1.as_str())
    }

    /// Splits bytes that end with a separator into fields.
    fn parse(mut bytes: &[u8]) -> Self {
        let mut message = Self { fields: Vec::new(), defect: None };
        // The tag and the length of a data field that the previous field has announced.
        let mut data = None;
        while let Some(mut end) = bytes.iter().position(|byte| *byte == SOH) {
            let equals = bytes[..end].iter().position(|byte| *byte == b'=');
            let tag = equals.and_then(|at| u32::try_from(digits(&bytes[..at])?).ok()).filter(|tag| *tag > 0);
            let value = &bytes[equals.map_or(end, |at| at + 1)..end];
            let defect = match (tag, data.take()) {
                (None, _) => {
                    let text = "a field doesn't begin with a tag number and `=`".to_owned();
                    Some(Rejection { reason: Reason::InvalidTagNumber, tag: None, text })
                }
                (Some(tag), Some((announced, length))) if tag == announced => {
                    let data_end = (end - value.len()).saturating_add(length);
                    let is_complete = bytes.get(data_end) == Some(&SOH);
                    end = if is_complete { data_end } else { end };
                    (!is_complete)
                        .then(|| Reason::IncorrectFormat.at(tag, "doesn't have the announced length"))
                }
                (Some(tag), _) if value.is_empty() => Some(Reason::TagWithoutValue.at(tag, "has no value")),
                (Some(tag), _) if value.len() > MAX_FIELD_BYTES => {
                    Some(Reason::IncorrectValue.at(tag, format!("is longer than {MAX_FIELD_BYTES} bytes")))
                }
                (Some(tag), _) => {
                    data = data_tag(tag).zip(digits(value).and_then(|length| usize::try_from(length).ok()));
                    message.fields.push((tag, String::from_utf8_lossy(value).into_owned()));
                    None
                }
            };
            message.defect = message.defect.or(defect);
            bytes = &bytes[end + 1..];
        }
        message
    }
}

/// Returns the tag of the data field whose length this tag gives. A data field may contain separators.
fn data_tag(length_tag: u32) -> Option<u32> {
    match length_tag {
        93 => Some(89),
        90 | 95 | 212 | 445 | 618 | 621 => Some(length_tag + 1),
        348..=364 if length_tag.is_multiple_of(2) => Some(length_tag + 1),
        _ => None,
    }
}

/// Parses an unsigned integer. The limit of 18 digits leaves room for arithmetic on sequence numbers.
fn digits(bytes: &[u8]) -> Option<u64> {
    ((1..=18).contains(&bytes.len()) && bytes.iter().all(u8::is_ascii_digit))
        .then(|| bytes.iter().fold(0, |number, digit| number * 10 + u64::from(digit - b'0')))
}

fn checksum(bytes: &[u8]) -> u8 {
    bytes.iter().fold(0, |sum, byte| sum.wrapping_add(*byte))
}

/// Why received bytes are not a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Garbled {
    /// The bytes don't begin with BeginString and BodyLength.
    Start,
    /// BodyLength exceeds the limit.
    TooLong,
    /// CheckSum doesn't follow the body.
    Length,
    /// CheckSum is wrong.
    Checksum,
}

impl fmt::Display for Garbled {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Start => f.write_str("a message must begin with BeginString (8) and BodyLength (9)"),
            Self::TooLong => write!(f, "BodyLength (9) must be at most {MAX_BODY_BYTES}"),
            Self::Length => f.write_str("BodyLength (9) doesn't match the message"),
            Self::Checksum => f.write_str("CheckSum (10) doesn't match the message"),
        }
    }
}

/// Splits the bytes of a connection into messages. After garbled bytes, decoding resumes at the next
/// BeginString.
#[derive(Debug, Default)]
pub struct Decoder {
    buffer: Vec<u8>,
    /// The number of bytes in `buffer` that are already decoded.
    used: usize,
    /// Whether the decoder has reported garbled bytes, and is searching for the next message.
    is_searching: bool,
}

impl Decoder {
    /// Adds received bytes.
    pub fn push(&mut self, bytes: &[u8]) {
        self.buffer.drain(..std::mem::take(&mut self.used));
        self.buffer.extend_from_slice(bytes);
    }

    /// Returns the next message, or `None` if more bytes are needed.
    pub fn decode(&mut self) -> Option<Result<Message, Garbled>> {
        loop {
            let rest = &self.buffer[self.used..];
            if START.starts_with(rest) {
                return None;
            } else if rest.starts_with(START) {
                break;
            }
            self.used += 1;
            // Tools such as netcat put line ends between messages.
            if !rest[0].is_ascii_whitespace() && !std::mem::replace(&mut self.is_searching, true) {
                return Some(Err(Garbled::Start));
            }
        }
        let rest = &self.buffer[self.used..];
        let (length, result) = match body_end(rest)? {
            Ok(end) => match rest.get(end - 1..end + TRAILER_BYTES)? {
                [SOH, b'1', b'0', b'=', sum @ .., SOH] => {
                    let is_intact = digits(sum) == Some(checksum(&rest[..end]).into());
                    let message = is_intact.then(|| Message::parse(&rest[..end]));
                    (end + TRAILER_BYTES, message.ok_or(Garbled::Checksum))
                }
                _ => (START.len(), Err(Garbled::Length)),
            },
            Err(garbled) => (START.len(), Err(garbled)),
        };
        self.used += length;
        self.is_searching = result.is_err();
        Some(result)
    }
}

/// Returns the offset at which a message's CheckSum must begin, or `None` if more bytes are needed.
fn body_end(bytes: &[u8]) -> Option<Result<usize, Garbled>> {
    let prefix = &bytes[..bytes.len().min(MAX_PREFIX_BYTES)];
    let mut fields = prefix.split_inclusive(|byte| *byte == SOH);
    let (Some(version), Some([field @ .., SOH])) = (fields.next(), fields.next()) else {
        return (prefix.len() == MAX_PREFIX_BYTES).then_some(Err(Garbled::Start));
    };
    Some(match field.strip_prefix(b"9=").and_then(digits) {
        None => Err(Garbled::Start),
        Some(length) if length > MAX_BODY_BYTES as u64 => Err(Garbled::TooLong),
        Some(length) => Ok(version.len() + field.len() + 1 + length as usize),
    })
}

/// The encoded fields of an outbound message.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fields(String);

impl Fields {
    /// Appends a field. Its value must not be empty or contain the separator.
    #[must_use]
    pub fn with(mut self, tag: u32, value: impl fmt::Display) -> Self {
        write!(self.0, "{tag}={value}\u{1}").expect("writing to a string can't fail");
        self
    }

    /// Appends a field if there is a value.
    #[must_use]
    pub fn with_some(self, tag: u32, value: Option<impl fmt::Display>) -> Self {
        value.into_iter().fold(self, |fields, value| fields.with(tag, value))
    }

    /// Returns the complete message that has these header fields and this body.
    #[must_use]
    pub fn frame(&self, body: &Self) -> Vec<u8> {
        let (header, body) = (&self.0, &body.0);
        let message = format!("8={VERSION}\u{1}9={}\u{1}{header}{body}", header.len() + body.len());
        format!("{message}10={:03}\u{1}", checksum(message.as_bytes())).into_bytes()
    }
}

/// Formats milliseconds since 1970 as a UTCTimestamp.
#[must_use]
pub fn timestamp(time: u64) -> String {
    let text = humantime::format_rfc3339_millis(UNIX_EPOCH + Duration::from_millis(time)).to_string();
    text.replace(['-', 'Z'], "").replace('T', "-")
}
