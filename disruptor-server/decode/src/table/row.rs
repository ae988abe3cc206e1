//! Splits a row into cells. `csv` accepts malformed quoting, so this module checks the quotes. Otherwise an
//! unclosed quote would swallow the following rows.

use std::io::{Cursor, SeekFrom};

use bytes::Bytes;
use csv::{ByteRecord, Position, Reader, ReaderBuilder};

use crate::lines::End;

/// The reader starts anew at each row, and first copies this much.
const BUFFER_BYTES: usize = 256;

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
    reader: Reader<Cursor<Bytes>>,
    record: ByteRecord,
}

impl RowReader {
    pub(super) fn new(separator: Option<u8>) -> Self {
        let mut builder = ReaderBuilder::new();
        builder.delimiter(separator.unwrap_or(b',')).flexible(true).buffer_capacity(BUFFER_BYTES);
        let mut reader = builder.from_reader(Cursor::default());
        // The table finds its own header.
        reader.set_byte_headers(ByteRecord::new());
        Self { separator, reader, record: ByteRecord::new() }
    }

    /// Returns the first row and its length without the line break, or `None` if the row may be incomplete.
    pub(super) fn read<'a>(
        &'a mut self,
        whole: &'a Bytes,
        end: End,
        max_bytes: usize,
    ) -> Result<Option<(Vec<Cell<'a>>, usize)>, RowError> {
        let (is_cut, text) =
            (whole.len() > max_bytes, &whole[..whole.len().min(max_bytes.saturating_add(1))]);
        *self.reader.get_mut() = Cursor::new(whole.slice_ref(text));
        let rewound = self.reader.seek_raw(SeekFrom::Start(0), Position::new());
        rewound.and_then(|()| self.reader.read_byte_record(&mut self.record)).expect("it reads any bytes");
        let (mut cells, mut next) = (Vec::with_capacity(self.record.len()), 0);
        let quotes = |text: &[u8]| memchr::memchr_iter(b'"', text).count();
        for cell in &self.record {
            let is_quoted = text.get(next) == Some(&b'"');
            let length = cell.len() + if is_quoted { 2 + quotes(cell) } else { 0 };
            if next + length >= text.len() && (is_cut || end < End::Flushed) {
                return if is_cut { Err(RowError::TooLarge) } else { Ok(None) };
            }
            let raw = text.get(next..next + length).ok_or(RowError::Quote)?;
            next += length + 1;
            cells.push(match raw.trim_ascii() {
                // `csv` appends the spaces after a closing quote to the cell.
                closed @ [b'"', .., b'"'] if is_quoted && quotes(raw) == 2 + 2 * quotes(cell) => {
                    (&cell[..cell.len() - (raw.len() - closed.len())], true)
                }
                [b'"', inside @ .., b'"'] if !is_quoted && quotes(inside) == 0 => (inside, true),
                [b'"', ..] => return Err(RowError::Quote),
                _ => (cell, false),
            });
        }
        let length = next - 1;
        let cells = cells.into_iter().map(|(cell, is_quoted)| {
            let text = str::from_utf8(cell).map_err(|_| RowError::Utf8 { length })?;
            Ok(Cell { text: if is_quoted { text } else { text.trim() }, is_quoted })
        });
        Ok(Some((cells.collect::<Result<_, _>>()?, length)))
    }
}
