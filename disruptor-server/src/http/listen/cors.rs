//! Lets pages of allowed origins call the server, and read every response, errors included.

use std::convert::Infallible;
use std::time::Duration;

use axum::body::Body;
use axum::http::header::{ETAG, LOCATION, RETRY_AFTER, WWW_AUTHENTICATE};
use axum::http::{Method, Request, StatusCode};
use axum::response::Response;
use futures_util::FutureExt;
use tower::{Layer, ServiceExt, service_fn};
use tower_http::cors::{AllowHeaders, AllowOrigin, CorsLayer};

use crate::http::headers::{INSTANCE, RESUME_ID, WARNING};

/// How long a browser may cache the response to a preflight request.
const MAX_AGE: Duration = Duration::from_secs(600);

/// Serves a request whose origin is allowed. Preflight requests don't reach `respond`.
pub(super) async fn serve<F: Future<Output = Response>>(
    request: Request<Body>,
    respond: impl Fn(Request<Body>) -> F,
) -> Response {
    // The caller has already checked that the origin is allowed, so the response can simply repeat it.
    let cors = CorsLayer::new()
        .allow_origin(AllowOrigin::mirror_request())
        .allow_methods([Method::GET, Method::HEAD, Method::POST, Method::PUT, Method::DELETE])
        .allow_headers(AllowHeaders::mirror_request())
        .expose_headers([ETAG, INSTANCE, LOCATION, RESUME_ID, RETRY_AFTER, WARNING, WWW_AUTHENTICATE])
        .max_age(MAX_AGE);
    let is_preflight = request.method() == Method::OPTIONS;
    let service = cors.layer(service_fn(move |request| respond(request).map(Ok::<_, Infallible>)));
    let Ok(mut response) = service.oneshot(request).await;
    // The layer has answered the preflight itself, with 200 and no body. Report that as 204.
    if is_preflight {
        *response.status_mut() = StatusCode::NO_CONTENT;
    }
    response
}
