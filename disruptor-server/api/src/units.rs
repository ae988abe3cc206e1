//! Durations, sizes and lists of cores, as people write them.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use serde::de::{Deserialize, Deserializer, Error};
use serde::{Serialize, Serializer};

/// A duration with its unit: `"10 ms"`, `"1.5 s"`, `"1 h 30 min"`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct TimeSpan(pub Duration);

/// A number of bytes: `"64 MiB"`, `"1 GB"`, or a plain number.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct ByteSize(pub u64);

/// A list of CPU cores: `"0-3,8"`, `2` or `[2, 3]`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CoreList(pub Vec<usize>);

/// The cores for threads that aren't pinned individually: `"auto"`, or a list.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Cores {
    /// The engine chooses the cores.
    Auto,
    /// Each thread gets one of these cores.
    List(CoreList),
}

/// Which events are kept: `"all"`, a maximum age such as `"7 days"`, or a maximum size such as `"10 GiB"`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum Retention {
    /// All events.
    #[default]
    All,
    /// Events up to this age.
    Age(Duration),
    /// The most recent events, up to this number of bytes.
    Size(u64),
}

/// The names of a unit, and its size in the smallest unit. Values are printed with the first name.
type Unit = (&'static [&'static str], u64);

const TIMES: &[Unit] = &[
    (&["days", "day", "d"], 86_400_000_000_000),
    (&["h", "hour", "hours", "hr"], 3_600_000_000_000),
    (&["min", "m", "mins", "minute", "minutes"], 60_000_000_000),
    (&["s", "sec", "secs", "second", "seconds"], 1_000_000_000),
    (&["ms", "msec", "millisecond", "milliseconds"], 1_000_000),
    // The first two names look alike, but the first has the micro sign and the second has the Greek letter
    // mu.
    (&["µs", "μs", "us", "usec", "microsecond", "microseconds"], 1_000),
    (&["ns", "nsec", "nanosecond", "nanoseconds"], 1),
];

const SIZES: &[Unit] = &[
    (&["TiB"], 1 << 40),
    (&["GiB"], 1 << 30),
    (&["MiB"], 1 << 20),
    (&["KiB"], 1 << 10),
    (&["B", "bytes", "byte"], 1),
    (&["TB"], 1_000_000_000_000),
    (&["GB"], 1_000_000_000),
    (&["MB"], 1_000_000),
    (&["kB"], 1_000),
];

const TIMES_HELP: &str = "the units are ns, µs, ms, s, min, h and days, as in \"10 ms\"";
const SIZES_HELP: &str = "the units are B, KiB, MiB, GiB and TiB, or kB, MB, GB and TB for powers of 1,000, \
                          as in \"64 MiB\"";
const CORES_HELP: &str = "write cores as in \"0-3,8\"";

/// The maximum number of cores in a list. This is more than Linux supports.
const MAX_CORES: usize = 1 << 16;

/// Parses a sum of numbers with units, such as `1 h 30 min`, or returns an error message.
fn parse(text: &str, units: &[Unit], what: &str, help: &str) -> Result<u64, String> {
    let wrong = |problem: String| Err(format!("{problem}\nhelp: {help}"));
    let mut rest = text.trim();
    if rest.is_empty() {
        return wrong(format!("this {what} is empty"));
    }
    let mut total = 0_u128;
    while !rest.is_empty() {
        let end = rest.find(|letter: char| !(letter.is_ascii_digit() || "._".contains(letter)));
        let (number, after) = rest.split_at(end.unwrap_or(rest.len()));
        let after = after.trim_start();
        let end = after.find(|letter: char| letter.is_ascii_digit() || letter.is_whitespace());
        let (name, next) = after.split_at(end.unwrap_or(after.len()));
        let number = number.replace('_', "");
        let (whole, fraction) = number.split_once('.').unwrap_or((&number, ""));
        let digits = |digits: &str| if digits.is_empty() { Ok(0) } else { digits.parse::<u128>() };
        let (Ok(whole), Ok(part), false) = (digits(whole), digits(fraction), number.is_empty()) else {
            return wrong(format!("{text:?} is not a {what}"));
        };
        // Longer units are case-insensitive, as in `mib`. One letter isn't, because `M` could mean months.
        let is_name = |known: &&str| *known == name || name.len() > 1 && known.eq_ignore_ascii_case(name);
        let size = match units.iter().find(|unit| unit.0.iter().any(is_name)) {
            Some(unit) => u128::from(unit.1),
            None if name.is_empty() && whole == 0 && part == 0 => 0,
            None if name.is_empty() => return wrong(format!("the {what} {text:?} has no unit")),
            None => {
                return wrong(format!(
                    "`{name}` is not a unit of {}",
                    if what == "size" { what } else { "time" }
                ));
            }
        };
        let scale = 10_u128.checked_pow(fraction.len() as u32);
        let value = whole.checked_mul(size).zip(part.checked_mul(size)).zip(scale);
        let sum = value.and_then(|((whole, part), scale)| total.checked_add(whole + part / scale));
        total = match sum {
            Some(sum) if sum <= u64::MAX.into() => sum,
            _ => return wrong(format!("the {what} {text:?} is too large")),
        };
        rest = next.trim_start();
    }
    Ok(total as u64)
}

/// Writes a value in the largest unit in which it is a whole number.
fn write(f: &mut fmt::Formatter<'_>, value: u64, units: &[Unit]) -> fmt::Result {
    let fits = |unit: &&Unit| value != 0 && value.is_multiple_of(unit.1);
    let (names, size) = units.iter().find(fits).unwrap_or(&units[units.len() - 1]);
    write!(f, "{} {}", value / size, names[0])
}

impl FromStr for TimeSpan {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        parse(text, TIMES, "duration", TIMES_HELP).map(|nanos| Self(Duration::from_nanos(nanos)))
    }
}

impl fmt::Display for TimeSpan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0.as_nanos() {
            0 => f.write_str("0 s"),
            nanos => write(f, u64::try_from(nanos).unwrap_or(u64::MAX), TIMES),
        }
    }
}

impl FromStr for ByteSize {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text.trim().parse() {
            Ok(bytes) => Ok(Self(bytes)),
            Err(_) => parse(text, SIZES, "size", SIZES_HELP).map(Self),
        }
    }
}

impl fmt::Display for ByteSize {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write(f, self.0, &SIZES[..5])
    }
}

impl FromStr for CoreList {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let mut cores = Vec::new();
        for range in text.split(',') {
            let (first, last) = range.split_once('-').unwrap_or((range, range));
            let (Ok(first), Ok(last)) = (first.trim().parse::<usize>(), last.trim().parse::<usize>()) else {
                return Err(format!("{text:?} is not a list of cores\nhelp: {CORES_HELP}"));
            };
            if first > last || last >= MAX_CORES {
                return Err(format!("`{}` is not a range of cores\nhelp: {CORES_HELP}", range.trim()));
            }
            cores.extend(first..=last);
        }
        match cores.iter().enumerate().find(|(index, core)| cores[..*index].contains(core)) {
            Some((_, core)) => Err(format!("core {core} is in the list twice\nhelp: remove one of them")),
            None => Ok(Self(cores)),
        }
    }
}

impl fmt::Display for CoreList {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let runs = self.0.chunk_by(|core, next| core + 1 == *next).map(|run| match run {
            [first, .., last] => format!("{first}-{last}"),
            _ => run[0].to_string(),
        });
        f.write_str(&Vec::from_iter(runs).join(","))
    }
}

impl FromStr for Retention {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if text.trim() == "all" {
            return Ok(Self::All);
        }
        let is_number = text.trim().parse::<f64>().is_ok();
        match (text.parse::<TimeSpan>(), text.parse::<ByteSize>()) {
            (Ok(TimeSpan(time)), _) if !is_number => Ok(Self::Age(time)),
            (_, Ok(ByteSize(size))) if !is_number => Ok(Self::Size(size)),
            _ => Err(format!(
                "{text:?} is neither a duration nor a size\nhelp: write \"all\", a time such as \"7 days\", \
                 or a size such as \"10 GiB\""
            )),
        }
    }
}

impl fmt::Display for Retention {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Self::Age(time) => TimeSpan(time).fmt(f),
            Self::Size(size) => ByteSize(size).fmt(f),
            Self::All => f.write_str("all"),
        }
    }
}

impl fmt::Display for Cores {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Auto => f.write_str("auto"),
            Self::List(cores) => cores.fmt(f),
        }
    }
}

macro_rules! as_text {
    ($name:ident, $schema:tt) => {
        impl Serialize for $name {
            fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                serializer.collect_str(self)
            }
        }

        impl<'de> Deserialize<'de> for $name {
            fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                Written::deserialize(deserializer)?.into_text().parse().map_err(D::Error::custom)
            }
        }

        #[cfg(feature = "schemars")]
        impl schemars::JsonSchema for $name {
            fn schema_name() -> std::borrow::Cow<'static, str> {
                stringify!($name).into()
            }

            fn json_schema(_: &mut schemars::SchemaGenerator) -> schemars::Schema {
                schemars::json_schema!($schema)
            }
        }
    };
}

as_text!(TimeSpan, {
    "type": "string",
    "description": "A duration with its unit: ns, µs, ms, s, min, h or days.",
    "examples": ["10 ms", "1 h 30 min"],
});
as_text!(ByteSize, {
    "type": ["string", "integer"],
    "minimum": 0,
    "description": "A number of bytes, or a size with its unit: KiB, MiB, GiB or TiB.",
    "examples": ["64 MiB"],
});
as_text!(CoreList, {
    "type": ["string", "integer", "array"],
    "minimum": 0,
    "items": {"type": "integer", "minimum": 0},
    "description": "CPU cores, in Linux's list format.",
    "examples": ["0-3,8"],
});

as_text!(Cores, {
    "type": ["string", "integer", "array"],
    "minimum": 0,
    "items": {"type": "integer", "minimum": 0},
    "description": "`auto`, or CPU cores in Linux's list format.",
    "examples": ["auto", "2-5"],
});
as_text!(Retention, {
    "type": "string",
    "description": "\"all\", a time, or a size.",
    "examples": ["all", "7 days", "10 GiB"],
});

/// A value with a unit, in any form that a configuration may give it.
#[derive(serde::Deserialize)]
#[serde(untagged, expecting = "expected a string, such as \"10 ms\", \"64 MiB\" or \"0-3\"")]
enum Written {
    Text(String),
    Number(serde_json::Number),
    List(Vec<usize>),
}

impl Written {
    fn into_text(self) -> String {
        match self {
            Self::Text(text) => text,
            Self::Number(number) => number.to_string(),
            Self::List(cores) => Vec::from_iter(cores.iter().map(usize::to_string)).join(","),
        }
    }
}

impl FromStr for Cores {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if text == "auto" { Ok(Self::Auto) } else { text.parse().map(Self::List) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_are_read_and_written() {
        for (text, nanos, written) in [
            ("10ms", 10_000_000, "10 ms"),
            ("1.5 s", 1_500_000_000, "1500 ms"),
            ("1 h 30 min", 5_400_000_000_000, "90 min"),
            ("250 us", 250_000, "250 µs"),
            ("7 days", 604_800_000_000_000, "7 days"),
            ("0", 0, "0 s"),
            ("1_000 ns", 1_000, "1 µs"),
        ] {
            let span: TimeSpan = text.parse().expect(text);
            assert_eq!((span.0.as_nanos(), span.to_string()), (nanos, written.to_owned()));
        }
    }

    #[test]
    fn a_duration_without_its_unit_or_with_a_wrong_one_is_refused() {
        let wrong = |text: &str| text.parse::<TimeSpan>().expect_err(text).lines().next().map(str::to_owned);
        assert_eq!(wrong("10").as_deref(), Some("the duration \"10\" has no unit"));
        assert_eq!(wrong("10 KiB").as_deref(), Some("`KiB` is not a unit of time"));
        assert_eq!(wrong("10 M").as_deref(), Some("`M` is not a unit of time"));
        assert_eq!(wrong("soon").as_deref(), Some("\"soon\" is not a duration"));
        assert_eq!(wrong("-5 s").as_deref(), Some("\"-5 s\" is not a duration"));
        assert_eq!(wrong("1.2.3 s").as_deref(), Some("\"1.2.3 s\" is not a duration"));
        assert_eq!(
            wrong("99999999999 days").as_deref(),
            Some("the duration \"99999999999 days\" is too large")
        );
    }

    #[test]
    fn sizes_are_read_and_written() {
        for (text, bytes, written) in [
            ("64 MiB", 64 << 20, "64 MiB"),
            ("64mib", 64 << 20, "64 MiB"),
            ("1.5 GiB", 3 << 29, "1536 MiB"),
            ("2 GB", 2_000_000_000, "1953125 KiB"),
            ("4096", 4096, "4 KiB"),
            ("0", 0, "0 B"),
        ] {
            let size: ByteSize = text.parse().expect(text);
            assert_eq!((size.0, size.to_string()), (bytes, written.to_owned()));
        }
        assert!("64 M".parse::<ByteSize>().expect_err("ambiguous").starts_with("`M` is not a unit of size"));
    }

    #[test]
    fn retention_is_a_time_or_a_size() {
        for (text, keep) in [
            ("all", Retention::All),
            ("7 days", Retention::Age(Duration::from_secs(7 * 86_400))),
            ("10 GiB", Retention::Size(10 << 30)),
        ] {
            let read: Retention = text.parse().expect(text);
            assert_eq!((read, read.to_string().as_str()), (keep, text));
        }
        assert!("10".parse::<Retention>().is_err() && "soon".parse::<Retention>().is_err());
    }

    #[test]
    fn cores_are_read_and_written() {
        let cores: CoreList = "0-3, 8,10-11".parse().expect("valid");
        assert_eq!((&cores.0[..], cores.to_string().as_str()), (&[0, 1, 2, 3, 8, 10, 11][..], "0-3,8,10-11"));
        for wrong in ["3-1", "a", "", "1,1", "0-99999999999"] {
            assert!(wrong.parse::<CoreList>().is_err(), "{wrong}");
        }
    }
}
