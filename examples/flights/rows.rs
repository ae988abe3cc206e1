//! Finds the rows of a CSV file, regardless of its encoding and line endings.

use std::io::{self, BufRead, BufReader, Read};

use csv_core::{ReadRecordResult, Reader, ReaderBuilder};
use disruptor_journal::{Decode, Encode, Encoder};
use disruptor_pipeline::BoxError;
use encoding_rs_io::DecodeReaderBytes;

use crate::flight::Parser;

/// The separators that may be between two fields.
pub(crate) const SEPARATORS: [u8; 4] = *b",;\t|";

/// The header must appear within this many rows of the start. Title rows may precede it.
const HEADER_WITHIN: usize = 20;

/// The maximum size of a row, in bytes. A longer row is assumed to have an unclosed quote.
const MAX_ROW_BYTES: usize = 64 * 1024;

/// A row as it is in the file. The journal and the standby get it unchanged.
#[derive(Default)]
pub(crate) struct Row {
    /// The line that it begins on, counted from 1.
    pub(crate) line: u64,
    /// Its text in UTF-8, with a `\n` at the end.
    pub(crate) text: Vec<u8>,
}

/// The rows below the header of a file.
pub(crate) struct Rows {
    input: Box<dyn BufRead>,
    csv: Reader,
    /// How many `\n` and `\r` have been read.
    line_feeds: usize,
    returns: usize,
}

/// Returns a file's header, a parser for the columns that it names, and the rows below it.
pub(crate) fn open(file: impl Read + 'static) -> Result<(Row, Parser, Rows), BoxError> {
    // The decoder converts UTF-16. A newline is appended in case the last line doesn't end with one.
    let input = Box::new(BufReader::new(DecodeReaderBytes::new(file).chain(&b"\n"[..])));
    let mut rows = Rows { input, csv: Reader::new(), line_feeds: 0, returns: 0 };
    let mut row = Row::default();
    for _ in 0..HEADER_WITHIN {
        if !rows.read(&mut row)? {
            break;
        }
        if let Some(parser) = Parser::new(&row) {
            rows.csv = ReaderBuilder::new().delimiter(parser.separator).build();
            return Ok((row, parser, rows));
        }
    }
    Err(format!(
        "none of the first {HEADER_WITHIN} rows is a header with one column `carrier` and one column \
         `dep_delay`: add these names above the data, and save the table as CSV"
    )
    .into())
}

impl Rows {
    /// Reads the next row that isn't blank. Returns false at the end of the file.
    pub(crate) fn read(&mut self, row: &mut Row) -> Result<bool, BoxError> {
        while let Some(is_complete) = self.read_text(&mut row.text)? {
            // The `\n` of a `\r\n` is read as part of the next row.
            let start = row.text.iter().position(|byte| !b"\r\n".contains(byte)).unwrap_or(0);
            row.line = self.line_after(&row.text[..start]);
            self.line_after(&row.text[start..]);
            if !is_complete {
                let line = row.line;
                return Err(
                    format!("line {line}: a quote is opened and not closed: close or remove it").into()
                );
            }
            row.text.drain(..start);
            row.text.pop();
            row.text.push(b'\n');
            if !row.text.iter().all(|byte| byte.is_ascii_whitespace() || SEPARATORS.contains(byte)) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Reads up to the end of a row. Returns whether the row is complete, or `None` at the end of the file.
    fn read_text(&mut self, text: &mut Vec<u8>) -> io::Result<Option<bool>> {
        text.clear();
        loop {
            let input = self.input.fill_buf()?;
            let at_end = input.is_empty();
            // Only the end of the row matters here. `Parser` splits it into fields, on another thread.
            let (result, length, ..) = self.csv.read_record(input, &mut [0; 256], &mut [0; 64]);
            text.extend_from_slice(&input[..length]);
            self.input.consume(length);
            match result {
                ReadRecordResult::End => return Ok(None),
                // The input always ends with a newline. If that newline didn't end the row, it was inside
                // quotes.
                ReadRecordResult::Record => return Ok(Some(!at_end)),
                _ if text.len() > MAX_ROW_BYTES => return Ok(Some(false)),
                _ => {}
            }
        }
    }

    /// Returns the number of the line after `text`, which was read last. Lines end with `\n`, `\r\n` or `\r`.
    fn line_after(&mut self, text: &[u8]) -> u64 {
        let count = |end| text.iter().filter(|&&byte| byte == end).count();
        self.line_feeds += count(b'\n');
        self.returns += count(b'\r');
        1 + self.line_feeds.max(self.returns) as u64
    }
}

/// The journal stores a row as its line number (8 bytes, little-endian), followed by its text without the
/// newline.
impl Encode for Row {
    fn encode(&self, into: &mut Encoder<'_>) -> Result<(), BoxError> {
        into.put(&self.line.to_le_bytes());
        into.put(&self.text[..self.text.len() - 1]);
        Ok(())
    }
}

impl Decode for Row {
    fn decode(&mut self, bytes: &[u8]) -> Result<(), BoxError> {
        let (line, text) = bytes.split_first_chunk().ok_or("the event is not a CSV row")?;
        self.line = u64::from_le_bytes(*line);
        self.text.clear();
        self.text.extend_from_slice(text);
        self.text.push(b'\n');
        Ok(())
    }
}
