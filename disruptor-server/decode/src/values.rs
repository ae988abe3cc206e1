//! One JSON value that spans lines, or the elements of one array.

use bytes::Bytes;

use crate::check::{find_end, is_unfinished, skip_space};
use crate::error::{Error, ErrorKind, Location, utf8};
use crate::events::Events;
use crate::lines::{End, Step};

#[derive(Debug)]
pub(crate) struct Values {
    state: State,
    pub(crate) at: Location,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    Start,
    AfterBracket,
    AfterComma,
    AfterElement,
    /// Skipping after an error, up to the next line that doesn't look like a part of the value.
    Discarding,
    Ended,
}

impl Values {
    pub(crate) fn new(lines_before: u64) -> Self {
        Self { state: State::Start, at: Location::after_lines(lines_before) }
    }

    pub(crate) fn has_ended(&self) -> bool {
        self.state == State::Ended
    }

    pub(crate) fn is_in_array(&self) -> bool {
        matches!(self.state, State::AfterBracket | State::AfterComma | State::AfterElement)
    }

    /// Splits the input up to its first error.
    pub(crate) fn split(&mut self, text: &Bytes, end: End, max_bytes: usize) -> Step {
        let (mut ranges, mut consumed, mut error) = (Vec::new(), 0, None);
        let location = |mut start: Location, offset: usize| {
            start.advance(&text[..offset]);
            start
        };
        let ends_value = |it: &[u8]| it[0] == b'\n' && !b" \t\r\n\",]}".contains(&it[1]);
        while error.is_none() && !self.has_ended() {
            if self.state == State::Discarding {
                let Some(found) = text[consumed..].windows(2).position(ends_value) else {
                    let kept = if text.ends_with(b"\r\n") { 2 } else { 1 };
                    consumed = consumed.max(text.len().saturating_sub(kept));
                    break;
                };
                (consumed, self.state) = (consumed + found + 1, State::Ended);
                break;
            }
            let begin = skip_space(text, consumed);
            let Some(first) = text.get(begin) else {
                // Leave a trailing CR unconsumed until it is known whether an LF follows.
                consumed = consumed.max(begin - usize::from(text.ends_with(b"\r")));
                if end == End::Finished {
                    error = Some(syntax(location(self.at, begin), "the array isn't closed").fatal());
                }
                break;
            };
            (consumed, self.state) = match (self.state, first) {
                (State::Start, b'[') => (begin + 1, State::AfterBracket),
                (State::AfterBracket | State::AfterElement, b']') => (begin + 1, State::Ended),
                (State::AfterElement, b',') => (begin + 1, State::AfterComma),
                (State::AfterElement, b'{') if location(self.at, begin).bytes == 0 => {
                    // A `{` at the start of a line means that the input has one value per line, and that the
                    // previous line was truncated.
                    error = Some(syntax(location(self.at, begin), "the array above isn't closed"));
                    (begin, State::Ended)
                }
                (State::AfterElement, _) => {
                    error = Some(syntax(location(self.at, begin), "expected `,` or `]`").fatal());
                    break;
                }
                (state, _) => match value_length(&text[begin..], end, max_bytes, || location(self.at, begin))
                {
                    Ok(None) => break,
                    Ok(Some(length)) => {
                        ranges.push(begin..begin + length);
                        (
                            begin + length,
                            if state == State::Start { State::Ended } else { State::AfterElement },
                        )
                    }
                    Err(invalid) if state == State::Start => {
                        error = Some(invalid);
                        (begin + 1, State::Discarding)
                    }
                    Err(invalid) => {
                        // There is no reliable way to find an array's next element.
                        error = Some(invalid.fatal());
                        break;
                    }
                },
            };
        }
        self.at.advance(&text[..consumed]);
        let events = (!ranges.is_empty()).then(|| Events::json(text.slice(..consumed), ranges));
        Step { consumed, events, error, has_more: false }
    }
}

/// Returns the length of the value at the start of the input, or `None` if the value may be incomplete.
fn value_length(
    text: &[u8],
    end: End,
    max_bytes: usize,
    at: impl Fn() -> Location,
) -> Result<Option<usize>, Error> {
    let length = match find_end(text, 0) {
        // The next byte decides whether a number or a word ends here.
        Some(length)
            if length < text.len() || end >= End::Flushed || !text[length - 1].is_ascii_alphanumeric() =>
        {
            str::from_utf8(&text[..length]).or_else(|_| utf8(&text[..length], at()))?;
            Some(length)
        }
        Some(_) => None,
        None if end < End::Finished && is_unfinished(text) => None,
        None => return Err(Error::in_first_value(text, at())),
    };
    if length.unwrap_or(text.len()) > max_bytes {
        return Err(
            Error::too_large("value", at().lines, max_bytes).help("save the file with one event per line")
        );
    }
    Ok(length)
}

fn syntax(at: Location, cause: &str) -> Error {
    let text = format!("line {}, column {}: this isn't JSON: {cause}", at.lines + 1, at.bytes + 1);
    Error::new(ErrorKind::NotJson, text)
}
