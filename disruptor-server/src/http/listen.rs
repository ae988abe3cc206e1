//! Accepts connections, and dispatches their requests.

mod cors;
mod linger;
mod probes;
mod with_hyper;

use std::future::poll_fn;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::Poll;
use std::time::{Duration, Instant};

use axum::Router;
use axum::http::StatusCode;
use disruptor_api::Code;
use disruptor_engine::memory::{Reservation, Use};
use disruptor_engine::system::Limit;
use futures_util::FutureExt;
use socket2::{SockRef, TcpKeepalive};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio::time::timeout_at;
use tokio_rustls::TlsAcceptor;

use super::connection::{CONNECTION_BYTES, Connection};
use super::guard::Probe;
use super::problem::{ApiError, Result};
use super::socket::Socket;
use super::{Shared, body, health, quick};
use crate::tls::Acceptor;
use with_hyper::serve_with_hyper;

/// The timeout of the TLS handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a refused connection stays open.
const REFUSAL_TIMEOUT: Duration = Duration::from_millis(250);

/// How long a refusal waits for the request, which may be a liveness probe.
const PROBE_TIMEOUT: Duration = Duration::from_millis(100);

/// How many rejected connections may stay open when accepted connections have used up their share of file
/// descriptors.
const SPARE_REFUSALS: usize = 8;

/// The additional memory of a TLS session.
const TLS_BYTES: usize = 24 << 10;

/// How often the server logs that an OS limit prevents it from accepting connections.
const LOG_INTERVAL: Duration = Duration::from_secs(60);

/// How long the server waits after it has failed to accept a connection.
const ACCEPT_RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// Accepts connections until the server stops, and then waits until all connections have closed.
pub(crate) async fn serve(listener: TcpListener, app: Shared, router: Router) {
    let mut connections = JoinSet::new();
    let mut refusals = JoinSet::new();
    let mut stops = app.stops();
    let mut logged_at = None;
    loop {
        // The second branch removes the tasks of closed connections, so that `connections.len()` counts the
        // open ones.
        let accepted = tokio::select! {
            accepted = listener.accept() => accepted,
            Some(_) = connections.join_next(), if !connections.is_empty() => continue,
            _ = stops.wait_for(|is_stopping| *is_stopping) => break,
        };
        match accepted {
            Ok((stream, peer)) => {
                serve_or_refuse(stream, peer, &app, &router, &mut connections, &mut refusals)
            }
            // The client has disconnected, or this process has too many open files. Both errors are
            // transient.
            Err(error) => {
                log_os_limit(&error, &mut logged_at);
                tokio::time::sleep(ACCEPT_RETRY_INTERVAL).await;
            }
        }
    }
    drop(listener);
    while connections.join_next().await.is_some() {}
}

/// Logs a warning if an OS limit has caused `error`, but at most once per `LOG_INTERVAL`. `logged_at` is the
/// time of the last warning.
fn log_os_limit(error: &std::io::Error, logged_at: &mut Option<Instant>) {
    // `advice_for` returns `None` unless an OS limit has caused the error.
    let Some(advice) = disruptor_engine::system::advice_for(&error.to_string()) else { return };
    if logged_at.is_none_or(|at| at.elapsed() >= LOG_INTERVAL) {
        crate::util::log(format_args!("warning: cannot accept a connection, because {advice}"));
        *logged_at = Some(Instant::now());
    }
}

/// Starts a task in `connections` that serves a new connection, or else refuses it with 503. `refusals` has
/// the tasks of refused connections that are still open.
fn serve_or_refuse(
    stream: TcpStream,
    peer: SocketAddr,
    app: &Shared,
    router: &Router,
    connections: &mut JoinSet<()>,
    refusals: &mut JoinSet<()>,
) {
    let max_sockets = app.pipelines.max_connections();
    while refusals.try_join_next().is_some() {}
    // A refused connection should stay open briefly, so that the client gets the response. But if no file
    // descriptor can be spared for that, the connection is closed at once.
    let has_spare_socket = connections.len() + refusals.len() < max_sockets.saturating_add(SPARE_REFUSALS);
    match admit_connection(app, peer, connections.len(), max_sockets) {
        Ok((acceptor, memory)) => {
            let served = connect(stream, peer, acceptor, Arc::clone(app), router.clone());
            // The memory stays reserved until the connection has closed.
            connections.spawn(served.map(move |()| drop(memory)));
        }
        Err(failure) if has_spare_socket => {
            refusals.spawn(refuse_and_wait(Arc::clone(app), stream, refusal_response(&failure)));
        }
        Err(failure) => respond_and_close(stream, &refusal_response(&failure)),
    }
}

/// Reserves the memory for a new connection. Fails if there is no memory, or if too many connections are
/// `open` already. `max_sockets` is how many connections the OS's limit of open files allows.
fn admit_connection(
    app: &Shared,
    peer: SocketAddr,
    open: usize,
    max_sockets: usize,
) -> Result<(Acceptor, Reservation)> {
    let configured_limit = app.settings().limits.connections;
    if open >= configured_limit.min(max_sockets) {
        // Relaxed: the counter guards no other data.
        app.counters.refused_connections.fetch_add(1, Ordering::Relaxed);
        let mut text = "the server has too many connections".to_owned();
        if max_sockets < configured_limit {
            text = format!("{text} for its limit of open files: {}", Limit::Files.advice());
        }
        return Err(ApiError::later(text).code(Code::RateLimited));
    }
    let acceptor = app.acceptor();
    let bytes = CONNECTION_BYTES + if matches!(acceptor, Acceptor::Plain) { 0 } else { TLS_BYTES };
    let Some(memory) = app.memory.client(peer.ip()).try_reserve(Use::Connections, bytes) else {
        return Err(body::refuse_for_memory(app, "the server has no memory for another connection now"));
    };
    Ok((acceptor, memory))
}

/// Returns the HTTP response that explains why a connection is refused.
fn refusal_response(failure: &ApiError) -> String {
    let body = failure.to_line();
    // Allow any origin with CORS. The request isn't read, so its origin is unknown, and this error response
    // contains nothing sensitive.
    format!(
        "HTTP/1.1 503 Service Unavailable\r\nRetry-After: 1\r\nConnection: close\r\n\
         Access-Control-Allow-Origin: *\r\nContent-Type: application/problem+json\r\n\
         Content-Length: {}\r\n\r\n{body}",
        body.len()
    )
}

/// Sends `refusal`, and keeps the connection open until the client closes it, but at most for
/// `REFUSAL_TIMEOUT`.
///
/// A liveness probe succeeds instead. Otherwise a supervisor would restart a server because it is busy, and
/// its clients would then fill the next server.
async fn refuse_and_wait(app: Shared, mut stream: TcpStream, refusal: String) {
    let respond = async {
        let probe = probes::read(&app, &mut stream, PROBE_TIMEOUT).await;
        let response =
            if probe == Some(Probe::Live) { probes::success(StatusCode::NO_CONTENT) } else { refusal };
        stream.write_all(response.as_bytes()).await?;
        stream.shutdown().await?;
        // Discard the request. Closing a socket with an unread request resets the connection, and the client
        // may then miss the response.
        while stream.read(&mut [0; 512]).await? > 0 {}
        Ok::<_, std::io::Error>(())
    };
    let _ = tokio::time::timeout(REFUSAL_TIMEOUT, respond).await;
}

/// Sends `response`, and closes the connection at once.
fn respond_and_close(stream: TcpStream, response: &str) {
    let Ok(mut stream) = stream.into_std() else { return };
    // The write can't block, and the response fits into the new socket's empty send buffer.
    let _ = std::io::Write::write_all(&mut stream, response.as_bytes());
    // Discard what has arrived of the request. Closing a socket with an unread request resets the connection,
    // and the client may then miss the response.
    let _ = std::io::Read::read(&mut stream, &mut [0; 4096]);
}

/// Sets the options of an accepted socket, performs the TLS handshake if there is one, and serves the
/// connection.
async fn connect(stream: TcpStream, peer: SocketAddr, acceptor: Acceptor, app: Shared, router: Router) {
    // Send small responses immediately. Nagle's algorithm would delay some of them by 40 ms.
    let _ = stream.set_nodelay(true);
    // TCP keepalive detects a reader that has vanished, even while nothing is sent.
    let keepalive =
        TcpKeepalive::new().with_time(Duration::from_secs(60)).with_interval(Duration::from_secs(20));
    let _ = SockRef::from(&stream).set_tcp_keepalive(&keepalive);
    match acceptor {
        Acceptor::Plain => {
            // Clones of a `Socket` share one TCP stream. `serve_connection` takes one clone for the requests,
            // wrapped in TLS if needed, and one for direct access to the TCP stream.
            let socket = Socket::new(stream);
            serve_connection(socket.clone(), socket, peer, app, router).await;
        }
        // Box this future, so that the task of a plain connection stays small.
        Acceptor::Tls(tls) => Box::pin(connect_securely(stream, peer, tls, app, router)).await,
    }
}

/// Serves a connection with TLS. Without TLS, only probes get a response: a kubelet or a load balancer sends
/// them so by default, and they reveal nothing.
async fn connect_securely(
    mut stream: TcpStream,
    peer: SocketAddr,
    tls: TlsAcceptor,
    app: Shared,
    router: Router,
) {
    let deadline = tokio::time::Instant::now() + HANDSHAKE_TIMEOUT;
    let mut first = [0];
    let Ok(Ok(1)) = timeout_at(deadline, stream.peek(&mut first)).await else { return };
    // A request begins with its method, and a handshake with the byte 22 (RFC 8446, section 5.1).
    if first[0].is_ascii_uppercase() {
        let checked = match probes::read(&app, &mut stream, HANDSHAKE_TIMEOUT).await {
            Some(Probe::Live) => Ok(health::live().await),
            Some(Probe::Ready) => health::check_ready(&app),
            None => return,
        };
        let response = checked.map_or_else(|failure| refusal_response(&failure), probes::success);
        return respond_and_close(stream, &response);
    }
    let socket = Socket::new(stream);
    if let Ok(Ok(stream)) = timeout_at(deadline, tls.accept(socket.clone())).await {
        serve_connection(Box::new(stream), socket, peer, app, router).await;
    }
}

/// Answers the requests of a connection. `stream` reads and writes through `socket`.
async fn serve_connection<S>(mut stream: S, socket: Socket, peer: SocketAddr, app: Shared, router: Router)
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let client = app.clients.get(peer.ip());
    // Make a shutdown wake this task, which then checks `is_stopping`. Polling `stopped` once is enough to
    // register the waker. Polling it on every wake-up would make all connections contend for its channel.
    let mut stops = app.stops();
    let mut stopped = pin!(stops.wait_for(|is_stopping| *is_stopping));
    poll_fn(|context| {
        let _ = stopped.as_mut().poll(context);
        Poll::Ready(())
    })
    .await;

    // The fast path, `quick::serve`, answers small publishes and calls without hyper, for as long as the
    // requests suit it. Its future is boxed, so that its memory is freed when a connection switches to hyper.
    let rest = Box::pin(quick::serve(&mut stream, &app, &client)).await;
    let already_read = match rest {
        quick::Rest::RequestForHyper(bytes) => bytes,
        // The server is stopping, and the client may have sent more. Discard that input, because closing a
        // socket with unread input resets the connection, and the client may then miss its last response.
        quick::Rest::InputToDiscard => return Box::pin(linger::discard_input(socket, &app)).await,
        quick::Rest::Nothing => return,
    };
    let (connection, all_clones_dropped) = Connection::new(socket.clone());
    let has_unread_input = serve_with_hyper(already_read, stream, &app, &client, router, connection).await;
    if has_unread_input {
        // Box this future, so that the task of every other connection stays small.
        Box::pin(linger::discard_input(socket, &app)).await;
    }
    // A WebSocket may still hold a clone of `connection`. Wait for it, so that this task counts as an open
    // connection until then. A WebSocket closes itself when the server stops.
    let _ = all_clones_dropped.await;
}
