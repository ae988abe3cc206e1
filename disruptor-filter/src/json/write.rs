//! Writes JSON on one line, and values in error messages.

use std::fmt::Write;

use crate::limits::deeper;
use crate::number;
use crate::value::{Str, Value};

/// The longest value that an error message shows in full.
const MAX_SHOWN_BYTES: usize = 29;

pub(crate) fn write(value: &Value<'_>, out: &mut String) {
    match value {
        Value::Null => out.push_str("null"),
        Value::Bool(value) => out.push_str(if *value { "true" } else { "false" }),
        Value::Double(number) => number::write_double(*number, out),
        Value::Literal(text) => number::write_literal(text, out),
        Value::String(text) => write_string(text, out),
        Value::Array(items) => deeper(|| {
            out.push('[');
            for (index, item) in items.iter().enumerate() {
                if index > 0 {
                    out.push(',');
                }
                write(item, out);
            }
            out.push(']');
        }),
        Value::Object(members) => deeper(|| {
            out.push('{');
            for (index, (key, value)) in members.iter().enumerate() {
                if index > 0 {
                    out.push(',');
                }
                write_string(key, out);
                out.push(':');
                write(value, out);
            }
            out.push('}');
        }),
    }
}

fn write_string(mut text: &str, out: &mut String) {
    out.push('"');
    while let Some(at) = text.bytes().position(|byte| matches!(byte, b'"' | b'\\' | ..0x20 | 0x7F)) {
        out.push_str(&text[..at]);
        match text.as_bytes()[at] {
            b'"' => out.push_str("\\\""),
            b'\\' => out.push_str("\\\\"),
            b'\n' => out.push_str("\\n"),
            b'\r' => out.push_str("\\r"),
            b'\t' => out.push_str("\\t"),
            0x08 => out.push_str("\\b"),
            0x0C => out.push_str("\\f"),
            byte => drop(write!(out, "\\u{byte:04x}")),
        }
        text = &text[at + 1..];
    }
    out.push_str(text);
    out.push('"');
}

pub(crate) fn to_json(value: &Value<'_>) -> String {
    let mut json = String::new();
    write(value, &mut json);
    json
}

/// Returns a string as it is, and anything else as JSON.
pub(crate) fn to_text<'a>(value: &Value<'a>) -> Str<'a> {
    value.as_str().cloned().unwrap_or_else(|| to_json(value).into())
}

/// Returns a value as JSON. If the JSON is long, its middle is omitted.
pub(crate) fn abbreviated(value: &Value<'_>) -> String {
    let json = to_json(value);
    if json.len() <= MAX_SHOWN_BYTES {
        return json;
    }
    let close = if json.ends_with(['"', ']', '}']) { &json[json.len() - 1..] } else { "" };
    let end = (0..=MAX_SHOWN_BYTES - 3 - close.len()).rfind(|end| json.is_char_boundary(*end)).unwrap_or(0);
    format!("{}...{close}", &json[..end])
}

/// Returns the type and the value, as in `number (5)`.
pub(crate) fn described(value: &Value<'_>) -> String {
    format!("{} ({})", value.type_name(), abbreviated(value))
}
