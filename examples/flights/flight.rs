//! Reads a flight from a row.

use csv_core::{ReadRecordResult, Reader, ReaderBuilder};

use crate::rows::{Row, SEPARATORS};

/// The maximum number of malformed rows that get an error message. All malformed rows are still counted.
const MAX_PROBLEMS: usize = 10;

/// The strings that stand for a missing number in a CSV file.
const MISSING: [&str; 5] = ["", "NA", "N/A", "NaN", "NULL"];

/// An airline's code: two or three letters and digits, padded with a space.
pub(crate) type Carrier = [u8; 3];

/// A flight in the schedule.
pub(crate) struct Flight {
    pub(crate) carrier: Carrier,
    /// The departure delay in minutes, negative if the flight left early. `None` if the flight was cancelled.
    pub(crate) dep_delay: Option<i32>,
}

/// Reads flights from the rows below a header. It allocates only to describe a malformed row.
#[derive(Default)]
pub(crate) struct Parser {
    pub(crate) separator: u8,
    /// Error messages for the first malformed rows.
    pub(crate) problems: Vec<String>,
    carrier: usize,
    dep_delay: usize,
    columns: usize,
    csv: Reader,
    /// The concatenated fields of the last row, and the end offset of each field.
    text: Vec<u8>,
    ends: Vec<usize>,
}

impl Parser {
    /// Returns a parser if `header` names each column once, with any separator between the names.
    pub(crate) fn new(header: &Row) -> Option<Self> {
        SEPARATORS.into_iter().find_map(|separator| {
            let csv = ReaderBuilder::new().delimiter(separator).build();
            let mut parser = Self { separator, csv, ..Self::default() };
            parser.columns = parser.split(header)?;
            parser.carrier = parser.column("carrier")?;
            parser.dep_delay = parser.column("dep_delay")?;
            Some(parser)
        })
    }

    /// Returns the row's flight, or records what is wrong with the row.
    pub(crate) fn parse(&mut self, row: &Row) -> Option<Flight> {
        let problem = match self.read(row) {
            Ok(flight) => return Some(flight),
            Err(problem) => problem,
        };
        if self.problems.len() < MAX_PROBLEMS {
            self.problems.push(format!("line {}: {problem}", row.line));
        }
        None
    }

    fn read(&mut self, row: &Row) -> Result<Flight, String> {
        let fields = self.split(row).ok_or("a quote is opened and not closed: close or remove it")?;
        // Some programs end each row with a separator, which makes an empty field.
        if fields < self.columns || (self.columns..fields).any(|extra| !self.field(extra).is_empty()) {
            return Err(format!(
                "the header has {} fields, and this row {fields}: quote fields that contain a separator",
                self.columns
            ));
        }
        let (carrier, dep_delay) = (self.field(self.carrier), self.field(self.dep_delay));
        Ok(Flight {
            carrier: code(carrier).ok_or_else(|| {
                format!("carrier is {carrier:?}: write an airline code of two or three letters and digits")
            })?,
            dep_delay: minutes(dep_delay).ok_or_else(|| {
                format!(
                    "dep_delay is {dep_delay:?}: write whole minutes such as 12 or -3, or NA if cancelled"
                )
            })?,
        })
    }

    /// Splits a row into fields. Returns their number, or `None` if the text isn't exactly one row.
    fn split(&mut self, row: &Row) -> Option<usize> {
        let length = row.text.len();
        if self.text.len() < length {
            self.text.resize(length, 0);
            self.ends.resize(length, 0);
        }
        self.csv.reset();
        let (result, read, _, fields) = self.csv.read_record(&row.text, &mut self.text, &mut self.ends);
        (result == ReadRecordResult::Record && read == length).then_some(fields)
    }

    /// Returns a field of the last row that was split.
    fn field(&self, index: usize) -> &str {
        let start = if index == 0 { 0 } else { self.ends[index - 1] };
        str::from_utf8(&self.text[start..self.ends[index]]).map_or("(not UTF-8)", str::trim)
    }

    /// Returns the only column with this name. Letter case, spaces and hyphens don't matter.
    fn column(&self, name: &str) -> Option<usize> {
        let is_named = |&index: &usize| self.field(index).replace([' ', '-'], "_").eq_ignore_ascii_case(name);
        let mut columns = (0..self.columns).filter(is_named);
        columns.next().filter(|_| columns.next().is_none())
    }
}

fn code(text: &str) -> Option<Carrier> {
    let mut carrier = [b' '; 3];
    let is_code = matches!(text.len(), 2 | 3) && text.bytes().all(|byte| byte.is_ascii_alphanumeric());
    carrier.get_mut(..text.len()).filter(|_| is_code)?.copy_from_slice(text.as_bytes());
    Some(carrier.map(|byte| byte.to_ascii_uppercase()))
}

/// Parses a number of minutes. Returns `Some(None)` if the value is missing, and `None` if it is invalid.
/// Spreadsheets may write 12 as 12.0 or 1.2E+01.
fn minutes(text: &str) -> Option<Option<i32>> {
    if MISSING.iter().any(|missing| text.eq_ignore_ascii_case(missing)) {
        return Some(None);
    }
    let number: f64 = text.parse().ok()?;
    let whole = number as i32;
    (f64::from(whole) == number).then_some(Some(whole))
}
