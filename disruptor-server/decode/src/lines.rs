//! One event per line.

use bytes::Bytes;

use crate::check::{is_unfinished, is_value, skip_space};
use crate::error::{Error, Location};
use crate::events::Events;
use crate::options::Format;

/// Of a longer line, only this much decides whether it is an array of events, which may have any length.
pub(crate) const HEAD_BYTES: usize = 64 << 10;

pub(crate) const BOM: &[u8] = "\u{FEFF}".as_bytes();

/// What a splitter has found at the start of its input.
#[derive(Debug, Default)]
pub(crate) struct Step {
    /// The number of bytes consumed.
    pub(crate) consumed: usize,
    pub(crate) events: Option<Events>,
    /// The error that follows the events, if any.
    pub(crate) error: Option<Error>,
    /// Whether the splitter stopped early: a table to limit the size of its events, and lines at a JSON value
    /// that isn't one line and one event.
    pub(crate) has_more: bool,
}

/// Whether more input can follow.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum End {
    /// More input is expected.
    Open,
    /// No more input is available for now. The last line is decoded if it is complete even without a line
    /// break.
    Idle,
    /// The last line is decoded even without a line break, but more lines may follow.
    Flushed,
    /// Nothing follows.
    Finished,
}

#[derive(Debug)]
pub(crate) struct Lines {
    format: Format,
    is_json: bool,
    /// Whether a lone CR ends a line. In plain text, it does so only if the first line ends with a lone CR.
    /// Otherwise a CR more likely comes from a progress bar being redrawn.
    ends_at_cr: Option<bool>,
    /// The number of lines that have ended.
    pub(crate) count: u64,
    is_after_cr: bool,
    /// Whether the rest of an overlong line still has to be skipped.
    is_discarding: bool,
}

impl Lines {
    pub(crate) fn new(format: Format, count: u64) -> Self {
        let is_json = format != Format::Text;
        let ends_at_cr = (is_json || count > 0).then_some(is_json);
        Self { format, is_json, ends_at_cr, count, is_after_cr: false, is_discarding: false }
    }

    /// Returns the number of lines so far, if [`new`](Self::new) can restore the splitter's state from that
    /// number alone.
    pub(crate) fn checkpoint(&self) -> Option<u64> {
        let is_plain = self.count > 0 && self.ends_at_cr == Some(self.is_json);
        (is_plain && !self.is_after_cr && !self.is_discarding).then_some(self.count)
    }

    /// Splits the input up to its first error.
    pub(crate) fn split(&mut self, text: &Bytes, end: End, max_bytes: usize) -> Step {
        if self.ends_at_cr.is_none() {
            self.ends_at_cr = match memchr::memchr2(b'\n', b'\r', text).map(|at| &text[at..]) {
                Some([b'\n', ..] | [b'\r', b'\n' | b'\r', ..]) => Some(false),
                Some([b'\r', _, ..]) => Some(true),
                _ => None,
            };
        }
        let other_break = if self.ends_at_cr == Some(true) { b'\r' } else { b'\n' };
        let mut breaks = memchr::memchr2_iter(b'\n', other_break, text);
        let mut ranges = Vec::with_capacity(text.len() / 100 + 1);
        // Validating all lines at once is faster than one by one.
        let valid = if self.is_json { str::from_utf8(text).err().map(|it| it.valid_up_to()) } else { None };
        let (mut at, mut error, mut has_more) = (0, None, false);
        while at < text.len() && error.is_none() {
            let line_break = breaks.next();
            let (begin, line) = (at, &text[at..line_break.unwrap_or(text.len())]);
            let is_whole =
                line_break.is_some() || end >= End::Flushed || end == End::Idle && self.is_closed(line);
            // Skip a byte order mark at the start of any line, because the input may consist of several
            // concatenated files.
            let skipped = if line.starts_with(BOM) { BOM.len() } else { 0 };
            let value = line[skipped..].trim_ascii_end();
            let is_valid = self.is_json && is_whole && is_value(value);
            let is_plain = is_valid && value.starts_with(b"{") || self.is_discarding;
            if !is_plain && self.opens_value(line, skipped, is_whole, max_bytes) {
                (at, has_more) = (at + skipped, true);
                break;
            }
            if !is_whole && !self.is_discarding && line.len() <= max_bytes {
                break;
            }
            at += line.len() + usize::from(line_break.is_some());
            let was_after_cr =
                std::mem::replace(&mut self.is_after_cr, line_break.is_some() && text[at - 1] == b'\r');
            if was_after_cr && line.is_empty() && !self.is_after_cr {
                continue;
            }
            let before = self.count;
            self.count += u64::from(line_break.is_some());
            if std::mem::replace(&mut self.is_discarding, !is_whole) {
                continue;
            }
            if line.len() > max_bytes {
                let help = "end each event with a line feed, or put the events into a JSON array";
                error = Some(Error::too_large("line", before, max_bytes).help(help));
            } else if !self.is_json {
                if !line.trim_ascii().is_empty() {
                    ranges.push(begin..begin + line.strip_suffix(b"\r").unwrap_or(line).len());
                }
            } else {
                let is_utf8 = || valid.is_none_or(|valid| at <= valid) || str::from_utf8(value).is_ok();
                if is_valid && is_utf8() {
                    ranges.push(begin + skipped..begin + skipped + value.len());
                } else if !value.is_empty() {
                    error = Some(Error::not_a_value(value, Location::after_lines(before)));
                }
            }
        }
        let events = (!ranges.is_empty()).then(|| Events::new(text.clone(), ranges, self.is_json));
        Step { consumed: at, events, error, has_more }
    }

    /// Whether a line begins an array of events, or a value that continues in the next line.
    fn opens_value(&self, line: &[u8], bom_bytes: usize, is_whole: bool, max_bytes: usize) -> bool {
        let head = line.get(..HEAD_BYTES.min(max_bytes.saturating_add(1)));
        let (is_cut, head) =
            (head.is_some(), head.unwrap_or(line).get(bom_bytes..).unwrap_or_default().trim_ascii());
        let is_list = head.starts_with(b"[")
            && match self.format {
                Format::Json => true,
                Format::JsonOrNdjson => matches!(head.get(skip_space(head, 1)), Some(b'{' | b']')),
                _ => false,
            };
        // A line such as `[1,2` is a truncated event, whose elements must not become events.
        let may_span = !is_cut
            && matches!(
                (head.first(), head.get(skip_space(head, 1))),
                (Some(b'{'), _) | (Some(b'['), None | Some(b'{'))
            )
            && !matches!(self.format, Format::Ndjson | Format::Text);
        (is_whole || is_cut) && (is_list && is_value(head) || (is_list || may_span) && is_unfinished(head))
    }

    /// Whether a line is known to be complete even without a line break. A number isn't, because more digits
    /// may follow.
    fn is_closed(&self, line: &[u8]) -> bool {
        self.is_json && matches!(line.trim_ascii_end(), [.., b'}' | b']']) && is_value(line)
    }
}
