//! Finds out whose token or ticket a request has.

use std::sync::Arc;
use std::time::SystemTime;

use axum::http::header::AUTHORIZATION;
use axum::http::{HeaderMap, HeaderValue, Request, StatusCode};

use crate::app::Policy;
use crate::auth::{Token, digest};
use crate::http::problem::{ApiError, Result};
use crate::tickets::{Rejection, names_user};

/// The scheme of an `Authorization` header that carries a ticket.
const TICKET_SCHEME: &str = "Ticket";

const SEND_TOKEN: &str = "send the header `Authorization: Bearer TOKEN`";

/// Returns the text that a ticket's signature covers, which ties the ticket to one pipeline and one use.
///
/// `connects` is true for a ticket that opens a service's connection, and false for one that only reads. A
/// connection can write, so a ticket for reading must not be valid for it.
pub(in crate::http) fn ticket_purpose(pipeline: &str, connects: bool) -> String {
    if connects { format!("{pipeline}/connect") } else { pipeline.to_owned() }
}

/// Moves the parameter `ticket` from the URL to the `Authorization` header, unless that header has a token.
/// In that case, the ticket is dropped.
///
/// Handlers, errors and redirects thus never see a ticket in the URL. And if the request is forwarded to the
/// leader, the ticket travels like a token.
pub(in crate::http) fn move_ticket_to_header<B>(request: &mut Request<B>) {
    let Some(query) = request.uri().query() else { return };
    let Some(ticket) = query.rsplit('&').find_map(|pair| pair.strip_prefix("ticket=")) else { return };
    let others: Vec<_> = query.split('&').filter(|pair| !pair.starts_with("ticket=")).collect();
    let header = HeaderValue::try_from(format!("{TICKET_SCHEME} {ticket}"));
    let uri = format!("{}?{}", request.uri().path(), others.join("&")).parse();
    let (Ok(header), Ok(uri)) = (header, uri) else { return };
    *request.uri_mut() = uri;
    // The header may hold something else than a token: a browser behind a proxy with a login may send the
    // proxy's credentials there.
    let bearer = b"bearer ";
    let scheme = request.headers().get(AUTHORIZATION).and_then(|sent| sent.as_bytes().get(..bearer.len()));
    if !scheme.is_some_and(|scheme| scheme.eq_ignore_ascii_case(bearer)) {
        request.headers_mut().insert(AUTHORIZATION, header);
    }
}

/// Returns the request's token or ticket: the value of the first `Authorization` header, or an empty string.
pub(super) fn credential(headers: &HeaderMap) -> &str {
    headers.get(AUTHORIZATION).and_then(|sent| sent.to_str().ok()).unwrap_or_default()
}

/// Whether the credential must be verified. On a server with tokens, it always must. A server without tokens
/// verifies only a ticket that names a user, because a service trusts that name to identify its caller.
pub(super) fn needs_check(policy: &Policy, credential: &str) -> bool {
    !policy.tokens.is_empty()
        || credential.split_once(' ').is_some_and(|(_, secret)| names_user(secret.trim()))
}

/// What the tickets that a route accepts are signed for.
#[derive(Clone, Copy, Default)]
pub(super) struct Tickets<'a> {
    /// The purpose of a ticket without a user, if the route takes one.
    pub(super) plain_purpose: Option<&'a str>,
    /// The service of a user's ticket, if the route takes one.
    pub(super) user_service: Option<&'a str>,
}

/// Returns what the holder of a credential may do. Every failure is a 401.
pub(super) fn identify(policy: &Policy, credential: &str, tickets: Tickets<'_>) -> Result<Arc<Token>> {
    let (scheme, secret) = credential.split_once(' ').unwrap_or_default();
    let secret = secret.trim();
    if scheme.eq_ignore_ascii_case("bearer") {
        return identify_bearer(policy, secret, tickets);
    }
    if scheme == TICKET_SCHEME {
        return identify_ticket(policy, secret, tickets);
    }
    let help = if tickets.plain_purpose.is_some() {
        "send the header `Authorization: Bearer TOKEN`; in a browser, use a ticket from POST …/tickets"
    } else {
        SEND_TOKEN
    };
    Err(unauthorized("the request has no token", help))
}

fn identify_bearer(policy: &Policy, token: &str, tickets: Tickets<'_>) -> Result<Arc<Token>> {
    if let Some(grant) = policy.grant(&digest(token.as_bytes())) {
        return Ok(Arc::clone(grant));
    }
    // `token` may really be a ticket that names a user, because generated clients can send only `Bearer`.
    if names_user(token) {
        return identify_user(policy, token, tickets.user_service);
    }
    let help = "add the token's hash to `server.tokens` in the configuration";
    Err(unauthorized("the server doesn't know this token", help))
}

fn identify_ticket(policy: &Policy, ticket: &str, tickets: Tickets<'_>) -> Result<Arc<Token>> {
    if names_user(ticket) {
        return identify_user(policy, ticket, tickets.user_service);
    }
    let Some(purpose) = tickets.plain_purpose else {
        let detail = "a ticket allows only reading events, or connecting to a service";
        return Err(unauthorized(detail, SEND_TOKEN));
    };
    let help = "create a new ticket. A reader then resumes with `last_event_id`";
    // A server without tokens never gets here, because `needs_check` lets such a ticket through unchecked.
    verify(policy, ticket, &policy.tokens, purpose, help)
}

/// Returns what the holder of a ticket that names a user may do. The ticket must be signed for `service`,
/// which is `None` if the route accepts no such ticket.
fn identify_user(policy: &Policy, ticket: &str, service: Option<&str>) -> Result<Arc<Token>> {
    let Some(service) = service else {
        return Err(unauthorized("a user's ticket allows only calling and querying its service", SEND_TOKEN));
    };
    let help = "get a new ticket from your backend";
    if policy.tokens.is_empty() {
        // The server has no tokens, so every caller has `Token::open()`. That includes the ticket's issuer.
        return verify(policy, ticket, &[Arc::new(Token::open())], service, help);
    }
    verify(policy, ticket, &policy.tokens, service, help)
}

/// Checks that a ticket was issued by one of `issuers` for this purpose, and hasn't expired. Returns what its
/// holder may do. `help` says how to get a new ticket.
fn verify(
    policy: &Policy,
    ticket: &str,
    issuers: &[Arc<Token>],
    purpose: &str,
    help: &str,
) -> Result<Arc<Token>> {
    policy.ticket_keys.verify(ticket, issuers, purpose, SystemTime::now()).map_err(|rejection| {
        let detail = match rejection {
            Rejection::Expired => "the ticket has expired",
            Rejection::Invalid => {
                "the ticket is invalid: it is for another pipeline or route, its token was removed, or a \
                 server with another `ticket_secret` issued it"
            }
        };
        unauthorized(detail, help)
    })
}

fn unauthorized(detail: &str, help: &str) -> ApiError {
    ApiError::new(StatusCode::UNAUTHORIZED, detail).help(help)
}
