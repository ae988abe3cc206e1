//! Splits a row into cells. `csv_core` accepts malformed quoting, so this module validates the quotes.
//! Otherwise an unclosed quote would swallow the following rows.

use csv_core::{ReadFieldResult, Reader, ReaderBuilder};

use crate::lines::End;

#[derive(Clone, Copy, Debug)]
pub(super) struct Cell<'a> {
    /// The content without its quotes or, if unquoted, without surrounding spaces.
    pub(super) text: &'a str,
    pub(super) is_quoted: bool,
}

#[derive(Clone, Copy, Debug)]
pub(super) enum RowError {
    Quote,
    TooLarge,
    /// The row is complete and has this length, but isn't valid UTF-8.
    Utf8 {
        length: usize,
    },
}

#[derive(Debug)]
pub(super) struct RowReader {
    /// `None` for a table with one column.
    pub(super) separator: Option<u8>,
    reader: Reader,
    unquoted: Vec<u8>,
}

impl RowReader {
    pub(super) fn new(separator: Option<u8>) -> Self {
        let reader = ReaderBuilder::new().delimiter(separator.unwrap_or(b',')).build();
        Self { separator, reader, unquoted: Vec::new() }
    }

    /// Returns the first row and its length without the line break, or `None` if the row may be incomplete.
    pub(super) fn read(
        &mut self,
        text: &[u8],
        end: End,
        max_bytes: usize,
    ) -> Result<Option<(Vec<Cell<'_>>, usize)>, RowError> {
        let separator = self.separator.unwrap_or(b',');
        let is_space = |byte: &&u8| matches!(byte, b' ' | b'\t') && **byte != separator;
        let (is_cut, text) = (text.len() > max_bytes, &text[..text.len().min(max_bytes.saturating_add(1))]);
        if self.unquoted.len() <= text.len() {
            self.unquoted.resize(text.len() + 1, 0);
        }
        let (mut fields, mut at, mut filled) = (Vec::new(), 0, 0);
        loop {
            at += text[at..].iter().take_while(is_space).count();
            let (mut raw, mut written) = (&text[at..at], 0);
            // Handle an empty last cell here, because `csv_core` would skip a line break at the start of its
            // input.
            if !matches!(text.get(at), None | Some(b'\n' | b'\r')) {
                self.reader.reset();
                let (result, read, unquoted) =
                    self.reader.read_field(&text[at..], &mut self.unquoted[filled..]);
                let has_ended = matches!(result, ReadFieldResult::Field { .. });
                (raw, written) = (&text[at..at + read - usize::from(has_ended)], unquoted);
            }
            at += raw.len();
            if at == text.len() && is_cut {
                return Err(RowError::TooLarge);
            }
            if at == text.len() && end < End::Flushed {
                return Ok(None);
            }
            let (is_quoted, mut range) = (raw.starts_with(b"\""), filled..filled + written);
            if is_quoted {
                let quotes = |text: &[u8]| memchr::memchr_iter(b'"', text).count();
                let spaces = raw.iter().rev().take_while(is_space).count();
                let is_closed = raw[..raw.len() - spaces].ends_with(b"\"");
                if !is_closed || quotes(raw) != 2 + 2 * quotes(&self.unquoted[range.clone()]) {
                    return Err(RowError::Quote);
                }
                range.end -= spaces;
            }
            filled = range.end;
            fields.push((range, is_quoted));
            if text.get(at) != Some(&separator) {
                break;
            }
            at += 1;
        }
        let cells = fields.into_iter().map(|(range, is_quoted)| {
            let text = str::from_utf8(&self.unquoted[range]).map_err(|_| RowError::Utf8 { length: at })?;
            Ok(Cell { text: if is_quoted { text } else { text.trim() }, is_quoted })
        });
        Ok(Some((cells.collect::<Result<_, _>>()?, at)))
    }
}
