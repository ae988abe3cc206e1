//! Opens a WebSocket to a service: TCP, TLS, and the upgrade with its redirects.

use std::io::{self, ErrorKind, Read, Write};
use std::net::{TcpStream, ToSocketAddrs};
use std::sync::Arc;
use std::time::Duration;

use disruptor_api::{Code, Refusal};
use rustls::pki_types::ServerName;
use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};
use tungstenite::client::IntoClientRequest;
use tungstenite::error::ProtocolError;
use tungstenite::handshake::client::Response;
use tungstenite::http::Uri;
use tungstenite::http::header::{AUTHORIZATION, CONTENT_LENGTH, USER_AGENT};
use tungstenite::protocol::{Role, WebSocketConfig};
use tungstenite::{HandshakeError, WebSocket};

use super::Connection;
use crate::error::{Error, Result};
use crate::http::{self, Call, Http, MAX_REDIRECTS, crypto, host_of, no_response, unsendable};

/// The library clears this many bytes before each read, so a larger buffer would slow down single calls.
const READ_BYTES: usize = 16 << 10;

/// No problem that a server describes is longer.
const MAX_PROBLEM_BYTES: u64 = 1 << 20;

pub(super) enum Stream {
    Plain(mio::net::TcpStream),
    Tls(Box<StreamOwned<ClientConnection, mio::net::TcpStream>>),
}

impl Stream {
    pub(super) fn tcp(&mut self) -> &mut mio::net::TcpStream {
        match self {
            Self::Plain(stream) => stream,
            Self::Tls(stream) => &mut stream.sock,
        }
    }
}

impl Read for Stream {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        match self {
            Self::Plain(stream) => stream.read(into),
            Self::Tls(stream) => stream.read(into),
        }
    }
}

impl Write for Stream {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        match self {
            Self::Plain(stream) => stream.write(bytes),
            Self::Tls(stream) => stream.write(bytes),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        match self {
            Self::Plain(_) => Ok(()),
            Self::Tls(stream) => stream.flush(),
        }
    }
}

/// What a server makes of an upgrade.
pub(super) enum Handshake {
    /// The socket doesn't block.
    Open(Box<WebSocket<Stream>>),
    /// Only HTTP gets through to the service, for this reason.
    HttpOnly(Error),
}

#[derive(Clone, Copy)]
pub(super) struct Timeouts {
    pub(super) connect: Duration,
    pub(super) response: Duration,
}

/// Connects through the server with this URL.
pub(super) fn open(connection: &Connection, server: &str, timeouts: Timeouts) -> Result<Handshake> {
    let path = Call::new("GET /api/v1/disruptor/{pipeline}/connect", &[&connection.service]).path;
    let mut relayed = format!("{server}{path}");
    if connection.is_direct() {
        let asked = format!("{relayed}?direct=true");
        let mut url = asked.clone();
        let opened = open_at(connection, server, &mut url, timeouts);
        // The leader's own address may be out of this client's reach, as behind a load balancer.
        if opened.is_ok() || url == asked {
            return opened;
        }
    }
    open_at(connection, server, &mut relayed, timeouts)
}

/// Follows redirects, and leaves the last one in `url`.
fn open_at(connection: &Connection, server: &str, url: &mut String, timeouts: Timeouts) -> Result<Handshake> {
    let http = &connection.http;
    let authorization = http.authorization()?;
    for _ in 0..=MAX_REDIRECTS {
        let uri: Uri =
            url.parse().map_err(|_| http.wrong(format!("it redirects to `{}`", url.escape_debug())))?;
        let tcp = connect(&uri, timeouts).map_err(|error| broken(server, error.into(), timeouts.connect))?;
        let fail = |error: io::Error| broken(server, error.into(), timeouts.response);
        let mut stream = secure(http, &uri, tcp.try_clone().map_err(fail)?).map_err(fail)?;
        let mut request = url.replacen("http", "ws", 1).into_client_request().map_err(unsendable)?;
        request.headers_mut().insert(USER_AGENT, http::USER_AGENT.parse().map_err(unsendable)?);
        if let Some(authorization) = &authorization {
            request.headers_mut().insert(AUTHORIZATION, authorization.parse().map_err(unsendable)?);
        }
        // The library doesn't return the stream with a refusal, whose body may still be unread.
        let upgraded = tungstenite::client(request, &mut stream).map(drop).map_err(|error| match error {
            HandshakeError::Interrupted(_) => io::Error::from(ErrorKind::TimedOut).into(),
            HandshakeError::Failure(error) => error,
        });
        let Err(error) = upgraded else {
            tcp.set_nonblocking(true).map_err(fail)?;
            return Ok(Handshake::Open(Box::new(socket(stream))));
        };
        match error {
            tungstenite::Error::Http(response) if matches!(response.status().as_u16(), 307 | 308) => {
                *url = http.redirected(url, &response)?;
            }
            tungstenite::Error::Http(response) => return refusal(connection, server, *response, stream),
            tungstenite::Error::Io(_) | tungstenite::Error::Protocol(ProtocolError::HandshakeIncomplete) => {
                return Err(broken(server, error, timeouts.response));
            }
            // Whatever responds doesn't speak WebSocket. If it doesn't speak HTTP either, a request will say so.
            error => return Ok(Handshake::HttpOnly(broken(server, error, timeouts.response))),
        }
    }
    Err(Error::unreachable(server, format!("the servers have redirected {MAX_REDIRECTS} times")))
}

fn connect(uri: &Uri, timeouts: Timeouts) -> io::Result<TcpStream> {
    let port = uri.port_u16().unwrap_or(if uri.scheme_str() == Some("https") { 443 } else { 80 });
    let mut result = Err(io::Error::other("the host name can't be resolved"));
    for address in (host_of(uri), port).to_socket_addrs().into_iter().flatten() {
        result = result.or_else(|_| TcpStream::connect_timeout(&address, timeouts.connect));
    }
    let tcp = result?;
    tcp.set_nodelay(true)?;
    tcp.set_read_timeout(Some(timeouts.response))?;
    tcp.set_write_timeout(Some(timeouts.response))?;
    Ok(tcp)
}

fn secure(http: &Http, uri: &Uri, tcp: TcpStream) -> io::Result<Stream> {
    let tcp = mio::net::TcpStream::from_std(tcp);
    if uri.scheme_str() != Some("https") {
        return Ok(Stream::Plain(tcp));
    }
    let mut roots = RootCertStore::empty();
    match &http.roots {
        Some(own) => drop(roots.add_parsable_certificates(own.iter().map(|it| it.der().into()))),
        None => roots.extend(webpki_roots::TLS_SERVER_ROOTS.iter().cloned()),
    }
    let config = ClientConfig::builder_with_provider(crypto()).with_safe_default_protocol_versions();
    let config = config.expect("ring supports them").with_root_certificates(roots).with_no_client_auth();
    let name = ServerName::try_from(host_of(uri).to_owned()).map_err(io::Error::other)?;
    let session = ClientConnection::new(Arc::new(config), name).map_err(io::Error::other)?;
    Ok(Stream::Tls(Box::new(StreamOwned::new(session, tcp))))
}

/// Returns the error in a response, unless the response only refuses the WebSocket.
fn refusal(
    connection: &Connection,
    server: &str,
    mut response: Response,
    stream: Stream,
) -> Result<Handshake> {
    let mut body = response.body_mut().take().unwrap_or_default();
    let length = response.headers().get(CONTENT_LENGTH).and_then(|it| it.to_str().ok()?.parse().ok());
    let unread = length.unwrap_or(0_u64).min(MAX_PROBLEM_BYTES).saturating_sub(body.len() as u64);
    // Without the rest of the body, the status still says enough.
    let _ = stream.take(unread).read_to_end(&mut body);
    let error = connection.http.refusal(&response, &String::from_utf8_lossy(&body));
    let code = serde_json::from_slice(&body).ok().map(|refusal: Refusal| refusal.code);
    // The way to the service has worked before, so this page of a proxy is no verdict, whatever its status.
    if code.is_none() && connection.state().was_welcomed {
        let reason = format!("a proxy or another program responds with `{}`", response.status());
        return Err(Error::unreachable(server, reason));
    }
    // A proxy may refuse the upgrade itself, or remove `Upgrade`, which makes the request bad. A service
    // with partitions takes calls without a key only over HTTP.
    let concerns_socket = matches!(code, None | Some(Code::Unknown | Code::BadRequest | Code::Partitioned));
    if error.is_temporary() || !concerns_socket { Err(error) } else { Ok(Handshake::HttpOnly(error)) }
}

fn socket(stream: Stream) -> WebSocket<Stream> {
    let config = WebSocketConfig::default()
        .read_buffer_size(READ_BYTES)
        .write_buffer_size(0)
        .max_frame_size(None)
        .max_message_size(None);
    WebSocket::from_raw_socket(stream, Role::Client, Some(config))
}

pub(super) fn parse_problem(http: &Http, problem: &[u8]) -> Error {
    http.parse::<Refusal>(problem).map_or_else(|error| error, Error::from)
}

/// Returns the error for a socket that has failed. The table sets `was_sent` for each call that it has sent.
pub(super) fn broken(server: &str, error: tungstenite::Error, timeout: Duration) -> Error {
    use tungstenite::Error::{AlreadyClosed, ConnectionClosed, Io, Protocol};
    let reason = match error {
        Io(error) if matches!(error.kind(), ErrorKind::TimedOut | ErrorKind::WouldBlock) => {
            no_response(timeout)
        }
        Io(error) => error.to_string(),
        ConnectionClosed
        | AlreadyClosed
        | Protocol(ProtocolError::HandshakeIncomplete | ProtocolError::ResetWithoutClosingHandshake) => {
            "the server has closed the connection".to_owned()
        }
        error => error.to_string(),
    };
    Error::unreachable(server, reason)
}
