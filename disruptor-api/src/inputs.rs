//! The kinds of inputs, their options and their status.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::defaults::with_defaults;

/// Something from which a pipeline takes events by itself.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schemars", derive(schemars::JsonSchema))]
#[cfg_attr(feature = "utoipa", derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum InputDefinition {
    /// Takes a line for each event from everybody who connects.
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

/// How a text is split into events.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schemars", derive(schemars::JsonSchema))]
#[cfg_attr(feature = "utoipa", derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Form {
    /// JSON: a line for each event, an array of events, or values over several lines.
    #[default]
    Json,
    /// A table with a line of column names, as spreadsheets save it. Commas, semicolons, tabs or `|` separate
    /// the columns. Each row becomes an object.
    Csv,
    /// Each line is an event, whatever it is.
    Text,
}

/// What a table doesn't say about itself.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schemars", derive(schemars::JsonSchema))]
#[cfg_attr(feature = "utoipa", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields, default)]
#[non_exhaustive]
pub struct CsvOptions {
    /// The separator, such as `;` or `tab`. The default follows from the header.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub separator: Option<String>,
    /// The decimal mark. The default follows from the numbers.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub decimal: Option<DecimalMark>,
    /// The types of columns by name; `*` stands for all others. The default follows from a column's first
    /// value.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub types: BTreeMap<String, ColumnType>,
}

/// The character before the fraction of a number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schemars", derive(schemars::JsonSchema))]
#[cfg_attr(feature = "utoipa", derive(utoipa::ToSchema))]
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
#[cfg_attr(feature = "schemars", derive(schemars::JsonSchema))]
#[cfg_attr(feature = "utoipa", derive(utoipa::ToSchema))]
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

/// Takes a line for each event from everybody who connects.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schemars", derive(schemars::JsonSchema))]
#[cfg_attr(feature = "utoipa", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct TcpInput {
    /// The address and port to listen on. The operator must allow addresses that other machines can reach.
    #[cfg_attr(feature = "utoipa", schema(example = "127.0.0.1:9400"))]
    pub bind: String,
    /// Whether each event is answered with a line: its sequence once it is on the disk, or what is wrong with
    /// it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[cfg_attr(feature = "utoipa", schema(default = false))]
    pub answers: bool,
    /// The format of the events. The default is JSON.
    #[serde(alias = "format", default, skip_serializing_if = "is_default")]
    pub form: Form,
    /// How to read a table. Any of these options implies the format `csv`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub csv: CsvOptions,
    /// The number of connections at a time. The default is 100.
    #[serde(default = "hundred")]
    #[cfg_attr(feature = "utoipa", schema(minimum = 1, maximum = 10000, default = 100))]
    pub connections: u32,
}

impl TcpInput {
    /// Creates an input with the default options.
    #[must_use]
    pub fn new(bind: impl Into<String>) -> Self {
        with_defaults(json!({ "bind": bind.into() }))
    }
}

/// Reads files, and follows them as they grow and are rotated. Each event is published once, also after a
/// restart.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schemars", derive(schemars::JsonSchema))]
#[cfg_attr(feature = "utoipa", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct FileInput {
    /// The file, or several with `*` and `?` in the name. Compressed files (gzip, zstd) are read, too.
    #[cfg_attr(feature = "utoipa", schema(example = "/var/log/gateway/orders.ndjson"))]
    pub path: String,
    /// The format of the events. The default is that of the name: a table for `.csv` and `.tsv`, else JSON.
    #[serde(alias = "format", default, skip_serializing_if = "Option::is_none")]
    pub form: Option<Form>,
    /// How to read a table. Any of these options implies the format `csv`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub csv: CsvOptions,
    /// Whether to skip a line that can't be read. Otherwise the input waits there until it is
    /// corrected.
    #[serde(alias = "skip_errors", default, skip_serializing_if = "std::ops::Not::not")]
    #[cfg_attr(feature = "utoipa", schema(default = false))]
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
#[cfg_attr(feature = "schemars", derive(schemars::JsonSchema))]
#[cfg_attr(feature = "utoipa", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields, default)]
#[non_exhaustive]
pub struct StdinInput {
    /// The format of the events. The default is JSON.
    #[serde(alias = "format", skip_serializing_if = "is_default")]
    pub form: Form,
    /// How to read a table. Any of these options implies the format `csv`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub csv: CsvOptions,
    /// Whether to skip a line that can't be read. Otherwise the input ends there.
    #[serde(alias = "skip_errors", skip_serializing_if = "std::ops::Not::not")]
    #[cfg_attr(feature = "utoipa", schema(default = false))]
    pub skip_mistakes: bool,
}

/// The state of an input.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "utoipa", derive(utoipa::ToSchema))]
#[non_exhaustive]
pub struct InputStatus {
    /// The input's name.
    pub name: String,
    /// The kind of the input, such as `tcp`.
    pub kind: String,
    /// Whether it takes events.
    #[cfg_attr(feature = "utoipa", schema(value_type = InputState))]
    pub state: String,
    /// The number of events that it has published since the pipeline started.
    pub events: u64,
    /// The address on which it listens.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub address: Option<String>,
    /// The number of lines, rows and files that it has skipped or lost since the pipeline started.
    #[serde(default)]
    pub skipped: u64,
    /// The files that it can't read now, each with the cause. It keeps reading the others.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub problems: Vec<String>,
    /// The last error, with its location.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_error: Option<String>,
}

impl InputStatus {
    /// Returns the field `state` as an enum.
    #[must_use]
    pub fn state(&self) -> InputState {
        serde_json::from_value(json!(self.state)).unwrap_or(InputState::Unknown)
    }
}

/// Whether an input takes events.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schemars", derive(schemars::JsonSchema))]
#[cfg_attr(feature = "utoipa", derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum InputState {
    /// It takes events as they come.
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

/// Prints as on the wire: `running`.
impl std::fmt::Display for InputState {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.serialize(f)
    }
}

fn hundred() -> u32 {
    100
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}
