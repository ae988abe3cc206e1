//! Numbers as spreadsheets write them.

use crate::options::DecimalMark;

/// An integer with more digits is treated as an identifier, because most JSON parsers would round it.
const MAX_INTEGER_DIGITS: usize = 15;

/// The possible thousands separators, besides the point and the comma. Whichever of those two isn't the
/// decimal mark can also separate thousands.
const GROUPING: [char; 5] = [' ', '\u{A0}', '\u{202F}', '\'', '’'];

/// The parts of a number. No digit is changed, so nothing is rounded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Number<'a> {
    sign: &'a str,
    /// The integer part, including any thousands separators.
    whole: &'a str,
    fraction: &'a str,
    /// Including the `e`.
    exponent: &'a str,
}

impl<'a> Number<'a> {
    pub(super) fn parse(text: &'a str, mark: DecimalMark) -> Option<Self> {
        if !text.starts_with(|char: char| char.is_ascii_digit() || "-+−.,".contains(char)) {
            return None;
        }
        let (mark, other) = if mark == DecimalMark::Point { ('.', ',') } else { (',', '.') };
        let are_digits = |text: &str| !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
        let unsigned = text.strip_prefix(['-', '+', '−']).unwrap_or(text);
        let (mantissa, exponent) = unsigned.split_at(unsigned.find(['e', 'E']).unwrap_or(unsigned.len()));
        let is_exponent = |power: &str| are_digits(power.strip_prefix(['-', '+']).unwrap_or(power));
        let (whole, fraction) = match mantissa.split_once(mark) {
            Some((whole, fraction)) => are_digits(fraction).then_some((whole, fraction))?,
            None => (mantissa, ""),
        };
        let is_whole = match whole.chars().find(|char| !char.is_ascii_digit()) {
            None => !mantissa.is_empty(),
            Some(grouping) if grouping == other || GROUPING.contains(&grouping) => {
                let mut groups = whole.split(grouping);
                groups
                    .next()
                    .is_some_and(|first| matches!(first.as_bytes(), [b'1'..=b'9', ..]) && first.len() <= 3)
                    && groups.all(|group| group.len() == 3 && are_digits(group))
            }
            Some(_) => false,
        };
        let sign = &text[..text.len() - unsigned.len()];
        (is_whole && exponent.get(1..).is_none_or(is_exponent)).then_some(Self {
            sign,
            whole,
            fraction,
            exponent,
        })
    }

    /// Whether the number is more likely an identifier whose exact spelling matters, such as `007`, `12E3` or
    /// a card number.
    pub(super) fn is_code(&self) -> bool {
        let is_integer = self.fraction.is_empty();
        self.whole.len() > 1 && self.whole.starts_with('0')
            || is_integer && self.exponent.len() > 1 && !self.exponent.contains(['-', '+'])
            || is_integer && self.whole.bytes().filter(u8::is_ascii_digit).count() > MAX_INTEGER_DIGITS
    }

    /// A phone number would lose its plus as a number.
    pub(super) fn has_plus(&self) -> bool {
        self.sign == "+"
    }

    /// Whether it has thousands separators.
    pub(super) fn is_grouped(&self) -> bool {
        self.separators() > 0
    }

    /// Whether it could also be a list, an address or a phone number: `100,200,300`, `555 123 456`.
    pub(super) fn is_like_list(&self) -> bool {
        self.fraction.is_empty() && self.separators() > 1
    }

    fn separators(&self) -> usize {
        self.whole.chars().filter(|char| !char.is_ascii_digit()).count()
    }

    pub(super) fn write(&self, json: &mut Vec<u8>) {
        if !matches!(self.sign, "" | "+") {
            json.push(b'-');
        }
        let whole = self.whole.trim_start_matches('0');
        json.extend(if whole.is_empty() { "0" } else { whole }.bytes().filter(u8::is_ascii_digit));
        if !self.fraction.is_empty() {
            json.push(b'.');
            json.extend_from_slice(self.fraction.as_bytes());
        }
        json.extend_from_slice(self.exponent.as_bytes());
    }
}
