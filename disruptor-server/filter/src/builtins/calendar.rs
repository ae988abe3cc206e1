//! The Gregorian calendar in UTC. As in C, any year is accepted, and out-of-range fields carry over into the
//! next field.

pub(super) const WEEKDAYS: [&str; 7] =
    ["Sunday", "Monday", "Tuesday", "Wednesday", "Thursday", "Friday", "Saturday"];

pub(super) const MONTHS: [&str; 12] = [
    "January",
    "February",
    "March",
    "April",
    "May",
    "June",
    "July",
    "August",
    "September",
    "October",
    "November",
    "December",
];

const DAY_SECONDS: i64 = 86_400;

/// Expands a composite conversion of `strftime` and `strptime`.
pub(super) fn expansion(conversion: char) -> Option<&'static str> {
    Some(match conversion {
        'c' => "%a %b %e %H:%M:%S %Y",
        'D' | 'x' => "%m/%d/%y",
        'F' => "%Y-%m-%d",
        'r' => "%I:%M:%S %p",
        'R' => "%H:%M",
        'T' | 'X' => "%H:%M:%S",
        _ => return None,
    })
}

/// A broken-down time. Months, weekdays (from Sunday) and days of the year count from 0.
#[derive(Clone, Copy, Default)]
pub(super) struct Time {
    pub(super) year: i64,
    pub(super) month: i64,
    pub(super) day: i64,
    pub(super) hour: i64,
    pub(super) minute: i64,
    pub(super) second: i64,
    /// The fraction of a second. Only `gmtime` and `strptime` show it.
    pub(super) fraction: f64,
    /// Seconds east of UTC. jq's `strptime` reads and then ignores it.
    pub(super) offset: i64,
    pub(super) weekday: i64,
    pub(super) yearday: i64,
}

/// Returns the days from 1970 to the first of a month.
pub(super) fn days_to(year: i64, month: i64) -> i64 {
    let (year, month) = (year + month.div_euclid(12), month.rem_euclid(12));
    let last_february = if month < 2 { year - 1 } else { year };
    let leap_days = |year: i64| year.div_euclid(4) - year.div_euclid(100) + year.div_euclid(400);
    let within = [0, 31, 59, 90, 120, 151, 181, 212, 243, 273, 304, 334][month as usize];
    365 * (year - 1970) + leap_days(last_february) - leap_days(1969) + within
}

/// Returns the weekday for a number of days since 1 January 1970, which was a Thursday.
pub(super) fn weekday(days: i64) -> i64 {
    (days + 4).rem_euclid(7)
}

impl Time {
    /// Returns `None` for a year that is out of range in C.
    pub(super) fn at(seconds: i64) -> Option<Self> {
        let (days, second) = (seconds.div_euclid(DAY_SECONDS), seconds.rem_euclid(DAY_SECONDS));
        // Estimate the year from the fact that 400 years have 146,097 days. The estimate is off by at most
        // one year.
        let estimate = 1970 + (days * 400).div_euclid(146_097);
        let year = (estimate - 1..=estimate + 1).rfind(|year| days_to(*year, 0) <= days)?;
        let month = (0..12).rfind(|month| days_to(year, *month) <= days)?;
        i32::try_from(year - 1900).ok()?;
        Some(Self {
            year,
            month,
            day: days - days_to(year, month) + 1,
            hour: second / 3600,
            minute: second / 60 % 60,
            second: second % 60,
            weekday: weekday(days),
            yearday: days - days_to(year, 0),
            ..Self::default()
        })
    }

    pub(super) fn days(&self) -> i64 {
        days_to(self.year, self.month) + self.day - 1
    }

    pub(super) fn seconds(&self) -> i64 {
        self.days() * DAY_SECONDS + self.hour * 3600 + self.minute * 60 + self.second
    }
}
