//! The steps that apply to every request, both on the fast path and in hyper: access checks, forwarding to
//! the leader, tracing, counting and logging. A new check belongs in `guard.rs`, because a WebSocket's frames
//! don't come through here.

use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Instant;

use axum::body::Body;
use axum::http::header::{ACCEPT_ENCODING, ALLOW, SEC_WEBSOCKET_VERSION};
use axum::http::{HeaderValue, Request, StatusCode};
use axum::response::{IntoResponse, Response};
use disruptor_api::Code;
use tokio::time::Sleep;
use tracing::Span;

use super::access::{Access, ClientAddress};
use super::conditions::Conditions;
use super::forward::{self, Detour, Leader};
use super::headers::WARNING;
use super::lookup::suggest_pipelines;
use super::problem::{ApiError, Result};
use super::service::Routed;
use super::{Shared, body, encoding, guard, upgrade};
use crate::clients::Client;
use crate::traces;
use crate::util::log;

/// Passes a request to `route`, if it is allowed and isn't meant for another server.
pub(super) async fn start<'a, B, F>(
    app: &'a Shared,
    client: &Client,
    mut request: Request<B>,
    started: Instant,
    route: impl FnOnce(Request<B>, ClientAddress, Access) -> F,
) -> Started<'a>
where
    B: Into<Body>,
    F: Future<Output = Routed>,
{
    let line_to_log =
        app.logs_requests.then(|| format!("{} {}", request.method(), request.uri().path().escape_debug()));
    let span = traces::request_span(&request);
    let (client_address, client_to_limit) = identify(app, client, &request);
    // A *ticket* is a short-lived credential in the query string. Move it to the `Authorization` header, so
    // that the steps below treat it like a token.
    guard::move_ticket_to_header(&mut request);
    // Some of the request's headers affect the response. Note them now, because the request is moved below.
    let mut amendments = Amendments::of(&request);

    // `guard::check` stores the request's token in `access`, even if it rejects the request.
    let mut access = Access { grant: None };
    let checked = guard::check(app, client_to_limit, &request, started, &mut access);
    // A request with a *detour* never reaches `route`: it is answered at once, or forwarded to the leader.
    let detour = match checked {
        Err(failure) => Some(Detour::Respond(rejection(failure, request.uri().path()))),
        Ok(warnings) => {
            amendments.warnings = warnings;
            forward::detour(app, request.method(), request.uri(), request.headers()).await
        }
    };
    let is_forwarded = matches!(detour, Some(Detour::Forward(_)));
    // These responses may be so large that they have to count against the memory budget.
    let may_be_large = request.method().is_safe() || (is_forwarded && forward::is_pull(request.uri()));
    let routed = match detour {
        Some(Detour::Respond(response)) => Routed::Answered(response),
        Some(Detour::Forward(leader)) => {
            // Box this future, so that the futures of all other requests stay small.
            let forwarded = Box::pin(forward_to(leader, app, client_address, request));
            Routed::Answered(forwarded.await.into_response())
        }
        None => route(request, client_address, access.clone()).await,
    };
    Started { app, routed, client_address, access, amendments, may_be_large, line_to_log, started, span }
}

/// What is left of a request after its handler. A call waits in this form, so that the memory of its head
/// and of its handler's future serves the next request while it is still in the cache.
pub(super) struct Started<'a> {
    app: &'a Shared,
    routed: Routed,
    client_address: ClientAddress,
    access: Access,
    amendments: Amendments,
    may_be_large: bool,
    line_to_log: Option<String>,
    started: Instant,
    span: Span,
}

impl Started<'_> {
    /// Waits for a call's reply. If [`finish`](Self::finish) would add nothing to it, this counts it, and
    /// returns its JSON, which ends the request.
    pub(super) fn poll_plain_reply(
        &mut self,
        timer: &mut Option<Pin<Box<Sleep>>>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Vec<u8>>> {
        ready!(self.routed.poll(self.app, timer, context));
        if !self.amendments.warnings.is_empty() || self.line_to_log.is_some() || !self.span.is_disabled() {
            return Poll::Ready(None);
        }
        let Routed::Replied(text) = &mut self.routed else { return Poll::Ready(None) };
        self.app.counters.count_answers(StatusCode::OK.as_u16(), 1);
        Poll::Ready(Some(std::mem::take(text)))
    }

    pub(super) async fn finish(self) -> Response {
        let Self { app, client_address, .. } = self;
        let mut response = self.routed.response(app).await;
        // Only the response for an unknown pipeline carries its error as an extension.
        if let Some(failure) = response.extensions_mut().remove::<ApiError>() {
            response = suggest_pipelines(app, &self.access, failure).into_response();
        }
        response = self.amendments.apply(response);
        if self.may_be_large {
            // Box this future, so that the futures of all other requests stay small.
            response = Box::pin(body::reserve_response(app, client_address, response)).await;
        }

        let status = response.status().as_u16();
        app.counters.count_answers(status, 1);
        if let Some(line) = self.line_to_log {
            let ms = self.started.elapsed().as_secs_f64() * 1e3;
            log(format_args!(
                "{} {} {line} {status} {ms:.1} ms",
                client_address.ip,
                logged_name(&self.access)
            ));
        }
        traces::end_with(self.span, response)
    }
}

/// Returns the request's original sender, and the client whose limits `guard::check` must apply. The second
/// value is `None` if another server of the cluster has forwarded the request.
#[inline]
fn identify<'c, B>(
    app: &Shared,
    client: &'c Client,
    request: &Request<B>,
) -> (ClientAddress, Option<&'c Client>) {
    match app.cluster.as_ref().and_then(|_| forward::forwarded_for(request.headers())) {
        // Trust the forwarded address only if `client` is a server of the cluster. That server has already
        // applied the limits to the original sender.
        Some(ip) if app.is_member(client) => (ClientAddress { ip }, None),
        _ => (ClientAddress { ip: client.address }, Some(client)),
    }
}

/// Reserves the memory for forwarding a request, and returns the leader's response.
async fn forward_to<B: Into<Body>>(
    leader: Leader,
    app: &Shared,
    client_address: ClientAddress,
    request: Request<B>,
) -> Result<Response> {
    let (head, body) = request.into_parts();
    let body = body::reserve_forwarded(app, client_address, body.into())?;
    leader.forward(app, client_address, Request::from_parts(head, body)).await
}

/// Returns the response to a request that the guard has rejected.
fn rejection(failure: ApiError, path: &str) -> Response {
    // HTTP requires a 405 to list the path's methods in `Allow`.
    if failure.has_code(Code::MethodNotAllowed) {
        let allow = guard::allowed_methods(path).map(|methods| [(ALLOW, methods)]);
        return (allow, failure).into_response();
    }
    failure.into_response()
}

/// Returns the name for the log: the end user's if the request has one, or else that of the token's holder.
/// Returns `-` if the request has no known token.
fn logged_name(access: &Access) -> &str {
    let Some(grant) = &access.grant else { return "-" };
    match &grant.user {
        Some(user) => user.as_str(),
        None => &grant.name,
    }
}

/// What a request's head changes in its response. It is noted beforehand, because the handler takes the
/// request.
struct Amendments {
    /// The request's preconditions, such as `If-None-Match`.
    conditions: Option<Box<Conditions>>,
    /// The guard's warnings about parts of the request that have no effect.
    warnings: Vec<HeaderValue>,
    /// Whether the server doesn't support the request's `Content-Encoding`.
    has_unsupported_encoding: bool,
    /// Whether the request asks for a WebSocket version that the server doesn't speak.
    has_unsupported_websocket_version: bool,
}

impl Amendments {
    fn of<B>(request: &Request<B>) -> Self {
        Self {
            conditions: Conditions::of(request),
            warnings: Vec::new(),
            has_unsupported_encoding: encoding::is_unsupported(request.headers()),
            has_unsupported_websocket_version: upgrade::has_other_version(request.headers()),
        }
    }

    /// Amends a response according to the request's headers.
    #[inline]
    fn apply(self, mut response: Response) -> Response {
        if let Some(conditions) = self.conditions {
            // A precondition such as `If-Match` may turn a success into 412 or 304.
            response = conditions.apply(response);
        }
        if response.status().is_success() {
            response.headers_mut().extend(self.warnings.into_iter().map(|warning| (WARNING, warning)));
        } else if self.has_unsupported_encoding && response.status() == StatusCode::UNSUPPORTED_MEDIA_TYPE {
            // Tell the client which encodings the server supports. Only a 415 that is due to the encoding may
            // have this header (RFC 9110, section 12.5.3).
            response.headers_mut().insert(ACCEPT_ENCODING, encoding::SUPPORTED);
        } else if self.has_unsupported_websocket_version {
            response.headers_mut().insert(SEC_WEBSOCKET_VERSION, upgrade::VERSION);
        }
        response
    }
}
