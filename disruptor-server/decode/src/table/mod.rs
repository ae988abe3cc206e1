//! Converts each CSV row to an object.
//!
//! A row's result depends only on that row and the rows before it. A file that is followed as it grows
//! therefore yields the same events as the same file read in one go.

mod number;
mod row;
mod types;

use bytes::Bytes;

use crate::error::{Error, Location};
use crate::events::Events;
use crate::lines::{BOM, End, Step};
use crate::options::{CsvOptions, DecimalMark, Schema};
use number::Number;
use row::{Cell, RowError, RowReader};
use types::Columns;

/// The separators that can be detected. In a tie, the earlier one in this list wins.
const SEPARATORS: [u8; 4] = *b"\t;,|";

/// The maximum size of a batch, as a multiple of the maximum row size. Each object repeats the column names,
/// so a small CSV file can become a lot of JSON.
pub(crate) const BATCH_FACTOR: usize = 16;

#[derive(Debug, Default)]
pub(crate) struct Table {
    options: CsvOptions,
    reader: Option<RowReader>,
    columns: Option<Columns>,
    pub(crate) at: Location,
    is_after_cr: bool,
    /// Whether the rest of an invalid row's first line still has to be skipped.
    is_discarding: bool,
}

impl Table {
    pub(crate) fn new(options: CsvOptions) -> Self {
        Self { options, ..Self::default() }
    }

    pub(crate) fn schema(&self) -> Option<Schema> {
        self.columns.as_ref().map(Columns::schema)
    }

    /// Splits the input up to its first error.
    pub(crate) fn split(&mut self, text: &Bytes, end: End, max_bytes: usize) -> Step {
        let (mut json, mut ranges, mut consumed, mut error) = (Vec::new(), Vec::new(), 0, None);
        let max_json_bytes = max_bytes.saturating_mul(BATCH_FACTOR);
        while consumed < text.len() && error.is_none() && json.len() <= max_json_bytes {
            let (rest, begin) = (&text.slice(consumed..), json.len());
            let length = match self.take(rest, end, max_bytes, &mut json) {
                Ok(Some(length)) => length,
                Ok(None) => break,
                Err((invalid, length)) => {
                    json.truncate(begin);
                    // An error in the header is fatal, because no row can be decoded without the column
                    // names.
                    error = Some(if self.columns.is_none() { invalid.fatal() } else { invalid });
                    length
                }
            };
            if json.len() > begin {
                ranges.push(begin..json.len());
            }
            let is_second_half = self.is_after_cr && rest.starts_with(b"\n");
            self.at.advance(&rest[usize::from(is_second_half).min(length)..length]);
            self.is_after_cr = rest[..length].ends_with(b"\r");
            consumed += length;
        }
        let has_more = json.len() > max_json_bytes;
        let events = (!ranges.is_empty()).then(|| Events::new(json.into(), ranges, true));
        Step { consumed, events, error, has_more }
    }

    /// Consumes the row or line break at the start of the input. Returns the number of bytes consumed, even
    /// if the row has an error.
    fn take(
        &mut self,
        text: &Bytes,
        end: End,
        max_bytes: usize,
        json: &mut Vec<u8>,
    ) -> Result<Option<usize>, (Error, usize)> {
        let line_break = memchr::memchr2(b'\n', b'\r', text);
        let line = &text[..line_break.unwrap_or(text.len())];
        if line.is_empty() || self.is_discarding {
            self.is_discarding = line_break.is_none();
            return Ok(Some(line.len().max(1)));
        }
        if line.starts_with(BOM) {
            return Ok(Some(BOM.len()));
        }
        if line_break.is_none() && end < End::Flushed && line.len() <= max_bytes {
            return Ok(None);
        }
        // Excel may declare the separator on a line before the header. In concatenated files, that line can
        // appear once per file.
        if let [b's', b'e', b'p', b'=', separator] = line {
            self.options.separator.get_or_insert(*separator);
            return Ok(Some(line.len()));
        }
        if self.reader.is_none() && line.trim_ascii().is_empty() {
            return Ok(Some(line.len()));
        }
        let reader = match &mut self.reader {
            Some(reader) => reader,
            none => {
                // Prefer the previous table's separator if this line contains it, unless that separator is a
                // comma. Detection could wrongly choose the comma, because a row with decimal commas may have
                // more commas than separators.
                let line_has = |separator: &u8| line.contains(separator);
                let before = self.options.predecessor.as_ref().and_then(|it| it.separator).filter(line_has);
                let stored = self.options.stored.as_ref().and_then(|it| it.separator).filter(line_has);
                let known = self.options.separator.or(stored).or(before.filter(|it| *it != b','));
                let (found, is_complete) = find_separator(&text[..text.len().min(max_bytes)]);
                if known.is_none() && !is_complete && end < End::Flushed && text.len() <= max_bytes {
                    return Ok(None);
                }
                none.insert(RowReader::new(known.or(found)))
            }
        };
        let number = self.at.lines + 1;
        let locate = |error: Error| Error { text: format!("line {number}: {}", error.text), ..error };
        let separator = reader.separator;
        let (cells, length) = match reader.read(text, end, max_bytes) {
            Ok(Some(row)) => row,
            Ok(None) => {
                // If the header is still incomplete, detect the separator again on the next call. A quoted
                // column name may contain a line break, so the separators may come after the first line.
                self.reader.take_if(|_| self.columns.is_none());
                return Ok(None);
            }
            Err(RowError::Utf8 { length }) => {
                let error = Error::invalid("this isn't UTF-8").help("save the table as \"CSV UTF-8\"");
                return Err((locate(error), length));
            }
            Err(cause) => {
                // Assume that the opening quote is a mistake, and treat the following lines as separate rows.
                self.is_discarding = line_break.is_none();
                let error = match cause {
                    RowError::TooLarge => Error::too_large("row", self.at.lines, max_bytes),
                    _ => locate(Error::invalid("a quote isn't closed at the end of its value")),
                };
                return Err((
                    error.help(
                        "close each quote, put no space before it, and double the quotes within a value",
                    ),
                    line.len(),
                ));
            }
        };
        // In a table with one column, a missing value is written as `""` to distinguish it from a blank line.
        let is_null = self.columns.is_some() && separator.is_none() && cells[0].is_quoted;
        let result = match &mut self.columns {
            _ if !is_null && cells.iter().all(|cell| cell.text.trim().is_empty()) => Ok(()),
            None => {
                self.columns = Columns::continued(&cells, separator, &self.options, json);
                match self.columns {
                    Some(_) => Ok(()),
                    None => header(&cells, &self.options).and_then(|names| {
                        self.columns = Some(Columns::new(names, separator, &self.options)?);
                        Ok(())
                    }),
                }
            }
            Some(columns) => columns.write(&cells, json),
        };
        // An empty row above the header says nothing about the separator.
        self.reader.take_if(|_| self.columns.is_none());
        result.map(|()| Some(length)).map_err(|error| (locate(error), length))
    }
}

/// Returns the separator of the first row, and whether that row has ended. Names contain commas but no tabs, so
/// a tab outside quotes wins, and otherwise the most frequent separator.
fn find_separator(text: &[u8]) -> (Option<u8>, bool) {
    let mut counts = [0_usize; SEPARATORS.len()];
    // A quote in the middle of a cell, as in `3.5" disks`, is an ordinary character.
    let (mut is_quoted, mut may_open) = (false, true);
    let end = text.iter().position(|byte| {
        match SEPARATORS.iter().position(|separator| separator == byte) {
            _ if *byte == b'"' && (is_quoted || may_open) => (is_quoted, may_open) = (!is_quoted, true),
            _ if is_quoted => {}
            Some(index) => (counts[index], may_open) = (counts[index] + 1, true),
            None => may_open &= *byte == b' ',
        }
        !is_quoted && matches!(byte, b'\n' | b'\r')
    });
    let most = SEPARATORS
        .into_iter()
        .zip(counts)
        .rev()
        .max_by_key(|(it, count)| (*it == b'\t' && *count > 0, *count));
    (most.filter(|(_, count)| *count > 0).map(|(separator, _)| separator), end.is_some())
}

/// Returns the names of the columns.
fn header(cells: &[Cell<'_>], options: &CsvOptions) -> Result<Vec<String>, Error> {
    let mut names: Vec<&str> = cells.iter().map(|cell| cell.text.trim()).collect();
    // Drop empty names at the end, because some programs end each row with a separator.
    while names.pop_if(|name| name.is_empty()).is_some() {}
    let help = "start the CSV with a header that names each column once, without a title above it";
    let is_number = |name: &&&str| {
        [DecimalMark::Point, DecimalMark::Comma].iter().any(|it| Number::parse(name, *it).is_some())
    };
    let is_known = |name: &&str| {
        let mut stored = options.stored.iter().flat_map(|schema| &schema.columns);
        options.types.contains_key(*name) || stored.any(|(stored, _)| stored == name)
    };
    // A number in the first row usually means that the header is missing. But pandas names unnamed columns
    // with numbers, and leaves the first cell empty.
    let is_meant = names[0].is_empty() || names.iter().filter(is_number).any(is_known);
    if let Some(number) = names.iter().find(is_number).filter(|_| !is_meant) {
        let text = format!("the CSV seems to have no header: `{number}` is a number");
        let option = options.syntax.types(number, "number");
        return Err(
            Error::invalid(text).help(format!("{help}, or add {option} if the number is a column name"))
        );
    }
    // pandas and R export their row labels as a first column without a name. Call that column `index`.
    if names[0].is_empty() && !names.contains(&"index") {
        names[0] = "index";
    }
    let mut seen = std::collections::HashSet::new();
    for (index, name) in names.iter().enumerate() {
        if name.is_empty() {
            return Err(Error::invalid(format!("column {} has no name", index + 1)).help(help));
        }
        if !seen.insert(name) {
            return Err(Error::invalid(format!("two columns are named `{}`", name.escape_debug())).help(help));
        }
    }
    Ok(names.into_iter().map(str::to_owned).collect())
}
