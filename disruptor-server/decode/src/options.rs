//! The options with which users describe their data.

use std::collections::BTreeMap;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// How the input is split into events.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Format {
    /// A JSON value on each line.
    Ndjson,
    /// JSON values on one or several lines each. An array is a list of events.
    Json,
    /// Like `Json`, but an array on one line is a single event unless it begins with an object.
    JsonOrNdjson,
    /// Like `Json`, but an array on one line is always a single event.
    NdjsonFile,
    /// CSV with a header. Each row becomes an object.
    Csv,
    /// Each line is an event, whatever it contains.
    Text,
}

impl Format {
    /// Returns the format that a file name implies. Rotation and compression suffixes are ignored.
    #[must_use]
    pub fn of_file(name: &str) -> Option<Self> {
        let name = name.to_ascii_lowercase();
        let mut suffixes = name.rsplit('.').take(name.matches('.').count());
        let stamp = |char: char| !char.is_ascii_alphabetic();
        let extension = suffixes.find_map(|suffix| {
            suffix.split(stamp).next().filter(|it| !matches!(*it, "" | "gz" | "zst" | "tmp"))
        });
        match extension? {
            "csv" | "tsv" => Some(Self::Csv),
            "ndjson" | "jsonl" => Some(Self::NdjsonFile),
            "json" => Some(Self::Json),
            _ => None,
        }
    }
}

/// How to decode the input.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Options {
    /// The format.
    pub format: Format,
    /// The CSV options.
    pub csv: CsvOptions,
    /// The maximum size of a line, row or value. The default is 16 MiB.
    pub max_event_bytes: usize,
}

impl Options {
    /// Returns the defaults for a format.
    #[must_use]
    pub fn new(format: Format) -> Self {
        Self { format, csv: CsvOptions::default(), max_event_bytes: 16 << 20 }
    }
}

/// What the cells of a CSV table don't say by themselves.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CsvOptions {
    pub(crate) separator: Option<u8>,
    pub(crate) decimal: Option<DecimalMark>,
    pub(crate) types: BTreeMap<String, ColumnType>,
    pub(crate) syntax: Syntax,
    pub(crate) predecessor: Option<Schema>,
    pub(crate) stored: Option<Schema>,
}

/// What is known of a CSV table: its column names, types, separator and decimal mark.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Schema {
    pub(crate) columns: Vec<(String, Option<ColumnType>)>,
    pub(crate) separator: Option<u8>,
    pub(crate) mark: Option<DecimalMark>,
    /// Only releases up to c84ff104 set this. They inferred types and marks that the cells alone don't give.
    pub(crate) quotes_all: Option<bool>,
}

/// The syntax in which users write [`CsvOptions`]. Hints in errors use the same syntax.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum Syntax {
    /// `csv: {decimal: comma}`
    #[default]
    Config,
    /// `--decimal comma`
    Flags,
    /// `&decimal=comma`
    Query,
}

impl Syntax {
    pub(crate) fn decimal(self, mark: &str) -> String {
        match self {
            Self::Config => format!("`csv: {{decimal: {mark}}}`"),
            Self::Flags => format!("`--decimal {mark}`"),
            Self::Query => format!("`&decimal={mark}`"),
        }
    }

    pub(crate) fn types(self, column: &str, kind: &str) -> String {
        let quote = if column.chars().all(|char| char.is_alphanumeric() || char == '_') { "" } else { "'" };
        match self {
            Self::Config => format!("`csv: {{types: {{{quote}{column}{quote}: {kind}}}}}`"),
            Self::Flags => format!("`--types {quote}{column}:{kind}{quote}`"),
            Self::Query => format!("`&types={column}:{kind}`"),
        }
    }
}

impl CsvOptions {
    /// Returns the defaults, with hints in this syntax.
    #[must_use]
    pub fn new(syntax: Syntax) -> Self {
        Self { syntax, ..Self::default() }
    }

    /// Sets the separator: an ASCII punctuation mark, a space, or `tab`.
    ///
    /// # Errors
    /// Returns an error message if the string isn't a valid separator.
    pub fn set_separator(&mut self, separator: &str) -> Result<(), String> {
        self.separator = Some(match separator.as_bytes() {
            b"tab" | b"\\t" | b"\t" => b'\t',
            [byte] if *byte != b'"' && (byte.is_ascii_punctuation() || *byte == b' ') => *byte,
            _ => return Err(unknown(separator, "a separator", "a character such as `;`, or `tab`")),
        });
        Ok(())
    }

    /// Sets the schema of the previous table. It is used if this table has no header, as can happen after a
    /// log is rotated.
    pub fn set_predecessor(&mut self, schema: Schema) {
        self.predecessor = Some(schema);
    }

    /// Sets the schema with which the first rows of this same table were published, so that it gives the same
    /// events again.
    pub fn set_stored(&mut self, schema: Schema) {
        self.stored = Some(schema);
    }

    /// Sets the decimal mark.
    pub fn set_decimal(&mut self, mark: DecimalMark) {
        self.decimal = Some(mark);
    }

    /// Sets the type of a column. The name `*` stands for all columns without a type of their own.
    pub fn set_type(&mut self, column: &str, kind: ColumnType) {
        self.types.insert(column.to_owned(), kind);
    }

    /// Sets types from a list such as `zip:string,price:number`.
    ///
    /// # Errors
    /// Returns an error message if the list is malformed.
    pub fn set_types(&mut self, mut list: &str) -> Result<(), String> {
        // A column name may contain commas and colons, so an entry ends at the first valid type name.
        while !list.is_empty() {
            let entry = list.match_indices(':').find_map(|(at, _)| {
                let (kind, rest) = list[at + 1..].split_once(',').unwrap_or((&list[at + 1..], ""));
                Some((&list[..at], kind.trim().parse().ok()?, rest))
            });
            let hint = "`COLUMN:string`, `COLUMN:number` or `COLUMN:boolean`";
            let (column, kind, rest) = entry.ok_or_else(|| unknown(list, "a column with a type", hint))?;
            self.set_type(column.trim(), kind);
            list = rest;
        }
        Ok(())
    }
}

/// The JSON type of a column's values.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum ColumnType {
    /// Strings.
    String,
    /// Numbers.
    Number,
    /// `true` and `false`.
    Boolean,
}

impl ColumnType {
    pub(crate) fn described(self) -> &'static str {
        match self {
            Self::String => "a string",
            Self::Number => "a number",
            Self::Boolean => "a boolean",
        }
    }
}

impl FromStr for ColumnType {
    type Err = String;

    fn from_str(name: &str) -> Result<Self, String> {
        match name {
            "string" | "text" => Ok(Self::String),
            "number" => Ok(Self::Number),
            "boolean" => Ok(Self::Boolean),
            _ => Err(unknown(name, "a type", "`string`, `number` or `boolean`")),
        }
    }
}

/// The character before the fraction of a number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum DecimalMark {
    /// `1,200.75`
    Point,
    /// `1.200,75`
    Comma,
}

impl FromStr for DecimalMark {
    type Err = String;

    fn from_str(name: &str) -> Result<Self, String> {
        match name {
            "point" | "." => Ok(Self::Point),
            "comma" | "," => Ok(Self::Comma),
            _ => Err(unknown(name, "a decimal mark", "`point` or `comma`")),
        }
    }
}

fn unknown(given: &str, what: &str, choices: &str) -> String {
    format!("`{}` isn't {what}: use {choices}", given.escape_debug())
}
