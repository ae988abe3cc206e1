//! Describes what is wrong with a JSON text, using the same messages as `try fromjson catch .` in jq.

use super::read::{code_unit, is_delimiter, read, unescape};
use crate::limits::MAX_JSON_DEPTH;

/// Returns the first error in a text, or `None` if it is one value.
pub(crate) fn diagnose(text: &str) -> Option<String> {
    let text = text.strip_prefix('\u{feff}').unwrap_or(text);
    let mut checker = Checker::default();
    let (cause, read) = match checker.check(text) {
        Ok(()) if checker.values == 1 => return None,
        Ok(()) if checker.values == 0 => return Some("Expected JSON value".to_owned()),
        Ok(()) => return Some("Unexpected extra JSON values".to_owned()),
        Err(cause) => (cause, checker.read),
    };
    let before = &text.as_bytes()[..read.min(text.len())];
    let line = 1 + before.iter().filter(|byte| **byte == b'\n').count();
    let column = before.iter().rev().take_while(|byte| **byte != b'\n').count();
    let end = if read > text.len() { " at EOF" } else { "" };
    Some(format!("{cause}{end} at line {line}, column {column}"))
}

#[derive(Clone, Copy, PartialEq)]
enum Open {
    Array {
        is_empty: bool,
    },
    Object {
        is_empty: bool,
    },
    /// An object, after the colon of a member.
    Member,
}

#[derive(Default)]
struct Checker {
    open: Vec<Open>,
    /// Set while a parsed value still needs its comma, colon or bracket. It is true if that value is a
    /// string.
    pending: Option<bool>,
    /// Complete values at the top level.
    values: usize,
    /// The number of bytes examined; the end of the text counts as one.
    read: usize,
}

type Checked = Result<(), &'static str>;

impl Checker {
    fn check(&mut self, text: &str) -> Checked {
        let (bytes, mut at) = (text.as_bytes(), 0);
        while at < bytes.len() && self.values < 2 {
            let word = bytes[at..].iter().take_while(|byte| !is_delimiter(**byte)).count();
            self.read = at + word + 1;
            if word > 0 {
                check_word(&text[at..at + word])?;
                self.value(false)?;
                at += word;
                // jq emits a top-level number or literal only after reading the next character. If that
                // character is misplaced punctuation, jq reports the error first, so don't count the value.
                if self.open.is_empty() && bytes.get(at).is_some_and(|byte| b",:]}".contains(byte)) {
                    self.values -= 1;
                }
                continue;
            }
            if bytes[at] == b'"' {
                while bytes.get(self.read).is_some_and(|byte| *byte != b'"') {
                    self.read += if bytes[self.read] == b'\\' { 2 } else { 1 };
                }
                self.read += 1;
                check_string(text.get(at + 1..self.read).ok_or("Unfinished string")?)?;
                self.value(true)?;
            } else {
                self.punctuation(bytes[at])?;
            }
            at = self.read;
        }
        self.read = bytes.len() + 1;
        if self.open.is_empty() { Ok(()) } else { Err("Unfinished JSON term") }
    }

    fn value(&mut self, is_string: bool) -> Checked {
        if self.open.is_empty() {
            self.values += 1;
        } else if self.pending.replace(is_string).is_some() {
            return Err("Expected separator between values");
        }
        Ok(())
    }

    fn punctuation(&mut self, byte: u8) -> Checked {
        if byte.is_ascii_whitespace() {
            return Ok(());
        }
        let (open, pending) = (self.open.last().copied(), self.pending.take());
        let next = match (byte, open, pending) {
            (b'[' | b'{', _, Some(_)) => return Err("Expected separator between values"),
            (b'[' | b'{', ..) if self.open.len() == MAX_JSON_DEPTH => {
                return Err("Exceeds depth limit for parsing");
            }
            (b'[' | b'{', ..) => {
                let is_empty = true;
                self.open.push(if byte == b'[' {
                    Open::Array { is_empty }
                } else {
                    Open::Object { is_empty }
                });
                return Ok(());
            }
            (b':', _, None) => return Err("Expected string key before ':'"),
            (b':', Some(Open::Object { .. }), Some(true)) => Some(Open::Member),
            (b':', Some(Open::Object { .. }), _) => return Err("Object keys must be strings"),
            (b':', ..) => return Err("':' not as part of an object"),
            (b',', _, None) => return Err("Expected value before ','"),
            (b',', Some(Open::Array { .. }), _) => Some(Open::Array { is_empty: false }),
            (b',', Some(Open::Member), _) => Some(Open::Object { is_empty: false }),
            (b']', Some(Open::Array { is_empty: false }), None) => {
                return Err("Expected another array element");
            }
            (b']', Some(Open::Array { .. }), _) => None,
            (b']', ..) => return Err("Unmatched ']'"),
            (b'}', Some(Open::Member), Some(_)) | (b'}', Some(Open::Object { is_empty: true }), None) => None,
            (b'}', Some(Open::Object { .. }), None) => return Err("Expected another key-value pair"),
            (_, _, None) => return Err("Unmatched '}'"),
            _ => return Err("Objects must consist of key:value pairs"),
        };
        self.open.pop();
        self.open.extend(next);
        if next.is_none() { self.value(false) } else { Ok(()) }
    }
}

fn check_word(word: &str) -> Checked {
    match word.as_bytes() {
        [0..=0x7f, ..] if read(word).is_some() => Ok(()),
        [b't' | b'f', ..] | [b'n', b'u', ..] => Err("Invalid literal"),
        [b'\'', ..] => Err("Invalid string literal; expected \", but got '"),
        _ => Err("Invalid numeric literal"),
    }
}

/// `rest` includes the closing quote.
fn check_string(mut rest: &str) -> Checked {
    while let Some(at) = rest.find(|letter| letter == '\\' || letter < ' ') {
        rest = &rest[at..];
        let is_high_surrogate = code_unit(rest).is_some_and(|unit| (0xD800..0xDC00).contains(&unit));
        rest = match unescape(rest) {
            _ if !rest.starts_with('\\') => {
                return Err("Invalid string: control characters from U+0000 through U+001F must be escaped");
            }
            Some((_, 6)) if is_high_surrogate => return Err("Invalid \\uXXXX\\uXXXX surrogate pair escape"),
            Some((_, length)) => &rest[length..],
            None if !rest.starts_with("\\u") => return Err("Invalid escape"),
            None if rest.len() < 7 => return Err("Invalid \\uXXXX escape"),
            None => return Err("Invalid characters in \\uXXXX escape"),
        };
    }
    Ok(())
}
