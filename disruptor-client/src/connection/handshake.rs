//! Opens a WebSocket to a service: TCP, TLS, the upgrade with its redirects, and the hello.

use std::io::{self, ErrorKind, Read, Write};
use std::net::{TcpStream, ToSocketAddrs};
use std::sync::Arc;
use std::time::Duration;

use disruptor_api::wire::{Frame, Frames, MIN_MESSAGE_BYTES, VERSION};
use disruptor_api::{Code, Refusal};
use rustls::pki_types::ServerName;
use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};
use tungstenite::client::IntoClientRequest;
use tungstenite::error::ProtocolError;
use tungstenite::handshake::client::Response;
use tungstenite::http::Uri;
use tungstenite::http::header::{AUTHORIZATION, CONTENT_LENGTH, USER_AGENT};
use tungstenite::protocol::{Role, WebSocketConfig};
use tungstenite::{HandshakeError, Message, WebSocket};

use super::Connection;
use super::table::Terms;
use crate::error::Error;
use crate::http::{self, Call, Http, MAX_REDIRECTS, crypto, host_of, unsendable};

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

/// A WebSocket that has been welcomed, and that doesn't block.
pub(super) struct Opened {
    pub(super) socket: WebSocket<Stream>,
    pub(super) terms: Terms,
    pub(super) sequence: i64,
}

/// Connects through the server with this URL. Returns `None` if only HTTP gets through to the service.
pub(super) fn open(
    connection: &Connection,
    server: &str,
    connect_timeout: Duration,
) -> Result<Option<Opened>, Error> {
    let http = &connection.http;
    let path = Call::new("GET /api/v1/disruptor/{pipeline}/connect", &[&connection.service]).path;
    let mut url = format!("{server}{path}");
    for _ in 0..=MAX_REDIRECTS {
        let uri: Uri =
            url.parse().map_err(|_| http.wrong(format!("it redirects to `{}`", url.escape_debug())))?;
        let fail = |error: io::Error| unreachable(http, server, &error);
        let tcp = connect(http, &uri, connect_timeout).map_err(fail)?;
        let mut stream = secure(http, &uri, tcp.try_clone().map_err(fail)?).map_err(fail)?;
        let mut request = url.replacen("http", "ws", 1).into_client_request().map_err(unsendable)?;
        request.headers_mut().insert(USER_AGENT, http::USER_AGENT.parse().map_err(unsendable)?);
        if let Some(token) = &http.settings.token {
            request
                .headers_mut()
                .insert(AUTHORIZATION, format!("Bearer {token}").parse().map_err(unsendable)?);
        }
        // The library doesn't return the stream with a refusal, whose body may still be unread.
        let error = match tungstenite::client(request, &mut stream).map(drop).map_err(into_error) {
            Ok(()) => {
                let opened = greet(connection, server, stream)?;
                return tcp.set_nonblocking(true).map(|()| Some(opened)).map_err(fail);
            }
            Err(error) => error,
        };
        match error {
            tungstenite::Error::Http(response) if matches!(response.status().as_u16(), 307 | 308) => {
                url = http.redirected(&url, &response)?;
            }
            tungstenite::Error::Http(response) => {
                return refusal(http, *response, stream).map_or(Ok(None), Err);
            }
            tungstenite::Error::Io(_) | tungstenite::Error::Protocol(ProtocolError::HandshakeIncomplete) => {
                return Err(broken(http, server, error));
            }
            // Whatever responds doesn't speak WebSocket. If it doesn't speak HTTP either, a request will say so.
            _ => return Ok(None),
        }
    }
    Err(http.wrong(format!("it redirects a request more than {MAX_REDIRECTS} times")))
}

fn into_error<R: tungstenite::handshake::HandshakeRole>(error: HandshakeError<R>) -> tungstenite::Error {
    match error {
        HandshakeError::Interrupted(_) => io::Error::from(ErrorKind::TimedOut).into(),
        HandshakeError::Failure(error) => error,
    }
}

fn connect(http: &Http, uri: &Uri, limit: Duration) -> io::Result<TcpStream> {
    let port = uri.port_u16().unwrap_or(if uri.scheme_str() == Some("https") { 443 } else { 80 });
    let mut result = Err(io::Error::other("the host name can't be resolved"));
    for address in (host_of(uri), port).to_socket_addrs().into_iter().flatten() {
        result = result.or_else(|_| TcpStream::connect_timeout(&address, limit));
    }
    let (tcp, timeout) = (result?, Some(http.settings.timeout).filter(|timeout| !timeout.is_zero()));
    tcp.set_nodelay(true)?;
    tcp.set_read_timeout(timeout)?;
    tcp.set_write_timeout(timeout)?;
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

/// Returns the error in a response, or `None` if the response only refuses the WebSocket.
fn refusal(http: &Http, mut response: Response, stream: Stream) -> Option<Error> {
    let mut body = response.body_mut().take().unwrap_or_default();
    let length = response.headers().get(CONTENT_LENGTH).and_then(|it| it.to_str().ok()?.parse().ok());
    let unread = length.unwrap_or(0_u64).min(MAX_PROBLEM_BYTES).saturating_sub(body.len() as u64);
    // Without the rest of the body, the status still says enough.
    let _ = stream.take(unread).read_to_end(&mut body);
    let error = http.refusal(&response, &String::from_utf8_lossy(&body));
    let code = serde_json::from_slice(&body).ok().map(|refusal: Refusal| refusal.code);
    // An earlier release lacks the route, and a request from which a proxy has removed `Upgrade` is bad.
    let concerns_socket = matches!(code, None | Some(Code::Unknown | Code::RouteNotFound | Code::BadRequest));
    (error.is_temporary() || !concerns_socket).then_some(error)
}

fn greet(connection: &Connection, server: &str, stream: Stream) -> Result<Opened, Error> {
    let http = &connection.http;
    let config = WebSocketConfig::default()
        .read_buffer_size(READ_BYTES)
        .write_buffer_size(0)
        .max_frame_size(None)
        .max_message_size(None);
    let (mut socket, mut hello) =
        (WebSocket::from_raw_socket(stream, Role::Client, Some(config)), Vec::new());
    let since = connection.state().table.since();
    Frame::Hello { version: VERSION, client: connection.client, since }.encode(&mut hello);
    socket.send(Message::binary(hello)).map_err(|error| broken(http, server, error))?;
    let message = loop {
        if let Message::Binary(message) = socket.read().map_err(|error| broken(http, server, error))? {
            break message;
        }
    };
    let mut frames = Frames::new(&message);
    match (frames.next(), frames.next()) {
        (Some(Ok(Frame::Error { problem })), _) | (_, Some(Ok(Frame::Error { problem }))) => {
            let error = parse_problem(http, problem);
            // The service has forgotten this client, so no later attempt can learn more.
            if error.code() == Some(Code::OutcomeUnknown) {
                connection.update(|state| state.table.give_up_sent_calls(&error));
            }
            Err(error)
        }
        (
            Some(Ok(Frame::Welcome { version: VERSION, credit: credit @ 1.., max_message_bytes, sequence })),
            _,
        ) => {
            let max_message_bytes = (max_message_bytes as usize).max(MIN_MESSAGE_BYTES);
            Ok(Opened { socket, terms: Terms { credit: credit as usize, max_message_bytes }, sequence })
        }
        _ => Err(http.wrong(format!("its first frame isn't a welcome of version {VERSION}"))),
    }
}

pub(super) fn parse_problem(http: &Http, problem: &[u8]) -> Error {
    http.parse::<Refusal>(problem).map_or_else(|error| error, Error::from)
}

/// Returns the error for a WebSocket that has failed.
pub(super) fn broken(http: &Http, server: &str, error: tungstenite::Error) -> Error {
    use tungstenite::Error::{AlreadyClosed, ConnectionClosed, Io, Protocol};
    let error = match error {
        Io(error) => error,
        ConnectionClosed
        | AlreadyClosed
        | Protocol(ProtocolError::HandshakeIncomplete | ProtocolError::ResetWithoutClosingHandshake) => {
            io::Error::other("the server has closed the connection")
        }
        error => io::Error::other(error),
    };
    unreachable(http, server, &error)
}

/// The table sets `was_sent` for each call that it has sent.
fn unreachable(http: &Http, server: &str, error: &io::Error) -> Error {
    let is_timeout = matches!(error.kind(), ErrorKind::TimedOut | ErrorKind::WouldBlock);
    let reason = if is_timeout { http.silence() } else { error.to_string() };
    Error::Unreachable { url: server.to_owned(), reason, was_sent: false, stored: 0 }
}
