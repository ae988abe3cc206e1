//! Type inference. A column's first value decides its type, and a table has only one decimal mark.

use std::net::Ipv4Addr;

use super::SEPARATORS;
use super::number::Number;
use super::row::Cell;
use crate::error::{Error, ErrorKind};
use crate::options::DecimalMark::{Comma, Point};
use crate::options::{ColumnType, CsvOptions, DecimalMark, Schema, Syntax};

/// The maximum number of characters of a value that an error message quotes.
const MAX_QUOTED_CHARS: usize = 60;

/// The placeholders that people, R, Python, databases and Excel use for a missing value.
const PLACEHOLDERS: [&str; 11] =
    ["-", "n/a", "NA", "NaN", "None", "NULL", "\\N", "#N/A", "#DIV/0!", "#VALUE!", "#REF!"];

#[derive(Debug)]
pub(super) struct Columns {
    columns: Vec<Column>,
    /// `None` for a table with one column.
    separator: Option<u8>,
    mark: Option<DecimalMark>,
    /// Whether every value is quoted, so that quotes don't imply a string. This is detected from the header
    /// and the first row.
    quotes_all: Option<bool>,
}

#[derive(Debug)]
struct Column {
    name: String,
    /// The name as JSON, with its colon.
    key: Vec<u8>,
    kind: Option<ColumnType>,
    is_declared: bool,
    /// Whether the column has only had placeholders so far.
    has_only_placeholders: bool,
    /// Whether an empty cell is an empty string instead of `null`.
    is_verbatim: bool,
    syntax: Syntax,
}

impl Columns {
    pub(super) fn new(
        names: Vec<String>,
        header: &[Cell<'_>],
        separator: Option<u8>,
        options: &CsvOptions,
    ) -> Result<Self, Error> {
        if let Some(unknown) = options.types.keys().find(|name| *name != "*" && !names.contains(name)) {
            let text = format!("a type is given for `{}`, but there is no such column", shown(unknown));
            let names: Vec<_> = names.iter().map(|name| shown(name)).collect();
            return Err(Error::invalid(text).help(format!("the header has `{}`", names.join("`, `"))));
        }
        let column = |name: String| {
            let (own, all) = (options.types.get(&name).copied(), options.types.get("*").copied());
            let mut key = Vec::new();
            write_string(&name, &mut key);
            key.push(b':');
            let is_verbatim = own.is_none() && all == Some(ColumnType::String);
            Column {
                name,
                key,
                kind: own.or(all),
                is_declared: own.or(all).is_some(),
                has_only_placeholders: false,
                is_verbatim,
                syntax: options.syntax,
            }
        };
        Ok(Self {
            columns: names.into_iter().map(column).collect(),
            separator,
            mark: options.decimal.or(separator.is_none_or(|it| it == b',').then_some(Point)),
            quotes_all: (!are_all_quoted(header)).then_some(false),
        })
    }

    /// Appends the first row as data if it continues the previous table rather than being a header. Such a
    /// row contains none of the previous table's column names, and matches its column types.
    pub(super) fn continued(
        cells: &[Cell<'_>],
        separator: Option<u8>,
        options: &CsvOptions,
        json: &mut Vec<u8>,
    ) -> Option<Self> {
        let before = options.predecessor.as_ref().filter(|it| it.separator == separator)?;
        let names: Vec<_> = before.columns.iter().map(|(name, _)| name.clone()).collect();
        if cells.iter().any(|cell| names.iter().any(|name| name.eq_ignore_ascii_case(cell.text))) {
            return None;
        }
        let mut columns = Self::new(names, &[], separator, options).ok()?;
        (columns.mark, columns.quotes_all) = (options.decimal.or(before.mark), before.quotes_all);
        for (column, (_, kind)) in columns.columns.iter_mut().zip(&before.columns) {
            column.kind = column.kind.or(*kind);
        }
        let mut row = Vec::new();
        columns.write(cells, &mut row).ok()?;
        json.append(&mut row);
        Some(columns)
    }

    pub(super) fn schema(&self) -> Schema {
        let columns = self.columns.iter().map(|column| (column.name.clone(), column.kind)).collect();
        Schema { columns, separator: self.separator, mark: self.mark, quotes_all: self.quotes_all }
    }

    /// Appends a row as an object. A row with an error doesn't affect type inference.
    pub(super) fn write(&mut self, cells: &[Cell<'_>], json: &mut Vec<u8>) -> Result<(), Error> {
        self.check_width(cells)?;
        // Skip a repeated header, which appears when several CSV files are concatenated.
        if self.columns.len() > 1
            && self.columns.iter().all(|it| cells.iter().any(|cell| it.name == cell.text))
        {
            if self.columns.iter().zip(cells).all(|(column, cell)| column.name == cell.text) {
                return Ok(());
            }
            let error =
                Error::invalid("this row repeats the header, but with the columns in a different order");
            return Err(error.help("publish each table separately").fatal());
        }
        let quotes_all = self.quotes_all.unwrap_or_else(|| are_all_quoted(cells));
        let kinds = self.columns.iter().zip(cells).map(|(column, cell)| match column.kind {
            None if !cell.text.trim().is_empty() => self.infer(column, *cell, quotes_all).map(Some),
            _ if column.has_only_placeholders
                && self.infer(column, *cell, quotes_all) != Ok(ColumnType::String) =>
            {
                let help = format!(
                    "add {} to read the placeholders as null, or {}",
                    column.typed("number"),
                    column.typed("string")
                );
                match boolean(cell.text) {
                    Some(_) => Ok(column.kind),
                    None => Err(column.error(
                        cell.text,
                        "is a number, but the column begins with placeholders such as `n/a`",
                        help,
                    )),
                }
            }
            kind => Ok(kind),
        });
        let kinds = kinds.collect::<Result<Vec<_>, _>>()?;
        let mut numbers = kinds.iter().zip(cells).filter(|(kind, _)| **kind == Some(ColumnType::Number));
        let mark = self.mark.or_else(|| numbers.find_map(|(_, cell)| only_mark(cell.text.trim())));
        for (index, ((column, cell), kind)) in self.columns.iter().zip(cells).zip(&kinds).enumerate() {
            json.push(if index == 0 { b'{' } else { b',' });
            json.extend_from_slice(&column.key);
            let text = cell.text.trim();
            match kind {
                _ if text.is_empty() && !column.is_verbatim => json.extend_from_slice(b"null"),
                Some(ColumnType::Number | ColumnType::Boolean)
                    if column.is_declared && is_placeholder(text) =>
                {
                    json.extend_from_slice(b"null");
                }
                Some(ColumnType::Number) => column.number(text, mark)?.write(json),
                Some(ColumnType::Boolean) => {
                    let value = boolean(text).ok_or_else(|| column.mismatch(text, "`true` or `false`"))?;
                    json.extend_from_slice(value.as_bytes());
                }
                Some(ColumnType::String) | None => write_string(cell.text, json),
            }
        }
        json.push(b'}');
        for ((column, cell), kind) in self.columns.iter_mut().zip(cells).zip(kinds) {
            if (column.kind.is_none() || column.has_only_placeholders) && !cell.text.trim().is_empty() {
                column.has_only_placeholders = is_placeholder(cell.text.trim());
            }
            column.kind = kind;
        }
        (self.mark, self.quotes_all) = (mark, Some(quotes_all));
        Ok(())
    }

    fn check_width(&self, cells: &[Cell<'_>]) -> Result<(), Error> {
        let width = self.columns.len();
        let help = "remove anything above the header, and quote values that contain a separator";
        if cells.len() < width || cells[width..].iter().any(|cell| !cell.text.trim().is_empty()) {
            let text = format!("the header has {}, but this row has {}", count(width), cells.len());
            return Err(Error::invalid(text).help(help));
        }
        // If the header has one column but a row has separators, the supposed header is probably a title line
        // above the real header.
        let has_separator = |cell: &Cell<'_>| cell.text.bytes().any(|byte| SEPARATORS.contains(&byte));
        if self.separator.is_none() && !cells[0].is_quoted && has_separator(&cells[0]) {
            return Err(Error::invalid("the header has 1 column, but this row has separators").help(help));
        }
        Ok(())
    }

    /// Infers a column's type from its first value.
    fn infer(&self, column: &Column, cell: Cell<'_>, quotes_all: bool) -> Result<ColumnType, Error> {
        let text = cell.text.trim();
        let needs_quotes = text.as_bytes().contains(&self.separator.unwrap_or(b','));
        if cell.is_quoted && !quotes_all && !needs_quotes || text.parse::<Ipv4Addr>().is_ok() {
            return Ok(ColumnType::String);
        }
        let first = self.mark.unwrap_or(Point);
        match [first, Point, Comma].into_iter().find_map(|mark| Number::parse(text, mark)) {
            None if boolean(text).is_some() => Ok(ColumnType::Boolean),
            None => Ok(ColumnType::String),
            Some(number) if number.is_code() || number.is_like_phone() => Ok(ColumnType::String),
            Some(number) if number.is_like_list() => {
                let help = format!("add {} or {}", column.typed("number"), column.typed("string"));
                Err(column.error(text, "can be a number or a string", help))
            }
            Some(_) => Ok(ColumnType::Number),
        }
    }
}

impl Column {
    fn number<'a>(&self, text: &'a str, mark: Option<DecimalMark>) -> Result<Number<'a>, Error> {
        let (or_string, decimal) = (|| self.typed("string"), |mark| self.syntax.decimal(mark));
        let (point, comma) = (Number::parse(text, Point), Number::parse(text, Comma));
        let (number, other) = if mark == Some(Comma) { (comma, point) } else { (point, comma) };
        match (number, other) {
            (Some(number), Some(other)) if number != other && mark.is_none() => {
                let help = format!("add {}, {} or {}", decimal("point"), decimal("comma"), or_string());
                Err(self.error(text, "can have a decimal mark or a thousands separator", help))
            }
            (Some(number), _) if self.is_declared || !number.is_code() => Ok(number),
            (None, Some(_)) => {
                let (its, expected) =
                    if mark == Some(Comma) { ("point", "comma") } else { ("comma", "point") };
                let cause = format!("has a decimal {its}, but this table has a decimal {expected}");
                Err(self.error(text, &cause, format!("add {} or {}", decimal(its), or_string())))
            }
            _ => Err(self.mismatch(text, "a plain number")),
        }
    }

    fn typed(&self, kind: &str) -> String {
        self.syntax.types(&shown(&self.name), kind)
    }

    fn error(&self, value: &str, cause: &str, help: String) -> Error {
        let text = format!("column `{}`: `{}` {cause}", shown(&self.name), shown(value));
        Error::new(ErrorKind::Ambiguous, text).help(help)
    }

    fn mismatch(&self, value: &str, expected: &str) -> Error {
        let reason = if self.is_declared {
            "as the column's declared type requires"
        } else {
            "unlike the earlier values in this column"
        };
        let help = match self.kind {
            Some(ColumnType::Number) if is_placeholder(value) => {
                format!("add {} to make it null", self.typed("number"))
            }
            _ => format!("correct the value, or add {}", self.typed("string")),
        };
        self.error(value, &format!("isn't {expected}, {reason}"), help)
    }
}

/// Returns the number's decimal mark, if only one mark is possible.
fn only_mark(text: &str) -> Option<DecimalMark> {
    match (Number::parse(text, Point), Number::parse(text, Comma)) {
        (Some(_), None) => Some(Point),
        (None, Some(_)) => Some(Comma),
        _ => None,
    }
}

/// Whether a value is a placeholder for a missing value.
fn is_placeholder(text: &str) -> bool {
    PLACEHOLDERS.iter().any(|placeholder| text.eq_ignore_ascii_case(placeholder))
}

fn boolean(text: &str) -> Option<&'static str> {
    ["true", "false"].into_iter().find(|word| text.eq_ignore_ascii_case(word))
}

fn are_all_quoted(cells: &[Cell<'_>]) -> bool {
    cells.iter().all(|cell| cell.is_quoted || cell.text.is_empty())
}

fn write_string(text: &str, json: &mut Vec<u8>) {
    serde_json::to_writer(json, text).expect("a vector takes any string");
}

fn count(columns: usize) -> String {
    format!("{columns} column{}", if columns == 1 { "" } else { "s" })
}

/// Prepares user data for quoting in an error.
fn shown(text: &str) -> String {
    let escape =
        |char: char| if char.is_control() { char.escape_debug().to_string() } else { char.to_string() };
    let ellipsis = text.chars().nth(MAX_QUOTED_CHARS).map(|_| "…".to_owned());
    text.chars().take(MAX_QUOTED_CHARS).map(escape).chain(ellipsis).collect()
}
