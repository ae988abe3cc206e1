//! Ingestion: it accepts orders in three formats, and submits them to the order path. It runs on the
//! connections' threads, and a connection waits for its replies, which applies backpressure to the client.

pub mod csv;
pub mod fix;
pub mod websocket;

/// Parses a price such as `101.25` into hundredths. A decimal comma is also accepted.
///
/// # Errors
/// Returns what is wrong with the text.
pub fn price(text: &str) -> Result<u64, String> {
    let wrong = || format!("`{text}` is not a price: write it like 1012.50, without separators or units");
    let (whole, part) = text.trim().split_once(['.', ',']).unwrap_or((text.trim(), ""));
    let is_number = |digits: &str| digits.bytes().all(|digit| digit.is_ascii_digit());
    if whole.is_empty() || !is_number(whole) || !is_number(part) {
        return Err(wrong());
    }
    if part.bytes().skip(2).any(|digit| digit != b'0') {
        return Err(format!("`{text}` has more than two decimals"));
    }
    let hundredths = format!("{part:0<2}")[..2].parse::<u64>().map_err(|_| wrong())?;
    let whole = whole.parse::<u64>().ok().and_then(|whole| whole.checked_mul(100)).ok_or_else(wrong)?;
    whole.checked_add(hundredths).ok_or_else(wrong)
}

#[cfg(test)]
mod tests {
    use super::price;

    #[test]
    fn prices_are_read_as_hundredths_or_refused() {
        for (text, expected) in [("101.25", 10_125), ("7", 700), ("0,5", 50), (" 3.1000 ", 310)] {
            assert_eq!(price(text), Ok(expected), "{text}");
        }
        for text in ["", "1.234", "-5", "1e3", "1.2.3", "1,234.50", "1.aé", ".5", "99999999999999999999"] {
            assert!(price(text).is_err(), "{text}");
        }
    }
}
