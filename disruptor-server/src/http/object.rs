//! Parses the body of a request that is one JSON object.

use disruptor_api::Code;
use serde::de::DeserializeOwned;

use super::problem::{ApiError, Result};

/// Parses a JSON object. An empty body or `null` counts as `{}`. An error suggests sending `example`.
pub(super) fn parse<T: DeserializeOwned>(body: &[u8], example: &str) -> Result<T> {
    let body = disruptor_decode::to_string(body)?;
    // Reject an array here, because serde would accept it as the list of a struct's fields.
    if body.trim_start().starts_with('[') {
        return Err(ApiError::bad_request("the body is an array").help(format!("send {example}")));
    }
    let object = if matches!(body.trim(), "" | "null") { "{}" } else { &body };
    serde_json::from_str(object).map_err(|error| {
        // `is_data` means that the JSON's content doesn't fit `T`, as opposed to a syntax error.
        let code = if error.is_data() { Code::BadRequest } else { Code::NotJson };
        ApiError::bad_request(format!("the body is invalid: {error}"))
            .code(code)
            .help(format!("send {example}"))
    })
}

/// Rejects a body that would be ignored. Many clients send `{}` with every request, so that is accepted.
pub(super) fn expect_empty(body: &[u8], example: &str) -> Result {
    #[derive(serde::Deserialize)]
    #[serde(deny_unknown_fields)]
    struct NoFields {}

    parse::<NoFields>(body, example).map(drop)
}
