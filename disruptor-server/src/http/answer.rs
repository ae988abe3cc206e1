//! The steps that apply to every request, both on the fast path and in hyper: access checks, forwarding to
//! the leader, tracing, counting and logging.

use std::time::Instant;

use axum::body::Body;
use axum::http::header::{ACCEPT_ENCODING, ALLOW, SEC_WEBSOCKET_VERSION};
use axum::http::{Request, StatusCode};
use axum::response::{IntoResponse, Response};
use disruptor_api::Code;

use super::access::{Access, Caller};
use super::conditions::Conditions;
use super::forward::{self, Detour};
use super::headers::WARNING;
use super::lookup::suggest_pipelines;
use super::problem::ApiError;
use super::{Shared, body, encoding, guard, upgrade};
use crate::clients::Client;
use crate::traces;
use crate::util::log;

/// Responds with the result of `route`, if the request is allowed and isn't meant for another server.
pub(super) async fn answer<B, F>(
    app: &Shared,
    client: &Client,
    mut request: Request<B>,
    started: Instant,
    route: impl FnOnce(Request<B>, Caller, Access) -> F,
) -> Response
where
    B: Into<Body>,
    F: Future<Output = Response>,
{
    let line = app.logs().then(|| format!("{} {}", request.method(), request.uri().path().escape_debug()));
    let span = traces::request_span(&request);
    let forwarded_for = forward::forwarded_for(request.headers()).filter(|_| app.is_member(client));
    let caller = Caller(forwarded_for.unwrap_or(client.address));
    let (mut access, mut may_be_large) = (Access(None), request.method().is_safe());
    guard::move_ticket_to_header(&mut request);
    let counted = forwarded_for.is_none().then_some(client);
    let (conditions, mut warnings) = (Conditions::of(&request), Vec::new());
    let has_unknown_coding = encoding::is_unsupported(request.headers());
    let has_other_version = upgrade::has_other_version(request.headers());
    let checked = guard::check(app, counted, &request, started, &mut access).map(|found| warnings = found);
    let mut response = match checked {
        Err(failure) if failure.has_code(Code::MethodNotAllowed) => {
            (guard::allowed_methods(request.uri().path()).map(|methods| [(ALLOW, methods)]), failure)
                .into_response()
        }
        Err(failure) => failure.into_response(),
        Ok(()) => {
            match forward::detour(app, request.method(), request.uri(), request.headers()).await {
                Some(Detour::Respond(response)) => response,
                Some(Detour::Forward(leader)) => {
                    may_be_large |= forward::is_pull(request.uri());
                    // Box this future, so that the futures of all other requests stay small.
                    let forwarded = Box::pin(async {
                        let (head, body) = request.into_parts();
                        let body = body::reserve_forwarded(app, caller, body.into())?;
                        leader.forward(app, caller, Request::from_parts(head, body)).await
                    });
                    forwarded.await.unwrap_or_else(IntoResponse::into_response)
                }
                None => route(request, caller, access.clone()).await,
            }
        }
    };
    if let Some(failure) = response.extensions_mut().remove::<ApiError>() {
        response = suggest_pipelines(app, &access, failure).into_response();
    }
    if let Some(conditions) = conditions {
        response = conditions.apply(response);
    }
    if response.status().is_success() {
        response.headers_mut().extend(warnings.into_iter().map(|warning| (WARNING, warning)));
    } else if has_unknown_coding && response.status() == StatusCode::UNSUPPORTED_MEDIA_TYPE {
        // A 415 with another cause must not have this header (RFC 9110, section 12.5.3).
        response.headers_mut().insert(ACCEPT_ENCODING, encoding::SUPPORTED);
    } else if has_other_version {
        response.headers_mut().insert(SEC_WEBSOCKET_VERSION, upgrade::VERSION);
    }
    if may_be_large {
        // Box this future, so that the futures of all other requests stay small.
        response = Box::pin(body::reserve_response(app, caller, response)).await;
    }
    let status = response.status().as_u16();
    app.counters.count_answers(status, 1);
    if let Some(line) = line {
        let by =
            access.0.as_ref().map_or("-", |it| it.user.as_ref().map_or(&it.name, |(user, _)| user.as_str()));
        let ms = started.elapsed().as_secs_f64() * 1e3;
        log(format_args!("{} {by} {line} {status} {ms:.1} ms", caller.0));
    }
    traces::end_with(span, response)
}
