//! Decoded events, and the fast path that finds them in a complete JSON request.

use std::iter;
use std::ops::Range;

use bytes::Bytes;

use crate::charset::to_utf8;
use crate::check::{find_elements, find_end, skip_space};
use crate::error::{Error, ErrorKind, Location, utf8};

/// Events that share one buffer.
#[derive(Debug)]
pub struct Events {
    text: Bytes,
    ranges: Vec<Range<usize>>,
    is_json: bool,
    /// A suggestion for the client.
    pub hint: Option<&'static str>,
}

/// What a request says about its body.
#[derive(Debug, PartialEq)]
pub enum ContentType {
    /// It is JSON.
    Json,
    /// Nothing, as with `curl --data`.
    Missing,
}

impl Events {
    /// One event with these bytes.
    #[must_use]
    pub fn one(text: Bytes) -> Self {
        let ranges = iter::once(0..text.len()).collect();
        Self::new(text, ranges, false)
    }

    /// If `is_json` is true, the caller guarantees that each range is valid JSON on one line.
    pub(crate) fn new(text: Bytes, ranges: Vec<Range<usize>>, is_json: bool) -> Self {
        Self { text, ranges, is_json, hint: None }
    }

    /// Creates events from JSON values, which may span lines.
    pub(crate) fn json(mut text: Bytes, ranges: Vec<Range<usize>>) -> Self {
        if ranges.iter().any(|range| memchr::memchr2(b'\n', b'\r', &text[range.clone()]).is_some()) {
            // JSON strings can't contain literal line breaks, so any line breaks here are just whitespace.
            text = text.iter().map(|byte| if matches!(byte, b'\n' | b'\r') { b' ' } else { *byte }).collect();
        }
        Self::new(text, ranges, true)
    }

    /// Finds the events in a complete request: a JSON value, an array of events, or several values.
    ///
    /// # Errors
    /// Returns the first [`Error`] in the request, or [`ErrorKind::TooLarge`] if there are more than
    /// `max_events`. That bounds the memory: the index entry for a very short event is larger than the event.
    pub fn find(body: Bytes, content_type: ContentType, max_events: usize) -> Result<Self, Error> {
        let text = to_utf8(body)?;
        utf8(&text, Location::default())
            .map_err(|error| error.help("save it as UTF-8, or send it as application/octet-stream"))?;
        let (ranges, is_array) = match find_elements(&text, max_events) {
            Some(elements) => (elements, true),
            None => (find_values(&text, max_events)?, false),
        };
        if ranges.len() > max_events {
            return Err(Error::new(ErrorKind::TooLarge, format!("there are more than {max_events} events")));
        }
        let is_stripped = content_type == ContentType::Missing
            && !is_array
            && ranges.len() > 1
            && memchr::memchr2(b'\n', b'\r', &text).is_none();
        let hint = "`curl --data` removed the line breaks: use `curl --data-binary @FILE` to keep them";
        Ok(Self { hint: is_stripped.then_some(hint), ..Self::json(text, ranges) })
    }

    /// Drops the first events.
    pub fn skip(&mut self, count: usize) {
        self.ranges.drain(..count.min(self.ranges.len()));
    }

    /// Returns the number of events.
    #[inline]
    #[must_use]
    pub fn len(&self) -> usize {
        self.ranges.len()
    }

    /// Returns the size of the events' text and of their index.
    #[inline]
    #[must_use]
    pub fn held_bytes(&self) -> usize {
        self.text.len() + self.ranges.capacity() * size_of::<Range<usize>>()
    }

    /// Whether there are no events.
    #[inline]
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.ranges.is_empty()
    }

    /// Returns the payload of each event.
    #[inline]
    pub fn iter(&self) -> impl ExactSizeIterator<Item = &[u8]> + Clone {
        Part { events: self, ranges: &self.ranges }.iter()
    }

    /// Splits the events into chunks of at most this many events.
    #[inline]
    pub fn parts(&self, max_events: usize) -> impl Iterator<Item = Part<'_>> {
        self.ranges.chunks(max_events.max(1)).map(|ranges| Part { events: self, ranges })
    }
}

/// One or more consecutive [`Events`].
#[derive(Clone, Copy, Debug)]
pub struct Part<'a> {
    events: &'a Events,
    ranges: &'a [Range<usize>],
}

impl<'a> Part<'a> {
    /// Returns the number of events.
    #[inline]
    #[must_use]
    #[expect(clippy::len_without_is_empty, reason = "a part is never empty")]
    pub fn len(&self) -> usize {
        self.ranges.len()
    }

    /// Whether each event is valid JSON on one line.
    #[inline]
    #[must_use]
    pub fn is_json(&self) -> bool {
        self.events.is_json
    }

    /// Splits the events into chunks of one event each.
    pub fn singles(self) -> impl Iterator<Item = Self> {
        self.ranges.chunks(1).map(move |ranges| Part { ranges, ..self })
    }

    /// Returns the payload of each event.
    #[inline]
    pub fn iter(self) -> impl ExactSizeIterator<Item = &'a [u8]> + Clone {
        self.ranges.iter().map(move |range| &self.events.text[range.clone()])
    }
}

/// Returns the ranges of all JSON values in a text. The search stops once there are more than `max_values`.
fn find_values(text: &[u8], max_values: usize) -> Result<Vec<Range<usize>>, Error> {
    let (mut ranges, mut begin) = (Vec::with_capacity(1), skip_space(text, 0));
    while begin < text.len() && ranges.len() <= max_values {
        let Some(end) = find_end(text, begin) else {
            let mut at = Location::default();
            at.advance(&text[..begin]);
            return Err(Error::in_first_value(&text[begin..], at));
        };
        ranges.push(begin..end);
        begin = skip_space(text, end);
    }
    if ranges.is_empty() { Err(Error::no_event()) } else { Ok(ranges) }
}
