//! Parses either a complete JSON value, or only a few fields. Both modes share a tokenizer, and so accept the
//! same texts.

use std::borrow::Cow;

use crate::limits::{MAX_JSON_DEPTH, deeper};
use crate::meter::Counted;
use crate::number;
use crate::value::{List, Map, Str, Value};

/// Reads one value. If that fails, [`diagnose`](super::diagnose) explains why.
pub(crate) fn read(text: &str) -> Option<Value<'_>> {
    let mut reader = Reader::new(text);
    let value = reader.value(MAX_JSON_DEPTH)?;
    reader.peek().is_none().then_some(value)
}

/// Reads the object members listed in `keys` into `found`. All other members are only validated.
pub(crate) fn read_fields<'a>(text: &'a str, keys: &[String], found: &mut [Value<'a>]) -> Option<()> {
    let mut reader = Reader::new(text);
    reader.eat(b'{')?;
    reader.list(b'}', |reader| {
        let key = reader.key()?;
        match keys.iter().position(|wanted| *wanted == key) {
            Some(slot) => reader.value(MAX_JSON_DEPTH - 1).map(|value| found[slot] = value),
            None => reader.skip(MAX_JSON_DEPTH - 1),
        }
    })?;
    reader.peek().is_none().then_some(())
}

/// Whether a byte ends a number or a word such as `true`.
#[inline]
pub(super) fn is_delimiter(byte: u8) -> bool {
    matches!(byte, b' ' | b'\t' | b'\r' | b'\n' | b'"' | b'[' | b',' | b']' | b'{' | b':' | b'}')
}

/// `levels` is the remaining nesting depth that the text may use.
struct Reader<'a> {
    text: &'a str,
    at: usize,
}

impl<'a> Reader<'a> {
    fn new(text: &'a str) -> Self {
        Self { text: text.strip_prefix('\u{feff}').unwrap_or(text), at: 0 }
    }

    #[inline]
    fn peek(&mut self) -> Option<u8> {
        loop {
            match *self.text.as_bytes().get(self.at)? {
                b' ' | b'\t' | b'\r' | b'\n' => self.at += 1,
                byte => return Some(byte),
            }
        }
    }

    #[inline]
    fn eat(&mut self, byte: u8) -> Option<()> {
        (self.peek()? == byte).then(|| self.at += 1)
    }

    #[inline]
    fn list(&mut self, close: u8, mut item: impl FnMut(&mut Self) -> Option<()>) -> Option<()> {
        if self.eat(close).is_some() {
            return Some(());
        }
        loop {
            item(self)?;
            if self.eat(b',').is_none() {
                return self.eat(close);
            }
        }
    }

    #[inline(always)]
    fn key(&mut self) -> Option<Cow<'a, str>> {
        self.eat(b'"')?;
        let key = self.string()?;
        self.eat(b':').map(|()| key)
    }

    #[inline(always)]
    fn value(&mut self, levels: usize) -> Option<Value<'a>> {
        match self.open() {
            Some(b'"') => Some(Value::String(self.string()?.into())),
            Some(b'[') => deeper(|| self.array(levels.checked_sub(1)?)),
            Some(_) => deeper(|| self.object(levels.checked_sub(1)?)),
            None => match self.word() {
                (word, true) => Some(Value::Literal(Str::Borrowed(word))),
                ("null", _) => Some(Value::Null),
                ("true", _) => Some(Value::Bool(true)),
                ("false", _) => Some(Value::Bool(false)),
                (word, _) => Value::number(Str::Borrowed(word)),
            },
        }
    }

    /// Checks a value without building it.
    #[inline(always)]
    fn skip(&mut self, levels: usize) -> Option<()> {
        match self.open() {
            Some(b'"') => {
                self.plain();
                while self.close().is_none() {
                    self.escape()?;
                    self.plain();
                }
                Some(())
            }
            Some(open) => self.skip_container(open, levels.checked_sub(1)?),
            None => match self.word() {
                (_, true) | ("null" | "true" | "false", _) => Some(()),
                (word, _) => number::parse(word).map(drop),
            },
        }
    }

    fn skip_container(&mut self, open: u8, levels: usize) -> Option<()> {
        deeper(|| match open {
            b'[' => self.list(b']', |reader| reader.skip(levels)),
            _ => self.list(b'}', |reader| reader.key().and_then(|_| reader.skip(levels))),
        })
    }

    /// Reads the first byte of a string or a container.
    #[inline(always)]
    fn open(&mut self) -> Option<u8> {
        self.peek().filter(|byte| matches!(byte, b'"' | b'[' | b'{')).inspect(|_| self.at += 1)
    }

    /// Reads the end of a string.
    #[inline(always)]
    fn close(&mut self) -> Option<()> {
        (self.text.as_bytes().get(self.at) == Some(&b'"')).then(|| self.at += 1)
    }

    fn array(&mut self, levels: usize) -> Option<Value<'a>> {
        let mut items = List::default();
        self.list(b']', |reader| items.push(reader.value(levels)?).ok())?;
        Some(items.into())
    }

    fn object(&mut self, levels: usize) -> Option<Value<'a>> {
        // Preallocating for a small object avoids two reallocations.
        let capacity = if self.peek()? == b'}' { 0 } else { 7 };
        let mut members = Counted::new(Map::with_capacity_and_hasher(capacity, Default::default()));
        self.list(b'}', |reader| {
            // If a key is repeated, the member keeps the position of the first occurrence and the value of
            // the last.
            members.grow(1).ok()?.insert(reader.key()?.into(), reader.value(levels)?);
            Some(())
        })?;
        Some(members.into())
    }

    /// Reads what should be a number, `null`, `true` or `false`, and returns whether it consists only of
    /// digits.
    #[inline(always)]
    fn word(&mut self) -> (&'a str, bool) {
        let (start, rest) = (self.at, &self.text.as_bytes()[self.at..]);
        let digits = rest.iter().take_while(|byte| byte.is_ascii_digit()).count();
        let others = rest[digits..].iter().take_while(|byte| !is_delimiter(**byte)).count();
        self.at += digits + others;
        (&self.text[start..self.at], digits > 0 && others == 0)
    }

    /// Parses what follows the opening quote.
    #[inline(always)]
    fn string(&mut self) -> Option<Cow<'a, str>> {
        let plain = self.plain();
        if self.close().is_some() { Some(Cow::Borrowed(plain)) } else { self.escaped(plain).map(Cow::Owned) }
    }

    #[inline(never)]
    fn escaped(&mut self, start: &str) -> Option<String> {
        let mut text = start.to_owned();
        while self.close().is_none() {
            text.push(self.escape()?);
            text.push_str(self.plain());
        }
        Some(text)
    }

    fn escape(&mut self) -> Option<char> {
        let (letter, length) =
            Some(&self.text[self.at..]).filter(|it| it.starts_with('\\')).and_then(unescape)?;
        self.at += length;
        Some(letter)
    }

    /// Reads up to the next quote, backslash or control character.
    #[inline(always)]
    fn plain(&mut self) -> &'a str {
        const ONES: u64 = u64::MAX / 255;
        // Sets the high bit of the first byte that is less than `limit`. The high bits of all earlier bytes
        // stay clear.
        let below = |word: u64, limit: u64| word.wrapping_sub(ONES * limit) & !word & (ONES << 7);
        let (bytes, start) = (self.text.as_bytes(), self.at);
        let mut rest = &bytes[start..];
        let left = loop {
            let Some((chunk, behind)) = rest.split_first_chunk() else {
                break rest.iter().skip_while(|byte| !matches!(byte, b'"' | b'\\' | ..0x20)).count();
            };
            let word = u64::from_le_bytes(*chunk);
            let found = below(word ^ (ONES * 0x22), 1) | below(word ^ (ONES * 0x5C), 1) | below(word, 0x20);
            if found != 0 {
                break rest.len() - found.trailing_zeros() as usize / 8;
            }
            rest = behind;
        };
        self.at = bytes.len() - left;
        &self.text[start..self.at]
    }
}

/// Returns the character and the length of the escape at the start of `text`. An unpaired surrogate becomes
/// U+FFFD. It can occur when a producer truncates a string in the middle of an emoji.
pub(crate) fn unescape(text: &str) -> Option<(char, usize)> {
    let letter = match *text.as_bytes().get(1)? {
        byte @ (b'"' | b'\\' | b'/') => byte.into(),
        b'b' => '\u{8}',
        b'f' => '\u{c}',
        b'n' => '\n',
        b'r' => '\r',
        b't' => '\t',
        _ => {
            let units = [code_unit(text)?].into_iter().chain(code_unit(&text[6..]));
            let letter = char::decode_utf16(units).next()?.unwrap_or(char::REPLACEMENT_CHARACTER);
            return Some((letter, 6 * letter.len_utf16()));
        }
    };
    Some((letter, 2))
}

/// Reads `\uXXXX`.
pub(super) fn code_unit(text: &str) -> Option<u16> {
    let digits = text.strip_prefix("\\u")?.get(..4).filter(|digits| !digits.starts_with('+'))?;
    u16::from_str_radix(digits, 16).ok()
}
