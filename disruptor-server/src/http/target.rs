//! Recognises the paths of publish requests, calls and queries without the router.
//!
//! Only plain names need no decoding: those of ASCII letters, digits, `-` and `_`. Other paths are left to
//! the router.

use crate::services::is_plain_name;

/// Returns `NAME` if the target of a request line is `/api/v1/disruptor/NAME/events`, with a plain name and
/// no query string.
pub(super) fn parse_publish_target(target: &str) -> Option<&str> {
    let name = target.strip_prefix("/api/v1/disruptor/")?.strip_suffix("/events")?;
    is_plain_name(name).then_some(name)
}

/// Whether `path` is one of the two routes for a pipeline's events, which support `If-Match`. The method
/// isn't checked here, because the router rejects a method that the route lacks.
pub(super) fn is_events_route(path: &str) -> bool {
    let route = path.strip_prefix("/api/v1/disruptor/").and_then(|rest| rest.split_once('/'));
    matches!(route, Some((_, "events" | "events/batch")))
}

/// The routes that clients of a service use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Route<'a> {
    Call,
    /// A query, with its name if it has one.
    Query(Option<&'a str>),
}

/// Where a call or a query goes.
#[derive(Clone, Copy, Debug)]
pub(super) struct Target<'a> {
    pub(super) service: &'a str,
    pub(super) route: Route<'a>,
}

/// Returns the service and the route from the target of a request, or `None` if the target isn't a plain call
/// or query.
pub(super) fn parse_service_target(target: &str) -> Option<Target<'_>> {
    let (service, rest) = target.strip_prefix("/api/v1/disruptor/")?.split_once('/')?;
    let route = match rest {
        "call" => Route::Call,
        "query" => Route::Query(None),
        _ => Route::Query(Some(rest.strip_prefix("query/").filter(|name| is_plain_name(name))?)),
    };
    is_plain_name(service).then_some(Target { service, route })
}
