//! Parses a time as glibc does in the C locale.

use std::ops::RangeInclusive;

use super::calendar::{MONTHS, Time, WEEKDAYS, days_to, expansion, weekday};

/// The values that jq returns for the weekday and the day of the year if the text doesn't determine them.
const UNKNOWN_WEEKDAY: i64 = 8;
const UNKNOWN_YEARDAY: i64 = 367;

pub(super) fn is_space(letter: char) -> bool {
    matches!(letter, ' ' | '\t'..='\r')
}

/// Returns the time, and the text after it.
pub(super) fn parse<'t>(text: &'t str, pattern: &str) -> Option<(Time, &'t str)> {
    let time = Time { year: 1900, weekday: UNKNOWN_WEEKDAY, yearday: UNKNOWN_YEARDAY, ..Time::default() };
    let mut reader = Reader { rest: text, time, ..Reader::default() };
    reader.read(pattern)?;
    Some((reader.complete(), reader.rest))
}

#[derive(Default)]
struct Reader<'t> {
    rest: &'t str,
    time: Time,
    has_date: bool,
    has_month: bool,
    has_day: bool,
    has_short_year: bool,
    has_twelve_hours: bool,
    is_afternoon: bool,
    century: Option<i64>,
    /// The number of the week, and the weekday with which weeks begin.
    week: Option<(i64, i64)>,
}

impl Reader<'_> {
    fn read(&mut self, pattern: &str) -> Option<()> {
        let mut letters = pattern.chars();
        while let Some(letter) = letters.next() {
            if letter == '%' {
                // Extensions: `%.f` is an optional point with a fraction, and `%:z` is `%z`.
                if let Some(rest) = letters.as_str().strip_prefix(".f") {
                    letters = rest.chars();
                    if self.rest.starts_with('.') {
                        self.read(".%f")?;
                    }
                    continue;
                }
                self.convert(
                    letters.find(|it| !matches!(it, '_' | '-' | '^' | '#' | ':' | '0'..='9' | 'E' | 'O'))?,
                )?;
            } else if is_space(letter) {
                self.skip_spaces();
            } else {
                self.rest = self.rest.strip_prefix(letter)?;
            }
        }
        Some(())
    }

    fn skip_spaces(&mut self) {
        self.rest = self.rest.trim_start_matches(is_space);
    }

    fn convert(&mut self, conversion: char) -> Option<()> {
        self.has_date |= "bBhCdemyY".contains(conversion);
        self.has_month |= "bBhm".contains(conversion);
        self.has_day |= "de".contains(conversion);
        match conversion {
            'a' | 'A' => self.time.weekday = self.name(&WEEKDAYS)?,
            'b' | 'B' | 'h' => self.time.month = self.name(&MONTHS)?,
            'C' => self.century = Some(self.number(0..=99)?),
            'd' | 'e' => self.time.day = self.number(1..=31)?,
            'f' => self.time.fraction = format!(".{}", self.digits()).parse().ok()?,
            'H' | 'k' => (self.time.hour, self.has_twelve_hours) = (self.number(0..=23)?, false),
            'I' | 'l' => (self.time.hour, self.has_twelve_hours) = (self.number(1..=12)? % 12, true),
            'j' => self.time.yearday = self.number(1..=366)? - 1,
            'm' => self.time.month = self.number(1..=12)? - 1,
            'M' => self.time.minute = self.number(0..=59)?,
            'n' | 't' => self.skip_spaces(),
            'p' => self.is_afternoon = self.name(&["AM", "PM"])? == 1,
            's' => self.time = Time::at(self.digits().parse().ok()?)?,
            'S' => self.time.second = self.number(0..=61)?,
            'u' => self.time.weekday = self.number(1..=7)? % 7,
            'w' => self.time.weekday = self.number(0..=6)?,
            'U' | 'W' => self.week = Some((self.number(0..=53)?, i64::from(conversion == 'W'))),
            'g' => _ = self.number(0..=99)?,
            'G' => _ = self.digits().chars().next()?,
            'V' => _ = self.number(0..=53)?,
            'y' => (self.time.year, self.has_short_year) = (1969 + (self.number(0..=99)? + 31) % 100, true),
            'Y' => (self.time.year, self.has_short_year) = (self.number(0..=9999)?, false),
            'z' => {
                self.skip_spaces();
                (self.time.offset, self.rest) = offset(self.rest)?;
            }
            'Z' => self.rest = self.rest.trim_start_matches(is_space).trim_start_matches(|it| !is_space(it)),
            '%' => self.rest = self.rest.strip_prefix('%')?,
            _ => self.read(expansion(conversion)?)?,
        }
        Some(())
    }

    fn digits(&mut self) -> &str {
        let digits;
        (digits, self.rest) = self.rest.split_at(self.rest.bytes().take_while(u8::is_ascii_digit).count());
        digits
    }

    /// Reads digits, and stops when any further digit would put the number out of range.
    fn number(&mut self, range: RangeInclusive<i64>) -> Option<i64> {
        self.skip_spaces();
        let (mut number, mut length) = (0, 0);
        for digit in self.rest.bytes().take(range.end().ilog10() as usize + 1).take_while(u8::is_ascii_digit)
        {
            if number * 10 > *range.end() {
                break;
            }
            (number, length) = (number * 10 + i64::from(digit - b'0'), length + 1);
        }
        self.rest = &self.rest[length..];
        (length > 0 && range.contains(&number)).then_some(number)
    }

    /// Reads a name or its first three letters, in any case, and returns its index.
    fn name(&mut self, names: &[&str]) -> Option<i64> {
        let is_next =
            |name: &&str| self.rest.get(..name.len()).is_some_and(|it| it.eq_ignore_ascii_case(name));
        let found = |(index, name): (i64, &&str)| {
            Some((index, [*name, &name[..name.len().min(3)]].into_iter().find(is_next)?.len()))
        };
        let (index, length) = (0..).zip(names).find_map(found)?;
        self.rest = &self.rest[length..];
        Some(index)
    }

    /// Fills in the fields that can be derived from the parsed fields.
    fn complete(&self) -> Time {
        let mut time = self.time;
        if self.has_twelve_hours && self.is_afternoon {
            time.hour += 12;
        }
        if let Some(century) = self.century {
            time.year = century * 100 + if self.has_short_year { time.year % 100 } else { 0 };
        }
        let new_year = days_to(time.year, 0);
        let has_weekday = time.weekday != UNKNOWN_WEEKDAY;
        let week = self.week.filter(|_| has_weekday);
        if let Some((week, first)) =
            week.filter(|_| time.yearday == UNKNOWN_YEARDAY && !(self.has_month && self.has_day))
        {
            let first_week = (first - weekday(new_year)).rem_euclid(7);
            time.yearday = first_week + (week - 1) * 7 + (time.weekday - first).rem_euclid(7);
        }
        if time.yearday != UNKNOWN_YEARDAY && (week.is_some() || self.has_date && !has_weekday) {
            let month = (0..12).rfind(|it| days_to(time.year, *it) <= new_year + time.yearday).unwrap_or(0);
            if !self.has_month {
                time.month = month;
            }
            if !self.has_day {
                time.day = new_year + time.yearday - days_to(time.year, month) + 1;
            }
        }
        if self.has_date && !has_weekday {
            time.weekday = weekday(time.days());
        }
        if self.has_date && time.yearday == UNKNOWN_YEARDAY {
            time.yearday = time.days() - new_year;
        }
        time
    }
}

/// Reads `Z`, `+hh`, `+hhmm` or `+hh:mm`, and returns the seconds east of UTC, and the text after it.
fn offset(text: &str) -> Option<(i64, &str)> {
    fn two_digits(text: &str) -> Option<(i64, &str)> {
        let (digits, rest) =
            text.split_at_checked(2).filter(|(it, _)| it.bytes().all(|it| it.is_ascii_digit()))?;
        Some((digits.parse().ok()?, rest))
    }
    if let Some(rest) = text.strip_prefix('Z') {
        return Some((0, rest));
    }
    let (hours, rest) = two_digits(text.strip_prefix(['+', '-'])?)?;
    let behind_colon = rest.strip_prefix(':').unwrap_or(rest);
    let has_minutes = behind_colon.starts_with(|letter: char| letter.is_ascii_digit());
    let (minutes, rest) = if has_minutes { two_digits(behind_colon)? } else { (0, rest) };
    let sign = if text.starts_with('-') { -1 } else { 1 };
    (minutes < 60).then_some((sign * (hours * 3600 + minutes * 60), rest))
}
