//! Points in time, as clients write them.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// Parses a time in RFC 3339 format, such as `2026-12-20T21:39:00Z` or `2026-12-20T22:39:00.5+01:00`. A time
/// before 1970 is returned as the start of 1970.
///
/// # Errors
/// Returns a message if the text has another format, or has no time zone.
pub fn parse_time(text: &str) -> Result<SystemTime, String> {
    let wrong = || format!("`{}` isn't a time such as `2026-12-20T21:39:00Z`", text.escape_debug());
    parse(&text.trim().to_ascii_uppercase()).ok_or_else(wrong)
}

fn parse(text: &str) -> Option<SystemTime> {
    let (local, zone) = match text.strip_suffix('Z') {
        Some(local) => (local, "+00:00"),
        None => text.split_at_checked(text.len().checked_sub(6)?)?,
    };
    let (hours, minutes) = zone.get(1..)?.split_once(':')?;
    let (hours, minutes) = (hours.parse::<u8>().ok()?, minutes.parse::<u8>().ok()?);
    let offset = Duration::from_secs(u64::from(hours) * 3600 + u64::from(minutes) * 60);
    if hours > 23 || minutes > 59 {
        return None;
    }
    let (year, rest) = local.split_at_checked(4)?;
    if year.parse::<u16>().ok()? < 1970 {
        // 1972 is a leap year, so it has every day of any other year.
        return humantime::parse_rfc3339_weak(&format!("1972{rest}")).ok().map(|_| UNIX_EPOCH);
    }
    let time = humantime::parse_rfc3339_weak(local).ok()?;
    let time = match zone.as_bytes()[0] {
        // In a query, an unescaped plus sign arrives as a space.
        b'+' | b' ' => time.checked_sub(offset)?,
        b'-' => time.checked_add(offset)?,
        _ => return None,
    };
    Some(time.max(UNIX_EPOCH))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_needs_a_zone_and_may_have_any_offset() {
        let expected = Ok(UNIX_EPOCH + Duration::from_millis(86_400_500));
        for text in ["02T00:00:00.5Z", "02t01:30:00.500+01:30", "02 01:00:00.5 01:00", "01T19:00:00.5-05:00"]
        {
            assert_eq!(parse_time(&format!("1970-01-{text}")), expected, "{text}");
        }
        assert_eq!(parse_time("0001-01-01T00:00:00Z"), Ok(UNIX_EPOCH));
        for text in ["", "2026-12-20", "2026-12-20T21:39:00", "2026-12-20T21:39:00+25:00", "gestern früh"] {
            assert!(parse_time(text).is_err(), "{text}");
        }
    }
}
