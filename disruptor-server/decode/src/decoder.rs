//! Decodes input that arrives in chunks.

use bytes::{Buf, Bytes, BytesMut};

use crate::charset::Charset;
use crate::check::{is_value, skip_space};
use crate::error::{Error, ErrorKind, Location};
use crate::events::Events;
use crate::lines::{End, Lines, is_closed};
use crate::options::{Format, Options, Schema};
use crate::table::{BATCH_FACTOR, Table};
use crate::values::{Values, is_unfinished};

/// The maximum number of bytes of the first line that are used to detect the format. The line can be very
/// long, because it may hold a whole array of events.
const MAX_FIRST_LINE_BYTES: usize = 64 << 10;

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
    /// The format will be detected from the first non-blank line. The number counts the blank lines skipped
    /// so far.
    Unknown(u64),
    Lines(Lines),
    Values(Values),
    Table(Box<Table>),
    Failed,
}

impl Decoder {
    /// Starts at the beginning of the input.
    #[must_use]
    pub fn new(options: Options) -> Self {
        let layout = match options.format {
            Format::Ndjson => Layout::Lines(Lines::new(true, 0)),
            Format::Text => Layout::Lines(Lines::new(false, 0)),
            Format::Csv => Layout::Table(Box::new(Table::new(options.csv.clone(), 0))),
            Format::Json | Format::JsonOrNdjson | Format::NdjsonFile => Layout::Unknown(0),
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
        let layout = Layout::Lines(Lines::new(options.format != Format::Text, lines));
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
            Layout::Unknown(_) | Layout::Lines(_) | Layout::Failed => return None,
        };
        let (space, text) = self.text.split_at(skip_space(&self.text, 0));
        at.advance(space);
        memchr::memchr2(b'\n', b'\r', text).map(|_| at.lines + 1)
    }

    /// Returns the detected format. `Json` stands for arrays and values that span lines.
    #[must_use]
    pub fn format(&self) -> Option<Format> {
        match self.layout {
            Layout::Lines(_) if self.options.format == Format::Text => Some(Format::Text),
            Layout::Lines(_) => Some(Format::Ndjson),
            Layout::Values(_) => Some(Format::Json),
            Layout::Table(_) => Some(Format::Csv),
            Layout::Unknown(_) | Layout::Failed => None,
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

    /// Detects the format from the first non-blank line, once that has arrived.
    fn choose_layout(&mut self, mut lines_before: u64) {
        let blank = &self.text[..skip_space(&self.text, 0)];
        let blank =
            if blank.len() == self.text.len() { blank.strip_suffix(b"\r").unwrap_or(blank) } else { blank };
        let blank = &blank[..memchr::memrchr2(b'\n', b'\r', blank).map_or(0, |last| last + 1)];
        let mut at = Location::after_lines(lines_before);
        at.advance(blank);
        lines_before = at.lines;
        self.text.advance(blank.len());
        self.layout = Layout::Unknown(lines_before);

        let head = &self.text[..self.text.len().min(MAX_FIRST_LINE_BYTES)];
        let line_break = memchr::memchr2(b'\n', b'\r', head);
        let line = head[..line_break.unwrap_or(head.len())].trim_ascii();
        let is_cut = line_break.is_none() && head.len() == MAX_FIRST_LINE_BYTES;
        let is_whole =
            line_break.is_some() || self.end >= End::Flushed || self.end == End::Idle && is_closed(line);
        if !is_cut && (!is_whole || line.is_empty()) {
            return;
        }
        let is_array = line.starts_with(b"[");
        let holds_events = is_array
            && match self.options.format {
                Format::Json => true,
                Format::NdjsonFile => false,
                _ => matches!(line.get(skip_space(line, 1)), Some(b'{' | b']')),
            };
        let is_unfinished = is_unfinished(line);
        self.layout = if holds_events && (is_unfinished || is_value(line))
            || is_unfinished && !is_cut && (is_array || line.starts_with(b"{"))
        {
            Layout::Values(Values::new(is_array, lines_before))
        } else {
            Layout::Lines(Lines::new(true, lines_before))
        };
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
            if let Layout::Unknown(lines_before) = self.layout {
                self.choose_layout(lines_before);
            }
            let (text, end, max_bytes) = (&self.text, self.end, self.options.max_event_bytes);
            let step = match &mut self.layout {
                Layout::Lines(lines) => lines.split(text, end, max_bytes),
                Layout::Values(values) => values.split(text, end, max_bytes),
                Layout::Table(table) => table.split(text, end, max_bytes),
                Layout::Unknown(_) | Layout::Failed => Default::default(),
            };
            self.text.advance(step.consumed);
            self.is_starved = step.error.is_none() && !step.is_full;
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

/// Decodes a complete input.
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
