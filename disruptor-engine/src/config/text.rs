//! Decodes text files as editors save them: with a byte order mark, in UTF-16, or with any style of line
//! ending.

use encoding_rs::{Encoding, UTF_8};

use super::{ConfigError, Problem};

/// Decodes the bytes, and normalizes line endings to `\n`.
pub(super) fn decode(bytes: &[u8]) -> Result<String, ConfigError> {
    let (encoding, bom_bytes) = Encoding::for_bom(bytes).unwrap_or((UTF_8, 0));
    let after_bom = &bytes[bom_bytes..];
    let Some(decoded) = encoding.decode_without_bom_handling_and_without_replacement(after_bom) else {
        let problem = encoding_problem(after_bom, encoding);
        return Err(problem.help("save the file with the encoding UTF-8").into());
    };
    let text = decoded.into_owned();
    Ok(if text.contains('\r') { text.replace("\r\n", "\n").replace('\r', "\n") } else { text })
}

/// Returns the problem of a text that can't be decoded. For UTF-8, it locates the first invalid byte.
fn encoding_problem(bytes: &[u8], encoding: &Encoding) -> Problem {
    // A chunk is a run of valid text, followed by invalid bytes.
    let first_chunk = if encoding == UTF_8 { bytes.utf8_chunks().next() } else { None };
    let Some(chunk) = first_chunk else {
        return Problem::new("the text is neither UTF-8 nor valid UTF-16");
    };
    let before_error = chunk.valid();
    let (line, column) = line_and_column(before_error, before_error.len());
    let text = format!("the byte {:#04x} is not valid UTF-8", chunk.invalid()[0]);
    disruptor_api::build!(Problem { line: Some(line), column: Some(column), ..Problem::new(text) })
}

/// Returns the last character boundary up to this byte.
fn floor_char_boundary(text: &str, at: usize) -> usize {
    (0..=at.min(text.len())).rev().find(|at| text.is_char_boundary(*at)).unwrap_or(0)
}

/// Returns the line and the column of a byte, both counted from 1. The column counts characters.
pub(super) fn line_and_column(text: &str, at: usize) -> (u32, u32) {
    let before = &text[..floor_char_boundary(text, at)];
    let line_start = before.rfind('\n').map_or(0, |newline| newline + 1);
    let line = before.matches('\n').count() as u32 + 1;
    let column = before[line_start..].chars().count() as u32 + 1;
    (line, column)
}

/// Returns the byte offset of a line and column, both counted from 1. The column counts characters. A place
/// beyond the text gives the text's length.
pub(super) fn byte_offset(text: &str, line: usize, column: usize) -> usize {
    let mut line_start = 0;
    for _ in 1..line {
        let Some(newline) = text[line_start..].find('\n') else { return text.len() };
        line_start += newline + 1;
    }
    let characters_before = column.saturating_sub(1);
    match text[line_start..].char_indices().nth(characters_before) {
        Some((offset_in_line, _)) => line_start + offset_in_line,
        None => text.len(),
    }
}

/// Translates `byte` from an offset in `value` into an offset in `source`, the text from which `value` was
/// parsed. Returns 0 if `value` isn't found in `source`, as can happen if `source` uses escapes.
pub(super) fn offset_in_source(source: &str, value: &str, byte: usize) -> usize {
    let byte = byte.min(value.len());
    if let Some(value_start) = source.find(value) {
        return value_start + byte;
    }
    // The parser may have folded lines and stripped indentation, but it has kept all other characters.
    offset_ignoring_spaces(source, value, byte).unwrap_or(0)
}

/// Like `offset_in_source`, but compares the texts without their whitespace.
fn offset_ignoring_spaces(source: &str, value: &str, byte: usize) -> Option<usize> {
    let (dense_source, source_offsets) = without_spaces(source);
    let (dense_before_byte, _) = without_spaces(&value[..floor_char_boundary(value, byte)]);
    let (dense_value, _) = without_spaces(value);
    let value_start = dense_source.find(&dense_value)?;
    source_offsets.get(value_start + dense_before_byte.len()).copied()
}

/// Removes the whitespace from a string, and returns the original offset of each remaining byte.
fn without_spaces(text: &str) -> (String, Vec<usize>) {
    let mut dense = String::new();
    let mut offsets = Vec::new();
    for (at, letter) in text.char_indices().filter(|(_, letter)| !letter.is_whitespace()) {
        dense.push(letter);
        offsets.extend(at..at + letter.len_utf8());
    }
    (dense, offsets)
}

/// Returns a hint if a syntax error is near a character that only looks valid, such as a curly quote. `at` is
/// the byte offset that the parser has reported.
pub(super) fn look_alike_hint(text: &str, at: usize) -> Option<&'static str> {
    // `at` may point just past the wrong character, which has up to 3 bytes. So begin 3 bytes earlier.
    let start = floor_char_boundary(text, at.saturating_sub(3));
    // Up to 3 characters lie between `start` and `at`, so taking 4 includes the character at `at`.
    let mut nearby = text[start..].chars().take(4);
    nearby.find_map(|found| match found {
        '\u{201C}' | '\u{201D}' | '\u{201E}' | '\u{2018}' | '\u{2019}' => {
            Some("replace the curly quotes with straight ones: \" or '")
        }
        '\u{A0}' | '\u{2007}' | '\u{202F}' | '\u{3000}' => {
            Some("replace the special Unicode space with an ordinary space")
        }
        '\u{200B}' | '\u{200C}' | '\u{200D}' | '\u{FEFF}' => Some("remove the invisible character"),
        _ => None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_encoding_and_line_end_gives_the_same_text() {
        let text = "größe = 1\nname = 'x'\n";
        let with_mark = |mark: &[u8], body: Vec<u8>| [mark, &body].concat();
        let utf16 = |bytes: fn(u16) -> [u8; 2]| text.encode_utf16().flat_map(bytes).collect::<Vec<_>>();
        for bytes in [
            text.as_bytes().to_vec(),
            with_mark(b"\xEF\xBB\xBF", text.into()),
            with_mark(b"\xFF\xFE", utf16(u16::to_le_bytes)),
            with_mark(b"\xFE\xFF", utf16(u16::to_be_bytes)),
            text.replace('\n', "\r\n").into(),
            text.replace('\n', "\r").into(),
        ] {
            assert_eq!(decode(&bytes).expect("readable"), text);
        }
    }

    #[test]
    fn another_encoding_is_refused_with_the_place() {
        let error = decode(b"a = 1\nb = 'gr\xF6\xDFe'").expect_err("Latin-1");
        let problem = &error.problems[0];
        assert_eq!((problem.line, problem.column), (Some(2), Some(8)));
        assert!(problem.text.contains("0xf6"));
        assert!(decode(b"\xFF\xFEa").is_err());
    }

    #[test]
    fn places_and_offsets_are_inverse() {
        let text = "a\nöb\nc";
        assert_eq!(line_and_column(text, 4), (2, 2));
        assert_eq!(byte_offset(text, 2, 2), 4);
        assert_eq!(byte_offset(text, 9, 1), text.len());
    }

    #[test]
    fn a_byte_is_found_in_quotes_blocks_and_joined_lines() {
        assert_eq!(offset_in_source("\"< a >\"", "< a >", 2), 3);
        assert_eq!(offset_in_source("|\n    < a\n    -> b >", "< a\n-> b >\n", 7), 17);
        assert_eq!(offset_in_source("< a\n  -> b >", "< a -> b >", 7), 9);
        assert_eq!(offset_in_source(r#""a\u0020b""#, "a b", 2), 0);
    }
}
