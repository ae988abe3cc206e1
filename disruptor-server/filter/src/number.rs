//! Numbers with jq's semantics. A literal keeps all its digits, but arithmetic uses doubles.

use std::cmp::Ordering;
use std::fmt::Write;

use crate::meter::spend;

/// The number of significant digits that are used when a literal is converted to a double.
const DOUBLE_DIGITS: usize = 17;

/// Literals with a larger exponent become infinite or zero.
const MAX_EXPONENT: i64 = 999_999_999;

/// The kind of number that a string represents.
pub(crate) enum Parsed {
    /// A finite decimal, which the other functions here accept.
    Literal,
    Double(f64),
}

/// Checks a number. Like jq, it accepts more than JSON does: `+1`, `.5`, `1.`, `007`, `nan`, `Infinity`.
pub(crate) fn parse(text: &str) -> Option<Parsed> {
    let body = unsigned(text).as_bytes();
    let digits = |from: usize| body[from..].iter().take_while(|byte| byte.is_ascii_digit()).count();
    let (mut end, mut count) = (digits(0), digits(0));
    if body.get(end) == Some(&b'.') {
        count += digits(end + 1);
        end = count + 1;
    }
    let infinity = if text.starts_with('-') { f64::NEG_INFINITY } else { f64::INFINITY };
    if count == 0 {
        return match &body.to_ascii_lowercase()[..] {
            b"nan" | b"snan" => Some(Parsed::Double(f64::NAN)),
            b"inf" | b"infinity" => Some(Parsed::Double(infinity)),
            _ => None,
        };
    }
    let exponent = match &body[end..] {
        [] => return Some(Parsed::Literal),
        [b'e' | b'E', b'+' | b'-', exponent @ ..] | [b'e' | b'E', exponent @ ..] => exponent,
        _ => return None,
    };
    if exponent.is_empty() || !exponent.iter().all(u8::is_ascii_digit) {
        return None;
    }
    if exponent.len() < 9 {
        return Some(Parsed::Literal);
    }
    let decimal = Decimal::new(text);
    Some(match decimal.point() {
        point if point.abs() <= MAX_EXPONENT => Parsed::Literal,
        point if point > 0 && !decimal.digits.is_empty() => Parsed::Double(infinity),
        _ => Parsed::Double(0.0),
    })
}

pub(crate) fn unsigned(literal: &str) -> &str {
    literal.strip_prefix(['-', '+']).unwrap_or(literal)
}

pub(crate) fn is_zero(literal: &str) -> bool {
    !literal.bytes().take_while(|byte| !matches!(byte, b'e' | b'E')).any(|byte| matches!(byte, b'1'..=b'9'))
}

/// A literal as `digits` times ten to the `exponent`.
struct Decimal {
    is_negative: bool,
    /// The digits without leading zeros. For zero, the string is empty.
    digits: String,
    exponent: i64,
}

impl Decimal {
    fn new(literal: &str) -> Self {
        let body = unsigned(literal);
        let (mantissa, exponent) = body.split_once(['e', 'E']).unwrap_or((body, "0"));
        let (whole, fraction) = mantissa.split_once('.').unwrap_or((mantissa, ""));
        let huge = if exponent.starts_with('-') { i64::MIN } else { i64::MAX };
        let exponent = exponent.parse().unwrap_or(huge).clamp(i64::MIN / 2, i64::MAX / 2);
        Self {
            is_negative: literal.starts_with('-'),
            digits: whole.chars().chain(fraction.chars()).skip_while(|digit| *digit == '0').collect(),
            exponent: exponent - fraction.len() as i64,
        }
    }

    /// The number of digits before the decimal point. It is negative if zeros follow the point, as in
    /// `0.001`.
    fn point(&self) -> i64 {
        self.digits.len().max(1) as i64 + self.exponent
    }

    fn sign(&self) -> i8 {
        match (self.digits.is_empty(), self.is_negative) {
            (true, _) => 0,
            (false, true) => -1,
            (false, false) => 1,
        }
    }

    fn write(&self, is_scientific: bool, out: &mut String) {
        let digits = if self.digits.is_empty() { "0" } else { &self.digits };
        if self.is_negative {
            out.push('-');
        }
        let point = if is_scientific { 1 } else { self.point() };
        let zeros = |count: i64| std::iter::repeat_n('0', count.max(0) as usize);
        let (whole, fraction) = digits.split_at(point.clamp(0, digits.len() as i64) as usize);
        out.push_str(if whole.is_empty() { "0" } else { whole });
        out.extend(zeros(point - digits.len() as i64));
        if !fraction.is_empty() {
            out.push('.');
            out.extend(zeros(-point));
            out.push_str(fraction);
        }
    }
}

#[inline]
pub(crate) fn to_double(literal: &str) -> f64 {
    match small_integer(literal) {
        Some(integer) => integer as f64,
        None if literal.len() <= DOUBLE_DIGITS => literal.parse().unwrap_or(f64::NAN),
        None => spend(literal.len()).map_or(f64::NAN, |()| rounded(literal)),
    }
}

/// Reads the most common literals: small integers, which a double represents exactly.
#[inline]
fn small_integer(literal: &str) -> Option<i64> {
    let append =
        |number: i64, digit: u8| digit.is_ascii_digit().then(|| number * 10 + i64::from(digit - b'0'));
    if literal.len() <= 15 { literal.bytes().try_fold(0, append) } else { None }
}

/// jq rounds to 17 digits, ties to even, before it looks for the nearest double.
fn rounded(literal: &str) -> f64 {
    let Decimal { is_negative, digits, exponent } = Decimal::new(literal);
    let (head, tail) = digits.split_at(digits.len().min(DOUBLE_DIGITS));
    let head: u64 = head.parse().unwrap_or(0);
    let rounds_up = match tail.trim_end_matches('0').cmp("5") {
        Ordering::Equal => head % 2 == 1,
        order => order.is_gt(),
    };
    let sign = if is_negative { "-" } else { "" };
    let text = format!("{sign}{}e{}", head + u64::from(rounds_up), exponent + tail.len() as i64);
    text.parse().unwrap_or(f64::NAN)
}

/// Compares two literals exactly.
pub(crate) fn compare(left: &str, right: &str) -> Ordering {
    if let (Some(left), Some(right)) = (small_integer(left), small_integer(right)) {
        return left.cmp(&right);
    }
    // Short literals can be compared as doubles, because distinct decimals of up to 15 digits always convert
    // to distinct doubles.
    let is_short = |text: &str| text.len() <= 15 && !text.bytes().any(|byte| matches!(byte, b'e' | b'E'));
    if is_short(left) && is_short(right) {
        return to_double(left).partial_cmp(&to_double(right)).unwrap_or(Ordering::Equal);
    }
    if spend(left.len() + right.len()).is_err() {
        return Ordering::Less;
    }
    let (left, right) = (Decimal::new(left), Decimal::new(right));
    if left.sign() != right.sign() || left.sign() == 0 {
        return left.sign().cmp(&right.sign());
    }
    let order = (left.point(), left.digits.trim_end_matches('0'))
        .cmp(&(right.point(), right.digits.trim_end_matches('0')));
    if left.is_negative { order.reverse() } else { order }
}

/// Writes a literal with all its digits, in the notation of the General Decimal Arithmetic specification.
pub(crate) fn write_literal(literal: &str, out: &mut String) {
    let body = literal.strip_prefix('-').unwrap_or(literal).as_bytes();
    let is_canonical = match body {
        [b'0', b'.', fraction @ ..] => !fraction.is_empty() && !fraction.starts_with(b"000000"),
        [b'0'] => true,
        [b'1'..=b'9', ..] => !body.ends_with(b"."),
        _ => false,
    };
    if is_canonical && !body.iter().any(|byte| matches!(byte, b'e' | b'E')) {
        return out.push_str(literal);
    }
    let decimal = Decimal::new(literal);
    let is_scientific = decimal.exponent > 0 || decimal.point() < -5;
    decimal.write(is_scientific, out);
    if is_scientific {
        let _ = write!(out, "E{:+}", decimal.point() - 1);
    }
}

/// Writes the shortest decimal that uniquely identifies a double. NaN and infinity need special handling,
/// because JSON can't represent them.
pub(crate) fn write_double(number: f64, out: &mut String) {
    if number.is_nan() {
        return out.push_str("null");
    }
    if number == 0.0 {
        return out.push_str(if number.is_sign_negative() { "-0" } else { "0" });
    }
    if number.abs() < 1e15 && number as i64 as f64 == number {
        return out.push_str(itoa::Buffer::new().format(number as i64));
    }
    let mut buffer = ryu::Buffer::new();
    let shortest = buffer.format_finite(number.clamp(f64::MIN, f64::MAX));
    if (1e-4..1e15).contains(&number.abs()) {
        return out.push_str(shortest);
    }
    let mut decimal = Decimal::new(shortest);
    let (point, length) = (decimal.point(), decimal.digits.trim_end_matches('0').len());
    decimal.digits.truncate(length);
    decimal.exponent = point - length as i64;
    let is_scientific = point <= -4 || decimal.exponent > 15;
    decimal.write(is_scientific, out);
    if is_scientific {
        let _ = write!(out, "e{:+03}", point - 1);
    }
}
