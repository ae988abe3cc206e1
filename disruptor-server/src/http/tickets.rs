//! Issues tickets, and moves the ticket of a request out of its URL.

use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use axum::extract::State;
use axum::http::header::{AUTHORIZATION, CACHE_CONTROL};
use axum::http::{HeaderValue, Request, StatusCode};
use axum::response::{IntoResponse, Response};
use disruptor_api::{Code, Ticket, build};
use serde::Deserialize;
use utoipa::IntoParams;

use super::access::Access;
use super::manage::blocking;
use super::problem::{ApiError, OtherResponses, json};
use super::{Count, Path, Payload, Query, Shared, find, is_replicated, service};
use crate::auth::Grant;

const DEFAULT_TTL_SECONDS: u64 = 300;
const MAX_TTL_SECONDS: u64 = 24 * 3_600;
const MAX_SUBJECT_BYTES: usize = 256;

/// The scheme of an `Authorization` header that carries a ticket.
pub(super) const SCHEME: &str = "Ticket";

/// Returns what a ticket is signed for. A ticket for reading must not open a service's connection, which can
/// write.
pub(super) fn purpose(pipeline: &str, connects: bool) -> String {
    if connects { format!("{pipeline}/connect") } else { pipeline.to_owned() }
}

/// The lifetime and the purpose of a ticket.
#[derive(Clone, Debug, Default, Deserialize, IntoParams)]
#[serde(deny_unknown_fields, default)]
#[into_params(parameter_in = Query)]
pub(super) struct TicketQuery {
    /// For how many seconds the ticket can open connections. The default is 300.
    #[param(required = false, value_type = i64, minimum = 1, maximum = 86400)]
    ttl: Option<Count>,
    /// Create a ticket for `GET …/connect` instead of the events. Its holder can query the service, and can
    /// call it if your token can.
    #[param(required = false)]
    connect: Option<bool>,
    /// Create a ticket for this end user, who can then call and query the service, and nothing else. The service
    /// gets `user:SUBJECT` as the caller. The subject has at most 256 bytes. Your token needs the role `admin`, or
    /// `issuer` in its configuration.
    #[param(required = false, value_type = String, min_length = 1, max_length = 256, pattern = r"^[^\x00-\x1f\x7f-\x9f\ufffd]*$")]
    subject: Option<String>,
}

/// Create a ticket for a browser
///
/// `EventSource` and `WebSocket` can't send a token. They add `?ticket=TICKET` to the URL of the pipeline's
/// events instead. A ticket allows only reading these events, with `connect` only connecting to the service,
/// and with `subject` only calling and querying it. It works only while its token is configured.
#[utoipa::path(
    post,
    path = "/api/v1/disruptor/{pipeline}/tickets",
    tag = "events",
    params(("pipeline" = String, Path, description = "The name of the pipeline"), TicketQuery),
    responses(
        (status = 200, description = "The ticket", body = Ticket),
        OtherResponses,
    ),
)]
pub(super) async fn create_ticket(
    State(app): State<Shared>,
    Path(pipeline): Path<String>,
    Query(query): Query<TicketQuery>,
    access: Access,
    Payload(body): Payload,
) -> Result<Response, ApiError> {
    if !matches!(body.trim_ascii(), b"" | b"{}" | b"null") {
        return Err(
            ApiError::bad_request("this route takes no body").help("set the lifetime with `?ttl=SECONDS`")
        );
    }
    let ttl = query.ttl.map_or(DEFAULT_TTL_SECONDS, |ttl| ttl.0);
    if !(1..=MAX_TTL_SECONDS).contains(&ttl) {
        let detail = format!("`ttl` must be from 1 to {MAX_TTL_SECONDS} seconds");
        return Err(ApiError::bad_request(detail).code(Code::InvalidParameter));
    }
    let grant = match &query.subject {
        Some(subject) => Some(issuer(access, subject)?),
        None => access.0,
    };
    // A replica is closed for a moment during a failover, which is when browsers need new tickets.
    if !is_replicated(&app, &pipeline) {
        let hosted = find(&app, &pipeline)?;
        query.subject.as_ref().map(|_| service::service_of(&hosted)).transpose()?;
    }
    // Round up, so that the ticket is valid for at least `ttl`.
    let expiry = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs() + ttl + 1;
    let ticket = match grant {
        Some(grant) => {
            let purpose = purpose(&pipeline, query.connect == Some(true) && query.subject.is_none());
            blocking(move || {
                app.settings().ticket_keys.issue(&grant, (&purpose, query.subject.as_deref()), expiry)
            })
            .await?
            .map_err(|error| {
                ApiError::later(format!("cannot store the secret that signs tickets: {error}"))
            })?
        }
        // A server without tokens ignores tickets, so the same page works with and without tokens.
        None => "unused".to_owned(),
    };
    let expires = humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_secs(expiry)).to_string();
    let response = json(StatusCode::OK, &build!(Ticket { ticket, expires }));
    Ok(([(CACHE_CONTROL, "no-store")], response).into_response())
}

/// Returns the token that signs a user's ticket. A server without tokens signs these too, so that a service can
/// tell its users apart during development.
fn issuer(access: Access, subject: &str) -> Result<Arc<Grant>, ApiError> {
    let grant = access.0.unwrap_or_else(|| Arc::new(Grant::open()));
    if !grant.is_issuer() {
        let detail = format!("the token of `{}` may not create tickets for users", grant.name);
        let help = "if you trust its holder to act as any user, add `issuer = true` to it in `server.tokens`";
        return Err(ApiError::new(StatusCode::FORBIDDEN, detail).help(help));
    }
    // Invalid UTF-8 in the query becomes the replacement character, which would merge different users.
    let is_unclear = |sign: char| sign.is_control() || sign == char::REPLACEMENT_CHARACTER;
    if !(1..=MAX_SUBJECT_BYTES).contains(&subject.len()) || subject.contains(is_unclear) {
        let detail =
            format!("`subject` must have 1 to {MAX_SUBJECT_BYTES} bytes of UTF-8, and no control character");
        return Err(ApiError::bad_request(detail)
            .code(Code::InvalidParameter)
            .help("use the id that the user has in your system"));
    }
    Ok(grant)
}

/// Moves the query parameter `ticket` to the `Authorization` header, unless the request has a token.
/// Handlers, errors and redirects then never see the ticket, and a request to the leader carries it like a
/// token.
pub(super) fn move_to_header<B>(request: &mut Request<B>) {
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
