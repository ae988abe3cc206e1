//! Issues tickets. The guard verifies them.

use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use axum::extract::State;
use axum::http::StatusCode;
use axum::http::header::CACHE_CONTROL;
use axum::response::{IntoResponse, Response};
use disruptor_api::{Ticket, build};
use serde::Deserialize;
use utoipa::IntoParams;

use super::Shared;
use super::access::Access;
use super::blocking::blocking;
use super::extract::{Count, Path, Payload, Query};
use super::guard::ticket_purpose;
use super::lookup::{find, is_replicated, service_of};
use super::problem::{ApiError, Result, json};
use crate::auth::Token;

const DEFAULT_TTL_SECONDS: u64 = 300;
const MAX_TTL_SECONDS: u64 = 24 * 3_600;
const MAX_SUBJECT_BYTES: usize = 256;

/// The lifetime and the purpose of a ticket.
#[derive(Clone, Debug, Default, Deserialize, IntoParams)]
#[serde(deny_unknown_fields, default)]
#[into_params(parameter_in = Query)]
pub(super) struct TicketQuery {
    /// For how many seconds the ticket and its connections last. The default is 300.
    #[param(value_type = i64, minimum = 1, maximum = 86400)]
    ttl: Option<Count>,
    /// Create a ticket for `GET …/connect` instead of the events. Its holder can query the service, and can
    /// call it if your token can.
    connect: Option<bool>,
    /// Create a ticket for this end user, who can then call and query the service, and nothing else. The service
    /// gets `user:SUBJECT` as the caller. The subject has at most 256 bytes. Your token needs the role `admin`, or
    /// `issuer` in its configuration.
    #[param(value_type = String, min_length = 1, max_length = 256, pattern = r"^[^\x00-\x1f\x7f-\x9f\ufffd]*$")]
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
    params(TicketQuery),
    responses((status = 200, description = "The ticket", body = Ticket)),
)]
pub(super) async fn create_ticket(
    State(app): State<Shared>,
    Path(pipeline): Path<String>,
    Query(query): Query<TicketQuery>,
    access: Access,
    Payload(body): Payload,
) -> Result<Response> {
    if !matches!(body.trim_ascii(), b"" | b"{}" | b"null") {
        return Err(
            ApiError::bad_request("this route takes no body").help("set the lifetime with `?ttl=SECONDS`")
        );
    }
    let ttl_seconds = query.ttl.map_or(DEFAULT_TTL_SECONDS, |ttl| ttl.0);
    if !(1..=MAX_TTL_SECONDS).contains(&ttl_seconds) {
        let detail = format!("`ttl` must be from 1 to {MAX_TTL_SECONDS} seconds");
        return Err(ApiError::invalid_parameter(detail));
    }

    let grant = match &query.subject {
        Some(subject) => Some(checked_issuer(access, subject)?),
        // This is `None` if the server has no tokens.
        None => access.grant,
    };
    check_pipeline(&app, &pipeline, &query)?;
    // `as_secs` rounds down, so `+ 1` keeps the ticket valid for at least `ttl_seconds`.
    let expiry = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs() + ttl_seconds + 1;
    let ticket = match grant {
        Some(grant) => {
            // A ticket for an end user always covers the whole service.
            let only_connects = query.connect == Some(true) && query.subject.is_none();
            let purpose = ticket_purpose(&pipeline, only_connects);
            let issue =
                move || app.settings().ticket_keys.issue(&grant, &purpose, query.subject.as_deref(), expiry);
            // This may block, because the first ticket can write the signing secret to the disk.
            let issued = blocking(issue).await?;
            issued.map_err(|error| {
                ApiError::later(format!("cannot store the secret that signs tickets: {error}"))
            })?
        }
        // A server without tokens ignores tickets, so the same web page works with and without tokens.
        None => "unused".to_owned(),
    };
    let expires = humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_secs(expiry)).to_string();
    let response = json(&build!(Ticket { ticket, expires }));
    Ok(([(CACHE_CONTROL, "no-store")], response).into_response())
}

/// Checks that the pipeline is open. If the ticket is for an end user (`query.subject`), the pipeline must
/// also be a service.
fn check_pipeline(app: &Shared, pipeline: &str, query: &TicketQuery) -> Result {
    let services = app.pipelines.services();
    if query.subject.is_some() || query.connect == Some(true) {
        let whole = services.whole(pipeline);
        if whole != pipeline {
            let failure =
                ApiError::bad_request(format!("`{pipeline}` is a partition of the service `{whole}`"));
            return Err(
                failure.help(format!("create the ticket for `{whole}`: it is valid for all partitions"))
            );
        }
        if services.partitions(pipeline).is_some() {
            return Ok(());
        }
    }
    // Skip both checks for a replicated pipeline. It is closed for a moment during a failover, which is just
    // when browsers need new tickets.
    if is_replicated(app, pipeline) {
        return Ok(());
    }
    let hosted = find(app, pipeline)?;
    if query.subject.is_some() {
        service_of(&hosted)?;
    }
    Ok(())
}

/// Checks that the request's token may issue tickets for end users, and that `subject` is a valid user name.
fn checked_issuer(access: Access, subject: &str) -> Result<Arc<Token>> {
    // Even a server without tokens issues these tickets, so that a service can tell its users apart during
    // development.
    let grant = access.grant.unwrap_or_else(|| Arc::new(Token::open()));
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
        return Err(ApiError::invalid_parameter(detail).help("use the id that the user has in your system"));
    }
    Ok(grant)
}
