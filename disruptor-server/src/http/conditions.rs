//! The preconditions of requests that only read (RFC 9110, section 13).

use axum::body::Body;
use axum::http::header::{CONTENT_TYPE, ETAG, IF_MATCH, IF_NONE_MATCH};
use axum::http::{HeaderMap, HeaderName, Method, Request, StatusCode};
use axum::response::{IntoResponse, Response};

use super::problem::ApiError;

/// Marks a response that can change while its `ETag` stays the same. A matching tag then doesn't lead to 304.
#[derive(Clone, Copy)]
pub(super) struct Volatile;

/// A sequence that a client may send in place of the response's `ETag`.
#[derive(Clone, Copy)]
pub(super) struct BareTag(pub(super) i64);

/// The tags in `If-Match` and `If-None-Match`, separated by commas.
pub(super) struct Conditions {
    if_match: Option<String>,
    if_none_match: Option<String>,
}

/// How two tags are compared (RFC 9110, section 8.8.3.2).
#[derive(Clone, Copy, PartialEq, Eq)]
enum Comparison {
    Strong,
    /// Ignores the prefix `W/`.
    Weak,
}

/// Returns all values of a header, separated by commas, or `None` if there are none. A value that isn't
/// visible ASCII counts as empty.
fn joined(headers: &HeaderMap, name: &HeaderName) -> Option<String> {
    let values: Vec<_> = headers.get_all(name).iter().map(|it| it.to_str().unwrap_or_default()).collect();
    (!values.is_empty()).then(|| values.join(","))
}

/// Whether a comma-separated list of entity tags has `*` or one of `current`, the response's tags. Quotes are
/// optional, as they are in a publish request.
fn has_tag(list: &str, current: &[&str], comparison: Comparison) -> bool {
    list.split(',').map(str::trim).any(|listed| {
        let listed = match comparison {
            Comparison::Strong => listed,
            Comparison::Weak => listed.strip_prefix("W/").unwrap_or(listed),
        };
        listed == "*" || current.iter().any(|tag| tag.trim_matches('"') == listed.trim_matches('"'))
    })
}

impl Conditions {
    /// Returns `None` if the request isn't a conditional read.
    pub(super) fn of<B>(request: &Request<B>) -> Option<Box<Self>> {
        if !matches!(*request.method(), Method::GET | Method::HEAD) {
            return None;
        }
        let if_match = joined(request.headers(), &IF_MATCH);
        let if_none_match = joined(request.headers(), &IF_NONE_MATCH);
        (if_match.is_some() || if_none_match.is_some()).then(|| Box::new(Self { if_match, if_none_match }))
    }

    /// Turns a successful response into 412 if `If-Match` doesn't have its tag, or into 304 if
    /// `If-None-Match` has its tag. Other responses stay as they are.
    pub(super) fn apply(&self, mut response: Response) -> Response {
        if !response.status().is_success() {
            return response;
        }
        let tag = response.headers().get(ETAG).and_then(|tag| tag.to_str().ok());
        let bare = response.extensions().get().map(|BareTag(sequence)| sequence.to_string());
        let tags: Vec<_> = tag.into_iter().chain(bare.as_deref()).collect();
        if let Some(required_tags) = &self.if_match
            && !has_tag(required_tags, &tags, Comparison::Strong)
        {
            let found = tag.map_or("the response has no ETag".to_owned(), |tag| format!("the ETag is {tag}"));
            let detail = format!("If-Match doesn't hold, because {found}");
            let failure = ApiError::new(StatusCode::PRECONDITION_FAILED, detail);
            return failure.help("read again without the header").into_response();
        }
        // The client's copy of a `Volatile` response may be stale, so `If-None-Match` matches it only with
        // `*`.
        let is_volatile = response.extensions().get::<Volatile>().is_some();
        let reliable_tags = if is_volatile { &[] } else { &tags[..] };
        if let Some(cached_tags) = &self.if_none_match
            && has_tag(cached_tags, reliable_tags, Comparison::Weak)
        {
            response.headers_mut().remove(CONTENT_TYPE);
            *response.status_mut() = StatusCode::NOT_MODIFIED;
            *response.body_mut() = Body::empty();
        }
        response
    }
}
