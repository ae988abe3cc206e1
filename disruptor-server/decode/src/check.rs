//! Finds JSON values. `serde_json` checks their syntax, but doesn't limit the depth of a value that it skips.
//! The input must be UTF-8, which isn't checked here.

use std::ops::Range;

use serde::de::IgnoredAny;

/// The maximum nesting depth.
pub(crate) const MAX_DEPTH: usize = 128;

/// Whether UTF-8 text is one JSON value within the depth limit.
#[must_use]
pub fn is_value(text: &[u8]) -> bool {
    find_end(text, 0).is_some_and(|end| skip_space(text, end) == text.len())
}

/// Returns the ranges of the elements, if the input is a JSON array. The search stops as soon as it has found
/// more than `max_elements`.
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

/// Returns the end of the JSON value that begins here. A number or a word must end at a delimiter, so
/// `2026-01-02` is no value.
pub(crate) fn find_end(text: &[u8], at: usize) -> Option<usize> {
    let mut values = serde_json::Deserializer::from_slice(&text[at..]).into_iter::<IgnoredAny>();
    values.next()?.ok()?;
    Some(at + values.byte_offset()).filter(|end| !is_too_deep(&text[at..*end]))
}

fn is_too_deep(json: &[u8]) -> bool {
    let (mut depth, mut is_in_string, mut is_escaped) = (0, false, false);
    let has_many_brackets =
        json.len() > 2 * MAX_DEPTH && memchr::memchr2_iter(b'[', b'{', json).nth(MAX_DEPTH).is_some();
    has_many_brackets
        && json.iter().any(|byte| {
            match byte {
                _ if is_escaped => is_escaped = false,
                b'\\' => is_escaped = true,
                b'"' => is_in_string = !is_in_string,
                b'[' | b'{' if !is_in_string => depth += 1,
                b']' | b'}' if !is_in_string => depth -= 1,
                _ => {}
            }
            depth > MAX_DEPTH
        })
}

/// Whether the input is a prefix of a JSON value.
pub(crate) fn is_unfinished(text: &[u8]) -> bool {
    let is_cut = |text: &[u8]| serde_json::from_slice::<IgnoredAny>(text).is_err_and(|error| error.is_eof());
    // serde_json reports a number that is cut off before a required digit as invalid, rather than as
    // incomplete.
    let needs_digit = matches!(text, [.., b'-' | b'+' | b'.' | b'e' | b'E']);
    is_cut(text)
        || needs_digit && {
            let completed = [text, b"0"].concat();
            is_cut(&completed) || is_value(&completed)
        }
}

#[inline]
pub(crate) fn skip_space(text: &[u8], mut at: usize) -> usize {
    while let Some(b' ' | b'\n' | b'\r' | b'\t') = text.get(at) {
        at += 1;
    }
    at
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn value_that_is_nested_too_deeply_is_refused() {
        let deep = |levels, inside| "[".repeat(levels) + inside + &"]".repeat(levels);
        assert!(is_value(deep(MAX_DEPTH, r#""\\\"[{""#).as_bytes()));
        assert!(!is_value(deep(MAX_DEPTH, r#""]\\",{}"#).as_bytes()));
        assert!(is_value(format!("[{}[]]", "[],".repeat(1000)).as_bytes()));
    }

    #[test]
    fn elements_are_found_only_in_a_whole_array() {
        assert_eq!(find_elements(br#" [1, "]" ,{}] "#, 9), Some(vec![2..3, 5..8, 10..12]));
        assert_eq!(find_elements(b"[1,2,3,", 1), Some(vec![1..2, 3..4]));
        for text in ["[1,]", "[,]", "[1 2]", "[1]2", "[]x", "[1", "{}"] {
            assert_eq!(find_elements(text.as_bytes(), 9), None, "{text}");
        }
    }
}
