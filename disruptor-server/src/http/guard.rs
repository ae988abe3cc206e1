//! Decides whether a request may proceed.
//!
//! A check belongs in one of two functions. [`check`] has those that depend only on a request's head and the
//! settings. Repeated calls and a WebSocket's frames rely on its result for their first head. [`admit`] has
//! those that can change between two requests with one head, and every way in calls it for each request.

use std::borrow::Cow;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use axum::http::header::{AUTHORIZATION, AsHeaderName, HOST, IF_MATCH, IF_NONE_MATCH, ORIGIN};
use axum::http::{HeaderMap, HeaderName, HeaderValue, Method, Request, StatusCode};
use disruptor_service::Caller;

use super::access::{Access, Reach, ServedBy};
use super::connection::Connection;
use super::problem::ApiError;
use super::{RULES, Shared, page, publish, tickets, unknown_route, unused, wrong_method};
use crate::app::{App, Policy};
use crate::auth::{Grant, Role, digest};
use crate::clients::Client;
use crate::settings::Settings;
use crate::tickets::{Rejection, names_user};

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
    let is_unsupported = |name: &&HeaderName| {
        headers.contains_key(*name) && (*name != IF_MATCH || !publish::takes_conditions(path))
    };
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

fn credential(headers: &HeaderMap) -> &str {
    headers.get(AUTHORIZATION).and_then(|sent| sent.to_str().ok()).unwrap_or_default()
}

/// A server without tokens ignores every credential but a user's ticket.
fn needs_check(policy: &Policy, credential: &str) -> bool {
    !policy.grants.is_empty()
        || credential.split_once(' ').is_some_and(|(_, ticket)| names_user(ticket.trim()))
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

/// What the tickets that a route accepts are signed for.
#[derive(Clone, Copy, Default)]
struct Tickets<'a> {
    plain: Option<&'a str>,
    of_users: Option<&'a str>,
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
    let plain = plain.map(|name| tickets::purpose(name, connects));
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

/// Returns what the holder of a credential may do.
fn identify(policy: &Policy, credential: &str, tickets: Tickets<'_>) -> Result<Arc<Grant>, ApiError> {
    const SEND_TOKEN: &str = "send the header `Authorization: Bearer TOKEN`";
    let verify = |ticket, grants: &[Arc<Grant>], purpose, renew| {
        policy.ticket_keys.verify(ticket, grants, purpose, SystemTime::now()).map_err(|rejection| match rejection {
            Rejection::Expired => ("the ticket has expired", renew),
            Rejection::Invalid => (
                "the ticket is invalid: it is for another pipeline or route, its token was removed, or a server \
                 with another `ticket_secret` issued it",
                renew,
            ),
        })
    };
    let (scheme, secret) = credential.split_once(' ').map_or(("", ""), |(scheme, it)| (scheme, it.trim()));
    let (is_bearer, is_ticket) = (scheme.eq_ignore_ascii_case("bearer"), scheme == tickets::SCHEME);
    let token = is_bearer.then(|| policy.grant(&digest(secret.as_bytes()))).flatten();
    let found = match (token, tickets) {
        (Some(grant), _) => Ok(Arc::clone(grant)),
        // Generated clients can send only bearer tokens.
        (None, Tickets { of_users, .. }) if (is_bearer || is_ticket) && names_user(secret) => {
            let open = Vec::from_iter(policy.grants.is_empty().then(|| Arc::new(Grant::open())));
            let issuers = if open.is_empty() { &policy.grants } else { &open };
            let service =
                of_users.ok_or(("a user's ticket allows only calling and querying its service", SEND_TOKEN));
            service.and_then(|service| verify(secret, issuers, service, "get a new ticket from your backend"))
        }
        _ if is_bearer => Err((
            "the server doesn't know this token",
            "add the token's hash to `server.tokens` in the configuration",
        )),
        (_, Tickets { plain: Some(purpose), .. }) if is_ticket => {
            verify(secret, &policy.grants, purpose, "create a new ticket, and reconnect with `last_event_id`")
        }
        _ if is_ticket => {
            Err(("a ticket allows only reading events, or connecting to a service", SEND_TOKEN))
        }
        (_, Tickets { plain: Some(_), .. }) => Err((
            "the request has no token",
            "send the header `Authorization: Bearer TOKEN`; in a browser, use a ticket from POST …/tickets",
        )),
        _ => Err(("the request has no token", SEND_TOKEN)),
    };
    found.map_err(|(detail, help)| ApiError::new(StatusCode::UNAUTHORIZED, detail).help(help))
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

/// Returns a header as a string. A value that isn't valid text is replaced by a string that can't match any
/// name.
fn text(headers: &HeaderMap, name: impl AsHeaderName) -> Option<Cow<'_, str>> {
    headers.get(name).map(|value| String::from_utf8_lossy(value.as_bytes()))
}

/// Returns the host and the port of an origin.
fn site(origin: &str) -> Option<&str> {
    origin.split_once("://").map(|(_, site)| site)
}

/// Whether a request comes from a page that may call the server.
pub(super) fn has_allowed_origin(app: &App, headers: &HeaderMap) -> bool {
    text(headers, ORIGIN).is_some_and(|origin| is_allowed(&app.settings(), &origin, headers))
}

fn is_allowed(settings: &Settings, origin: &str, headers: &HeaderMap) -> bool {
    let is_own = site(origin).is_some_and(|site| {
        // Behind a proxy, `Host` doesn't match the page's origin, so trust the browser's `Sec-Fetch-Site:
        // same-origin` instead. If the server has no tokens, trust that header only for a local origin,
        // because DNS rebinding can make a foreign page same-origin with the proxy.
        let is_proxied = text(headers, "sec-fetch-site").is_some_and(|site| site == "same-origin")
            && (!settings.tokens.is_empty() || is_local(site));
        is_proxied || text(headers, HOST).is_some_and(|host| host == site)
    });
    is_own || settings.origins.iter().any(|allowed| allowed == origin)
}

/// Rejects cross-site requests, which a foreign page could make through the browser of a user who can reach
/// the server.
fn check_origin(settings: &Settings, headers: &HeaderMap) -> Result<(), ApiError> {
    if let Some(origin) = text(headers, ORIGIN).filter(|origin| !is_allowed(settings, origin, headers)) {
        let detail = format!("web pages from {} may not call this server", origin.escape_debug());
        let help = "add the origin to `server.origins` in the configuration";
        return Err(ApiError::new(StatusCode::FORBIDDEN, detail).help(help));
    }
    // Without tokens, a page could reach the server by pointing its own DNS name at this machine (DNS
    // rebinding).
    let host = text(headers, HOST).unwrap_or_default();
    let is_listed = || settings.origins.iter().any(|origin| site(origin) == Some(&host));
    if settings.tokens.is_empty() && !is_local(&host) && !is_listed() {
        let detail = format!(
            "the server has no tokens, so it accepts only requests addressed to localhost, not to {}",
            host.escape_debug()
        );
        return Err(ApiError::new(StatusCode::MISDIRECTED_REQUEST, detail)
            .help("call it as localhost or 127.0.0.1, or add the proxy's origin to `server.origins`"));
    }
    Ok(())
}

/// Whether a `Host` header refers to this machine. IP addresses are safe, because DNS rebinding needs a name.
fn is_local(host: &str) -> bool {
    let name = match host.rsplit_once(':') {
        Some((name, port)) if port.bytes().all(|byte| byte.is_ascii_digit()) => name,
        _ => host,
    };
    let name = name.trim_start_matches('[').trim_end_matches(']');
    name.is_empty()
        || name.eq_ignore_ascii_case("localhost")
        || name.parse::<std::net::IpAddr>().is_ok()
        || name.to_ascii_lowercase().ends_with(".localhost")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_names_of_this_machine_are_local() {
        for host in ["localhost", "localhost:8080", "127.0.0.1:8080", "[::1]:8080", "api.localhost"] {
            assert!(is_local(host), "{host}");
        }
        for host in ["evil.example", "evil.example:8080", "localhost.evil.example", "127.0.0.1.evil.example"]
        {
            assert!(!is_local(host), "{host}");
        }
    }
}
