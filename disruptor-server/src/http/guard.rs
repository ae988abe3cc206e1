//! Decides whether a request may proceed. Every request passes [`check`], on hyper and on the fast path alike.
//! A WebSocket passes it once, so its calls and queries also pass [`admit`], which has the rate limit.
//!
//! The leader runs `check` again for a forwarded request, which has only the `REQUEST_HEADERS` of
//! `forward.rs`. A header that a check requires must be in that list.
//!
//! A CORS preflight from an allowed origin reaches neither function: `listen/cors.rs` answers it from the settings.
//!
//! A forwarded request is admitted only by the server that its client has called. The frames of a
//! relayed WebSocket are admitted by the leader, because the relay doesn't parse them.

mod credentials;
mod origin;
mod unused;

use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use axum::http::header::{HOST, IF_MATCH, IF_NONE_MATCH};
use axum::http::{HeaderMap, HeaderValue, Method, Request, StatusCode};

use super::access::{Access, Reach, ServedBy};
use super::connection::Connection;
use super::problem::{ApiError, Result};
use super::target::is_events_route;
use super::{RULES, Shared, page, unknown_route, wrong_method};
use crate::app::{App, Policy};
use crate::auth::{Role, Token};
use crate::clients::Client;
use credentials::{Tickets, credential, identify, needs_check};
use origin::check_origin;

pub(super) use credentials::{move_ticket_to_header, ticket_purpose};
pub(super) use origin::has_allowed_origin;

/// Counts a client's requests against its rate limit, and returns how many of them may proceed now.
#[inline]
pub(super) fn admit(policy: &Policy, client: &Client, now: Instant, requests: u32) -> u32 {
    client.allow(now, policy.limits.requests_per_second, requests)
}

/// Applies the rate limit of `client` to a request, and checks the request's head. Returns warnings about the
/// parts of the request that will have no effect, such as an unknown query parameter.
///
/// `client` is `None` for a forwarded request, because the first server has applied the limit already. The
/// token is stored in `access` even if the request is rejected, so that the log can name the token's holder.
pub(super) fn check<B>(
    app: &Shared,
    client: Option<&Client>,
    request: &Request<B>,
    now: Instant,
    access: &mut Access,
) -> Result<Vec<HeaderValue>> {
    let settings = app.settings();
    // Exempt probes from the rate limit. Busy clients may share the prober's address, and a rejected probe
    // would get the server restarted, or taken out of service.
    if let Some(client) = client
        && Probe::of(request).is_none()
        && admit(&settings, client, now, 1) == 0
    {
        let detail = format!(
            "more than {} requests a second came from {}",
            settings.limits.requests_per_second, client.address
        );
        return Err(ApiError::new(StatusCode::TOO_MANY_REQUESTS, detail)
            .help("batch several events into one request")
            .retry(Duration::from_secs(1)));
    }
    let method = request.method();
    let path = request.uri().path();
    let headers = request.headers();
    // A proxy and this server could each use a different one of several `Host` headers (RFC 9112, section
    // 3.2). A request without `Host` is accepted, because simple clients send none.
    let hosts = headers.get_all(HOST).iter().count();
    if hosts > 1 {
        return Err(ApiError::bad_request(format!("the request has {hosts} `Host` headers")).help("send one"));
    }

    // The dashboard's static files contain no data, so anyone may load them. The dashboard can then show the
    // user why its API requests are rejected.
    if !page::is_static_file(path) {
        check_origin(&settings, headers)?;
        // No route serves OPTIONS, so such a request gets only an error, and needs no credential.
        if needs_check(&settings, credential(headers)) && *method != Method::OPTIONS {
            authorize(app, &settings, method, path, headers, access)?;
        }
    }
    check_preconditions(method, path, headers)?;
    // A long request, such as a read that follows a pipeline, may outlast its permission. Close its
    // connection then. This applies to a request that this server forwards, too.
    if let Some(connection) = request.extensions().get::<Connection>()
        && let Some(revocation) = revocation(app, access, method, path)
    {
        connection.close_on_revocation(revocation);
    }
    unused::check(request)
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Probe {
    Live,
    Ready,
}

impl Probe {
    pub(super) fn of<B>(request: &Request<B>) -> Option<Self> {
        match (request.method(), request.uri().path()) {
            (&Method::GET | &Method::HEAD, "/health/live") => Some(Self::Live),
            (&Method::GET | &Method::HEAD, "/health/ready") => Some(Self::Ready),
            _ => None,
        }
    }
}

/// Rejects a request that changes something, if it has an `If-Match` or `If-None-Match` header that its route
/// would ignore.
fn check_preconditions(method: &Method, path: &str, headers: &HeaderMap) -> Result {
    if method.is_safe() {
        return Ok(());
    }
    let unsupported = if headers.contains_key(IF_MATCH) && !is_events_route(path) {
        IF_MATCH
    } else if headers.contains_key(IF_NONE_MATCH) {
        IF_NONE_MATCH
    } else {
        return Ok(());
    };
    // Let an unknown route or method pass, so that it gets its own error, which takes precedence (RFC 9110,
    // section 13.2.1).
    if RULES.find(method, path).is_err() {
        return Ok(());
    }
    let detail = format!("this route doesn't support the header `{unsupported}`");
    Err(ApiError::new(StatusCode::PRECONDITION_FAILED, detail).help("send it without the header"))
}

/// Identifies the request's token or ticket, and stores its grant in `access`. Fails unless the grant has the
/// role and covers the pipeline that the route requires. A public route needs no valid credential.
fn authorize(
    app: &App,
    policy: &Policy,
    method: &Method,
    path: &str,
    headers: &HeaderMap,
    access: &mut Access,
) -> Result {
    let (rule, pipeline) = match RULES.find(method, path) {
        Ok(found) => found,
        // `RULES` has no such route. Reject the request here instead of passing it to the router, so that a
        // route that is missing from `RULES` can't be reached.
        Err(methods_of_path) => {
            // If the credential is invalid too, report that error.
            access.grant = Some(identify(policy, credential(headers), Tickets::default())?);
            return Err(if methods_of_path.is_empty() { unknown_route() } else { wrong_method() });
        }
    };
    let pipeline = pipeline.as_deref();
    // A ticket for a service is valid for all its partitions.
    let whole = |name| if rule.reach == Reach::Service { app.pipelines.services().whole(name) } else { name };
    let whole_name = pipeline.map(whole);
    // A plain ticket (one that names no user) allows either reading a pipeline, or connecting to a service.
    let connects = rule.reach == Reach::Service && method.is_safe();
    let plain_purpose = whole_name
        .filter(|_| connects || rule.reach == Reach::PipelineOrTicket)
        .map(|name| ticket_purpose(name, connects));
    let user_service = whole_name.filter(|_| rule.reach == Reach::Service);
    let tickets = Tickets { plain_purpose: plain_purpose.as_deref(), user_service };
    match identify(policy, credential(headers), tickets) {
        Ok(grant) => access.grant = Some(grant),
        Err(_) if rule.reach == Reach::Public => {}
        Err(failure) => return Err(failure),
    }
    access.require(rule.role)?;
    match (rule.reach, pipeline) {
        // These routes need no scope, or their handlers apply it.
        (Reach::Public | Reach::Filtered, _) => Ok(()),
        (Reach::Pipeline | Reach::PipelineOrTicket | Reach::Service, Some(name)) => {
            access.require_pipeline(app, name)
        }
        _ => access.require_server(),
    }
}

/// Returns the value of the `Allow` header for a path.
pub(super) fn allowed_methods(path: &str) -> Option<HeaderValue> {
    // No route has the method OPTIONS, so the search fails with the methods that the path accepts.
    let Err(accepted) = RULES.find(&Method::OPTIONS, path) else { return None };
    let methods = accepted.iter().map(|(method, _rule)| method);
    let names: Vec<_> =
        methods.map(|method| if method == Method::GET { "GET,HEAD" } else { method.as_str() }).collect();
    names.join(",").try_into().ok()
}

/// Returns a future that completes when a request's ticket expires, or a reload takes away its permission for
/// its pipeline. Returns `None` for a request without a token or a pipeline.
fn revocation(
    app: &Shared,
    access: &Access,
    method: &Method,
    path: &str,
) -> Option<impl Future<Output = ()> + use<>> {
    let grant = access.grant.clone()?;
    let (rule, pipeline) = RULES.find(method, path).ok()?;
    let pipeline = pipeline?.into_owned();
    // A call ends by itself, and closing its connection would only hide its outcome.
    let expiry = grant.expiry.filter(|_| method.is_safe());
    // A WebSocket to a service needs `Read` to open, but `Write` to make calls. So the token must keep its
    // current role, but no more than `Write`.
    let role =
        if rule.served_by == ServedBy::Connection { access.role().min(Role::Write) } else { rule.role };
    let app = Arc::clone(app);
    let mut reloads = app.reloads();
    let loss_of_role = async move {
        while still_has_role(&app, &grant, role, &pipeline) {
            // An error means that the channel is closed, so that no reload can follow.
            if reloads.changed().await.is_err() {
                break;
            }
        }
    };
    Some(async move {
        let Some(expiry) = expiry else { return loss_of_role.await };
        let time_left = expiry.duration_since(SystemTime::now()).unwrap_or_default();
        let _ = tokio::time::timeout(time_left, loss_of_role).await;
    })
}

/// Whether the holder of `grant` still has `role` for `pipeline`. The settings may have been reloaded since
/// `grant` was looked up.
fn still_has_role(app: &App, grant: &Token, role: Role, pipeline: &str) -> bool {
    let policy = app.settings();
    if policy.tokens.is_empty() {
        return true;
    }
    // For a ticket, this is the token that has issued it.
    let Some(token) = policy.grant(&grant.sha256) else { return false };
    if grant.user.is_some() && !token.is_issuer() {
        return false;
    }
    let access = Access { grant: Some(Arc::clone(token)) };
    access.role() >= role && access.allows(app, pipeline)
}
