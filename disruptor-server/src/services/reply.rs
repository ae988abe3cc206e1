//! The reply to a call or a query, or why there is none.

use std::ops::Range;

use disruptor_runtime::Sequence;
use disruptor_service::{BoxError, CallError};
use futures_util::future::BoxFuture;

/// A request that the service has accepted.
pub(crate) type Responding<T = Replied> = BoxFuture<'static, Result<T, RequestError>>;

/// A larger text gives up its spare capacity, because the memory budget counts only its length.
const MAX_LOOSE_BYTES: usize = 8 << 10;

/// The reply to a call or a query.
#[derive(Debug)]
pub(crate) struct Replied {
    pub(crate) sequence: Sequence,
    /// The body of an HTTP response.
    pub(crate) text: Vec<u8>,
    /// Where the service's reply is within `text`.
    value: Range<usize>,
}

impl Replied {
    /// Builds the body `{"sequence":N,"reply":VALUE}`, with a newline at its end. `VALUE` is the JSON of the
    /// service's reply.
    pub(super) fn new(
        sequence: Sequence,
        append_value: impl FnOnce(&mut Vec<u8>) -> serde_json::Result<()>,
    ) -> Result<Self, RequestError> {
        let mut text = Vec::with_capacity(128);
        text.extend_from_slice(b"{\"sequence\":");
        text.extend_from_slice(itoa::Buffer::new().format(sequence).as_bytes());
        text.extend_from_slice(b",\"reply\":");
        let start = text.len();
        append_value(&mut text).map_err(|error| RequestError::Reply(sequence, error.into()))?;
        let value = start..text.len();
        text.extend_from_slice(b"}\n");
        if text.len() > MAX_LOOSE_BYTES {
            text.shrink_to_fit();
        }
        Ok(Self { sequence, text, value })
    }

    /// Returns the JSON of the service's reply alone.
    pub(crate) fn value(&self) -> &[u8] {
        &self.text[self.value.clone()]
    }
}

/// Why a call or a query has no reply.
#[derive(Debug, derive_more::From)]
pub(crate) enum RequestError {
    /// The body can't be parsed.
    Invalid(String),
    /// The service has no query with the requested name, or none without a name.
    NoQuery,
    /// The server stops before the entry for which a query waits.
    Stopping,
    /// The memory budget has had no room for the answer to a query.
    NoMemory,
    #[from]
    Service(CallError),
    /// The reply for this sequence can't be serialized.
    Reply(Sequence, BoxError),
}
