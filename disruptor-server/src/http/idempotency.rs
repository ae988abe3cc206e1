//! The header `Idempotency-Key`, which follows the same rules for publish requests and for calls.

use axum::http::HeaderMap;

use super::headers::IDEMPOTENCY_KEY;
use super::problem::{ApiError, Result};

/// The prefixes of the ids that the server assigns to timers, resent dead letters, events from other
/// pipelines and events from inputs.
const RESERVED: [&str; 4] = ["timer/", "dead/", "route/", "input/"];

const MAX_KEY_BYTES: usize = 1000;

/// Returns the key in the header `Idempotency-Key`, or `None` if there is no such header. Fails if the key is
/// invalid, or if the request has several different ones.
pub(super) fn idempotency_key(headers: &HeaderMap) -> Result<Option<&str>> {
    let mut keys = headers.get_all(IDEMPOTENCY_KEY).iter();
    let Some(first) = keys.next() else { return Ok(None) };
    // A value that isn't ASCII text becomes the empty key, which is refused below.
    let key = first.to_str().unwrap_or_default();
    if keys.any(|other| other != key) {
        return Err(ApiError::invalid_parameter("the request has several Idempotency-Keys").help("send one"));
    }
    // The IETF draft for `Idempotency-Key` puts the key in quotes, but most clients omit them. Accept both
    // forms. An empty pair of quotes isn't stripped, so it counts as a key of two characters.
    let between_quotes = key.strip_prefix('"').and_then(|key| key.strip_suffix('"'));
    let key = between_quotes.filter(|unquoted| !unquoted.is_empty()).unwrap_or(key);
    if !(1..=MAX_KEY_BYTES).contains(&key.len()) || !key.bytes().all(|byte| byte.is_ascii_graphic()) {
        let detail = "the Idempotency-Key must have 1 to 1,000 ASCII characters, and no spaces";
        return Err(ApiError::invalid_parameter(detail));
    }
    // A client's key must not collide with the ids that the server assigns itself.
    if let Some(reserved) = RESERVED.iter().find(|reserved| key.starts_with(**reserved)) {
        let detail = format!("an Idempotency-Key can't begin with `{reserved}`");
        return Err(ApiError::invalid_parameter(detail).help("add a prefix of your own"));
    }
    Ok(Some(key))
}
