//! Finds the events in a text that arrives in parts, in every form in which people save them.

use std::ops::Range;

use bytes::{Bytes, BytesMut};
use disruptor_api::Form;
use serde::de::IgnoredAny;

use super::table::Table;
use crate::text::{Decoder, Events, Lines, Mistake, MistakeKind, is_value};

/// How much memory a text may take.
#[derive(Clone, Copy, Debug)]
pub(super) struct Limits {
    /// The longest line, in bytes.
    pub(super) line: usize,
    /// The largest text that isn't a line for each event, such as an array.
    pub(super) whole: usize,
}

/// The events that a part has brought, and what is wrong behind them.
pub(super) type Found = (Events, Option<Mistake>);

#[derive(Debug)]
pub(super) struct Parser {
    limits: Limits,
    state: State,
}

#[derive(Debug)]
enum State {
    /// JSON, as it came, whose first line isn't whole yet.
    Begun(Vec<u8>),
    /// JSON on each line.
    Lines(Lines),
    /// An array, or JSON over several lines.
    Whole(Whole),
    Text(Lines),
    Table(Box<Table>),
}

#[derive(Debug, Default)]
struct Whole {
    decoder: Decoder,
    text: BytesMut,
    /// The number of events that were found in it.
    found: usize,
    /// Whether something has come since then.
    has_changed: bool,
}

/// What the first line says about a text.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum First {
    Missing,
    Line,
    PartOfMore,
}

impl Parser {
    pub(super) fn new(form: Form, limits: Limits) -> Self {
        let state = match form {
            Form::Csv => State::Table(Box::new(Table::new(limits.line))),
            Form::Text => State::Text(Lines::new(limits.line)),
            _ => State::Begun(Vec::new()),
        };
        Self { limits, state }
    }

    /// Begins behind so many lines of a text that has an event on each.
    pub(super) fn behind(lines: u64, form: Form, limits: Limits) -> Self {
        let lines = Lines::behind(lines, limits.line);
        Self { limits, state: if form == Form::Text { State::Text(lines) } else { State::Lines(lines) } }
    }

    /// Returns the number of bytes at the end that belong to an unfinished line, and the number of lines
    /// before it, if the text can be read on from there.
    pub(super) fn unfinished(&self) -> Option<(usize, u64)> {
        match &self.state {
            State::Lines(lines) | State::Text(lines) => Some((lines.unfinished()?, lines.count())),
            _ => None,
        }
    }

    /// Whether everything so far was found.
    pub(super) fn is_settled(&self) -> bool {
        match &self.state {
            State::Begun(begun) => begun.is_empty(),
            State::Lines(lines) | State::Text(lines) => lines.last().is_empty(),
            State::Whole(whole) => !whole.has_changed,
            State::Table(table) => table.is_settled(),
        }
    }

    /// Adds a part, or ends the text.
    pub(super) fn push(&mut self, part: Option<Bytes>) -> Result<Found, Mistake> {
        match &mut self.state {
            State::Begun(begun) => {
                let has_ended = part.is_none();
                begun.extend_from_slice(&part.unwrap_or_default());
                let is_long = begun.len() > self.limits.line;
                let first = look_at_first(begun, has_ended)?;
                if first == First::Missing && !is_long && !has_ended {
                    return Ok(nothing());
                }
                let (events, mistake) = self.begin(first)?;
                if !has_ended || mistake.is_some() {
                    return Ok((events, mistake));
                }
                let (last, mistake) = self.push(None)?;
                Ok((events.and(last), mistake))
            }
            State::Lines(lines) => lines.push(part).map(explain),
            State::Text(lines) => lines.cut(part).map(|text| (texts(text), None)),
            State::Table(table) => table.push(part),
            State::Whole(whole) => {
                let has_ended = part.is_none();
                whole.add(part, self.limits.whole)?;
                if has_ended { whole.find() } else { Ok(nothing()) }
            }
        }
    }

    /// Reads the text so far, now that its first line is known.
    fn begin(&mut self, first: First) -> Result<Found, Mistake> {
        let state = match first {
            First::Line => State::Lines(Lines::new(self.limits.line)),
            First::Missing | First::PartOfMore => State::Whole(Whole::default()),
        };
        match std::mem::replace(&mut self.state, state) {
            State::Begun(begun) => self.push(Some(begun.into())),
            _ => Ok(nothing()),
        }
    }

    /// Looks at a text to which nothing was added for a moment. `is_quiet` says that this was long ago, so
    /// that its last line is whole although it has no end.
    pub(super) fn look(&mut self, is_quiet: bool) -> Result<Found, Mistake> {
        match &mut self.state {
            State::Begun(begun) if is_quiet && !begun.is_empty() || is_closed_text(begun) => {
                let first = look_at_first(begun, true)?;
                let (events, mistake) = self.begin(first)?;
                if mistake.is_some() {
                    return Ok((events, mistake));
                }
                let (last, mistake) = self.look(is_quiet)?;
                Ok((events.and(last), mistake))
            }
            State::Lines(lines) if is_quiet || is_closed(lines.last()) => Ok(explain(lines.end_line())),
            State::Text(lines) if is_quiet => Ok((texts(lines.cut_last()), None)),
            State::Table(table) if is_quiet => table.end_row(),
            State::Whole(whole) if whole.has_changed => match whole.find() {
                // The rest may still come.
                Err(_) if !is_quiet => Ok(nothing()),
                found => found,
            },
            _ => Ok(nothing()),
        }
    }

    /// Goes on behind a mistake. Returns `None` if the form of the text doesn't allow that.
    pub(super) fn skip(&mut self) -> Option<Result<Found, Mistake>> {
        match &mut self.state {
            State::Lines(lines) => Some(Ok(explain(lines.skip()))),
            State::Table(table) => Some(table.skip()),
            State::Begun(_) | State::Text(_) | State::Whole(_) => None,
        }
    }
}

impl Whole {
    fn add(&mut self, part: Option<Bytes>, largest: usize) -> Result<(), Mistake> {
        let text = match part {
            Some(part) => self.decoder.push(part)?,
            None => self.decoder.end()?,
        };
        self.has_changed |= !text.trim_ascii().is_empty();
        self.text.extend_from_slice(&text);
        if self.text.len() > largest {
            let text = format!("this JSON has more than {} MiB", largest >> 20);
            return Err(Mistake::new(MistakeKind::TooLarge, text).help("save it with a line for each event"));
        }
        Ok(())
    }

    fn find(&mut self) -> Result<Found, Mistake> {
        if self.text.trim_ascii().is_empty() {
            return Ok(nothing());
        }
        let text = Bytes::copy_from_slice(&self.text);
        let mut events = Events::find(text, false).map_err(with_forms)?;
        let count = events.len();
        events.skip(self.found);
        (self.found, self.has_changed) = (count, false);
        Ok((events, None))
    }
}

fn nothing() -> Found {
    (Events::at(Bytes::new(), Vec::new(), true), None)
}

/// Returns a text in UTF-8.
fn decode(text: &[u8], has_ended: bool) -> Result<Vec<u8>, Mistake> {
    let mut decoder = Decoder::default();
    let mut decoded = decoder.push(Bytes::copy_from_slice(text))?.to_vec();
    if has_ended {
        decoded.extend_from_slice(&decoder.end()?);
    }
    Ok(decoded)
}

/// Says what the first line with something on it is.
fn look_at_first(begun: &[u8], has_ended: bool) -> Result<First, Mistake> {
    let text = decode(begun, has_ended)?;
    let mut lines = text.split_inclusive(|byte| *byte == b'\n');
    let Some(line) = lines.find(|line| !line.trim_ascii().is_empty()) else { return Ok(First::Missing) };
    if !line.ends_with(b"\n") && !has_ended {
        return Ok(First::Missing);
    }
    let is_part = line.trim_ascii_start().starts_with(b"[")
        || serde_json::from_slice::<IgnoredAny>(line).is_err_and(|error| error.is_eof());
    Ok(if is_part { First::PartOfMore } else { First::Line })
}

/// Whether a line needs no end to be whole. More digits could follow a number.
fn is_closed(line: &[u8]) -> bool {
    let line = line.trim_ascii();
    line.starts_with(b"{") && line.ends_with(b"}") && is_value(line)
        || line.starts_with(b"[") && line.ends_with(b"]") && is_value(line)
}

/// The same for a text in any encoding.
fn is_closed_text(text: &[u8]) -> bool {
    decode(text, true).is_ok_and(|text| is_closed(&text))
}

/// Returns the lines of a text as events.
fn texts(text: Bytes) -> Events {
    let (mut places, mut begin): (Vec<Range<usize>>, _) = (Vec::new(), 0);
    for end in memchr::memchr_iter(b'\n', &text).chain([text.len()]) {
        let line = text[begin..end].strip_suffix(b"\r").unwrap_or(&text[begin..end]);
        if !line.trim_ascii().is_empty() {
            places.push(begin..begin + line.len());
        }
        begin = end + 1;
    }
    Events::at(text, places, false)
}

fn explain((events, mistake): Found) -> Found {
    (events, mistake.map(with_forms))
}

/// Tells how to read what isn't JSON.
fn with_forms(mistake: Mistake) -> Mistake {
    if mistake.kind != MistakeKind::NotJson {
        return mistake;
    }
    mistake.help("an event is a JSON value; for a table say `form: csv`, and for other texts `form: text`")
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const LIMITS: Limits = Limits { line: 1_000, whole: 10_000 };

    fn parse(form: Form, parts: &[&[u8]]) -> Result<Vec<String>, String> {
        let mut parser = Parser::new(form, LIMITS);
        let mut found = Vec::new();
        let parts = parts.iter().map(|part| Some(Bytes::copy_from_slice(part))).chain([None]);
        for part in parts {
            let (events, mistake) = parser.push(part).map_err(|mistake| mistake.to_string())?;
            found.extend(events.texts());
            if let Some(mistake) = mistake {
                return Err(mistake.to_string());
            }
        }
        Ok(found)
    }

    proptest! {
        #[test]
        fn events_are_the_same_in_every_form_and_encoding_however_the_text_is_cut(cut in 0usize..120) {
            for text in [
                "{\"a\":1}\n{\"a\":\"ü\"}\n",
                "\r\n{\"a\":1}\r\n\r\n{\"a\":\"ü\"}",
                "[{\"a\":1},{\"a\":\"ü\"}]",
                "[\n{\"a\":1}\n,\n{\"a\":\"ü\"}\n]\n",
            ] {
                let little: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
                let marked = [b"\xEF\xBB\xBF", text.as_bytes()].concat();
                for bytes in [text.as_bytes(), &little, &marked] {
                    let (first, second) = bytes.split_at(cut.min(bytes.len()));
                    let found = parse(Form::Json, &[first, second]).expect(text);
                    prop_assert_eq!(found, ["{\"a\":1}", "{\"a\":\"ü\"}"], "{}", text);
                }
            }
        }
    }

    #[test]
    fn mistakes_name_place_cause_and_remedy() {
        let wrong = |text: &str| parse(Form::Json, &[text.as_bytes()]).expect_err(text);
        assert!(wrong("side;price\nsell;5\n").contains("line 1, column 1: this isn't JSON"));
        assert!(wrong("side;price\nsell;5\n").contains("`form: csv`"));
        assert!(wrong("{\n  \"a\": 1,\n}\n").starts_with("line 3, column 1"));
        assert!(wrong("{\"a\":1}\n{\"a\":}\n").starts_with("line 2, column 6"));
        assert!(wrong(&format!("[{}1]", "1,\n".repeat(5_000))).contains("a line for each event"));
    }

    #[test]
    fn lines_of_text_are_events_as_they_are() {
        let found = parse(Form::Text, &[b"a b\r\n\r\n{", b"\n5"]).expect("text");
        assert_eq!(found, ["a b", "{", "5"]);
    }

    #[test]
    fn last_line_without_an_end_is_found_when_it_must_be_whole() {
        let look = |form, text: &'static str, is_quiet| {
            let mut parser = Parser::new(form, LIMITS);
            let before = parser.push(Some(text.into())).expect("right").0.len();
            (before, parser.look(is_quiet).expect("right").0.len(), parser.is_settled())
        };
        assert_eq!(look(Form::Json, "{}\n{}", false), (1, 1, true));
        assert_eq!(look(Form::Json, "{}", false), (0, 1, true));
        assert_eq!(look(Form::Json, "5\n1", false), (1, 0, false));
        assert_eq!(look(Form::Json, "5\n1", true), (1, 1, true));
        assert_eq!(look(Form::Json, "[1,2]", false), (0, 2, true));
        assert_eq!(look(Form::Json, "\u{FEFF}[1,2]", false), (0, 2, true));
        assert_eq!(look(Form::Json, "[1,\n2]", false), (0, 2, true));
        assert_eq!(look(Form::Json, "[1,\n2", false), (0, 0, false));
        assert_eq!(look(Form::Csv, "a\n1\n2", true), (1, 1, true));
        assert_eq!(look(Form::Text, "a\nb", true), (1, 1, true));
    }
}
