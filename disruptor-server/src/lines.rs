//! Serializes events in the formats that clients read.

use std::time::SystemTime;

use bytes::BytesMut;
use disruptor_engine::{Event, Sequence};
use serde::de::IgnoredAny;
use serde_json::value::RawValue;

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
    /// The last timestamp and its formatted string. The events of a batch share a timestamp.
    time: SystemTime,
    time_text: String,
    /// In an array, the sequence of the first event. A reader may serialize that event more than once.
    first: Option<Sequence>,
}

impl Writer {
    pub(crate) fn new(frame: Frame, is_bare: bool) -> Self {
        Self {
            frame,
            is_bare,
            time: SystemTime::UNIX_EPOCH,
            time_text: time_text(SystemTime::UNIX_EPOCH),
            first: None,
        }
    }

    pub(crate) fn frame(&self) -> Frame {
        self.frame
    }

    pub(crate) fn write(&mut self, event: &Event<'_>, into: &mut BytesMut) {
        let mut digits = itoa::Buffer::new();
        let sequence = digits.format(event.sequence).as_bytes();
        if self.frame == Frame::ServerSent {
            put(into, &[b"id: ", sequence, b"\ndata: "]);
        } else if self.frame == Frame::Array && *self.first.get_or_insert(event.sequence) != event.sequence {
            into.extend_from_slice(b",");
        }
        let begin = into.len();
        if self.is_bare {
            write_data(event, into);
        } else {
            let time = event.time();
            if time != self.time {
                (self.time, self.time_text) = (time, time_text(time));
            }
            put(into, &[b"{\"sequence\":", sequence, b",\"time\":\"", self.time_text.as_bytes(), b"\""]);
            if event.has_fields() {
                write_fields(event, into);
            }
            into.extend_from_slice(b",\"data\":");
            write_data(event, into);
            into.extend_from_slice(b"}");
        }
        match self.frame {
            Frame::Lines => into.extend_from_slice(b"\n"),
            Frame::ServerSent => {
                // In server-sent events, a carriage return ends a line. In JSON, a carriage return can only
                // be whitespace.
                if memchr::memchr(b'\r', &into[begin..]).is_some() {
                    into[begin..].iter_mut().filter(|byte| **byte == b'\r').for_each(|byte| *byte = b' ');
                }
                into.extend_from_slice(b"\n\n");
            }
            Frame::Nothing | Frame::Array => {}
        }
    }
}

fn put(into: &mut BytesMut, parts: &[&[u8]]) {
    parts.iter().for_each(|part| into.extend_from_slice(part));
}

fn time_text(time: SystemTime) -> String {
    humantime::format_rfc3339_nanos(time).to_string()
}

#[cold]
fn write_fields(event: &Event<'_>, into: &mut BytesMut) {
    let texts = [
        ("key", event.key()),
        ("id", event.id()),
        ("kind", event.kind()),
        ("correlation", event.correlation()),
        ("causation", event.causation()),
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
    let mut is_first = true;
    for (name, value) in event.attributes() {
        into.extend_from_slice(if std::mem::take(&mut is_first) { b",\"attributes\":{" } else { b"," });
        write_text(name, into);
        into.extend_from_slice(b":");
        write_text(value, into);
    }
    if !is_first {
        into.extend_from_slice(b"}");
    }
}

fn write_data(event: &Event<'_>, into: &mut BytesMut) {
    if event.is_json() {
        into.extend_from_slice(event.payload())
    } else {
        write_other_data(event.payload(), into)
    }
}

/// Returns arbitrary bytes as JSON, in the same format as an event's data.
pub(crate) fn data_as_json(data: &[u8]) -> Option<Box<RawValue>> {
    let mut text = BytesMut::new();
    write_other_data(data, &mut text);
    serde_json::from_slice(&text).ok()
}

/// Writes unvalidated data. Single-line JSON is written verbatim, and other text is written as a string.
/// Bytes that aren't UTF-8 are written as an object that holds them in base64.
#[cold]
fn write_other_data(data: &[u8], into: &mut BytesMut) {
    let Ok(text) = str::from_utf8(data) else {
        use base64::Engine;
        let text = base64::engine::general_purpose::STANDARD.encode(data);
        return put(into, &[b"{\"base64\":\"", text.as_bytes(), b"\"}"]);
    };
    if !text.contains(['\n', '\r']) && serde_json::from_str::<IgnoredAny>(text).is_ok() {
        into.extend_from_slice(data);
    } else {
        write_text(text, into);
    }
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
        Writer::new(Frame::ServerSent, true).write(&Event::decode(5, &stored).expect("whole"), &mut written);
        assert_eq!(written, "id: 5\ndata: [1, 2]\n\n");
    }
}
