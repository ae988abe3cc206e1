//! Writes JSON on one line, and values in error messages.

use std::fmt::Write;

use crate::limits::Limit;
use crate::meter::{exceed, free_bytes, nested, spend, spend_scan};
use crate::number;
use crate::value::{Map, Str, Value};

/// The longest value that an error message shows in full.
const MAX_SHOWN_BYTES: usize = 29;

/// Appends a value to `out`. Returns `None` soon after `out` exceeds `max_bytes`, or if a charge fails. A
/// value can contain many references to the same value, so its JSON can be far larger than its size in
/// memory.
pub(crate) fn write(value: &Value<'_>, out: &mut String, max_bytes: usize) -> Option<()> {
    spend(0).ok()?;
    match value {
        Value::Null => out.push_str("null"),
        Value::Bool(value) => out.push_str(if *value { "true" } else { "false" }),
        Value::Double(number) => number::write_double(*number, out),
        Value::Literal(text) => spend_scan(text.len()).ok().map(|()| number::write_literal(text, out))?,
        Value::String(text) => write_string(text, out, max_bytes)?,
        Value::Array(items) => nested(|| write_array(items, out, max_bytes)).ok()??,
        Value::Object(members) => nested(|| write_object(members, out, max_bytes)).ok()??,
    }
    (out.len() <= max_bytes).then_some(())
}

fn write_array(items: &[Value<'_>], out: &mut String, max_bytes: usize) -> Option<()> {
    out.push('[');
    for (index, item) in items.iter().enumerate() {
        if index > 0 {
            out.push(',');
        }
        write(item, out, max_bytes)?;
    }
    out.push(']');
    Some(())
}

fn write_object(members: &Map<'_>, out: &mut String, max_bytes: usize) -> Option<()> {
    out.push('{');
    for (index, (key, value)) in members.iter().enumerate() {
        if index > 0 {
            out.push(',');
        }
        write_string(key, out, max_bytes)?;
        out.push(':');
        write(value, out, max_bytes)?;
    }
    out.push('}');
    Some(())
}

fn write_string(mut text: &str, out: &mut String, max_bytes: usize) -> Option<()> {
    // Cut an overlong string before escaping it. Keep a few bytes more than `max_bytes`, so that the caller
    // still sees that the limit was exceeded.
    text = prefix(text, max_bytes.saturating_add(4));
    spend_scan(text.len()).ok()?;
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
        if out.len() > max_bytes {
            return None;
        }
    }
    out.push_str(text);
    out.push('"');
    Some(())
}

/// Returns the longest prefix that has at most `max_bytes`.
#[inline]
pub(crate) fn prefix(text: &str, max_bytes: usize) -> &str {
    (0..=max_bytes.min(text.len())).rev().find_map(|end| text.get(..end)).unwrap_or_default()
}

pub(crate) fn to_json(value: &Value<'_>) -> String {
    let mut json = String::new();
    if write(value, &mut json, free_bytes()).is_none() {
        exceed(Limit::Memory);
        return String::new();
    }
    json
}

/// Returns a string unchanged, and any other value as JSON.
pub(crate) fn to_text<'a>(value: &Value<'a>) -> Str<'a> {
    value.as_str().cloned().unwrap_or_else(|| to_json(value).into())
}

/// Returns a value as JSON. If the JSON is long, its middle is omitted.
pub(crate) fn abbreviated(value: &Value<'_>) -> String {
    let mut json = String::new();
    if write(value, &mut json, MAX_SHOWN_BYTES).is_some() {
        return json;
    }
    let close = match value {
        Value::String(_) => "\"",
        Value::Array(_) => "]",
        Value::Object(_) => "}",
        _ => "",
    };
    format!("{}...{close}", prefix(&json, MAX_SHOWN_BYTES - 3 - close.len()))
}

/// Returns the type and the value, as in `number (5)`.
pub(crate) fn described(value: &Value<'_>) -> String {
    format!("{} ({})", value.type_name(), abbreviated(value))
}
