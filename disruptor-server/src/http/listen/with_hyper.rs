//! Serves the requests of a connection with hyper and the router, once the connection has left the fast path.

use std::convert::Infallible;
use std::future::poll_fn;
use std::io::Cursor;
use std::pin::{Pin, pin};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use axum::Router;
use axum::body::{Body, Bytes, HttpBody};
use axum::http::header::{CONNECTION, EXPECT};
use axum::http::{HeaderValue, Method, Request, StatusCode};
use axum::response::Response;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::{Service, service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite};

use super::cors;
use super::linger::Unread;
use crate::app::App;
use crate::clients::Client;
use crate::http::access::{Access, ClientAddress};
use crate::http::answer::start;
use crate::http::connection::{Connection, Input};
use crate::http::service::Routed;
use crate::http::{Shared, body, guard};
use crate::util::lock;

/// How long a reader has to receive its last events when the server stops.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);

/// The maximum size of a request's line and headers.
const MAX_HEAD_BYTES: usize = 64 << 10;

/// If a handler leaves a body unread, the server skips (reads and discards) it up to this size, as the fast
/// path does. After a larger one, the response announces that the connection closes.
const MAX_SKIPPED_BYTES: u64 = 32 << 10;

/// Serves a connection with hyper. `already_read` holds the bytes that the fast path has read.
///
/// Returns whether the client may still be sending a request that has been answered. The caller must then
/// discard that input before it closes the socket, or the client could see a reset instead of the response.
pub(super) async fn serve_with_hyper<S>(
    already_read: Bytes,
    stream: S,
    app: &Shared,
    client: &Client,
    router: Router,
    connection: Connection,
) -> bool
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let (reader, writer) = tokio::io::split(stream);
    // `Input` counts hyper's read buffer against the client's memory account.
    let input = Input::new(Cursor::new(already_read).chain(reader), &app.memory.client(client.address));
    let stream = tokio::io::join(input.clone(), writer);
    let router_service = TowerToHyperService::new(router);
    let state = &State {
        app,
        input: &input,
        connection: &connection,
        send_timeout: Mutex::new(None),
        unread_input: Unread::default(),
        is_get: AtomicBool::new(false),
    };

    // `start` checks each request, and calls `handler` for those that this server serves.
    let handler = |mut request: Request<Body>, client_address: ClientAddress, access: Access| {
        request.extensions_mut().insert(access);
        request.extensions_mut().insert(client_address);
        // The router can't fail, so unwrap its result.
        router_service.call(request).map(|Ok::<_, Infallible>(response)| Routed::Answered(response))
    };
    let respond =
        |request| async move { start(app, client, request, Instant::now(), handler).await.finish().await };
    let service = service_fn(|request: Request<Incoming>| {
        let request = state.begin_request(request);
        async move {
            // A request from a web page with an allowed `Origin` needs CORS. That is rare, so its future is
            // boxed to keep the futures of all other requests small.
            let mut response: Response = if guard::has_allowed_origin(app, request.headers()) {
                Box::pin(cors::serve(request, respond)).await
            } else {
                respond(request).await
            };
            // Discard the rest of a small body that the handler has dropped, so that the connection can serve
            // another request. After a 408, the client has already been too slow to send it.
            if let Some(body) = state.unread_input.take_dropped()
                && response.status() != StatusCode::REQUEST_TIMEOUT
            {
                // This future is rare, so it is boxed to keep the futures of all other requests small.
                Box::pin(state.unread_input.skip(body)).await;
            }
            state.begin_response(&mut response);
            Ok::<_, Infallible>(response)
        }
    });

    let mut http = http1::Builder::new();
    // A client that closes its sending side still gets its response.
    http.half_close(true);
    http.timer(TokioTimer::new()).header_read_timeout(app.settings().limits.read_timeout.0);
    http.max_header_size(MAX_HEAD_BYTES);
    let mut serving = pin!(http.serve_connection(TokioIo::new(stream), service).with_upgrades());
    let end = poll_fn(|context| state.poll_end(serving.as_mut(), context)).await;
    if end == End::ServerStops {
        // Let hyper finish the current request, but take no further one.
        serving.as_mut().graceful_shutdown();
        // Relaxed: only this connection's task uses the flag.
        if state.is_get.load(Ordering::Relaxed) {
            // The client may be streaming events, and could hold up the shutdown by not reading them. Cutting
            // that client off is safe, because it can resume from its last sequence.
            let _ = tokio::time::timeout(DRAIN_TIMEOUT, serving).await;
        } else {
            let _ = serving.await;
        }
    }
    state.unread_input.exists()
}

/// Why a connection takes no further requests.
#[derive(Clone, Copy, PartialEq, Eq)]
enum End {
    /// The connection has ended, or must be closed at once.
    ConnectionOver,
    /// The connection is still open, and may be in the middle of a request.
    ServerStops,
}

/// What a connection's requests share with the loop that polls hyper.
struct State<'a, R> {
    app: &'a App,
    input: &'a Input<R>,
    connection: &'a Connection,
    /// Completes if the client is too slow to take a response that holds a reservation.
    send_timeout: Mutex<Option<BoxFuture<'static, ()>>>,
    unread_input: Unread,
    /// Whether the latest request is a GET.
    is_get: AtomicBool,
}

impl<R: AsyncRead + Unpin> State<'_, R> {
    /// Notes that a request's head has arrived, and returns the request for its handler.
    fn begin_request(&self, request: Request<Incoming>) -> Request<Body> {
        // Relaxed: only this connection's task uses the flag.
        self.is_get.store(*request.method() == Method::GET, Ordering::Relaxed);
        self.connection.reset_close_conditions();
        // The next bytes are the body. The handler reserves their memory, so `input` must not count them.
        self.input.stop_counting_head();
        let is_small = request.body().size_hint().exact().is_some_and(|bytes| bytes <= MAX_SKIPPED_BYTES);
        // If the handler drops a small body, the server may read and discard the rest. But with the header
        // `Expect: 100-continue`, that read would ask the client to send a body that nobody wants.
        let may_skip = is_small && !request.headers().contains_key(EXPECT);
        let mut request = request.map(|body| self.unread_input.watch(body, may_skip));
        request.extensions_mut().insert(self.connection.clone());
        request
    }

    /// Prepares the connection just before `response` is sent.
    ///
    /// `self.input` reserves memory for incoming bytes only while they belong to a request's head. So each
    /// branch tells it whether a head comes next.
    fn begin_response(&self, response: &mut Response) {
        let is_streamed = response.body().size_hint().exact().is_none();
        if response.status() == StatusCode::SWITCHING_PROTOCOLS {
            // All further input belongs to the WebSocket. It is neither a head nor an unread body.
            self.input.stop_counting_head();
            self.unread_input.clear();
        } else if is_streamed {
            // The rest of the request's body may still arrive while the response is sent.
            self.input.stop_counting_head();
        } else {
            // The next request's head follows.
            self.input.start_counting_head();
            // From now on, revoking this request's token must not close the connection, because a proxy might
            // reuse the connection for requests with other tokens.
            self.connection.cancel_close_on_revocation();
            if self.unread_input.exists() {
                response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
            }
        }
        // Only a response that holds reserved memory has the extension `Unsent`.
        if let Some(unsent) = response.extensions().get::<body::Unsent>() {
            // `read_timeout` limits sending too.
            let client_is_too_slow = unsent.clone().stalled(self.app.settings().limits.read_timeout.0);
            *lock(&self.send_timeout) = Some(Box::pin(client_is_too_slow));
        }
    }

    /// Lets hyper serve the connection. Is ready once the connection is over, or the server stops.
    fn poll_end(
        &self,
        serving: Pin<&mut impl Future<Output = hyper::Result<()>>>,
        context: &mut Context<'_>,
    ) -> Poll<End> {
        // A broken connection isn't logged, because it affects only the client, and the client sees the error
        // itself.
        if let Poll::Ready(result) = serving.poll(context) {
            // Hyper responds by itself to a head that is invalid or too large, and leaves the rest unread.
            if result.is_err_and(|error| error.is_parse()) {
                self.unread_input.mark();
            }
            return Poll::Ready(End::ConnectionOver);
        }
        // The client has disconnected from a streaming response, or is too slow to receive a response.
        if self.connection.is_abandoned(self.input, context)
            || lock(&self.send_timeout)
                .as_mut()
                .is_some_and(|timeout| timeout.as_mut().poll(context).is_ready())
        {
            return Poll::Ready(End::ConnectionOver);
        }
        // No waker is registered here for the shutdown. `listen::serve_connection` has done that already.
        if self.app.is_stopping() { Poll::Ready(End::ServerStops) } else { Poll::Pending }
    }
}
