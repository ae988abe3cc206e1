//! Decodes input that arrives in chunks.

use std::io::{self, ErrorKind::Interrupted, Read};

use bytes::{Buf, Bytes, BytesMut};

use crate::charset::Charset;
use crate::check::skip_space;
use crate::error::{Error, ErrorKind};
use crate::events::Events;
use crate::lines::{End, HEAD_BYTES, Lines};
use crate::options::{Format, Options, Schema};
use crate::table::{BATCH_FACTOR, Table};
use crate::values::Values;

/// Decodes input that arrives in chunks. [`push`](Self::push) each chunk, and iterate to get the complete
/// events. After an error, iteration continues with the next line, row or value, unless the error [is
/// fatal](Error::is_fatal).
///
/// The events and errors don't depend on where the chunks end.
#[derive(Debug)]
pub struct Decoder {
    options: Options,
    charset: Charset,
    layout: Layout,
    /// UTF-8 input that hasn't been split into events yet.
    text: Bytes,
    end: End,
    /// Whether the last attempt found no complete event in `text`.
    is_starved: bool,
    /// An error that follows the most recently returned events, and is returned next.
    error: Option<Error>,
    /// An error to return once `text` is used up.
    charset_error: Option<Error>,
}

#[derive(Debug)]
enum Layout {
    Lines(Lines),
    /// Within one JSON value that spans lines, or one array of events.
    Values(Values),
    Table(Box<Table>),
    Failed,
}

impl Decoder {
    /// Starts at the beginning of the input.
    #[must_use]
    pub fn new(options: Options) -> Self {
        let layout = match options.format {
            Format::Csv => Layout::Table(Box::new(Table::new(options.csv.clone()))),
            format => Layout::Lines(Lines::new(format, 0)),
        };
        Self {
            options,
            charset: Charset::default(),
            layout,
            text: Bytes::new(),
            end: End::Open,
            is_starved: true,
            error: None,
            charset_error: None,
        }
    }

    /// Starts at a [`checkpoint`](Self::checkpoint), after the given number of lines.
    #[must_use]
    pub fn resume(options: Options, lines: u64) -> Self {
        let layout = Layout::Lines(Lines::new(options.format, lines));
        Self { charset: Charset::Utf8, layout, ..Self::new(options) }
    }

    /// Returns a point at which another decoder can [`resume`](Self::resume). It consists of the number of
    /// trailing bytes that aren't decoded yet, and the number of lines before them. Resuming is only possible
    /// for UTF-8 with one event per line, so other input returns `None`.
    #[must_use]
    pub fn checkpoint(&self) -> Option<(usize, u64)> {
        match (&self.charset, &self.layout) {
            (Charset::Utf8, Layout::Lines(lines)) => Some((self.text.len(), lines.checkpoint()?)),
            _ => None,
        }
    }

    /// Returns the number of bytes that were pushed and aren't decoded yet.
    #[must_use]
    pub fn buffered_bytes(&self) -> usize {
        self.text.len()
    }

    /// Whether no partial event is buffered.
    #[must_use]
    pub fn is_settled(&self) -> bool {
        self.text.trim_ascii().is_empty()
    }

    /// Returns the number of the line on which an incomplete row or value begins, if it spans lines.
    #[must_use]
    pub fn unclosed_line(&self) -> Option<u64> {
        let mut at = match &self.layout {
            Layout::Values(values) => values.at,
            Layout::Table(table) => table.at,
            Layout::Lines(_) | Layout::Failed => return None,
        };
        let (space, text) = self.text.split_at(skip_space(&self.text, 0));
        at.advance(space);
        memchr::memchr2(b'\n', b'\r', text).map(|_| at.lines + 1)
    }

    /// Whether the last events may belong to a table or an array that hasn't ended well.
    #[must_use]
    pub fn is_in_batch(&self) -> bool {
        match &self.layout {
            Layout::Lines(_) => false,
            Layout::Values(values) => values.is_in_array(),
            Layout::Table(_) | Layout::Failed => true,
        }
    }

    /// Returns the CSV schema, as far as it is known.
    #[must_use]
    pub fn schema(&self) -> Option<Schema> {
        if let Layout::Table(table) = &self.layout { table.schema() } else { None }
    }

    /// Adds a chunk.
    pub fn push(&mut self, chunk: Bytes) {
        self.add(chunk, End::Open);
    }

    /// Reads once, through `buffer`, and adds the chunk. At the end, it finishes and returns false.
    ///
    /// # Errors
    /// Returns the error of the read.
    pub fn read(&mut self, source: &mut impl Read, buffer: &mut [u8]) -> io::Result<bool> {
        let length = match source.read(buffer) {
            Err(error) if error.kind() == Interrupted => return self.read(source, buffer),
            read => read?,
        };
        self.add(
            Bytes::copy_from_slice(&buffer[..length]),
            if length == 0 { End::Finished } else { End::Open },
        );
        Ok(length > 0)
    }

    /// Signals that no more data is available for now. An unterminated last line is then decoded if it holds
    /// a complete object or array.
    pub fn idle(&mut self) {
        self.add(Bytes::new(), End::Idle);
    }

    /// Treats the last line as complete. More lines may follow.
    pub fn flush(&mut self) {
        self.add(Bytes::new(), End::Flushed);
    }

    /// Signals the end of the input.
    pub fn finish(&mut self) {
        self.add(Bytes::new(), End::Finished);
    }

    fn add(&mut self, chunk: Bytes, end: End) {
        if self.end == End::Finished || self.charset_error.is_some() || matches!(self.layout, Layout::Failed)
        {
            return;
        }
        let (chunk, error) = self.charset.convert(chunk, end == End::Finished);
        // A long line may arrive in many small chunks. Avoid rescanning the line for each chunk.
        let may_complete = end != End::Open
            || !matches!(self.layout, Layout::Lines(_) | Layout::Table(_))
            || self.text.len() + chunk.len() > self.options.max_event_bytes
            || (self.text.len()..self.text.len() + chunk.len() + 1).contains(&HEAD_BYTES)
            || self.text.ends_with(b"\r")
            || memchr::memchr2(b'\n', b'\r', &chunk).is_some();
        self.is_starved &= !may_complete;
        self.end = if error.is_some() { End::Open } else { end };
        self.charset_error = error;
        if self.text.is_empty() {
            // Nothing is left over from the previous chunk, so use this chunk without copying it. This is the
            // common case.
            self.text = chunk;
        } else if !chunk.is_empty() {
            let mut text = BytesMut::from(std::mem::take(&mut self.text));
            text.extend_from_slice(&chunk);
            self.text = text.freeze();
        }
    }
}

impl Iterator for Decoder {
    type Item = Result<Events, Error>;

    fn next(&mut self) -> Option<Self::Item> {
        loop {
            let error = self.error.take();
            if let Some(error) = error.or_else(|| self.charset_error.take_if(|_| self.is_starved)) {
                if error.is_fatal {
                    (self.layout, self.text, self.charset_error) = (Layout::Failed, Bytes::new(), None);
                }
                return Some(Err(error));
            }
            if self.is_starved {
                return None;
            }
            let (text, end, max_bytes) = (&self.text, self.end, self.options.max_event_bytes);
            let step = match &mut self.layout {
                Layout::Lines(lines) => lines.split(text, end, max_bytes),
                Layout::Values(values) => values.split(text, end, max_bytes),
                Layout::Table(table) => table.split(text, end, max_bytes),
                Layout::Failed => Default::default(),
            };
            self.text.advance(step.consumed);
            let next = match &self.layout {
                Layout::Lines(lines) if step.has_more => Some(Layout::Values(Values::new(lines.count))),
                Layout::Values(values) if values.has_ended() => {
                    Some(Layout::Lines(Lines::new(self.options.format, values.at.lines)))
                }
                _ => None,
            };
            self.is_starved = step.error.is_none() && !step.has_more && next.is_none();
            if let Some(next) = next {
                self.layout = next;
            }
            if self.is_starved && self.text.len() < step.consumed {
                // Copy a short remainder. Otherwise it would keep the whole buffer allocated while the sender
                // is idle.
                self.text = Bytes::copy_from_slice(&self.text);
            }
            self.error = step.error;
            if let Some(events) = step.events {
                return Some(Ok(events));
            }
        }
    }
}

impl Options {
    /// Lowers the size limit of rows, so that [`decode`] turns CSV into at most about this many bytes of JSON.
    /// Returns false if the limit was already that low.
    pub fn limit_json_bytes(&mut self, bytes: usize) -> bool {
        let is_lower = bytes / BATCH_FACTOR < self.max_event_bytes;
        self.max_event_bytes = self.max_event_bytes.min(bytes / BATCH_FACTOR);
        is_lower
    }
}

/// Decodes a complete table, or complete NDJSON.
///
/// # Errors
/// Returns the first [`Error`] in it.
pub fn decode(text: Bytes, options: Options) -> Result<Events, Error> {
    let max_bytes = options.max_event_bytes.saturating_mul(BATCH_FACTOR);
    let mut decoder = Decoder::new(options);
    decoder.push(text);
    decoder.finish();
    let events = decoder.next().unwrap_or_else(|| Ok(Events::new(Bytes::new(), Vec::new(), true)))?;
    if decoder.next().transpose()?.is_some() {
        let text = format!("the CSV has more than {max_bytes} bytes once it is converted to JSON");
        return Err(Error::new(ErrorKind::TooLarge, text).help("split it, or use `disruptor event batch`"));
    }
    Ok(events)
}
