//! Extracts the query, the path and the body of a request for a handler. Each rejection is an [`ApiError`].

use axum::body::Bytes;
use axum::extract::{FromRequest, FromRequestParts, Request};
use axum::http::StatusCode;
use axum::http::request::Parts;
use serde::Deserialize;
use serde::de::DeserializeOwned;

use super::Shared;
use super::body::BodyMemory;
use super::encoding::BodyDecompressor;
use super::problem::{ApiError, Result};

/// The query of a request. Unknown parameters are errors, so that a misspelled one isn't silently ignored.
pub(super) struct Query<T>(pub(super) T);

impl<T: DeserializeOwned + Default, S: Sync> FromRequestParts<S> for Query<T> {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self> {
        if parts.uri.query().is_none_or(str::is_empty) {
            return Ok(Self(T::default()));
        }
        axum::extract::Query::try_from_uri(&parts.uri)
            .map(|axum::extract::Query(query)| Self(query))
            .map_err(|error| ApiError::invalid_parameter(error.body_text()))
    }
}

/// A non-negative number in a query. The OpenAPI description declares it as an `int64`.
#[derive(Clone, Copy, Debug, Deserialize)]
#[serde(try_from = "i64")]
pub(super) struct Count(pub(super) u64);

impl TryFrom<i64> for Count {
    type Error = &'static str;

    fn try_from(number: i64) -> Result<Self, Self::Error> {
        u64::try_from(number).map(Self).map_err(|_| "the number can't be negative")
    }
}

/// The path parameters of a request.
pub(super) struct Path<T>(pub(super) T);

impl<T: DeserializeOwned + Send, S: Send + Sync> FromRequestParts<S> for Path<T> {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Self> {
        let path = axum::extract::Path::from_request_parts(parts, state).await;
        path.map(|axum::extract::Path(path)| Self(path))
            .map_err(|error| ApiError::invalid_parameter(error.body_text()))
    }
}

/// The complete body of a request that doesn't publish events, such as a pipeline definition.
pub(super) struct Payload(pub(super) Bytes);

const MAX_PAYLOAD_BYTES: u64 = 2 << 20;

/// Each of these characters can add a node to the tree of a parsed definition. A TOML table is the largest
/// node.
const NODE_MARKS: &[u8] = b"{[,.=:\n";
const NODE_BYTES: usize = 1536;

impl FromRequest<Shared> for Payload {
    type Rejection = ApiError;

    /// Reads and decompresses the whole body within the memory budget. The memory stays reserved until the
    /// returned bytes are dropped.
    async fn from_request(request: Request, app: &Shared) -> Result<Self> {
        let client_address = *request.extensions().get().expect("the connection has added the caller");
        // Only the handlers of groups and of dead letters never parse the body into a syntax tree. In
        // `/api/v1/disruptor/PIPELINE/groups/...`, segment 5 is `groups`, because segment 0 is empty.
        let is_parsed = !matches!(request.uri().path().split('/').nth(5), Some("dead" | "groups"));
        // `BodyMemory` charges the memory to a pipeline's account. All `Payload`s share the account named "".
        let no_pipeline = "";
        let mut memory = BodyMemory::new(app, no_pipeline, client_address)
            .decompressing(BodyDecompressor::of(request.headers())?);
        let body = memory.read(request.into_body(), MAX_PAYLOAD_BYTES).await?;
        let body =
            body.ok_or_else(|| ApiError::new(StatusCode::PAYLOAD_TOO_LARGE, "the request exceeds 2 MiB"))?;
        if is_parsed {
            // Also reserve memory for the syntax tree that the handler will build, which can be far larger
            // than the body. Each of the characters in `NODE_MARKS` can add a node to that tree.
            let nodes = body.iter().filter(|byte| NODE_MARKS.contains(byte)).count();
            memory.reserve_total(memory.bytes() + nodes * NODE_BYTES).await?;
        }
        Ok(Self(memory.attach_to(body)))
    }
}
