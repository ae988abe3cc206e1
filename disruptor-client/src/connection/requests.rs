//! Calls and queries as HTTP requests.

use std::time::Duration;

use disruptor_api::Reply;
use serde_json::value::RawValue;

use crate::error::Result;
use crate::http::{Call, Http};
use crate::key::new_key;

/// What a [`ServiceRequest`](crate::ServiceRequest) sets for a query.
#[derive(Clone, Debug, Default)]
pub(crate) struct QueryOptions {
    pub(crate) timeout: Option<Duration>,
    /// The sequence that the state must include, or `STALE`. Without one, the query is linearizable.
    pub(crate) after: Option<i64>,
    pub(crate) name: Option<String>,
    /// Whether a welcome answers it, so that it is never sent. It waits and fails like any other query.
    pub(crate) only_connects: bool,
}

/// Returns a call that still needs its body.
pub(crate) fn call_request<'a>(service: &str, id: Option<&'a str>, timeout: Option<Duration>) -> Call<'a> {
    let mut call = Call::new("POST /api/v1/disruptor/{pipeline}/call", &[service]).timeout(timeout);
    call.headers.extend(id.map(|id| ("idempotency-key", id)));
    call.is_idempotent = id.is_some();
    call
}

pub(crate) fn query_request<'a>(service: &str, options: &QueryOptions, body: &'a [u8]) -> Call<'a> {
    let call = match &options.name {
        Some(name) => Call::new("POST /api/v1/disruptor/{pipeline}/query/{name}", &[service, name]),
        None => Call::new("POST /api/v1/disruptor/{pipeline}/query", &[service]),
    };

    call.timeout(options.timeout).query("after", options.after).body("application/json", body).idempotent()
}

/// Sends a request of the table, with all retries.
pub(super) fn fetch(
    http: &Http,
    service: &str,
    body: &[u8],
    query: Option<&QueryOptions>,
) -> Result<Reply<Box<RawValue>>> {
    let key = new_key(&http.settings);
    http.json(&match query {
        Some(options) => query_request(service, options, body),
        None => call_request(service, key.as_deref(), None).body("application/json", body),
    })
}
