//! Decoded events, and the fast path that finds them in a complete JSON request.

use std::iter;
use std::ops::Range;

use bytes::Bytes;
use serde::de::IgnoredAny;
use serde_json::value::RawValue;

use crate::charset::to_utf8;
use crate::check::{find_elements, is_value};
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

    /// Finds the events in a complete request: a JSON value, an array of events, or several values. `is_untyped`
    /// says that the request has no content type of its own, as with `curl --data`.
    ///
    /// # Errors
    /// Returns the first [`Error`] in the request.
    pub fn find(body: Bytes, is_untyped: bool) -> Result<Self, Error> {
        Self::find_at_most(body, is_untyped, usize::MAX)
    }

    /// Like [`find`](Self::find), but limits the number of events. Use this to bound memory: the index entry
    /// for a very short event is larger than the event itself.
    ///
    /// # Errors
    /// Fails like [`find`](Self::find), or with [`ErrorKind::TooLarge`] if there are more than `max_events`.
    pub fn find_at_most(body: Bytes, is_untyped: bool, max_events: usize) -> Result<Self, Error> {
        let check_count = |count: usize| {
            if count <= max_events {
                return Ok(());
            }
            Err(Error::new(ErrorKind::TooLarge, format!("there are more than {max_events} events")))
        };
        let text = to_utf8(body)?;
        let start = Location::default();
        let json = utf8(&text, start)
            .map_err(|error| error.help("save it as UTF-8, or send it as application/octet-stream"))?;
        let range_of = |part: &str| {
            let begin = part.as_ptr().addr() - json.as_ptr().addr();
            begin..begin + part.len()
        };
        // Fast path for the most common request, which has one event on one line.
        let event = json.trim_ascii();
        if event.starts_with('{')
            && memchr::memchr2(b'\n', b'\r', event.as_bytes()).is_none()
            && is_value(event.as_bytes())
        {
            let ranges = iter::once(range_of(event)).collect();
            return Ok(Self::new(text, ranges, true));
        }
        // Next, try an array of events, which is the usual format of larger requests.
        if let Some(ranges) = find_elements(json.as_bytes(), max_events) {
            check_count(ranges.len())?;
            return Ok(Self::json(text, ranges));
        }
        let mut ranges = find_values(json, max_events).map_err(|error| Error::not_json(&error, start))?;
        check_count(ranges.len())?;
        let stripped = "`curl --data` removed the line breaks: use `curl --data-binary @FILE` to keep them";
        let hint = (is_untyped && ranges.len() > 1 && !json.contains(['\n', '\r'])).then_some(stripped);
        if ranges.is_empty() {
            return Err(Error::no_event());
        }
        if ranges.len() == 1 && event.starts_with('[') {
            // Count the elements first, which allocates nothing, and check the limit before collecting them.
            let count = serde_json::from_str::<Vec<IgnoredAny>>(json).map_or(0, |elements| elements.len());
            check_count(count)?;
            let elements: Vec<&RawValue> =
                serde_json::from_str(json).map_err(|error| Error::not_json(&error, start))?;
            ranges = elements.iter().map(|element| range_of(element.get())).collect();
        }
        if let Some(deep) = ranges.iter().find(|range| !is_value(&text[(*range).clone()])) {
            let mut at = start;
            at.advance(&text[..deep.start]);
            return Err(Error::not_a_value(&text[deep.clone()], at));
        }
        Ok(Self { hint, ..Self::json(text, ranges) })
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
fn find_values(text: &str, max_values: usize) -> serde_json::Result<Vec<Range<usize>>> {
    let mut values = serde_json::Deserializer::from_str(text).into_iter::<IgnoredAny>();
    let mut ranges = Vec::new();
    loop {
        let after_last = values.byte_offset();
        match values.next().filter(|_| ranges.len() <= max_values) {
            None => return Ok(ranges),
            Some(value) => value?,
        };
        let end = values.byte_offset();
        ranges.push(end - text[after_last..end].trim_ascii_start().len()..end);
    }
}
