//! `@csv`, `@base64` and the other formats.

use std::fmt::Write;

use base64::Engine;
use base64::engine::GeneralPurpose;
use base64::engine::general_purpose::{NO_PAD, STANDARD};

use super::Table;
use crate::json::{described, to_json, to_text};
use crate::meter::{Charged, Counted, check_room, spend};
use crate::operators::Outcome;
use crate::value::{Str, Value, decode};

pub(super) const TABLE: Table = &[
    ("@text", 0, |input, _| Ok(to_text(&input).into())),
    ("@json", 0, |input, _| Ok(to_json(&input).into())),
    ("@csv", 0, |input, _| row(&input, "csv", ",", |text| format!("\"{}\"", escape(text, &[('"', "\"\"")])))),
    ("@tsv", 0, |input, _| {
        let escapes = [('\t', "\\t"), ('\r', "\\r"), ('\n', "\\n"), ('\\', "\\\\")];
        row(&input, "tsv", "\t", |text| escape(text, &escapes))
    }),
    ("@sh", 0, |input, _| shell(&input)),
    ("@html", 0, |input, _| Ok(escape(&encodable(&input, 6)?, &ENTITIES).into())),
    ("@htmld", 0, |input, _| {
        let text = encodable(&input, 2)?.replace("&#39;", "'");
        Ok(ENTITIES
            .iter()
            .fold(text, |text, (letter, entity)| text.replace(entity, &letter.to_string()))
            .into())
    }),
    ("@uri", 0, |input, _| Ok(encode_uri(&encodable(&input, 3)?).into())),
    ("@urid", 0, |input, _| {
        let text = encodable(&input, 1)?;
        let invalid = || format!("{} is not a valid uri encoding", described(&text.clone().into()));
        decode_uri(&text).map(Value::from).ok_or_else(invalid)
    }),
    ("@base64", 0, |input, _| Ok(STANDARD.encode(encodable(&input, 2)?.as_bytes()).into())),
    ("@base64d", 0, |input, _| decode_base64(&input)),
    ("format", 1, |input, name| {
        let wanted =
            name[0].as_str().ok_or_else(|| format!("{} is not a valid format", described(&name[0])))?;
        let found = TABLE.iter().find(|it| it.0.strip_prefix('@') == Some(wanted));
        found.ok_or_else(|| format!("{} is not a valid format", &**wanted))?.2(input, &[])
    }),
];

/// Returns a value as text, and charges for a conversion whose memory is at most `factor` times the size of
/// the text.
fn encodable<'a>(value: &Value<'a>, factor: usize) -> Charged<Str<'a>> {
    let text = to_text(value);
    check_room(text.len().saturating_mul(factor))?;
    spend(text.len()).map(|()| text)
}

fn joined<'a>(parts: impl Iterator<Item = Result<String, String>>, separator: &str) -> Outcome<'a> {
    let mut text = Counted::<String>::default();
    for (index, part) in parts.enumerate() {
        text.push_str(if index == 0 { "" } else { separator })?;
        text.push_str(&part?)?;
    }
    Ok(text.into())
}

/// The HTML entities. `&amp;` is decoded last, so that `&amp;lt;` becomes `&lt;` rather than `<`.
const ENTITIES: [(char, &str); 5] =
    [('<', "&lt;"), ('>', "&gt;"), ('\'', "&apos;"), ('"', "&quot;"), ('&', "&amp;")];

fn escape(text: &str, escapes: &[(char, &str)]) -> String {
    let mut escaped = String::with_capacity(text.len());
    for letter in text.chars() {
        match escapes.iter().find(|escape| escape.0 == letter) {
            Some((_, escape)) => escaped.push_str(escape),
            None if letter == '\0' => escaped.push_str("\\0"),
            None => escaped.push(letter),
        }
    }
    escaped
}

fn row<'a>(input: &Value<'a>, name: &str, separator: &str, quote: impl Fn(&str) -> String) -> Outcome<'a> {
    let cell = |cell: &Value<'a>| match cell {
        Value::Null => Ok(String::new()),
        Value::Double(number) if number.is_nan() => Ok(String::new()),
        Value::String(_) => Ok(quote(&encodable(cell, 4)?)),
        Value::Array(_) | Value::Object(_) => Err(format!("{} is not valid in a csv row", described(cell))),
        _ => Ok(to_json(cell)),
    };
    let no_array = || format!("{} cannot be {name}-formatted, only array", described(input));
    joined(input.as_array().ok_or_else(no_array)?.iter().map(cell), separator)
}

fn shell<'a>(input: &Value<'a>) -> Outcome<'a> {
    let word = |word: &Value<'a>| match word {
        Value::String(_) => Ok(format!("'{}'", escape(&encodable(word, 8)?, &[('\'', "'\\''")]))),
        Value::Array(_) | Value::Object(_) => {
            Err(format!("{} can not be escaped for shell", described(word)))
        }
        _ => Ok(to_json(word)),
    };
    let words = input.as_array().unwrap_or(std::slice::from_ref(input));
    joined(words.iter().map(word), " ")
}

fn encode_uri(text: &str) -> String {
    let mut encoded = String::with_capacity(text.len());
    for byte in text.bytes() {
        if byte.is_ascii_alphanumeric() || b"-_.~".contains(&byte) {
            encoded.push(byte.into());
        } else {
            let _ = write!(encoded, "%{byte:02X}");
        }
    }
    encoded
}

fn decode_uri(text: &str) -> Option<String> {
    let (mut bytes, mut decoded) = (text.bytes(), Vec::new());
    while let Some(byte) = bytes.next() {
        let mut digit = || char::from(bytes.next()?).to_digit(16);
        decoded.push(if byte == b'%' { (digit()? * 16 + digit()?) as u8 } else { byte });
    }
    String::from_utf8(decoded).ok()
}

/// Decodes base64. Padding is optional, and anything after the first `=` is ignored.
fn decode_base64<'a>(input: &Value<'a>) -> Outcome<'a> {
    const LENIENT: GeneralPurpose =
        GeneralPurpose::new(&base64::alphabet::STANDARD, NO_PAD.with_decode_allow_trailing_bits(true));
    let text = encodable(input, 3)?;
    let data = text.split('=').next().unwrap_or_default();
    let bytes = LENIENT.decode(data).map_err(|_| {
        let is_base64 = data.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"+/".contains(&byte));
        let cause = if is_base64 { "trailing base64 byte found" } else { "is not valid base64 data" };
        format!("{} {cause}", described(&text.clone().into()))
    })?;
    Ok(decode(&bytes).into_owned().into())
}
