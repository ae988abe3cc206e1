//! The hash of an HTTP request's body. It is stored, so it must never change. See
//! `docs/reference/formats.md`.

use twox_hash::XxHash64;

/// A JSON body that is nested more deeply is hashed as plain bytes.
const MAX_DEPTH: usize = 128;

/// The width of a body's hash.
const HASH_BITS: u32 = 31;

const BYTES_SEED: u64 = 0;
const TOKEN_SEED: u64 = 1;

/// The body of the request from which a server has parsed an input.
#[derive(Clone, Copy, Debug)]
pub struct Body<'a> {
    bytes: &'a [u8],
    is_json: bool,
}

impl<'a> Body<'a> {
    /// Wraps a body. `is_json` says that it is parsed as JSON, so that whitespace and the order of keys mean
    /// nothing. Pass false if the user's code sees the bytes themselves.
    #[must_use]
    pub fn new(bytes: &'a [u8], is_json: bool) -> Self {
        Self { bytes, is_json }
    }

    pub(super) fn json(bytes: &'a [u8]) -> Self {
        Self { bytes, is_json: true }
    }

    pub(crate) fn as_json(self) -> Option<&'a [u8]> {
        self.is_json.then_some(self.bytes)
    }

    pub(crate) fn bytes(self) -> &'a [u8] {
        self.bytes
    }

    /// Returns the hash by which a retry of the call is recognized. A body that isn't valid JSON is hashed as
    /// plain bytes.
    ///
    /// The hash is stored in the field `version` of the call's event. It has only 31 bits, because some
    /// higher values of that field are reserved. 31 bits are enough, because the hash is only compared
    /// between two calls with the same id.
    pub(crate) fn hash(self) -> u32 {
        // Numbers and strings are hashed by their text. A JSON parser would round large numbers, so two
        // different numbers could get the same hash.
        let mut scanner = Scanner { rest: self.bytes, members: Vec::new() };
        let json_hash = if self.is_json {
            scanner.value(0).filter(|_| scanner.rest.trim_ascii().is_empty())
        } else {
            None
        };
        let hash = json_hash.unwrap_or_else(|| XxHash64::oneshot(BYTES_SEED, self.bytes));
        (hash >> (u64::BITS - HASH_BITS)) as u32
    }
}

/// Returns true if a retry's `body` matches `hash`, which the log stores for the first call. The body is
/// hashed both as JSON and as plain bytes, because the log doesn't say which way the first call was hashed.
pub(super) fn has_hash(body: &[u8], hash: u32) -> bool {
    [true, false].into_iter().any(|is_json| Body::new(body, is_json).hash() == hash)
}

/// Returns the length of the JSON string at the start of `text`, with both quotes, or `None` if it has no
/// end.
fn string_length(text: &[u8]) -> Option<usize> {
    let mut at = 1;
    loop {
        match *text.get(at)? {
            b'"' => return Some(at + 1),
            // Skip the escaped byte too, because it may be a quote.
            b'\\' => at += 2,
            _ => at += 1,
        }
    }
}

struct Scanner<'a> {
    rest: &'a [u8],
    /// The hashes of the keys and values in all objects that are open.
    members: Vec<[u64; 2]>,
}

impl<'a> Scanner<'a> {
    /// Consumes one value, and returns its hash, or `None` if it is malformed or too deep.
    fn value(&mut self, depth: usize) -> Option<u64> {
        if depth > MAX_DEPTH {
            None
        } else if self.consume_if(b'[') {
            self.array(depth)
        } else if self.consume_if(b'{') {
            self.object(depth)
        } else {
            Some(XxHash64::oneshot(TOKEN_SEED, self.token()?))
        }
    }

    /// Consumes an array after its opening bracket, and returns its hash.
    fn array(&mut self, depth: usize) -> Option<u64> {
        let mut hash = XxHash64::oneshot(TOKEN_SEED, b"[");
        self.consume_items(b']', |scanner| {
            hash = extend_hash(hash, scanner.value(depth + 1)?);
            Some(())
        })?;
        Some(hash)
    }

    /// Consumes an object after its opening brace, and returns its hash.
    fn object(&mut self, depth: usize) -> Option<u64> {
        // `members` is a stack that all open objects share. This object's members begin here, and are removed
        // again at the end.
        let first_member = self.members.len();
        self.consume_items(b'}', |scanner| {
            let key = scanner.key()?;
            if !scanner.consume_if(b':') {
                return None;
            }
            let value = scanner.value(depth + 1)?;
            scanner.members.push([key, value]);
            Some(())
        })?;
        // Sort the members by their keys' hashes, so that their order doesn't matter. The sort is stable,
        // because the order does matter if a key occurs twice: a parser keeps the last value.
        self.members[first_member..].sort_by_key(|[key, _]| *key);
        let mut hash = XxHash64::oneshot(TOKEN_SEED, b"{");
        for [key, value] in self.members.drain(first_member..) {
            hash = extend_hash(hash, key);
            hash = extend_hash(hash, value);
        }
        Some(hash)
    }

    /// Consumes items that are separated by commas, and then the closing bracket.
    fn consume_items(&mut self, close: u8, mut item: impl FnMut(&mut Self) -> Option<()>) -> Option<()> {
        if self.consume_if(close) {
            return Some(());
        }
        loop {
            item(self)?;
            if !self.consume_if(b',') {
                return if self.consume_if(close) { Some(()) } else { None };
            }
        }
    }

    /// Consumes an object's key, and returns its hash. Escapes are resolved, so that two spellings of one key
    /// count as equal keys.
    fn key(&mut self) -> Option<u64> {
        let token = self.token()?;
        let text = token.strip_prefix(b"\"")?.strip_suffix(b"\"")?;
        if text.contains(&b'\\') {
            let unescaped: String = serde_json::from_slice(token).ok()?;
            return Some(XxHash64::oneshot(TOKEN_SEED, unescaped.as_bytes()));
        }
        Some(XxHash64::oneshot(TOKEN_SEED, text))
    }

    /// Takes a string with its quotes, a number or a word.
    fn token(&mut self) -> Option<&'a [u8]> {
        let text = self.rest.trim_ascii_start();
        let length = if text.first() == Some(&b'"') {
            string_length(text)?
        } else {
            text.iter().take_while(|byte| byte.is_ascii_alphanumeric() || b"+-.".contains(byte)).count()
        };
        let (token, rest) = text.split_at(length);
        self.rest = rest;
        (!token.is_empty()).then_some(token)
    }

    /// Skips whitespace, and consumes this byte if it comes next.
    fn consume_if(&mut self, byte: u8) -> bool {
        self.rest = self.rest.trim_ascii_start();
        let Some(rest) = self.rest.strip_prefix(&[byte]) else { return false };
        self.rest = rest;
        true
    }
}

/// Returns a hash of `hash` followed by `part`. The order in which parts are added matters.
fn extend_hash(hash: u64, part: u64) -> u64 {
    XxHash64::oneshot(hash, &part.to_le_bytes())
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use super::*;

    fn hash(text: &str) -> u32 {
        Body::new(text.as_bytes(), true).hash()
    }

    #[test]
    fn whitespace_and_the_order_of_keys_count_only_outside_json() {
        let first = r#"{"a":[1,{"x":null,"é":"\""}],"b":{}}"#;
        let again = " {\"b\": { },\n \"a\": [1, {\"\\u00e9\": \"\\\"\", \"x\": null}]}\r\n";
        assert!(has_hash(again.as_bytes(), hash(first)));
        let plain = Body::new(first.as_bytes(), false).hash();
        assert!(has_hash(first.as_bytes(), plain) && !has_hash(again.as_bytes(), plain));
        assert_eq!((hash(first), plain), (709_301_932, 565_772_630), "stored hashes must still match");
    }

    #[test]
    fn different_and_broken_bodies_have_different_hashes() {
        let deep = "[".repeat(100_000);
        let bodies = [
            "[1,2]",
            "[2,1]",
            "[1 2]",
            "[1,2],",
            "[1,2,]",
            "[12]",
            "[[1],2]",
            r#"["1",2]"#,
            r#"{"a":1,"b":2}"#,
            r#"{"a":2,"b":1}"#,
            r#"{"a":1,"\u0061":2}"#,
            r#"{"\u0061":2,"a":1}"#,
            r#""a b""#,
            r#""ab""#,
            r#""ab\"#,
            "100000000000000000000000000000001",
            "100000000000000000000000000000002",
            "{}",
            "[]",
            "",
            &deep,
        ];
        assert_eq!(bodies.map(hash).into_iter().collect::<HashSet<_>>().len(), bodies.len());
    }
}
