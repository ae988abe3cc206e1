//! An error in a configuration, with its location and a hint.

use std::fmt;

use disruptor_api as api;
use serde::{Deserialize, Serialize};

/// An error in a configuration, with its location and a hint. It prints as `FILE:LINE:COLUMN: text`, with the
/// hint on the next line. [`disruptor_api::Problem`] also has a code.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Problem {
    /// What is wrong.
    #[cfg_attr(feature = "openapi", schema(example = "there is no key `retenton`"))]
    pub text: String,
    /// How to correct it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(example = "write `retention`"))]
    pub help: Option<String>,
    /// The file, if the text came from one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub file: Option<String>,
    /// The line, counted from 1.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub line: Option<u32>,
    /// The column, counted from 1 in characters.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub column: Option<u32>,
    /// The location as a JSON pointer, such as `/stages/check/filter`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(example = "/retenton"))]
    pub pointer: Option<String>,
    /// The byte offset of the error within the value.
    #[serde(skip)]
    pub offset: Option<u32>,
}

impl Problem {
    /// Creates a problem without a location or a hint.
    #[must_use]
    pub fn new(text: impl Into<String>) -> Self {
        Self { text: text.into(), ..Self::default() }
    }

    /// Sets the hint.
    #[must_use]
    pub fn help(self, help: impl Into<String>) -> Self {
        Self { help: Some(help.into()), ..self }
    }

    /// Sets the location, as a JSON pointer. [`Document::locate`](super::Document::locate) adds the file and
    /// line.
    #[must_use]
    pub fn at(self, pointer: impl Into<String>) -> Self {
        Self { pointer: Some(pointer.into()), ..self }
    }

    /// Prefixes the location with the JSON pointer of an enclosing value.
    #[must_use]
    pub fn within(self, pointer: &str) -> Self {
        let inner = self.pointer.as_deref().unwrap_or_default();
        Self { pointer: Some(format!("{pointer}{inner}")), ..self }
    }

    /// Sets the byte offset of the error within the value.
    #[must_use]
    pub fn offset(self, offset: usize) -> Self {
        Self { offset: u32::try_from(offset).ok(), ..self }
    }
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        api::Problem::from(self.clone()).fmt(f)
    }
}

impl From<api::Problem> for Problem {
    fn from(problem: api::Problem) -> Self {
        // The error code is dropped, because this type has none.
        let api::Problem { text, help, file, line, column, pointer, offset, .. } = problem;
        Self { text, help, file: file.map(String::from), line, column, pointer, offset }
    }
}

impl From<Problem> for api::Problem {
    fn from(problem: Problem) -> Self {
        let Problem { text, help, file, line, column, pointer, offset } = problem;
        let file = file.map(Box::from);
        api::build!(api::Problem { help, file, line, column, pointer, offset, ..api::Problem::new(text) })
    }
}

impl std::error::Error for Problem {}

/// All errors in an invalid configuration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConfigError {
    /// The errors; there is at least one.
    pub problems: Vec<Problem>,
}

impl ConfigError {
    /// Returns the problems that [`Document::parse`](super::Document::parse) found, with their error code.
    #[must_use]
    pub fn into_syntax_problems(self) -> Vec<api::Problem> {
        self.problems.into_iter().map(|problem| api::Problem::from(problem).code(api::Code::Syntax)).collect()
    }
}

impl From<Problem> for ConfigError {
    fn from(problem: Problem) -> Self {
        Self { problems: vec![problem] }
    }
}

impl From<Vec<api::Problem>> for ConfigError {
    fn from(problems: Vec<api::Problem>) -> Self {
        Self { problems: problems.into_iter().map(Problem::from).collect() }
    }
}

impl fmt::Display for ConfigError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (index, problem) in self.problems.iter().enumerate() {
            if index > 0 {
                f.write_str("\n")?;
            }
            write!(f, "{problem}")?;
        }
        Ok(())
    }
}

impl std::error::Error for ConfigError {}
