//! Accepts connections, and dispatches their requests.

use std::convert::Infallible;
use std::future::poll_fn;
use std::io::Cursor;
use std::net::SocketAddr;
use std::pin::{Pin, pin};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::task::Poll;
use std::time::{Duration, Instant};

use axum::Router;
use axum::body::{Body, Bytes, HttpBody};
use axum::http::header::{CONNECTION, EXPECT};
use axum::http::{HeaderValue, Method, Request, StatusCode};
use axum::response::Response;
use disruptor_api::Code;
use disruptor_engine::memory::Use;
use disruptor_engine::system::Limit;
use futures_util::FutureExt;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::{Service, service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use socket2::{SockRef, TcpKeepalive};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;

use super::answer::answer;
use super::connection::{Connection, Input};
use super::forward::Caller;
use super::linger::{self, Unread};
use super::problem::ApiError;
use super::socket::Socket;
use super::{Access, Shared, body, cors, guard, quick};
use crate::clients::Client;
use crate::tls::Acceptor;
use crate::util::lock;

/// The timeout of the TLS handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a refused connection stays open.
const REFUSAL_TIMEOUT: Duration = Duration::from_millis(250);

/// How many rejected connections may stay open when accepted connections have used up their share of file
/// descriptors.
const SPARE_REFUSALS: usize = 8;

/// How long a reader has to receive its last events when the server stops.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);

/// The memory of a connection: its task, the first buffers of hyper or of a WebSocket, and a small request.
pub(super) const CONNECTION_BYTES: usize = 26 << 10;

/// The additional memory of a TLS session.
const TLS_BYTES: usize = 24 << 10;

/// The maximum size of a request's line and headers.
const MAX_HEAD_BYTES: usize = 64 << 10;

/// The server skips an unread body up to this size, as the fast path does. After a larger one, the response
/// announces that the connection closes.
const MAX_SKIPPED_BYTES: u64 = 32 << 10;

/// How often the server logs that an OS limit prevents it from accepting connections.
const LOG_INTERVAL: Duration = Duration::from_secs(60);

/// Accepts connections until the server stops, and then waits until all connections have closed.
pub(crate) async fn serve(listener: TcpListener, app: Shared, router: Router) {
    let (mut connections, mut refusals) = (JoinSet::new(), JoinSet::new());
    let (mut stops, mut logged_at) = (app.stops(), None);
    loop {
        let accepted = tokio::select! {
            accepted = listener.accept() => accepted,
            Some(_) = connections.join_next(), if !connections.is_empty() => continue,
            _ = stops.wait_for(|stops| *stops) => break,
        };
        match accepted {
            Ok((stream, peer)) => {
                let max_connections = app.pipelines.max_connections();
                while refusals.try_join_next().is_some() {}
                let may_linger =
                    connections.len() + refusals.len() < max_connections.saturating_add(SPARE_REFUSALS);
                let lingering = may_linger.then_some(&mut refusals);
                let limit = app.settings().limits.connections;
                if connections.len() >= limit.min(max_connections) {
                    app.counters.refused_connections.fetch_add(1, Ordering::Relaxed);
                    let mut text = "the server has too many connections".to_owned();
                    if max_connections < limit {
                        text = format!("{text} for its limit of open files: {}", Limit::Files.advice());
                    }
                    refuse(stream, &ApiError::later(text).code(Code::RateLimited), lingering);
                    continue;
                }
                let acceptor = app.acceptor();
                let bytes =
                    CONNECTION_BYTES + if matches!(acceptor, Acceptor::Plain) { 0 } else { TLS_BYTES };
                let Some(reservation) = app.memory.client(peer.ip()).try_reserve(Use::Connections, bytes)
                else {
                    refuse(
                        stream,
                        &body::refuse(&app, "the server has no memory for another connection now"),
                        lingering,
                    );
                    continue;
                };
                let served = connect(stream, peer, acceptor, Arc::clone(&app), router.clone());
                connections.spawn(served.map(move |()| drop(reservation)));
            }
            // The client has disconnected, or this process has too many open files. Both errors are
            // transient.
            Err(error) => {
                if let Some(advice) = disruptor_engine::system::advice_for(&error.to_string())
                    && logged_at.is_none_or(|at: Instant| at.elapsed() >= LOG_INTERVAL)
                {
                    crate::util::log(format_args!("warning: cannot accept a connection, because {advice}"));
                    logged_at = Some(Instant::now());
                }
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        }
    }
    drop(listener);
    while connections.join_next().await.is_some() {}
}

/// Sends a response that explains why the connection is rejected. A task in `lingering` keeps the connection
/// open until the client has read the response. Without `lingering`, the connection is closed immediately.
fn refuse(mut stream: TcpStream, failure: &ApiError, lingering: Option<&mut JoinSet<()>>) {
    let body = failure.to_line();
    // Allow any origin with CORS. The request isn't read, so its origin is unknown, and this error response
    // contains nothing sensitive.
    let response = format!(
        "HTTP/1.1 503 Service Unavailable\r\nRetry-After: 1\r\nConnection: close\r\n\
         Access-Control-Allow-Origin: *\r\nContent-Type: application/problem+json\r\n\
         Content-Length: {}\r\n\r\n{body}",
        body.len()
    );
    let Some(lingering) = lingering else {
        // Write the response directly. The write can't block, and the response fits into the new socket's
        // empty send buffer.
        if let Ok(mut stream) = stream.into_std() {
            let _ = std::io::Write::write_all(&mut stream, response.as_bytes());
            let _ = std::io::Read::read(&mut stream, &mut [0; 4096]);
        }
        return;
    };
    lingering.spawn(async move {
        let respond = async {
            stream.write_all(response.as_bytes()).await?;
            stream.shutdown().await?;
            // Closing a socket with an unread request resets the connection, and the client may then miss the
            // response.
            while stream.read(&mut [0; 512]).await? > 0 {}
            Ok::<_, std::io::Error>(())
        };
        let _ = tokio::time::timeout(REFUSAL_TIMEOUT, respond).await;
    });
}

async fn connect(stream: TcpStream, peer: SocketAddr, acceptor: Acceptor, app: Shared, router: Router) {
    // Send small responses immediately. Nagle's algorithm would delay some of them by 40 ms.
    let _ = stream.set_nodelay(true);
    // TCP keepalive detects a reader that has vanished, even while nothing is sent.
    let keepalive =
        TcpKeepalive::new().with_time(Duration::from_secs(60)).with_interval(Duration::from_secs(20));
    let _ = SockRef::from(&stream).set_tcp_keepalive(&keepalive);
    let socket = Socket::new(stream);
    match acceptor {
        Acceptor::Plain => serve_connection(socket.clone(), socket, peer, app, router).await,
        Acceptor::Tls(tls) => {
            let secure = async {
                let accept = tokio::time::timeout(HANDSHAKE_TIMEOUT, tls.accept(socket.clone()));
                if let Ok(Ok(stream)) = accept.await {
                    serve_connection(Box::new(stream), socket, peer, app, router).await;
                }
            };
            // Box this future, so that the task of a plain connection stays small.
            Box::pin(secure).await;
        }
    }
}

/// Answers the requests of a connection. `stream` reads and writes through `socket`.
async fn serve_connection<S>(mut stream: S, socket: Socket, peer: SocketAddr, app: Shared, router: Router)
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let client = app.clients.get(peer.ip());
    // Poll the shutdown receiver once, only to register this task's waker. A shutdown then wakes the task,
    // which checks `is_stopping`. Polling the receiver on every wake-up would be slower, because all
    // connections contend for the same channel.
    let mut stops = app.stops();
    let mut stopped = pin!(stops.wait_for(|stops| *stops));
    poll_fn(|context| Poll::Ready(_ = stopped.as_mut().poll(context))).await;

    // The fast path's future is boxed, so that its memory is freed when a connection switches to hyper.
    let rest = Box::pin(quick::serve(&mut stream, &app, &client)).await;
    let begun = match rest {
        quick::Rest::Request(begun) => begun,
        quick::Rest::Unread => return Box::pin(linger::discard_input(socket, &app)).await,
        quick::Rest::Nothing => return,
    };
    let (connection, ended) = Connection::new(socket.clone());
    if serve_with_hyper(begun, stream, &app, &client, router, connection).await {
        // Box this future, so that the task of every other connection stays small.
        Box::pin(linger::discard_input(socket, &app)).await;
    }
    // A WebSocket may still be open. It closes itself when the server stops.
    let _ = ended.await;
}

/// Serves a connection with hyper. `begun` holds the bytes that the fast path has already read. Returns
/// whether the client may still be sending a request that has been answered.
async fn serve_with_hyper<S>(
    begun: Bytes,
    stream: S,
    app: &Shared,
    client: &Client,
    router: Router,
    connection: Connection,
) -> bool
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let (rest, writer) = tokio::io::split(stream);
    let input = Input::new(Cursor::new(begun).chain(rest), &app.memory.client(client.address));
    let stream = tokio::io::join(input.clone(), writer);
    let service = TowerToHyperService::new(router);
    let (reads, unread) = (AtomicBool::new(false), &Unread::default());
    let (input, connection) = (&input, &connection);
    let stalled = &Mutex::new(None::<Pin<Box<dyn Future<Output = ()> + Send>>>);
    let route = |mut request: Request<Body>, caller: Caller, access: Access| {
        request.extensions_mut().insert(access);
        request.extensions_mut().insert(caller);
        service.call(request).map(|Ok::<_, Infallible>(response)| response)
    };
    let respond = |request| answer(app, client, request, Instant::now(), route);
    let answer = service_fn(|request: Request<Incoming>| {
        // Relaxed: only this connection's task uses it.
        reads.store(*request.method() == Method::GET, Ordering::Relaxed);
        connection.begin_request();
        input.expect_head(false);
        let is_small = request.body().size_hint().exact().is_some_and(|bytes| bytes <= MAX_SKIPPED_BYTES);
        // Reading would ask a waiting client to send its body.
        let may_skip = is_small && !request.headers().contains_key(EXPECT);
        let mut request = request.map(|body| unread.watch(body, may_skip));
        request.extensions_mut().insert(connection.clone());
        async move {
            // Box the rare futures, so that the futures of all other requests stay small.
            let mut response: Response = if guard::has_allowed_origin(app, request.headers()) {
                Box::pin(cors::serve(request, respond)).await
            } else {
                respond(request).await
            };
            if let Some(body) =
                unread.take_dropped().filter(|_| response.status() != StatusCode::REQUEST_TIMEOUT)
            {
                Box::pin(unread.skip(body)).await;
            }
            // After a complete response, the next bytes from the client are a request head. During a streamed
            // response or a WebSocket, they may instead be the rest of the request body or messages.
            let is_complete = response.body().size_hint().exact().is_some();
            let has_ended = is_complete && response.status() != StatusCode::SWITCHING_PROTOCOLS;
            input.expect_head(has_ended);
            if has_ended {
                connection.keep_open();
                if unread.get() {
                    response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
                }
            } else if response.status() == StatusCode::SWITCHING_PROTOCOLS {
                // All further input belongs to the WebSocket.
                unread.set(false);
            }
            if let Some(unsent) = response.extensions().get::<body::Unsent>() {
                *lock(stalled) = Some(Box::pin(unsent.clone().stalled(app.settings().limits.pause.0)));
            }
            Ok::<_, Infallible>(response)
        }
    });
    let mut http = http1::Builder::new();
    http.half_close(true).timer(TokioTimer::new()).header_read_timeout(app.settings().limits.pause.0);
    http.max_header_size(MAX_HEAD_BYTES);
    let mut served = pin!(http.serve_connection(TokioIo::new(stream), answer).with_upgrades());
    let has_ended = poll_fn(|context| {
        // A broken connection isn't logged, because it affects only the client, and the client sees the error
        // itself.
        if let Poll::Ready(result) = served.as_mut().poll(context) {
            // Hyper responds by itself to a head that is invalid or too large, and leaves the rest unread.
            unread.set(unread.get() || result.is_err_and(|error| error.is_parse()));
            Poll::Ready(true)
        } else if connection.is_abandoned(input, context)
            || lock(stalled).as_mut().is_some_and(|stalled| stalled.as_mut().poll(context).is_ready())
        {
            Poll::Ready(true)
        } else if app.is_stopping() {
            Poll::Ready(false)
        } else {
            Poll::Pending
        }
    });
    if !has_ended.await {
        served.as_mut().graceful_shutdown();
        if reads.load(Ordering::Relaxed) {
            // A reader that doesn't drain its response would delay the shutdown. The reader can resume from
            // its last sequence later.
            let _ = tokio::time::timeout(DRAIN_TIMEOUT, served).await;
        } else {
            let _ = served.await;
        }
    }
    unread.get()
}
