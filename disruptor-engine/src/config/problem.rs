//! The errors of a configuration.

use std::fmt;

use disruptor_api::{Code, Problem, build};

use super::places::SyntaxError;
use super::{closest, list};

/// Curly quotes and special spaces, which word processors and web pages put into a text.
const LOOK_ALIKES: &str = "“”„‘’\u{A0}\u{2007}\u{202F}\u{3000}\u{200B}";

/// All errors in an invalid configuration.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{}", Vec::from_iter(problems.iter().map(Problem::to_string)).join("\n"))]
pub struct ConfigError {
    /// The errors; there is at least one.
    pub problems: Vec<Problem>,
}

impl From<Problem> for ConfigError {
    fn from(problem: Problem) -> Self {
        Self { problems: vec![problem] }
    }
}

impl From<ConfigError> for Vec<Problem> {
    fn from(error: ConfigError) -> Self {
        error.problems
    }
}

/// Adds the line and the column of a byte of `text`.
pub(super) fn at(text: &str, byte: usize, problem: Problem) -> Problem {
    let mut lines = text[..text.floor_char_boundary(byte)].rsplit('\n');
    let column = lines.next().map(|line| line.chars().count() as u32 + 1);
    build!(Problem { line: Some(lines.count() as u32 + 1), column, ..problem })
}

pub(super) fn of_syntax(text: &str, (byte, message): SyntaxError) -> Problem {
    let problem = at(text, byte, Problem::new(message));
    let line = text.lines().nth(problem.line.unwrap_or(1) as usize - 1).unwrap_or_default();
    match line.chars().find(|it| LOOK_ALIKES.contains(*it)) {
        Some(odd) => problem.help(format!("replace `{odd}` (U+{:04X}) with a plain character", odd as u32)),
        None => problem,
    }
}

/// Gives a message of serde its code and a hint. A message can have a second line that begins with `help: `.
pub(super) fn of_value(key: &impl fmt::Display, message: &str, unsupported: &[(&str, &str)]) -> Problem {
    let mut quoted = message.split('`');
    let (kind, name) = (quoted.next().unwrap_or_default(), quoted.next().unwrap_or_default());
    let known: Vec<_> = quoted.skip(1).step_by(2).collect();
    let reason = unsupported.iter().find(|(key, _)| closest(name, [*key]).is_some());
    let suggestion = match (closest(name, known.iter().copied()), reason) {
        (Some(closest), _) => Some(format!("write `{closest}`")),
        (None, Some((_, reason))) => Some((*reason).to_owned()),
        (None, None) => (!known.is_empty()).then(|| format!("choose from {}", list(known))),
    };
    let (code, text, help) = match (kind, message.split_once("\nhelp: ")) {
        ("unknown field ", _) => (Code::UnknownKey, format!("there is no key `{name}`"), suggestion),
        ("unknown variant ", _) => {
            (Code::InvalidValue, format!("`{key}`: `{name}` is not a valid choice"), suggestion)
        }
        ("missing field ", _) => (Code::MissingKey, format!("the key `{name}` is missing"), None),
        (_, Some((text, help))) => (Code::InvalidValue, format!("`{key}`: {text}"), Some(help.to_owned())),
        (_, None) => (Code::InvalidValue, format!("`{key}`: {message}"), None),
    };
    build!(Problem { code, text, help })
}
