//! Formats a time as glibc does in the C locale.

use super::calendar::{MONTHS, Time, WEEKDAYS, expansion};
use crate::meter::{check_room, spend};

/// The maximum field width, because a format can come from an event.
const MAX_WIDTH: usize = 1_024;

/// The cost of formatting one field.
const FIELD_OPERATIONS: usize = 16;

enum Field {
    /// A number, with its field width and its padding character.
    Number(i64, usize, char),
    Text(String),
}

pub(super) fn format(time: &Time, mut pattern: &str) -> String {
    let mut out = String::new();
    while let Some((before, spec)) = pattern.split_once('%') {
        if spend(FIELD_OPERATIONS).and(check_room(out.len())).is_err() {
            return out;
        }
        out.push_str(before);
        let behind_flags = spec.trim_start_matches(['_', '-', '0', '^', '#']);
        let behind_width = behind_flags.trim_start_matches(|letter: char| letter.is_ascii_digit());
        let flags = &spec[..spec.len() - behind_flags.len()];
        let width =
            behind_flags[..behind_flags.len() - behind_width.len()].parse().unwrap_or(0).min(MAX_WIDTH);
        let mut letters = behind_width.strip_prefix(['E', 'O']).unwrap_or(behind_width).chars();
        let conversion = letters.next();
        pattern = letters.as_str();
        let unknown = || Field::Text(format!("%{}", &spec[..spec.len() - pattern.len()]));
        let padding = flags.chars().rfind(|flag| matches!(flag, '_' | '-' | '0'));
        out += &match conversion.and_then(|it| field(time, it)).unwrap_or_else(unknown) {
            Field::Number(number, usual, default) => match (padding.unwrap_or(default), usual.max(width)) {
                ('0', width) => format!("{number:0width$}"),
                ('_', width) => format!("{number:width$}"),
                _ => format!("{number:width$}"),
            },
            Field::Text(text) => {
                let text = match conversion {
                    Some('p' | 'Z') if flags.contains('#') => text.to_lowercase(),
                    Some('a' | 'A' | 'b' | 'B' | 'h') if flags.contains('#') => text.to_uppercase(),
                    _ if flags.contains('^') && conversion != Some('P') => text.to_uppercase(),
                    _ => text,
                };
                if padding == Some('0') { format!("{text:0>width$}") } else { format!("{text:>width$}") }
            }
        };
    }
    out + pattern
}

fn field(time: &Time, conversion: char) -> Option<Field> {
    let two = |number| Field::Number(number, 2, '0');
    let spaced = |number| Field::Number(number, 2, '_');
    let plain = |number| Field::Number(number, 1, '0');
    let text = |text: &str| Field::Text(text.to_owned());
    let since_monday = (time.weekday + 6) % 7;
    // An ISO week belongs to the year of its Thursday.
    let thursday = || Time::at(time.seconds() + (3 - since_monday) * 86_400);
    Some(match conversion {
        'a' => text(&WEEKDAYS[time.weekday as usize][..3]),
        'A' => text(WEEKDAYS[time.weekday as usize]),
        'b' | 'h' => text(&MONTHS[time.month as usize][..3]),
        'B' => text(MONTHS[time.month as usize]),
        'C' => plain(time.year.div_euclid(100)),
        'd' => two(time.day),
        'e' => spaced(time.day),
        'g' => two(thursday()?.year.rem_euclid(100)),
        'G' => plain(thursday()?.year),
        'H' => two(time.hour),
        'I' => two((time.hour + 11) % 12 + 1),
        'j' => Field::Number(time.yearday + 1, 3, '0'),
        'k' => spaced(time.hour),
        'l' => spaced((time.hour + 11) % 12 + 1),
        'm' => two(time.month + 1),
        'M' => two(time.minute),
        'n' => text("\n"),
        'p' => text(if time.hour < 12 { "AM" } else { "PM" }),
        'P' => text(if time.hour < 12 { "am" } else { "pm" }),
        's' => Field::Number(time.seconds(), 1, '_'),
        'S' => two(time.second),
        't' => text("\t"),
        'u' => plain(since_monday + 1),
        'U' => two((time.yearday + 7 - time.weekday) / 7),
        'V' => two(thursday()?.yearday / 7 + 1),
        'w' => plain(time.weekday),
        'W' => two((time.yearday + 7 - since_monday) / 7),
        'y' => two(time.year.rem_euclid(100)),
        'Y' => plain(time.year),
        'z' => text("+0000"),
        'Z' => text("GMT"),
        '%' => text("%"),
        _ => Field::Text(format(time, expansion(conversion)?)),
    })
}
