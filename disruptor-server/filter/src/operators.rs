//! Arithmetic and comparisons.

use crate::json::described;
use crate::meter::{Charged, check_room, nested, refuse_comparison, spend, spend_scan};
use crate::number;
use crate::value::{Map, Shared, Str, Value};

/// A value, or the message of an error that `try` can catch.
pub(crate) type Outcome<'a> = Result<Value<'a>, String>;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Operator {
    Add,
    Subtract,
    Multiply,
    Divide,
    Remainder,
    Equal,
    NotEqual,
    Less,
    LessOrEqual,
    Greater,
    GreaterOrEqual,
    /// The operator of `//=`.
    Otherwise,
}

impl Operator {
    #[inline]
    pub(crate) fn apply<'a>(self, left: Value<'a>, right: &Value<'a>) -> Outcome<'a> {
        Ok(Value::Bool(match self {
            Self::Add => return add(left, right),
            Self::Subtract => return subtract(left, right),
            Self::Multiply => return multiply(left, right),
            Self::Divide => return divide(&left, right),
            Self::Remainder => return remainder(&left, right),
            Self::Otherwise => return Ok(if left.is_true() { left } else { right.clone() }),
            _ => self.compare(&left, right),
        }))
    }

    #[inline]
    fn compare(self, left: &Value<'_>, right: &Value<'_>) -> bool {
        if let (Value::String(text), other) | (other, Value::String(text)) = (left, right)
            && let Some(number) = other.as_f64()
            && (!matches!(self, Self::Equal | Self::NotEqual) || text.trim().parse() == Ok(number))
        {
            refuse_comparison();
        }
        match self {
            Self::Equal => left.equals(right),
            Self::NotEqual => !left.equals(right),
            Self::Less => left.compare(right).is_lt(),
            Self::LessOrEqual => left.compare(right).is_le(),
            Self::Greater => left.compare(right).is_gt(),
            _ => left.compare(right).is_ge(),
        }
    }
}

/// Returns a message such as `null (null) and number (1) cannot be divided`.
pub(crate) fn mismatch(left: &Value<'_>, right: &Value<'_>, what: &str) -> String {
    format!("{} and {} cannot {what}", described(left), described(right))
}

fn doubles(left: &Value<'_>, right: &Value<'_>, what: &str) -> Result<(f64, f64), String> {
    left.as_f64().zip(right.as_f64()).ok_or_else(|| mismatch(left, right, what))
}

pub(crate) fn add<'a>(left: Value<'a>, right: &Value<'a>) -> Outcome<'a> {
    spend(0)?;
    Ok(match (left, right) {
        (Value::Null, _) => right.clone(),
        (left, Value::Null) => left,
        (Value::String(left), Value::String(right)) => left.append(right)?.into(),
        (Value::Array(mut left), Value::Array(right)) => {
            left.edit(right.len())?.extend_from_slice(right);
            Value::Array(left)
        }
        (Value::Object(mut left), Value::Object(right)) => {
            for (key, value) in right.iter() {
                left.edit(1)?.insert(key.as_key()?.clone(), value.clone());
            }
            Value::Object(left)
        }
        (left, _) => doubles(&left, right, "be added").map(|(left, right)| left + right)?.into(),
    })
}

pub(crate) fn subtract<'a>(left: Value<'a>, right: &Value<'a>) -> Outcome<'a> {
    Ok(match (left, right) {
        (Value::Array(mut left), Value::Array(right)) => {
            left.edit(0)?.retain(|item| spend(0).is_ok() && !right.iter().any(|other| item.equals(other)));
            Value::Array(left)
        }
        (left, _) => doubles(&left, right, "be subtracted").map(|(left, right)| left - right)?.into(),
    })
}

fn multiply<'a>(left: Value<'a>, right: &Value<'a>) -> Outcome<'a> {
    match (left, right) {
        (Value::Object(mut left), Value::Object(right)) => {
            merge(&mut left, right)?;
            Ok(Value::Object(left))
        }
        (left, _) => match (left.as_str().zip(right.as_f64()), right.as_str().zip(left.as_f64())) {
            (Some((text, times)), _) | (_, Some((text, times))) => repeat(text, times),
            _ => doubles(&left, right, "be multiplied").map(|(left, right)| (left * right).into()),
        },
    }
}

fn merge<'a>(left: &mut Shared<Map<'a>>, right: &Map<'a>) -> Charged {
    for (key, new) in right {
        match (left.edit(1)?.entry(key.as_key()?.clone()).or_default(), new) {
            (Value::Object(old), Value::Object(new)) => nested(|| merge(old, new))??,
            (old, _) => *old = new.clone(),
        }
    }
    Ok(())
}

fn repeat<'a>(text: &str, times: f64) -> Outcome<'a> {
    if times < 0.0 || times.is_nan() {
        return Ok(Value::Null);
    }
    let bytes = text.len().saturating_mul(times as usize);
    if bytes >= i32::MAX as usize {
        return Err("Repeat string result too long".to_owned());
    }
    check_room(bytes)?;
    Ok(text.repeat(times as usize).into())
}

fn divide<'a>(left: &Value<'a>, right: &Value<'a>) -> Outcome<'a> {
    if let (Value::String(text), Value::String(separator)) = (left, right) {
        return split(text, separator);
    }
    match doubles(left, right, "be divided")? {
        (_, 0.0) => Err(mismatch(left, right, "be divided because the divisor is zero")),
        (left, right) => Ok((left / right).into()),
    }
}

pub(crate) fn split<'a>(text: &Str<'a>, separator: &str) -> Outcome<'a> {
    spend_scan(text.len() + separator.len())?;
    if text.is_empty() || separator.is_empty() {
        return Ok(text.char_indices().map(|(at, letter)| text.slice(at..at + letter.len_utf8())).collect());
    }
    let mut start = 0;
    let ends = text.match_indices(separator).map(|(at, _)| at).chain([text.len()]);
    Ok(ends.map(|end| text.slice(std::mem::replace(&mut start, end + separator.len())..end)).collect())
}

fn remainder<'a>(left: &Value<'a>, right: &Value<'a>) -> Outcome<'a> {
    let (dividend, divisor) = doubles(left, right, "be divided (remainder)")?;
    if dividend.is_nan() || divisor.is_nan() {
        return Ok(f64::NAN.into());
    }
    match divisor as i64 {
        0 => Err(mismatch(left, right, "be divided (remainder) because the divisor is zero")),
        divisor => Ok(((dividend as i64).wrapping_rem(divisor) as f64).into()),
    }
}

/// Negates a number. A literal keeps its digits.
pub(crate) fn negate<'a>(value: &Value<'a>) -> Outcome<'a> {
    if let Value::Literal(text) = value {
        spend_scan(text.len())?;
    }
    match value {
        Value::Double(number) => Ok((-number).into()),
        Value::Literal(text) if text.starts_with('-') || number::is_zero(text) => Ok(magnitude(text)),
        Value::Literal(text) => Ok(Value::Literal(format!("-{}", number::unsigned(text)).into())),
        _ => Err(format!("{} cannot be negated", described(value))),
    }
}

/// Returns a literal without its sign.
pub(crate) fn magnitude<'a>(literal: &Str<'a>) -> Value<'a> {
    Value::Literal(literal.slice(literal.len() - number::unsigned(literal).len()..literal.len()))
}
