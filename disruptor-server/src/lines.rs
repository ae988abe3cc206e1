//! Serializes events in the formats that clients read.

use std::time::SystemTime;

use bytes::BytesMut;
use disruptor_engine::{Attributes, Event, Sequence};
use disruptor_service::__private::WriteJson;
use serde_json::value::RawValue;

use crate::content::{Data, content_type, has_attributes_besides_content_type};

/// The framing around an event's JSON.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Frame {
    /// A line for each event.
    Lines,
    /// Server-sent events, with the sequence as id.
    ServerSent,
    /// No framing, for WebSocket messages.
    Nothing,
    /// Commas between the events, for a JSON array.
    Array,
}

/// Appends events to a buffer.
#[derive(Debug)]
pub(crate) struct Writer {
    frame: Frame,
    /// Whether only the data of events is written.
    is_bare: bool,
    last_time: LastTime,
    /// In an array, the sequence of the first event.
    first: Option<Sequence>,
    /// Present for the outputs of a service whose contract describes them, unless they are stored as JSON.
    convert: Option<WriteJson>,
    converted: Vec<u8>,
}

/// The last timestamp and its formatted string. The events of a batch share a timestamp.
#[derive(Debug)]
struct LastTime {
    time: SystemTime,
    text: String,
}

impl LastTime {
    fn new(time: SystemTime) -> Self {
        Self { time, text: humantime::format_rfc3339_nanos(time).to_string() }
    }

    /// Returns the string for `time`, which is formatted only if it differs from the last timestamp.
    #[inline]
    fn format(&mut self, time: SystemTime) -> &str {
        if time != self.time {
            *self = Self::new(time);
        }
        &self.text
    }
}

impl Writer {
    pub(crate) fn new(frame: Frame) -> Self {
        Self {
            frame,
            is_bare: false,
            last_time: LastTime::new(SystemTime::UNIX_EPOCH),
            first: None,
            convert: None,
            converted: Vec::new(),
        }
    }

    pub(crate) fn bare(self, is_bare: bool) -> Self {
        Self { is_bare, ..self }
    }

    /// Sets the function that converts the data of a service's outputs to JSON.
    pub(crate) fn converting(self, convert: Option<WriteJson>) -> Self {
        Self { convert, ..self }
    }

    pub(crate) fn frame(&self) -> Frame {
        self.frame
    }

    /// Appends an event in this writer's framing: as a JSON object, or only its data if `is_bare` is set.
    pub(crate) fn write(&mut self, event: &Event<'_>, into: &mut BytesMut) {
        let mut digits = itoa::Buffer::new();
        let sequence = digits.format(event.sequence).as_bytes();
        self.open_frame(event.sequence, sequence, into);
        let begin = into.len();
        let data = data_of(event, self.convert, &mut self.converted);
        if self.is_bare {
            write_data(data, into);
        } else {
            let time = self.last_time.format(event.time());
            write_object(event, sequence, time, data, into);
        }
        self.close_frame(begin, into);
    }

    /// Appends what comes before an event's JSON. `digits` is the text of its sequence.
    #[inline]
    fn open_frame(&mut self, sequence: Sequence, digits: &[u8], into: &mut BytesMut) {
        if self.frame == Frame::ServerSent {
            put(into, &[b"id: ", digits, b"\ndata: "]);
        } else if self.frame == Frame::Array {
            // A comma precedes every event but the array's first. The caller may write an event twice, if it
            // has freed the buffer when only a part was sent. The event must get the same bytes both times,
            // so recognize the first event by its sequence.
            let first = *self.first.get_or_insert(sequence);
            if sequence != first {
                into.extend_from_slice(b",");
            }
        }
    }

    /// Ends the frame of the event whose JSON starts at the byte `begin` of the buffer.
    #[inline]
    fn close_frame(&self, begin: usize, into: &mut BytesMut) {
        match self.frame {
            Frame::Lines => into.extend_from_slice(b"\n"),
            Frame::ServerSent => {
                // In server-sent events, a carriage return ends a line, so replace each with a space. That
                // doesn't change the value, because in JSON a raw carriage return can only be whitespace.
                if memchr::memchr(b'\r', &into[begin..]).is_some() {
                    for byte in into[begin..].iter_mut().filter(|byte| **byte == b'\r') {
                        *byte = b' ';
                    }
                }
                into.extend_from_slice(b"\n\n");
            }
            Frame::Nothing | Frame::Array => {}
        }
    }
}

fn put(into: &mut BytesMut, parts: &[&[u8]]) {
    for part in parts {
        into.extend_from_slice(part);
    }
}

/// Returns an event's data in the form in which clients see it: as JSON, as text or as binary data. `convert`
/// is an optional function that turns other data into JSON, which it writes to the buffer `converted`.
#[inline]
fn data_of<'a>(event: &'a Event<'_>, convert: Option<WriteJson>, converted: &'a mut Vec<u8>) -> Data<'a> {
    converted.clear();
    if event.is_json() {
        return Data::Json(event.payload());
    }
    // Without `convert`, the media type and the bytes decide the form.
    let Some(convert) = convert else { return Data::of_unmarked(event) };
    match convert(event.payload(), converted) {
        Ok(()) => Data::Json(converted.as_slice()),
        Err(_) => Data::Binary(event.payload()),
    }
}

/// Appends an event as a JSON object with its sequence, time, fields and data. `sequence` and `time` are
/// already formatted.
#[inline]
fn write_object(event: &Event<'_>, sequence: &[u8], time: &str, data: Data<'_>, into: &mut BytesMut) {
    put(into, &[b"{\"sequence\":", sequence, b",\"time\":\"", time.as_bytes(), b"\""]);
    if event.has_fields() {
        write_fields(event, into);
    }
    match data {
        Data::Json(_) => {}
        Data::Text(_) => into.extend_from_slice(b",\"encoding\":\"text\""),
        Data::Binary(_) => into.extend_from_slice(b",\"encoding\":\"base64\""),
    }
    into.extend_from_slice(b",\"data\":");
    write_data(data, into);
    into.extend_from_slice(b"}");
}

/// Appends an event's optional fields and its attributes as members of a JSON object, each after a comma.
#[cold]
fn write_fields(event: &Event<'_>, into: &mut BytesMut) {
    let media = content_type(event);
    let texts = [
        ("key", event.key()),
        ("id", event.id()),
        ("kind", event.kind()),
        ("correlation", event.correlation()),
        ("causation", event.causation()),
        ("content_type", media),
    ];
    for (name, text) in texts {
        if let Some(text) = text {
            put(into, &[b",\"", name.as_bytes(), b"\":"]);
            write_text(text, into);
        }
    }
    if let Some(version) = event.version() {
        put(into, &[b",\"version\":", version.to_string().as_bytes()]);
    }
    if has_attributes_besides_content_type(event) {
        write_attributes(event, media, into);
    }
}

/// Appends a comma and the JSON member `attributes`. `media` is the media type of the event's current data,
/// if known.
#[cold]
fn write_attributes(event: &Event<'_>, media: Option<&str>, into: &mut BytesMut) {
    into.extend_from_slice(b",\"attributes\":{");
    for (index, (name, value)) in event.attributes().enumerate() {
        if index > 0 {
            into.extend_from_slice(b",");
        }
        write_text(name, into);
        into.extend_from_slice(b":");
        // A stage may have replaced the data since the publisher declared its type, so prefer `media`.
        let shown = if name == Attributes::CONTENT_TYPE { media.unwrap_or(value) } else { value };
        write_text(shown, into);
    }
    into.extend_from_slice(b"}");
}

#[inline]
fn write_data(data: Data<'_>, into: &mut BytesMut) {
    match data {
        Data::Json(json) => into.extend_from_slice(json),
        Data::Text(text) => write_text(text, into),
        Data::Binary(bytes) => write_base64(bytes, into),
    }
}

/// Returns arbitrary bytes as JSON, in the same format as an event's data.
pub(crate) fn data_as_json(data: &[u8]) -> Option<Box<RawValue>> {
    let mut text = BytesMut::new();
    write_data(Data::guess(data), &mut text);
    serde_json::from_slice(&text).ok()
}

#[cold]
fn write_base64(bytes: &[u8], into: &mut BytesMut) {
    use base64::Engine;
    let text = base64::engine::general_purpose::STANDARD.encode(bytes);
    put(into, &[b"{\"base64\":\"", text.as_bytes(), b"\"}"]);
}

fn write_text(text: &str, into: &mut BytesMut) {
    into.extend_from_slice(&serde_json::to_vec(text).unwrap_or_else(|_| b"null".to_vec()));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stored_carriage_return_ends_no_line_of_a_server_sent_event() {
        // An envelope that marks its payload as JSON, and has no other field.
        let stored = [&[1, 128][..], &[0; 8], b"[1,\r2]"].concat();
        let mut written = BytesMut::new();
        Writer::new(Frame::ServerSent)
            .bare(true)
            .write(&Event::decode(5, &stored).expect("whole"), &mut written);
        assert_eq!(written, "id: 5\ndata: [1, 2]\n\n");
    }
}
