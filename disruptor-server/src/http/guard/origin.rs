//! Decides which web pages may call the server, and under which host names.
//!
//! A foreign page can point its own DNS name at this server, so that the browser treats the page's requests
//! as same-origin (DNS rebinding). The page has no token, so only a server without tokens needs a defence.
//! That server checks the name in `Host`.

use std::borrow::Cow;

use axum::http::header::{AsHeaderName, HOST, ORIGIN};
use axum::http::{HeaderMap, StatusCode};

use crate::app::App;
use crate::http::problem::{ApiError, Result};
use crate::settings::Settings;

/// Returns a header as a string. Bytes that aren't UTF-8 become U+FFFD, so such a header matches no name, but
/// doesn't count as missing.
fn header_text(headers: &HeaderMap, name: impl AsHeaderName) -> Option<Cow<'_, str>> {
    headers.get(name).map(|value| String::from_utf8_lossy(value.as_bytes()))
}

/// Returns the host and the port of an origin.
fn site_of(origin: &str) -> Option<&str> {
    origin.split_once("://").map(|(_, site)| site)
}

/// Whether a request comes from a page that may call the server, so that its response needs CORS headers.
/// Returns false for a request without `Origin`.
pub(in crate::http) fn has_allowed_origin(app: &App, headers: &HeaderMap) -> bool {
    header_text(headers, ORIGIN).is_some_and(|origin| is_allowed(&app.settings(), &origin, headers))
}

/// Whether `origin` is the server's own origin, or is listed in `server.origins`.
fn is_allowed(settings: &Settings, origin: &str, headers: &HeaderMap) -> bool {
    let is_own = site_of(origin).is_some_and(|site| is_own_site(settings, site, headers));
    is_own || settings.origins.iter().any(|allowed| allowed == origin)
}

/// Whether `site`, the host and port of the page that sent a request, is this server or a proxy before it.
fn is_own_site(settings: &Settings, site: &str, headers: &HeaderMap) -> bool {
    // A page that uses DNS rebinding passes this test too. Without tokens, `check_host` then rejects it.
    if header_text(headers, HOST).is_some_and(|host| host == site) {
        return true;
    }
    // A proxy may have replaced `Host`. So rely on `Sec-Fetch-Site`, in which the browser says whether the
    // page has the same origin as the URL that it calls. A page can't set that header.
    if header_text(headers, "sec-fetch-site").is_none_or(|value| value != "same-origin") {
        return false;
    }
    // DNS rebinding can make a foreign page same-origin with the proxy. Tokens keep such a page out. Without
    // tokens, accept only a site that can't be rebound: `localhost` or an IP address.
    !settings.tokens.is_empty() || is_safe_from_rebinding(site)
}

/// Rejects cross-site requests, which a foreign page could make through the browser of a user who can reach
/// the server.
pub(super) fn check_origin(settings: &Settings, headers: &HeaderMap) -> Result {
    if let Some(origin) = header_text(headers, ORIGIN)
        && !is_allowed(settings, &origin, headers)
    {
        let detail = format!("web pages from {} may not call this server", origin.escape_debug());
        let help = "add the origin to `server.origins` in the configuration";
        return Err(ApiError::new(StatusCode::FORBIDDEN, detail).help(help));
    }
    if settings.tokens.is_empty() {
        check_host(settings, headers)?;
        check_not_proxied(settings, headers)?;
    }
    Ok(())
}

/// A proxy exposes a loopback address to all its clients. Setting `server.origins` allows that.
fn check_not_proxied(settings: &Settings, headers: &HeaderMap) -> Result {
    let is_proxied =
        headers.keys().any(|name| matches!(name.as_str(), "forwarded" | "x-forwarded-for" | "via"));
    if !is_proxied || !settings.origins.is_empty() {
        return Ok(());
    }
    Err(ApiError::new(
        StatusCode::FORBIDDEN,
        "the server has no tokens, so it accepts no request from a proxy",
    )
    .help("add `server.tokens`, or add the proxy's origin to `server.origins` if it lets in only admins"))
}

/// Accepts a request only if its `Host` is safe from DNS rebinding, or belongs to one of `server.origins`.
fn check_host(settings: &Settings, headers: &HeaderMap) -> Result {
    let host = header_text(headers, HOST).unwrap_or_default();
    let is_listed = || settings.origins.iter().any(|origin| site_of(origin) == Some(&host));
    if is_safe_from_rebinding(&host) || is_listed() {
        return Ok(());
    }
    let detail = format!(
        "the server has no tokens, so it accepts only requests addressed to localhost, not to {}",
        host.escape_debug()
    );
    Err(ApiError::new(StatusCode::MISDIRECTED_REQUEST, detail)
        .help("call it as localhost or 127.0.0.1, or add the proxy's origin to `server.origins`"))
}

/// Whether a `Host` header is safe from DNS rebinding: it is empty, `localhost`, a name below `.localhost`,
/// or any IP address. Even a remote address is safe, because DNS rebinding needs a name.
fn is_safe_from_rebinding(host: &str) -> bool {
    // Remove the port. In `[::1]`, the last colon is followed by `1]`, which is no port.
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
    fn a_server_without_tokens_refuses_a_proxy_unless_it_lists_an_origin() {
        let mut headers = HeaderMap::new();
        let mut settings = Settings::default();
        assert!(check_origin(&settings, &headers).is_ok());
        headers.insert("x-forwarded-for", "192.0.2.1".parse().expect("ASCII"));
        assert_eq!(check_origin(&settings, &headers).map_err(|it| it.status()), Err(403));
        settings.origins.push("https://events.example".to_owned());
        assert!(check_origin(&settings, &headers).is_ok());
    }

    #[test]
    fn only_names_of_this_machine_are_local() {
        for host in ["localhost", "localhost:8080", "127.0.0.1:8080", "[::1]:8080", "api.localhost"] {
            assert!(is_safe_from_rebinding(host), "{host}");
        }
        for host in ["evil.example", "evil.example:8080", "localhost.evil.example", "127.0.0.1.evil.example"]
        {
            assert!(!is_safe_from_rebinding(host), "{host}");
        }
    }
}
