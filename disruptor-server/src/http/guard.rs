//! Decides whether a request may proceed.
//!
//! A check belongs in one of two functions. [`check`] has those that depend only on a request's head and the
//! settings. Repeated calls and a WebSocket's frames rely on its result for their first head. [`admit`] has
//! those that can change between two requests with one head, and every way in calls it for each request.

mod credentials;
mod origin;
mod unused;

use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use axum::http::header::{HOST, IF_MATCH, IF_NONE_MATCH};
use axum::http::{HeaderMap, HeaderName, HeaderValue, Method, Request, StatusCode};
use disruptor_service::Caller;

use super::access::{Access, Reach, ServedBy};
use super::connection::Connection;
use super::problem::ApiError;
use super::target::takes_conditions;
use super::{RULES, Shared, page, unknown_route, wrong_method};
use crate::app::{App, Policy};
use crate::auth::{Grant, Role};
use crate::clients::Client;
use credentials::{Tickets, credential, identify, needs_check};
use origin::check_origin;

pub(super) use credentials::{move_ticket_to_header, ticket_purpose};
pub(super) use origin::has_allowed_origin;

/// Counts a client's requests, and returns how many of them may proceed now.
#[inline]
pub(super) fn admit(policy: &Policy, client: &Client, now: Instant, requests: u32) -> u32 {
    client.allow(now, policy.limits.requests, requests)
}

/// Admits a request, and checks its head. Returns a warning for each part that will have no effect.
///
/// `client` is `None` if another server forwarded the request and has already admitted it. The token is stored
/// in `access` even if the request is rejected, so that the log can name the token's holder.
pub(super) fn check<B>(
    app: &Shared,
    client: Option<&Client>,
    request: &Request<B>,
    now: Instant,
    access: &mut Access,
) -> Result<Vec<HeaderValue>, ApiError> {
    let settings = app.settings();
    if let Some(client) = client.filter(|client| admit(&settings, client, now, 1) == 0) {
        let detail =
            format!("more than {} requests a second came from {}", settings.limits.requests, client.address);
        let help = "batch several events into one request";
        return Err(ApiError::new(StatusCode::TOO_MANY_REQUESTS, detail)
            .help(help)
            .retry(Duration::from_secs(1)));
    }
    let (method, path, headers) = (request.method(), request.uri().path(), request.headers());
    // RFC 9112, section 3.2. A proxy and this server could otherwise each go by another host. A request without
    // any is accepted, because released versions do that, and simple clients rely on it.
    let hosts = headers.get_all(HOST).iter().count();
    if hosts > 1 {
        return Err(ApiError::bad_request(format!("the request has {hosts} `Host` headers")).help("send one"));
    }
    // Skip the origin check for the dashboard's static files, which contain no data. The dashboard can then
    // load, and show the user why its API requests are rejected.
    if !page::has(path) {
        check_origin(&settings, headers)?;
    }
    if needs_check(&settings, credential(headers)) && *method != Method::OPTIONS && !page::has(path) {
        authorize(app, &settings, (method, path, headers), access)?;
    }
    let is_unsupported =
        |name: &&HeaderName| headers.contains_key(*name) && (*name != IF_MATCH || !takes_conditions(path));
    if !method.is_safe()
        && let Some(name) = [IF_MATCH, IF_NONE_MATCH].iter().find(is_unsupported)
        // An unknown route or method comes first: RFC 9110, section 13.2.1.
        && RULES.find(method, path).is_ok()
    {
        let detail = format!("this route doesn't support the header `{name}`");
        return Err(ApiError::new(StatusCode::PRECONDITION_FAILED, detail).help("send it without the header"));
    }
    // Requests that follow, stream or wait can outlast a reload, also while they are forwarded.
    if let Some(connection) = request.extensions().get::<Connection>()
        && let Some(revocation) = revocation(app, access, method, path)
    {
        connection.close_after(revocation);
    }
    unused::check(request)
}

/// What [`check`] has found for the head of a call, for further calls with that head.
pub(super) struct Pass {
    /// The settings with which the head was checked.
    pub(super) policy: Arc<Policy>,
    pub(super) caller: Option<Caller>,
    ticket_expiry: Option<SystemTime>,
}

impl Pass {
    /// Returns `None` if this `Authorization` is refused by now.
    pub(super) fn new(policy: Arc<Policy>, credential: &str, service: &str) -> Option<Self> {
        let mut access = Access(None);
        if needs_check(&policy, credential) {
            let tickets = Tickets { plain: None, of_users: Some(service) };
            access.0 = Some(identify(&policy, credential, tickets).ok()?);
        }
        let user = access.0.as_ref().and_then(|grant| grant.user.as_ref());
        Some(Self { ticket_expiry: user.map(|(_, expiry)| *expiry), caller: access.caller(), policy })
    }

    /// Whether checking the head again would give the same result.
    #[inline]
    pub(super) fn is_valid(&self, app: &App) -> bool {
        Arc::ptr_eq(&self.policy, &app.settings())
            && self.ticket_expiry.is_none_or(|expiry| SystemTime::now() < expiry)
    }
}

/// Checks a request against the rule of its route.
fn authorize(
    app: &App,
    policy: &Policy,
    (method, path, headers): (&Method, &str, &HeaderMap),
    access: &mut Access,
) -> Result<(), ApiError> {
    let (rule, pipeline) = match RULES.find(method, path) {
        Ok(found) => found,
        // The guard responds itself, so that a route outside the table can't be reached.
        Err(methods) => {
            access.0 = Some(identify(policy, credential(headers), Tickets::default())?);
            return Err(if methods.is_empty() { unknown_route() } else { wrong_method() });
        }
    };
    let of_users = pipeline.as_deref().filter(|_| rule.reach == Reach::Service);
    let connects = of_users.is_some() && method.is_safe();
    let plain = pipeline.as_deref().filter(|_| connects || rule.reach == Reach::PipelineOrTicket);
    let plain = plain.map(|name| ticket_purpose(name, connects));
    match identify(policy, credential(headers), Tickets { plain: plain.as_deref(), of_users }) {
        Ok(grant) => access.0 = Some(grant),
        Err(_) if rule.reach == Reach::Public => {}
        Err(failure) => return Err(failure),
    }
    access.require(rule.role)?;
    match (rule.reach, pipeline) {
        (Reach::Public | Reach::Filtered, _) => Ok(()),
        (Reach::Pipeline | Reach::PipelineOrTicket | Reach::Service, Some(name)) => {
            access.require_pipeline(app, &name)
        }
        _ => access.require_server(),
    }
}

/// Returns the value of the `Allow` header for a path.
pub(super) fn allowed_methods(path: &str) -> Option<HeaderValue> {
    let methods = RULES.find(&Method::OPTIONS, path).err()?.iter();
    let names: Vec<_> =
        methods.map(|(it, _)| if it == Method::GET { "GET,HEAD" } else { it.as_str() }).collect();
    names.join(",").try_into().ok()
}

/// Returns a future that completes when a reload takes away a request's permission for its pipeline.
fn revocation(
    app: &Shared,
    access: &Access,
    method: &Method,
    path: &str,
) -> Option<impl Future<Output = ()> + use<>> {
    let grant = access.0.clone()?;
    let (rule, pipeline) = RULES.find(method, path).ok()?;
    // A service's connection needs only the role `read`, but can also call if its token may.
    let is_connection = rule.served_by == ServedBy::Connection;
    let role = if is_connection { access.role().min(Role::Write) } else { rule.role };
    Some(loss_of_role(app, grant, role, pipeline?.into_owned()))
}

/// Returns a future that completes when a token no longer has this role for a pipeline.
fn loss_of_role(
    app: &Shared,
    grant: Arc<Grant>,
    role: Role,
    pipeline: String,
) -> impl Future<Output = ()> + use<> {
    let (app, mut reloads) = (Arc::clone(app), app.reloads());
    async move {
        let is_allowed = || {
            let policy = app.settings();
            let current = Access(policy.grant(&grant.sha256).cloned());
            let may_issue = |current: &Arc<Grant>| grant.user.is_none() || current.is_issuer();
            let is_known = current.0.as_ref().is_some_and(may_issue) || policy.grants.is_empty();
            is_known && current.role() >= role && current.allows(&app, &pipeline)
        };
        while is_allowed() && reloads.changed().await.is_ok() {}
    }
}
