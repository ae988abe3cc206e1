//! Reads JSON. Reading a few fields and reading everything share this code, so they accept the same texts.

use crate::limits::{MAX_JSON_DEPTH, deeper};
use crate::number;
use crate::value::{Map, Str, Value};

/// Reads one value. [`diagnose`](super::diagnose) tells why there is none.
pub(crate) fn read(text: &str) -> Option<Value<'_>> {
    let mut reader = Reader::new(text);
    let value = reader.value::<true>(MAX_JSON_DEPTH)?;
    reader.peek().is_none().then_some(value)
}

/// Reads the members of an object that `keys` names into `found`, and only checks the others.
pub(crate) fn read_fields<'a>(text: &'a str, keys: &[String], found: &mut [Value<'a>]) -> Option<()> {
    let mut reader = Reader::new(text);
    reader.eat(b'{')?;
    reader.list(b'}', |reader| {
        let key = reader.key::<true>()?;
        match keys.iter().position(|wanted| **wanted == *key) {
            Some(slot) => found[slot] = reader.value::<true>(MAX_JSON_DEPTH - 1)?,
            None => drop(reader.value::<false>(MAX_JSON_DEPTH - 1)?),
        }
        Some(())
    })?;
    reader.peek().is_none().then_some(())
}

/// Whether a byte ends a number or a word such as `true`.
#[inline]
pub(super) fn is_delimiter(byte: u8) -> bool {
    matches!(byte, b' ' | b'\t' | b'\r' | b'\n' | b'"' | b'[' | b',' | b']' | b'{' | b':' | b'}')
}

/// Methods with `KEEP` off check their part of the text without building it.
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

    #[inline]
    fn key<const KEEP: bool>(&mut self) -> Option<Str<'a>> {
        self.eat(b'"')?;
        let key = self.string::<KEEP>()?;
        self.eat(b':').map(|()| key)
    }

    #[inline]
    fn value<const KEEP: bool>(&mut self, levels: usize) -> Option<Value<'a>> {
        match self.peek()? {
            b'"' => {
                self.at += 1;
                self.string::<KEEP>().map(Value::String)
            }
            open @ (b'[' | b'{') => {
                self.at += 1;
                let levels = levels.checked_sub(1)?;
                deeper(|| if open == b'[' { self.array::<KEEP>(levels) } else { self.object::<KEEP>(levels) })
            }
            _ => self.word(),
        }
    }

    fn array<const KEEP: bool>(&mut self, levels: usize) -> Option<Value<'a>> {
        let mut items = Vec::new();
        self.list(b']', |reader| {
            let item = reader.value::<KEEP>(levels)?;
            if KEEP {
                items.push(item);
            }
            Some(())
        })?;
        Some(if KEEP { items.into() } else { Value::Null })
    }

    fn object<const KEEP: bool>(&mut self, levels: usize) -> Option<Value<'a>> {
        let capacity = if self.peek()? == b'}' { 0 } else { 7 };
        let mut members = KEEP.then(|| Map::with_capacity_and_hasher(capacity, Default::default()));
        self.list(b'}', |reader| {
            let (key, value) = (reader.key::<KEEP>()?, reader.value::<KEEP>(levels)?);
            // Of several equal keys, the first gives the position and the last the value.
            members.as_mut().map(|members| members.insert(key, value));
            Some(())
        })?;
        Some(members.into())
    }

    #[inline]
    fn word(&mut self) -> Option<Value<'a>> {
        let rest = &self.text.as_bytes()[self.at..];
        let digits = rest.iter().take_while(|byte| byte.is_ascii_digit()).count();
        let length = digits + rest[digits..].iter().take_while(|byte| !is_delimiter(**byte)).count();
        let word = &self.text[self.at..self.at + length];
        self.at += length;
        match word {
            _ if length == digits && digits > 0 => Some(Value::Literal(Str::Borrowed(word))),
            "null" => Some(Value::Null),
            "true" => Some(Value::Bool(true)),
            "false" => Some(Value::Bool(false)),
            _ => Some(match number::parse(word)? {
                number::Parsed::Literal => Value::Literal(Str::Borrowed(word)),
                number::Parsed::Double(number) => Value::Double(number),
            }),
        }
    }

    /// Reads from behind the opening quote.
    #[inline]
    fn string<const KEEP: bool>(&mut self) -> Option<Str<'a>> {
        let plain = self.plain();
        if self.text.as_bytes().get(self.at) != Some(&b'"') {
            return self.escaped::<KEEP>(plain);
        }
        self.at += 1;
        Some(Str::Borrowed(plain))
    }

    fn escaped<const KEEP: bool>(&mut self, mut plain: &'a str) -> Option<Str<'a>> {
        let mut text = String::new();
        while self.text.as_bytes().get(self.at) == Some(&b'\\') {
            let (letter, length) = unescape(&self.text[self.at..])?;
            if KEEP {
                text.push_str(plain);
                text.push(letter);
            }
            self.at += length;
            plain = self.plain();
        }
        (self.text.as_bytes().get(self.at) == Some(&b'"')).then(|| {
            self.at += 1;
            if KEEP { (text + plain).into() } else { Str::Borrowed("") }
        })
    }

    /// Reads up to the next quote, backslash or control character.
    #[inline]
    fn plain(&mut self) -> &'a str {
        const ONES: u64 = u64::MAX / 255;
        // Sets the high bit of the first byte that is less than `limit`, and of none before it.
        let below = |word: u64, limit: u64| word.wrapping_sub(ONES * limit) & !word & (ONES << 7);
        let (bytes, start) = (self.text.as_bytes(), self.at);
        while let Some(chunk) = bytes[self.at..].first_chunk() {
            let word = u64::from_le_bytes(*chunk);
            let found = below(word ^ (ONES * 0x22), 1) | below(word ^ (ONES * 0x5C), 1) | below(word, 0x20);
            self.at += found.trailing_zeros() as usize / 8;
            if found != 0 {
                return &self.text[start..self.at];
            }
        }
        self.at += bytes[self.at..].iter().take_while(|byte| !matches!(byte, b'"' | b'\\' | ..0x20)).count();
        &self.text[start..self.at]
    }
}

/// Returns the character and the length of the escape at the start of `text`. Half of a surrogate pair, which
/// remains when a producer cuts a string in an emoji, becomes U+FFFD.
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
