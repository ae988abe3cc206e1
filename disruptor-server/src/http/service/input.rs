//! Checks the body and the timeout of a call or a query, before the service sees them.

use std::time::Duration;

use axum::body::Bytes;
use axum::http::{HeaderMap, StatusCode};
use disruptor_api::Code;

use crate::http::headers::media_type;
use crate::http::problem::{ApiError, Result};

pub(super) const DEFAULT_TIMEOUT_SECONDS: f64 = 20.0;
const MAX_TIMEOUT_SECONDS: f64 = 300.0;

pub(super) const SIZE_HELP: &str =
    "send less data, or raise `max_event` in the definition of the service's pipeline";

pub(super) fn check_timeout(seconds: f64) -> Result<Duration> {
    if !(0.0..=MAX_TIMEOUT_SECONDS).contains(&seconds) {
        let detail = format!("`timeout` must be from 0 to {MAX_TIMEOUT_SECONDS} seconds");
        return Err(ApiError::invalid_parameter(detail));
    }
    Ok(Duration::from_secs_f64(seconds))
}

/// Rejects a body above `max_bytes`. Call this before parsing, because parsed values need memory that the
/// budget doesn't cover.
pub(super) fn check_size(body: &[u8], max_bytes: usize) -> Result {
    if body.len() > max_bytes {
        return Err(too_large(body.len(), max_bytes));
    }
    Ok(())
}

pub(super) fn too_large(bytes: usize, max_bytes: usize) -> ApiError {
    let detail = format!("the request has {bytes} bytes, and the service accepts {max_bytes}");
    ApiError::new(StatusCode::PAYLOAD_TOO_LARGE, detail).help(SIZE_HELP)
}

pub(super) fn no_input() -> ApiError {
    let failure = ApiError::bad_request("the request has no body").code(Code::InvalidInput);
    failure.help("send the service's input as the body")
}

fn is_text(headers: &HeaderMap) -> bool {
    let media = media_type(headers);
    // Treat the content type of HTML forms as text, because `curl -d` sends it by default.
    if matches!(media, "application/json" | "" | "application/x-www-form-urlencoded") {
        return true;
    }
    let media = media.to_ascii_lowercase();
    media.starts_with("text/") || media.contains("json")
}

/// Converts a text body to UTF-8 without a byte order mark. Binary bodies are returned unchanged.
pub(super) fn decode(body: Bytes, headers: &HeaderMap) -> Result<Bytes> {
    if !is_text(headers) {
        return Ok(body);
    }
    disruptor_decode::to_utf8(body).map_err(|error| {
        let help = "send UTF-8, declare any compression in Content-Encoding, or send binary data as \
                    application/octet-stream";
        ApiError::bad_request(format!("the body isn't readable text: {}", error.text))
            .code(Code::InvalidInput)
            .help(help)
    })
}
