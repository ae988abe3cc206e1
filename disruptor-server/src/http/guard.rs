//! Decides whether a request may proceed.

use std::borrow::Cow;
use std::time::{Duration, Instant};

use axum::http::header::{AUTHORIZATION, AsHeaderName, HOST, IF_MATCH, IF_NONE_MATCH, ORIGIN};
use axum::http::{HeaderMap, Method, Request, StatusCode};

use super::page;
use super::problem::Failure;
use crate::app::App;
use crate::auth::{Role, digest};
use crate::clients::Client;
use crate::settings::Settings;

/// Checks a request's token, origin and rate. Returns the name of the token's holder. `client` is `None` if
/// another server forwarded the request and has already counted it against the real client's limit.
pub(super) fn check<B>(
    app: &App,
    client: Option<&Client>,
    request: &Request<B>,
    now: Instant,
) -> Result<Option<String>, Failure> {
    let settings = app.settings();
    if let Some(client) = client.filter(|client| !client.may_call(now, settings.limits.requests)) {
        let detail =
            format!("more than {} requests a second came from {}", settings.limits.requests, client.address);
        let help = "batch several events into one request";
        return Err(Failure::new(StatusCode::TOO_MANY_REQUESTS, detail)
            .help(help)
            .retry(Duration::from_secs(1)));
    }
    let (method, path, headers) = (request.method(), request.uri().path(), request.headers());
    // The dashboard's files contain no data. Once loaded, the dashboard can show why its requests are
    // rejected.
    if !page::has(path) {
        check_origin(&settings, headers)?;
    }
    let role = needed_role(method, path).filter(|_| !settings.tokens.is_empty());
    let holder = role.map(|role| check_token(&settings, role, headers)).transpose()?;
    if !method.is_safe()
        && let Some(name) = [IF_MATCH, IF_NONE_MATCH].iter().find(|name| headers.contains_key(*name))
    {
        let detail = format!("the request has the header `{name}`, and preconditions aren't supported");
        return Err(Failure::new(StatusCode::PRECONDITION_FAILED, detail).help("send it without the header"));
    }
    Ok(holder)
}

/// Returns the role that a request needs, if any.
fn needed_role(method: &Method, path: &str) -> Option<Role> {
    let posts_to = |end: &str| *method == Method::POST && path.ends_with(end);
    if path == "/health" || page::has(path) || *method == Method::OPTIONS {
        None
    } else if *method == Method::GET || *method == Method::HEAD || posts_to("/query") {
        Some(Role::Read)
    } else if ["/events", "/events/batch", "/call"].into_iter().any(posts_to) {
        Some(Role::Write)
    } else {
        Some(Role::Admin)
    }
}

fn check_token(settings: &Settings, role: Role, headers: &HeaderMap) -> Result<String, Failure> {
    let refused = |status, detail: String| Failure::new(status, detail);
    let sent = headers.get(AUTHORIZATION).and_then(|sent| sent.to_str().ok()).unwrap_or_default();
    let Some((_, secret)) = sent.split_once(' ').filter(|(scheme, _)| scheme.eq_ignore_ascii_case("bearer"))
    else {
        let failure = refused(StatusCode::UNAUTHORIZED, "the request has no token".to_owned());
        return Err(failure.help("send the header `Authorization: Bearer TOKEN`"));
    };
    let digest = digest(secret.trim().as_bytes());
    let Some(token) = settings.tokens.iter().find(|token| token.matches(&digest)) else {
        let failure = refused(StatusCode::UNAUTHORIZED, "the server doesn't know this token".to_owned());
        return Err(failure.help("add the token's hash to `server.tokens` in the configuration"));
    };
    if token.role < role {
        let detail = format!(
            "the token of `{}` has the role {}, but this request needs {role}",
            token.name, token.role
        );
        return Err(refused(StatusCode::FORBIDDEN, detail));
    }
    Ok(token.name.clone())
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
        // A proxy replaces `Host`, so rely on the browser to report that a request is same-origin. Without
        // tokens, the browser's report isn't enough, because a foreign page whose DNS name was rebound to the
        // proxy is also same-origin.
        let is_proxied = text(headers, "sec-fetch-site").is_some_and(|site| site == "same-origin")
            && (!settings.tokens.is_empty() || is_local(site));
        is_proxied || text(headers, HOST).is_some_and(|host| host == site)
    });
    is_own || settings.origins.iter().any(|allowed| allowed == origin)
}

/// Rejects cross-site requests, which a foreign page could make through the browser of a user who can reach
/// the server.
fn check_origin(settings: &Settings, headers: &HeaderMap) -> Result<(), Failure> {
    if let Some(origin) = text(headers, ORIGIN).filter(|origin| !is_allowed(settings, origin, headers)) {
        let detail = format!("web pages from {} may not call this server", origin.escape_debug());
        let help = "add the origin to `server.origins` in the configuration";
        return Err(Failure::new(StatusCode::FORBIDDEN, detail).help(help));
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
        return Err(Failure::new(StatusCode::MISDIRECTED_REQUEST, detail)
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
    fn each_request_needs_the_role_for_what_it_does() {
        let cases = [
            ("GET", "/health", None),
            ("GET", "/", None),
            ("GET", "/metrics", Some(Role::Read)),
            ("GET", "/api/v1/disruptor/a/events", Some(Role::Read)),
            ("POST", "/api/v1/disruptor/a/events", Some(Role::Write)),
            ("POST", "/api/v1/events/batch", Some(Role::Write)),
            ("POST", "/api/v1/disruptor/a/query", Some(Role::Read)),
            ("POST", "/api/v1/disruptor/a/call", Some(Role::Write)),
            ("POST", "/api/v1/disruptor/a/service/skip", Some(Role::Admin)),
            ("PUT", "/api/v1/disruptor/query", Some(Role::Admin)),
            ("POST", "/api/v1/disruptor/a/stop", Some(Role::Admin)),
            ("DELETE", "/api/v1/disruptor/a", Some(Role::Admin)),
            // This pipeline is named `events`.
            ("DELETE", "/api/v1/disruptor/events", Some(Role::Admin)),
        ];
        for (method, path, role) in cases {
            let method = Method::from_bytes(method.as_bytes()).expect("a method");
            assert_eq!(needed_role(&method, path), role, "{method} {path}");
        }
    }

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
