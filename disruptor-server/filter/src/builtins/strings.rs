//! Builtins for strings, and conversions from and to them.

use super::Table;
use crate::json::{self, described, to_json, to_text};
use crate::meter::{check_room, spend, spend_bulk, spend_scan};
use crate::operators::{Outcome, split};
use crate::value::{Str, Value};

pub(super) const TABLE: Table = &[
    ("tostring", 0, |input, _| Ok(to_text(&input).into())),
    ("tojson", 0, |input, _| Ok(to_json(&input).into())),
    ("fromjson", 0, |input, _| from_json(&input)),
    ("tonumber", 0, |input, _| match &input {
        Value::Double(_) | Value::Literal(_) => Ok(input),
        Value::String(text) => {
            spend_scan(text.len())?;
            Value::number(text.clone()).ok_or_else(|| unparsable(&input, "number"))
        }
        _ => Err(unparsable(&input, "number")),
    }),
    ("toboolean", 0, |input, _| match &input {
        Value::Bool(_) => Ok(input),
        _ => input
            .as_str()
            .and_then(|it| it.parse().ok())
            .map(Value::Bool)
            .ok_or_else(|| unparsable(&input, "boolean")),
    }),
    ("utf8bytelength", 0, |input, _| match &input {
        Value::String(text) => Ok(text.len().into()),
        _ => Err(format!("{} only strings have UTF-8 byte length", described(&input))),
    }),
    ("tobytes", 0, |input, _| match &input {
        Value::String(text) => Ok(text.bytes().map(usize::from).collect()),
        Value::Array(_) => Ok(input),
        _ => Err(format!("{} cannot be converted to bytes", described(&input))),
    }),
    ("explode", 0, |input, _| Ok(letters(&input)?.chars().map(|letter| letter as usize).collect())),
    ("implode", 0, |input, _| implode(&input)),
    ("ascii_downcase", 0, |input, _| Ok(letters(&input)?.to_ascii_lowercase().into())),
    ("ascii_upcase", 0, |input, _| Ok(letters(&input)?.to_ascii_uppercase().into())),
    ("startswith", 1, |input, affix| {
        both(&input, affix, STARTS).map(|(text, it)| text.starts_with(it).into())
    }),
    ("endswith", 1, |input, affix| both(&input, affix, ENDS).map(|(text, it)| text.ends_with(it).into())),
    ("ltrimstr", 1, |input, affix| {
        let (text, affix) = both(&input, affix, STARTS)?;
        Ok(if text.starts_with(affix) { text.slice(affix.len()..text.len()).into() } else { input })
    }),
    ("rtrimstr", 1, |input, affix| {
        let (text, affix) = both(&input, affix, ENDS)?;
        Ok(if text.ends_with(affix) { text.slice(0..text.len() - affix.len()).into() } else { input })
    }),
    ("trim", 0, |input, _| trim(&input, true, true)),
    ("ltrim", 0, |input, _| trim(&input, true, false)),
    ("rtrim", 0, |input, _| trim(&input, false, true)),
    ("split", 1, |input, separator| {
        both(&input, separator, "split input and separator must be strings")
            .and_then(|(text, it)| split(text, it))
    }),
];

const STARTS: &str = "startswith() requires string inputs";
const ENDS: &str = "endswith() requires string inputs";

/// Returns the input and the argument, if both are strings.
pub(super) fn both<'v, 'a>(
    input: &'v Value<'a>,
    arguments: &'v [Value<'a>],
    message: &str,
) -> Result<(&'v Str<'a>, &'v str), String> {
    let (text, argument) = input.as_str().zip(arguments[0].as_str()).ok_or(message)?;
    spend_bulk(argument.len())?;
    Ok((text, argument))
}

fn letters<'v>(input: &'v Value<'_>) -> Result<&'v str, String> {
    let text = input.as_str().ok_or("explode input must be a string")?;
    check_room(text.len())?;
    Ok(text)
}

fn unparsable(input: &Value<'_>, kind: &str) -> String {
    format!("{} cannot be parsed as a {kind}", described(input))
}

fn trim<'a>(input: &Value<'a>, start: bool, end: bool) -> Outcome<'a> {
    let text = input.as_str().ok_or("trim input must be a string")?;
    let kept = if end { text.trim_end() } else { text };
    let skipped = if start { kept.len() - kept.trim_start().len() } else { 0 };
    spend_scan(skipped + text.len() - kept.len())?;
    Ok(text.slice(skipped..kept.len()).into())
}

fn implode<'a>(input: &Value<'a>) -> Outcome<'a> {
    let letter = |item: &Value<'a>| match item.as_f64().filter(|code| !code.is_nan()) {
        Some(code) => Ok(u32::try_from(code as i64).ok().and_then(char::from_u32).unwrap_or('\u{fffd}')),
        None => Err(format!("{} can't be imploded, unicode codepoint needs to be numeric", described(item))),
    };
    let codes = input.as_array().ok_or("implode input must be an array")?;
    spend(codes.len())?;
    Ok(codes.iter().map(letter).collect::<Result<String, _>>()?.into())
}

fn from_json<'a>(input: &Value<'a>) -> Outcome<'a> {
    let text = input.as_str().ok_or_else(|| format!("{} only strings can be parsed", described(input)))?;
    spend_scan(text.len())?;
    let value = match text {
        Str::Borrowed(text) => json::read(text),
        Str::Owned(text) => json::read(text).map(|value| value.detached()),
    };
    // As in jq, `fromjson` rejects an unpaired surrogate. `json::read` accepts one, because events may
    // contain them, so check separately.
    let may_have_half = text.contains("\\ud") || text.contains("\\uD");
    let value = value.filter(|_| !may_have_half || json::diagnose(text).is_none());
    value.ok_or_else(|| format!("{} (while parsing '{}')", json::diagnose(text).unwrap_or_default(), &**text))
}
