//! Builtins for dates. A broken-down time is an array of the fields of [`Time`].

use super::calendar::Time;
use super::strings::both;
use super::{Table, strftime, strptime};
use crate::meter::spend;
use crate::operators::Outcome;
use crate::value::Value;

pub(super) const TABLE: Table = &[
    ("gmtime", 0, |input, _| {
        let seconds = input.as_f64().ok_or("gmtime() requires numeric inputs")?;
        Ok(fields(&Time { fraction: seconds - seconds.floor(), ..at(seconds)? }).into())
    }),
    ("mktime", 0, |input, _| {
        let fields = input.as_array().ok_or("mktime requires array inputs")?;
        seconds(&from_fields(fields).ok_or("mktime requires parsed datetime inputs")?)
    }),
    ("strftime", 1, |input, pattern| {
        let wrong = "strftime/1 requires parsed datetime inputs";
        let time = match input.as_f64() {
            Some(seconds) => Some(at(seconds)?),
            None => from_fields(input.as_array().ok_or(wrong)?).and_then(|time| Time::at(time.seconds())),
        };
        let pattern = pattern[0].as_str().ok_or("strftime/1 requires a string format")?;
        spend(pattern.len())?;
        Ok(strftime::format(&time.ok_or(wrong)?, pattern).into())
    }),
    ("strptime", 1, |input, pattern| {
        let (text, pattern) = both(&input, pattern, NO_STRINGS)?;
        let (time, rest) = parse(text, pattern)?;
        let rest = (!rest.is_empty()).then(|| rest.to_owned().into());
        Ok(fields(&time).into_iter().chain(rest).collect())
    }),
    ("fromdate", 0, |input, _| {
        let text = input.as_str().ok_or(NO_STRINGS)?;
        match parse(text, "%Y-%m-%dT%H:%M:%SZ") {
            Ok((time, _)) => seconds(&time),
            Err(error) => rfc_3339(text).map(Value::Double).ok_or(error),
        }
    }),
];

const NO_STRINGS: &str = "strptime/1 requires string inputs and arguments";

fn at(seconds: f64) -> Result<Time, String> {
    let time = if seconds.is_nan() { None } else { Time::at(seconds as i64) };
    Ok(time.ok_or("error converting number of seconds since epoch to datetime")?)
}

/// Converts a time to seconds since 1970. Like jq, this fails for the last two seconds of 1969, because jq
/// uses -1 and -2 as error codes.
fn seconds<'a>(time: &Time) -> Outcome<'a> {
    match time.seconds() {
        -2 => Err("mktime not supported on this platform".to_owned()),
        seconds if seconds == -1 || Time::at(seconds).is_none() => {
            Err("invalid gmtime representation".to_owned())
        }
        seconds => Ok((seconds as f64).into()),
    }
}

fn fields<'a>(time: &Time) -> Vec<Value<'a>> {
    let Time { year, month, day, hour, minute, second, weekday, yearday, .. } = *time;
    let mut fields = [year, month, day, hour, minute, second, weekday, yearday].map(|field| field as f64);
    fields[5] += time.fraction;
    fields.map(Value::Double).into()
}

fn from_fields(given: &[Value<'_>]) -> Option<Time> {
    let mut fields = [1900, 0, 0, 0, 0, 0, 0, 0];
    for (field, value) in fields.iter_mut().zip(given) {
        *field = (value.as_f64().filter(|number| !number.is_nan())? as i32).into();
    }
    let [year, month, day, hour, minute, second, weekday, yearday] = fields;
    Some(Time { year, month, day, hour, minute, second, weekday, yearday, ..Time::default() })
}

fn parse<'t>(text: &'t str, pattern: &str) -> Result<(Time, &'t str), String> {
    spend(text.len() + 8 * pattern.len())?;
    let parsed = strptime::parse(text, pattern);
    let parsed = parsed.filter(|(_, rest)| rest.is_empty() || rest.starts_with(strptime::is_space));
    parsed.ok_or_else(|| format!("date \"{text}\" does not match format \"{pattern}\""))
}

/// An extension to jq. Its `fromdate` rejects fractional seconds and UTC offsets, but most events have them.
fn rfc_3339(text: &str) -> Option<f64> {
    let text = text.to_ascii_uppercase();
    let (time, rest) = ["%FT%T%.f%z", "%F %T%.f%z"].iter().find_map(|it| strptime::parse(&text, it))?;
    rest.is_empty().then(|| (time.seconds() - time.offset) as f64 + time.fraction)
}
