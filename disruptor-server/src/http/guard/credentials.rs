//! Finds out whose token or ticket a request has.

use std::sync::Arc;
use std::time::SystemTime;

use axum::http::header::AUTHORIZATION;
use axum::http::{HeaderMap, HeaderValue, Request, StatusCode};

use crate::app::Policy;
use crate::auth::{Grant, digest};
use crate::http::problem::ApiError;
use crate::tickets::{Rejection, names_user};

/// The scheme of an `Authorization` header that carries a ticket.
const SCHEME: &str = "Ticket";

/// Returns what a ticket is signed for. A ticket for reading must not open a service's connection, which can
/// write.
pub(in crate::http) fn ticket_purpose(pipeline: &str, connects: bool) -> String {
    if connects { format!("{pipeline}/connect") } else { pipeline.to_owned() }
}

/// Moves the query parameter `ticket` to the `Authorization` header, unless the request has a token.
/// Handlers, errors and redirects then never see the ticket, and a request to the leader carries it like a
/// token.
pub(in crate::http) fn move_ticket_to_header<B>(request: &mut Request<B>) {
    let Some(query) = request.uri().query().filter(|query| query.contains("ticket=")) else { return };
    let (tickets, others): (Vec<_>, Vec<_>) = query.split('&').partition(|pair| pair.starts_with("ticket="));
    let Some(ticket) = tickets.last().and_then(|pair| pair.strip_prefix("ticket=")) else { return };
    let header = HeaderValue::try_from(format!("{SCHEME} {ticket}"));
    let uri = format!("{}?{}", request.uri().path(), others.join("&")).parse();
    let (Ok(header), Ok(uri)) = (header, uri) else { return };
    *request.uri_mut() = uri;
    // A browser behind a proxy with a login may send the proxy's credentials in this header.
    let sent = request.headers().get(AUTHORIZATION).and_then(|sent| sent.as_bytes().get(..7));
    if !sent.is_some_and(|scheme| scheme.eq_ignore_ascii_case(b"bearer ")) {
        request.headers_mut().insert(AUTHORIZATION, header);
    }
}

pub(super) fn credential(headers: &HeaderMap) -> &str {
    headers.get(AUTHORIZATION).and_then(|sent| sent.to_str().ok()).unwrap_or_default()
}

/// A server without tokens ignores every credential but a user's ticket.
pub(super) fn needs_check(policy: &Policy, credential: &str) -> bool {
    !policy.grants.is_empty()
        || credential.split_once(' ').is_some_and(|(_, ticket)| names_user(ticket.trim()))
}

/// What the tickets that a route accepts are signed for.
#[derive(Clone, Copy, Default)]
pub(super) struct Tickets<'a> {
    pub(super) plain: Option<&'a str>,
    pub(super) of_users: Option<&'a str>,
}

/// Returns what the holder of a credential may do.
pub(super) fn identify(
    policy: &Policy,
    credential: &str,
    tickets: Tickets<'_>,
) -> Result<Arc<Grant>, ApiError> {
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
    let (is_bearer, is_ticket) = (scheme.eq_ignore_ascii_case("bearer"), scheme == SCHEME);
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
