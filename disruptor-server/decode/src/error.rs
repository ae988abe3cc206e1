//! Why bytes can't be decoded.

use serde::de::IgnoredAny;

use crate::check::MAX_DEPTH;

/// Why bytes can't be decoded, and how to fix that.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{text}{}", help.as_ref().map_or(String::new(), |help| format!("; {help}")))]
#[non_exhaustive]
pub struct Error {
    /// The class of the cause.
    pub kind: ErrorKind,
    /// The location and the cause.
    pub text: String,
    /// The fix.
    pub help: Option<String>,
    /// Whether the rest of the input can't be decoded. A non-fatal error affects only one line, row or value.
    pub is_fatal: bool,
}

/// The class of an [`Error`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ErrorKind {
    /// The data is malformed.
    Invalid,
    /// The data isn't JSON, but may be in another format.
    NotJson,
    /// A CSV value is ambiguous or unexpected. Setting one of the [`CsvOptions`](crate::CsvOptions) would
    /// resolve the error.
    Ambiguous,
    /// The encoding or compression isn't supported.
    Encoding,
    /// A line, row or value is too large.
    TooLarge,
}

/// A location in the input: the number of lines before it, and its byte offset within the line.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Location {
    pub(crate) lines: u64,
    pub(crate) bytes: usize,
}

impl Location {
    pub(crate) fn after_lines(lines: u64) -> Self {
        Self { lines, bytes: 0 }
    }

    /// Advances past `text`, which must not end between a CR and its LF.
    pub(crate) fn advance(&mut self, text: &[u8]) {
        let ends = memchr::memchr2_iter(b'\n', b'\r', text).filter(|at| !text[*at..].starts_with(b"\r\n"));
        let (count, last) = ends.fold((0, None), |(count, _), at| (count + 1, Some(at)));
        self.lines += count;
        self.bytes = last.map_or(self.bytes + text.len(), |last| text.len() - last - 1);
    }
}

impl Error {
    pub(crate) fn new(kind: ErrorKind, text: impl Into<String>) -> Self {
        Self { kind, text: text.into(), help: None, is_fatal: false }
    }

    pub(crate) fn invalid(text: impl Into<String>) -> Self {
        Self::new(ErrorKind::Invalid, text)
    }

    /// The error for a request without events.
    #[must_use]
    pub fn no_event() -> Self {
        Self::invalid("the request has no event").help("send one: curl -d '{\"quantity\": 5}' URL")
    }

    /// Replaces the hint, so that a caller can phrase it in its own option syntax.
    #[must_use]
    pub fn help(self, help: impl Into<String>) -> Self {
        Self { help: Some(help.into()), ..self }
    }

    pub(crate) fn fatal(self) -> Self {
        Self { is_fatal: true, ..self }
    }

    pub(crate) fn too_large(what: &str, lines_before: u64, max_bytes: usize) -> Self {
        let text = format!("line {}: this {what} has more than {max_bytes} bytes", lines_before + 1);
        Self::new(ErrorKind::TooLarge, text)
    }

    /// Returns an error that explains why the input that begins at `at` isn't one JSON value.
    #[cold]
    pub(crate) fn not_a_value(text: &[u8], at: Location) -> Self {
        match utf8(text, at).map(serde_json::from_str::<IgnoredAny>) {
            Err(error) => error,
            Ok(Err(error)) => Self::not_json(&error, at),
            Ok(Ok(_)) => {
                let line = at.lines + 1;
                Self::invalid(format!("line {line}: this JSON is nested more than {MAX_DEPTH} levels deep"))
            }
        }
    }

    /// Like [`not_a_value`](Self::not_a_value), for input in which other values may follow.
    #[cold]
    pub(crate) fn in_first_value(text: &[u8], at: Location) -> Self {
        let mut values = serde_json::Deserializer::from_slice(text).into_iter::<IgnoredAny>();
        match values.next() {
            Some(Err(error)) => Self::not_json(&error, at),
            _ => Self::not_a_value(&text[..values.byte_offset()], at),
        }
    }

    /// Translates the error of a parser that began at `at`.
    fn not_json(error: &serde_json::Error, at: Location) -> Self {
        let line = error.line() as u64 + at.lines;
        let column = error.column() + if error.line() == 1 { at.bytes } else { 0 };
        let mut cause = error.to_string().split(" at line ").next().unwrap_or_default().to_owned();
        if error.line() > 1 {
            cause += &format!(", in the value from line {}", at.lines + 1);
        }
        Self::new(ErrorKind::NotJson, format!("line {line}, column {column}: this isn't JSON: {cause}"))
            .help("an event is a JSON value; send other data with its content type, such as text/plain")
    }
}

/// Validates input that begins at `at`.
#[inline]
pub(crate) fn utf8(text: &[u8], mut at: Location) -> Result<&str, Error> {
    str::from_utf8(text).map_err(|error| {
        at.advance(&text[..error.valid_up_to()]);
        Error::invalid(format!("line {}, byte {}: this isn't UTF-8", at.lines + 1, at.bytes + 1))
            .help("save the text as UTF-8")
    })
}
