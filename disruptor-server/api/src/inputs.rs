//! The kinds of inputs, their options and their status.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::json;
use serde_with::skip_serializing_none;

use crate::defaults::with_defaults;

/// A source from which a pipeline reads events.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "describe", derive(schemars::JsonSchema, utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum InputDefinition {
    /// Listens on a TCP port, and reads one event per line from any client.
    Tcp(TcpInput),
    /// Reads files, and follows them as they grow.
    File(FileInput),
    /// Reads the standard input, with `disruptor run`.
    Stdin(StdinInput),
}

impl InputDefinition {
    /// Returns the name of the kind.
    #[must_use]
    pub fn kind(&self) -> &'static str {
        match self {
            Self::Tcp(_) => "tcp",
            Self::File(_) => "file",
            Self::Stdin(_) => "stdin",
        }
    }
}

/// The format of an input: how it is split into events.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "describe", derive(schemars::JsonSchema, utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Form {
    /// JSON: one event per line, an array of events, or values that span several lines.
    #[default]
    Json,
    /// CSV with a header row. The separator is a comma, semicolon, tab or `|`. Each row becomes an object.
    Csv,
    /// Plain text: each line is an event.
    Text,
}

/// How to read CSV.
#[skip_serializing_none]
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "describe", derive(schemars::JsonSchema, utoipa::ToSchema))]
#[serde(deny_unknown_fields, default)]
#[non_exhaustive]
pub struct CsvOptions {
    /// The separator, such as `;` or `tab`. The default is detected from the header.
    pub separator: Option<String>,
    /// The decimal mark. A number such as `1.200` or `1,200` needs it.
    pub decimal: Option<DecimalMark>,
    /// The column types by name; `*` stands for all other columns. By default, plain numbers are numbers,
    /// and a column may not mix them with strings.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub types: BTreeMap<String, ColumnType>,
}

/// The character before the fraction of a number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "describe", derive(schemars::JsonSchema, utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum DecimalMark {
    /// As in `1,200.75`.
    Point,
    /// As in `1.200,75`.
    Comma,
}

/// The JSON type of a column's values.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "describe", derive(schemars::JsonSchema, utoipa::ToSchema))]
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

/// Listens on a TCP port, and reads one event per line from any client.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "describe", derive(schemars::JsonSchema, utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct TcpInput {
    /// The address and port to listen on. Any address but loopback must be listed in `allow.listen`.
    #[cfg_attr(feature = "describe", schema(example = "127.0.0.1:9400"))]
    pub bind: String,
    /// Whether to acknowledge each event with a line. The line has the event's sequence once the event is on
    /// disk, or an error. The default is false.
    #[serde(rename = "acks", default, skip_serializing_if = "std::ops::Not::not")]
    #[cfg_attr(feature = "describe", schema(default = false))]
    pub answers: bool,
    /// The format of the events. The default is `json`.
    #[serde(rename = "format", default, skip_serializing_if = "is_default")]
    pub form: Form,
    /// CSV options. Setting any option implies the format `csv`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub csv: CsvOptions,
    /// The maximum number of concurrent connections. The default is 100.
    #[serde(default = "hundred")]
    #[cfg_attr(feature = "describe", schema(minimum = 1, maximum = 10000, default = 100))]
    pub connections: u32,
}

impl TcpInput {
    /// Creates an input with the default options.
    #[must_use]
    pub fn new(bind: impl Into<String>) -> Self {
        with_defaults(json!({ "bind": bind.into() }))
    }
}

/// Reads files, and follows them as they grow and are rotated. Each event is published once, even across
/// restarts.
#[skip_serializing_none]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "describe", derive(schemars::JsonSchema, utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct FileInput {
    /// The path. The file name may contain the wildcards `*` and `?`. Compressed files (gzip, zstd) are read,
    /// too.
    #[cfg_attr(feature = "describe", schema(example = "/var/log/gateway/orders.ndjson"))]
    pub path: String,
    /// The format of the events. The default is `csv` for `.csv` and `.tsv` files, and otherwise `json`.
    #[serde(rename = "format")]
    pub form: Option<Form>,
    /// CSV options. Setting any option implies the format `csv`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub csv: CsvOptions,
    /// Whether to skip invalid lines. If false, the input waits at an invalid line until it is corrected. The
    /// default is false.
    #[serde(rename = "skip_errors", default, skip_serializing_if = "std::ops::Not::not")]
    #[cfg_attr(feature = "describe", schema(default = false))]
    pub skip_mistakes: bool,
}

impl FileInput {
    /// Creates an input with the default options.
    #[must_use]
    pub fn new(path: impl Into<String>) -> Self {
        with_defaults(json!({ "path": path.into() }))
    }
}

/// Reads the standard input.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "describe", derive(schemars::JsonSchema, utoipa::ToSchema))]
#[serde(deny_unknown_fields, default)]
#[non_exhaustive]
pub struct StdinInput {
    /// The format of the events. The default is `json`.
    #[serde(rename = "format", skip_serializing_if = "is_default")]
    pub form: Form,
    /// CSV options. Setting any option implies the format `csv`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub csv: CsvOptions,
    /// Whether to skip invalid lines. If false, the input stops at the first invalid line. The default is
    /// false.
    #[serde(rename = "skip_errors", skip_serializing_if = "std::ops::Not::not")]
    #[cfg_attr(feature = "describe", schema(default = false))]
    pub skip_mistakes: bool,
}

/// The state of an input.
#[skip_serializing_none]
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "describe", derive(utoipa::ToSchema))]
#[non_exhaustive]
pub struct InputStatus {
    /// The input's name.
    pub name: String,
    /// The kind of the input, such as `tcp`.
    pub kind: String,
    /// Whether it is reading events.
    pub state: InputState,
    /// The number of events that the input has published since the pipeline started.
    pub events: u64,
    /// The address on which the input listens.
    pub address: Option<String>,
    /// The number of lines, rows and files that the input has skipped or lost since the pipeline started.
    pub skipped: u64,
    /// The files that the input can't read now, with the cause for each file. The input keeps reading its
    /// other files.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub problems: Vec<String>,
    /// The last error, with its location.
    pub last_error: Option<String>,
}

/// Whether an input is reading events.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "describe", derive(schemars::JsonSchema, utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum InputState {
    /// It reads events as they arrive.
    #[default]
    Running,
    /// It is blocked until the error in `last_error` is fixed.
    Waiting,
    /// It has read everything.
    Ended,
    /// It has stopped at an error.
    Failed,
    /// A value that this version doesn't know. Servers never send it.
    #[serde(other)]
    Unknown,
}

fn hundred() -> u32 {
    100
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}
