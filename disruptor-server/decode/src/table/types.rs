//! Gives each cell its JSON type. A cell's own text decides that, and a column may have only one type.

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
    /// See [`Schema::quotes_all`].
    quotes_all: Option<bool>,
    syntax: Syntax,
}

#[derive(Debug)]
struct Column {
    name: String,
    /// The name as JSON, with its colon.
    key: Vec<u8>,
    /// `None` until the column has had a value.
    kind: Option<ColumnType>,
    origin: Origin,
    /// Whether an empty cell is an empty string instead of `null`.
    is_verbatim: bool,
}

/// Where a column's type comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Origin {
    Values,
    Declared,
    /// A release up to c84ff104 has inferred it, and has published the first rows with it.
    Stored,
}

impl Columns {
    pub(super) fn new(
        names: Vec<String>,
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
            let origin = if own.or(all).is_some() { Origin::Declared } else { Origin::Values };
            let is_verbatim = own.is_none() && all == Some(ColumnType::String);
            Column { name, key, kind: own.or(all), origin, is_verbatim }
        };
        let columns = names.into_iter().map(column).collect();
        let mut new =
            Self { columns, separator, mark: options.decimal, quotes_all: None, syntax: options.syntax };
        if let Some(stored) = options.stored.as_ref().filter(|it| it.quotes_all.is_some()) {
            new.take_types(stored);
        }
        Ok(new)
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
        let mut columns = Self::new(names, separator, options).ok()?;
        columns.take_types(before);
        let mut row = Vec::new();
        columns.write(cells, &mut row).ok()?;
        json.append(&mut row);
        Some(columns)
    }

    /// Gives the columns that have no type yet those of a schema.
    fn take_types(&mut self, schema: &Schema) {
        self.mark = self.mark.or(schema.mark);
        self.quotes_all = self.quotes_all.or(schema.quotes_all);
        for (column, (name, kind)) in self.columns.iter_mut().zip(&schema.columns) {
            if column.kind.is_none() && kind.is_some() && column.name == *name {
                column.kind = *kind;
                column.origin = if schema.quotes_all.is_some() { Origin::Stored } else { Origin::Values };
            }
        }
    }

    pub(super) fn schema(&self) -> Schema {
        let columns = self.columns.iter().map(|column| (column.name.clone(), column.kind)).collect();
        Schema { columns, separator: self.separator, mark: self.mark, quotes_all: self.quotes_all }
    }

    /// Appends a row as an object. A row with an error gives no column its type.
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
        let mut first_values = Vec::new();
        for (index, (column, cell)) in self.columns.iter().zip(cells).enumerate() {
            json.push(if index == 0 { b'{' } else { b',' });
            json.extend_from_slice(&column.key);
            if cell.text.trim().is_empty() && !column.is_verbatim {
                json.extend_from_slice(b"null");
            } else if let Some(kind) = column.kind.filter(|_| column.origin != Origin::Values) {
                self.write_as(column, kind, cell.text, json)?;
            } else {
                let kind = self.write_as_it_is(column, cell.text, json)?;
                match column.kind {
                    None => first_values.push((index, kind)),
                    Some(earlier) if earlier != kind => {
                        return Err(self.mixed(column, cell.text, earlier, kind));
                    }
                    Some(_) => {}
                }
            }
        }
        json.push(b'}');
        first_values.into_iter().for_each(|(index, kind)| self.columns[index].kind = Some(kind));
        Ok(())
    }

    fn check_width(&self, cells: &[Cell<'_>]) -> Result<(), Error> {
        let width = self.columns.len();
        let help = "remove anything above the header, and quote values that contain a separator";
        if cells.len() < width || cells[width..].iter().any(|cell| !cell.text.trim().is_empty()) {
            let plural = if width == 1 { "" } else { "s" };
            let text = format!("the header has {width} column{plural}, but this row has {}", cells.len());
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

    /// Appends a cell with the type that its text has, and returns that type.
    fn write_as_it_is(&self, column: &Column, cell: &str, json: &mut Vec<u8>) -> Result<ColumnType, Error> {
        let text = cell.trim();
        if let Some(value) = boolean(text) {
            json.extend_from_slice(value.as_bytes());
            return Ok(ColumnType::Boolean);
        }
        let doubt = match self.number(column, text) {
            Ok(Some(number)) if number.is_code() || number.has_plus() => None,
            Ok(Some(number)) if number.is_grouped() && (self.mark.is_none() || number.is_like_list()) => {
                let help =
                    format!("add {} or {}", self.typed(column, "number"), self.typed(column, "string"));
                Some(error(column, text, "can be a number or a string", help))
            }
            Ok(Some(number)) => {
                number.write(json);
                return Ok(ColumnType::Number);
            }
            Ok(None) => None,
            Err(error) => Some(error),
        };
        // Among strings, only a plain number is out of place.
        if let Some(error) = doubt.filter(|_| column.kind != Some(ColumnType::String)) {
            return Err(error);
        }
        write_string(cell, json);
        Ok(ColumnType::String)
    }

    /// Appends a cell of a column whose type doesn't come from its values.
    fn write_as(
        &self,
        column: &Column,
        kind: ColumnType,
        cell: &str,
        json: &mut Vec<u8>,
    ) -> Result<(), Error> {
        let (text, is_declared) = (cell.trim(), column.origin == Origin::Declared);
        let mismatch = || {
            let help = format!("correct the value, or add {}", self.typed(column, "string"));
            error(column, text, &format!("isn't {}, as the column's type requires", kind.described()), help)
        };
        match kind {
            ColumnType::String => write_string(cell, json),
            _ if is_declared && PLACEHOLDERS.iter().any(|it| text.eq_ignore_ascii_case(it)) => {
                json.extend_from_slice(b"null")
            }
            ColumnType::Boolean => json.extend_from_slice(boolean(text).ok_or_else(mismatch)?.as_bytes()),
            ColumnType::Number => {
                let number = self.number(column, text)?.filter(|it| is_declared || !it.is_code());
                number.ok_or_else(mismatch)?.write(json);
            }
        }
        Ok(())
    }

    /// Returns `None` if no decimal mark makes the text a number, and fails if it depends on which one is meant.
    fn number<'a>(&self, column: &Column, text: &'a str) -> Result<Option<Number<'a>>, Error> {
        let has_commas_as_separators = self.separator.is_none_or(|it| it == b',');
        let point = Number::parse(text, Point);
        let is_surely_point =
            if has_commas_as_separators { self.mark != Some(Comma) } else { self.mark == Some(Point) };
        if !text.contains(',') && (!text.contains('.') || is_surely_point && point.is_some()) {
            return Ok(point);
        }
        match (self.mark, point, Number::parse(text, Comma)) {
            (_, None, None) => Ok(None),
            (Some(Point), Some(number), _) | (Some(Comma), _, Some(number)) => Ok(Some(number)),
            (None, Some(number), None) => Ok(Some(number)),
            (None, None, Some(number)) if !has_commas_as_separators => Ok(Some(number)),
            (mark, point, _) => {
                let decimal = |mark| self.syntax.decimal(mark);
                let (cause, marks) = match (mark, point) {
                    (None, Some(_)) => (
                        "can have a decimal mark or a thousands separator",
                        format!("{}, {}", decimal("point"), decimal("comma")),
                    ),
                    (_, Some(_)) => {
                        ("has a decimal point, but this table has a decimal comma", decimal("point"))
                    }
                    (_, None) => {
                        ("has a decimal comma, but this table has a decimal point", decimal("comma"))
                    }
                };
                Err(error(column, text, cause, format!("add {marks} or {}", self.typed(column, "string"))))
            }
        }
    }

    #[cold]
    fn mixed(&self, column: &Column, cell: &str, earlier: ColumnType, kind: ColumnType) -> Error {
        // Under a title, the real header counts as a row of strings.
        let title = if earlier == ColumnType::String { "remove any title above the header, " } else { "" };
        let cause = format!("is {}, but an earlier value is {}", kind.described(), earlier.described());
        let mut help = format!("{title}correct one of them, or add {}", self.typed(column, "string"));
        if [earlier, kind].contains(&ColumnType::Number) {
            help += &format!(", or {}, which reads `n/a` as null", self.typed(column, "number"));
        }
        error(column, cell.trim(), &cause, help)
    }

    fn typed(&self, column: &Column, kind: &str) -> String {
        self.syntax.types(&shown(&column.name), kind)
    }
}

fn error(column: &Column, value: &str, cause: &str, help: String) -> Error {
    let text = format!("column `{}`: `{}` {cause}", shown(&column.name), shown(value));
    Error::new(ErrorKind::Ambiguous, text).help(help)
}

fn boolean(text: &str) -> Option<&'static str> {
    ["true", "false"].into_iter().find(|word| text.eq_ignore_ascii_case(word))
}

fn write_string(text: &str, json: &mut Vec<u8>) {
    serde_json::to_writer(json, text).expect("a vector takes any string");
}

/// Prepares user data for quoting in an error.
fn shown(text: &str) -> String {
    let escape =
        |char: char| if char.is_control() { char.escape_debug().to_string() } else { char.to_string() };
    let ellipsis = text.chars().nth(MAX_QUOTED_CHARS).map(|_| "…".to_owned());
    text.chars().take(MAX_QUOTED_CHARS).map(escape).chain(ellipsis).collect()
}
