//! Validates JSON faster than `serde_json` can skip it, and limits its depth, which that doesn't.
//! Every published event passes through here.

use std::ops::Range;

/// The maximum nesting depth: `Levels` has a bit for each level.
pub(crate) const MAX_DEPTH: u32 = u128::BITS;

/// A stack of the open arrays and objects, one bit per level. The lowest bit is the innermost level. A set
/// bit means an object.
#[derive(Default)]
struct Levels {
    kinds: u128,
    depth: u32,
}

impl Levels {
    fn open(&mut self, is_object: bool) -> Option<()> {
        self.kinds = (self.kinds << 1) | u128::from(is_object);
        self.depth += 1;
        (self.depth <= MAX_DEPTH).then_some(())
    }

    fn close(&mut self) {
        self.kinds >>= 1;
        self.depth -= 1;
    }

    fn is_object(&self) -> bool {
        self.kinds & 1 == 1
    }
}

/// Whether the input is one JSON value within the depth limit. The input must be UTF-8, which isn't checked
/// here.
#[must_use]
pub fn is_value(text: &[u8]) -> bool {
    find_end(text, 0).is_some_and(|end| skip_space(text, end) == text.len())
}

/// Returns the ranges of the elements, if the input is a JSON array whose values are within the depth limit.
/// The input must be UTF-8, which isn't checked here.
/// The search stops as soon as it has found more than `max_elements`.
pub(crate) fn find_elements(text: &[u8], max_elements: usize) -> Option<Vec<Range<usize>>> {
    let mut at = skip_space(text, 0);
    if *text.get(at)? != b'[' {
        return None;
    }
    let mut ranges = Vec::with_capacity(text.len() / 100 + 1);
    loop {
        let begin = skip_space(text, at + 1);
        if ranges.is_empty() && text.get(begin) == Some(&b']') && skip_space(text, begin + 1) == text.len() {
            return Some(ranges);
        }
        let end = find_end(text, begin)?;
        ranges.push(begin..end);
        at = skip_space(text, end);
        match *text.get(at)? {
            b',' if ranges.len() <= max_elements => {}
            b',' => return Some(ranges),
            b']' => return (skip_space(text, at + 1) == text.len()).then_some(ranges),
            _ => return None,
        }
    }
}

/// Returns the end of the JSON value that begins here.
pub(crate) fn find_end(text: &[u8], mut at: usize) -> Option<usize> {
    let mut levels = Levels::default();
    'value: loop {
        at = skip_space(text, at);
        match *text.get(at)? {
            b'"' => at = skip_string(text, at + 1)?,
            b'{' => {
                levels.open(true)?;
                at = skip_space(text, at + 1);
                if *text.get(at)? != b'}' {
                    at = skip_key(text, at)?;
                    continue 'value;
                }
                levels.close();
                at += 1;
            }
            b'[' => {
                levels.open(false)?;
                at = skip_space(text, at + 1);
                if *text.get(at)? != b']' {
                    continue 'value;
                }
                levels.close();
                at += 1;
            }
            b'-' | b'0'..=b'9' => at = skip_number(text, at)?,
            _ => {
                let word = [&b"true"[..], b"false", b"null"]
                    .into_iter()
                    .find(|word| text[at..].starts_with(word))?;
                at += word.len();
            }
        }
        loop {
            if levels.depth == 0 {
                return Some(at);
            }
            at = skip_space(text, at);
            match (*text.get(at)?, levels.is_object()) {
                (b',', true) => {
                    at = skip_key(text, skip_space(text, at + 1))?;
                    continue 'value;
                }
                (b',', false) => {
                    at += 1;
                    continue 'value;
                }
                (b'}', true) | (b']', false) => levels.close(),
                _ => return None,
            }
            at += 1;
        }
    }
}

#[inline]
pub(crate) fn skip_space(text: &[u8], mut at: usize) -> usize {
    while let Some(b' ' | b'\n' | b'\r' | b'\t') = text.get(at) {
        at += 1;
    }
    at
}

/// Skips a key and its colon.
#[inline(always)]
fn skip_key(text: &[u8], at: usize) -> Option<usize> {
    if *text.get(at)? != b'"' {
        return None;
    }
    let end = skip_space(text, skip_string(text, at + 1)?);
    (*text.get(end)? == b':').then_some(end + 1)
}

/// Skips a string whose first quote is before `at`.
#[inline(always)]
fn skip_string(text: &[u8], mut at: usize) -> Option<usize> {
    loop {
        // Scans eight bytes at a time, up to a quote, backslash or control character.
        while let Some(bytes) = text.get(at..)?.first_chunk() {
            let special = find_special(u64::from_le_bytes(*bytes));
            at += special;
            if special < 8 {
                break;
            }
        }
        match *text.get(at)? {
            b'"' => return Some(at + 1),
            b'\\' => {
                at += match text.get(at + 1)? {
                    b'"' | b'\\' | b'/' | b'b' | b'f' | b'n' | b'r' | b't' => 2,
                    b'u' if text.get(at + 2..at + 6)?.iter().all(u8::is_ascii_hexdigit) => 6,
                    _ => return None,
                }
            }
            0..b' ' => return None,
            _ => at += 1,
        }
    }
}

/// Returns the index of the first quote, backslash or control character in eight bytes, or 8.
#[inline]
fn find_special(bytes: u64) -> usize {
    const ONES: u64 = u64::MAX / 255;
    // Sets the high bit of each byte that is less than `limit`. A borrow may also set it in later bytes, but
    // never before the first match.
    let below = |bytes: u64, limit: u64| bytes.wrapping_sub(ONES * limit) & !bytes;
    let equal = |byte: u8| below(bytes ^ (ONES * u64::from(byte)), 1);
    let found = (below(bytes, 0x20) | equal(b'"') | equal(b'\\')) & (ONES * 0x80);
    (found.trailing_zeros() / 8) as usize
}

fn skip_number(text: &[u8], at: usize) -> Option<usize> {
    let digits = |at: usize| {
        let count = text[at..].iter().take_while(|byte| byte.is_ascii_digit()).count();
        (count > 0).then_some(at + count)
    };
    let begin = at + usize::from(text[at] == b'-');
    let mut at = if text.get(begin) == Some(&b'0') { begin + 1 } else { digits(begin)? };
    if text.get(at) == Some(&b'.') {
        at = digits(at + 1)?;
    }
    if let Some(b'e' | b'E') = text.get(at) {
        let sign = usize::from(matches!(text.get(at + 1), Some(b'+' | b'-')));
        at = digits(at + 1 + sign)?;
    }
    Some(at)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::sample::{Index, select};
    use serde::de::IgnoredAny;
    use serde_json::value::RawValue;

    use super::*;

    /// Generates valid JSON in all its syntactic variants. Strings are long enough that each escape can occur
    /// at each offset within an eight-byte word.
    fn json() -> impl Strategy<Value = String> {
        let space = || select(&["", "", " ", "\n", "\t\r"][..]);
        let pieces =
            &["a", "abc", " ", "ü", "\u{7f}", "😀", "\\\"", "\\\\", "\\/", "\\b", "\\u00E4", "\\ud800"][..];
        let string = move || {
            prop::collection::vec(select(pieces), 0..12).prop_map(|it| format!("\"{}\"", it.concat()))
        };
        let number = (
            select(&["0", "-0", "7", "-120"][..]),
            select(&["", ".0", ".25"][..]),
            select(&["", "e5", "E-07", "e+999"][..]),
        );
        let scalar = prop_oneof![
            string(),
            number.prop_map(|(whole, fraction, exponent)| [whole, fraction, exponent].concat()),
            select(&["true", "false", "null"][..]).prop_map(str::to_owned),
        ];
        scalar.prop_recursive(4, 16, 4, move |inner| {
            let value =
                (space(), inner, space()).prop_map(|(before, it, after)| format!("{before}{it}{after}"));
            let member = (space(), string(), space(), value.clone())
                .prop_map(|(before, key, after, value)| format!("{before}{key}{after}:{value}"));
            prop_oneof![
                prop::collection::vec(value, 0..4).prop_map(|it| format!("[{}]", it.join(","))),
                prop::collection::vec(member, 0..4).prop_map(|it| format!("{{{}}}", it.join(","))),
            ]
        })
    }

    fn assert_agrees(text: &str) {
        assert_eq!(is_value(text.as_bytes()), serde_json::from_str::<IgnoredAny>(text).is_ok(), "{text:?}");
        let elements = serde_json::from_str::<Vec<&RawValue>>(text).ok();
        assert_eq!(
            find_elements(text.as_bytes(), usize::MAX)
                .map(|all| all.into_iter().map(|it| &text[it]).collect::<Vec<_>>()),
            elements.map(|all| all.into_iter().map(RawValue::get).collect::<Vec<_>>()),
            "{text:?}"
        );
    }

    proptest! {
        /// Mutating valid JSON produces inputs near the boundary of every syntax rule. Random text doesn't do
        /// that.
        #[test]
        fn agrees_with_serde_json_on_valid_json_and_on_every_mutation(text in json(), at in any::<Index>()) {
            prop_assert!(is_value(text.as_bytes()), "{text:?}");
            assert_agrees(&text);
            let characters: Vec<_> = text.char_indices().collect();
            for (index, character) in &characters {
                assert_agrees(&text[..*index]);
                assert_agrees(&[&text[..*index], &text[index + character.len_utf8()..]].concat());
            }
            let (index, character) = *at.get(&characters);
            for other in ('\0'..='\u{80}').chain(['\u{A0}', '\u{FEFF}']) {
                assert_agrees(&format!("{}{other}{}", &text[..index], &text[index..]));
                assert_agrees(&format!("{}{other}{}", &text[..index], &text[index + character.len_utf8()..]));
            }
        }
    }

    #[test]
    fn value_that_is_nested_too_deeply_is_refused() {
        let deep = |levels| "[".repeat(levels) + &"]".repeat(levels);
        assert!(is_value(deep(MAX_DEPTH as usize).as_bytes()));
        assert!(!is_value(deep(MAX_DEPTH as usize + 1).as_bytes()));
        assert!(is_value(format!("[{}[]]", "[],".repeat(1000)).as_bytes()));
    }
}
