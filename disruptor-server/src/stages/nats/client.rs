//! A connection that publishes to NATS, and confirms that the server has accepted the messages.
//!
//! Core NATS doesn't acknowledge messages. However, a server handles a connection's operations in order, so
//! the `-ERR` for any rejected message arrives before the next `PONG`. A `PING` also needs no permission.
//! `async-nats` isn't used because it can't wait for a `PONG`, and it reconnects without reporting which
//! messages were lost.

use std::io::{self, BufRead, BufReader, ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;
use std::time::{Duration, Instant};

use rustls::pki_types::ServerName;
use rustls::{ClientConfig, ClientConnection, StreamOwned};
use serde::{Deserialize, Serialize};

/// The longest line or reply that is read. Acknowledgements have about 50 bytes.
const MAX_READ_BYTES: usize = 1 << 20;

/// What the client says about itself.
#[derive(Serialize)]
pub(super) struct Login<'a> {
    pub(super) name: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) auth_token: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) user: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) pass: Option<&'a str>,
}

/// What the server says about itself.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Info {
    max_payload: usize,
    headers: bool,
    tls_required: bool,
    tls_available: bool,
}

/// A message for one of the client's subscriptions.
pub(super) struct Reply {
    pub(super) subject: String,
    /// Whether the server reported that the request's subject has no subscribers.
    pub(super) has_no_responders: bool,
    pub(super) payload: Vec<u8>,
}

/// What [`Client::receive`] has read.
pub(super) enum Received {
    Reply(Reply),
    Pong,
}

/// What the line before a message says about it.
struct Head<'a> {
    subject: &'a str,
    header_bytes: usize,
    total_bytes: usize,
}

impl<'a> Head<'a> {
    /// Returns `None` if the sizes are invalid.
    fn parse(subject: &'a str, header_bytes: &str, total_bytes: &str) -> Option<Self> {
        let header_bytes = header_bytes.parse().ok()?;
        let total_bytes = total_bytes.parse().ok()?;
        let is_valid = header_bytes <= total_bytes && total_bytes <= MAX_READ_BYTES;
        is_valid.then_some(Self { subject, header_bytes, total_bytes })
    }
}

/// A line from the server.
enum Line<'a> {
    Ping,
    Pong,
    /// `INFO` or `+OK`, which need no reaction.
    Notice,
    /// The line before a message.
    Message(Head<'a>),
}

impl<'a> Line<'a> {
    /// Fails for an `-ERR`, and for a line that isn't understood.
    fn parse(line: &'a str) -> io::Result<Self> {
        let words: Vec<_> = line.split_ascii_whitespace().collect();
        let parsed = match words[..] {
            ["PING"] => Some(Self::Ping),
            ["PONG"] => Some(Self::Pong),
            ["INFO" | "+OK", ..] => Some(Self::Notice),
            // The format is `MSG subject sid [reply-to] total`, where `total` is the size in bytes. A `MSG`
            // has no headers, so their size is "0".
            ["MSG", subject, .., total] => Head::parse(subject, "0", total).map(Self::Message),
            // `HMSG` also gives the size of the headers.
            ["HMSG", subject, .., headers, total] => Head::parse(subject, headers, total).map(Self::Message),
            ["-ERR", ..] => {
                let reason = line["-ERR".len()..].trim().trim_matches('\'');
                return Err(io::Error::other(reason.to_owned()));
            }
            _ => None,
        };
        parsed.ok_or_else(|| io::Error::other(format!("unexpected response `{:.80}`", line.trim())))
    }
}

trait Duplex: Read + Write + Send {}

impl<T: Read + Write + Send> Duplex for T {}

pub(super) struct Client {
    stream: BufReader<Box<dyn Duplex>>,
    /// Operations that aren't sent yet.
    pending: Vec<u8>,
    timeout: Duration,
    /// When the client last sent operations.
    sent_at: Instant,
    /// The size of the largest message that the server accepts, including its headers.
    pub(super) max_payload: usize,
}

impl Client {
    /// Connects and logs in. The connection is encrypted if `needs_tls` is set or the server requires it, and
    /// only then is `tls` called.
    pub(super) fn connect(
        addresses: &[SocketAddr],
        host: &str,
        needs_tls: bool,
        tls: impl FnOnce() -> ClientConfig,
        login: &Login<'_>,
        timeout: Duration,
    ) -> io::Result<Self> {
        let socket = open_socket(addresses, timeout)?;
        // The temporary buffer swallows nothing: after `INFO`, the server waits for the client.
        let line = read_line(&mut BufReader::new(&socket))?;
        let info = line.strip_prefix("INFO").and_then(|json| serde_json::from_str::<Info>(json).ok());
        let info = info.ok_or_else(|| io::Error::other("it doesn't speak the NATS protocol"))?;
        if !info.headers {
            return Err(io::Error::other("it doesn't support headers; use nats-server 2.2 or later"));
        }
        let offers_tls = info.tls_required || info.tls_available;
        if needs_tls && !offers_tls {
            return Err(io::Error::other("it doesn't offer TLS; turn that on, or write `nats://`"));
        }
        let stream: Box<dyn Duplex> = if needs_tls || info.tls_required {
            let name = ServerName::try_from(host.to_owned()).map_err(io::Error::other)?;
            let connection = ClientConnection::new(Arc::new(tls()), name).map_err(io::Error::other)?;
            Box::new(StreamOwned::new(connection, socket))
        } else {
            Box::new(socket)
        };
        let mut options = serde_json::to_value(login)?;
        // Without `verbose`, the server sends no `+OK` for each operation. With `no_responders`, it replies
        // with the status 503 to a request that has no subscriber.
        for (option, is_on) in [("verbose", false), ("headers", true), ("no_responders", true)] {
            options[option] = is_on.into();
        }
        let stream = BufReader::new(stream);
        let pending = format!("CONNECT {options}\r\n").into_bytes();
        let mut client =
            Self { stream, pending, timeout, sent_at: Instant::now(), max_payload: info.max_payload };
        // This sends the `CONNECT`, and fails if the server rejects the login.
        client.send_and_await_pong()?;
        Ok(client)
    }

    pub(super) fn idle_for(&self) -> Duration {
        self.sent_at.elapsed()
    }

    pub(super) fn subscribe(&mut self, subject: &str) -> io::Result<()> {
        // The 1 is the subscription's id. A client subscribes only once, so a fixed id is enough.
        write!(self.pending, "SUB {subject} 1\r\n")?;
        self.send_and_await_pong()
    }

    /// Queues a message. `reply` may be empty. `headers` is the complete header block, starting with
    /// `NATS/1.0`.
    pub(super) fn queue_message(&mut self, subject: &str, reply: &str, headers: &str, data: &[u8]) {
        let header_bytes = headers.len();
        let total_bytes = header_bytes + data.len();
        let space = if reply.is_empty() { "" } else { " " };
        let head = format!("HPUB {subject}{space}{reply} {header_bytes} {total_bytes}\r\n{headers}");
        for part in [head.as_bytes(), data, b"\r\n"] {
            self.pending.extend_from_slice(part);
        }
    }

    /// Sends what is queued, and waits until the server has accepted all of it.
    pub(super) fn send_and_await_pong(&mut self) -> io::Result<()> {
        // The server handles operations in order, so an `-ERR` for any of them arrives before the `PONG`.
        self.pending.extend_from_slice(b"PING\r\n");
        self.send_queued()?;
        while let Received::Reply(_) = self.receive()? {}
        Ok(())
    }

    /// Sends the queued operations, and starts the timeout for [`receive`](Self::receive).
    pub(super) fn send_queued(&mut self) -> io::Result<()> {
        self.sent_at = Instant::now();
        let pending = std::mem::take(&mut self.pending);
        self.write(&pending)
    }

    fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        let stream = self.stream.get_mut();
        stream.write_all(bytes).and_then(|()| stream.flush())
    }

    /// Returns the next reply or `PONG`. An `-ERR` is an error.
    pub(super) fn receive(&mut self) -> io::Result<Received> {
        while self.sent_at.elapsed() < self.timeout {
            let line = read_line(&mut self.stream)?;
            match Line::parse(&line)? {
                Line::Message(head) => return self.read_reply(&head).map(Received::Reply),
                Line::Pong => return Ok(Received::Pong),
                Line::Ping => self.write(b"PONG\r\n")?,
                Line::Notice => {}
            }
        }
        Err(ErrorKind::TimedOut.into())
    }

    /// Reads the headers and the payload that follow this head.
    fn read_reply(&mut self, head: &Head<'_>) -> io::Result<Reply> {
        let mut message = vec![0; head.total_bytes + "\r\n".len()];
        self.stream.read_exact(&mut message)?;
        let (headers, payload) = message[..head.total_bytes].split_at(head.header_bytes);
        Ok(Reply {
            subject: head.subject.to_owned(),
            has_no_responders: headers.starts_with(b"NATS/1.0 503"),
            payload: payload.to_vec(),
        })
    }
}

/// Connects to the first address that accepts. If none does, this returns the last error.
fn open_socket(addresses: &[SocketAddr], timeout: Duration) -> io::Result<TcpStream> {
    let mut connected = Err(ErrorKind::AddrNotAvailable.into());
    for address in addresses {
        connected = TcpStream::connect_timeout(address, timeout);
        if connected.is_ok() {
            break;
        }
    }
    let socket = connected?;
    socket.set_nodelay(true)?;
    socket.set_read_timeout(Some(timeout))?;
    socket.set_write_timeout(Some(timeout))?;
    Ok(socket)
}

/// Reads a line, with its line break. Fails if it is longer than `MAX_READ_BYTES`.
fn read_line(reader: &mut impl BufRead) -> io::Result<String> {
    let mut line = Vec::new();
    reader.take(MAX_READ_BYTES as u64).read_until(b'\n', &mut line)?;
    if line.ends_with(b"\n") {
        return Ok(String::from_utf8_lossy(&line).into_owned());
    }
    if line.len() == MAX_READ_BYTES {
        return Err(io::Error::other(format!("the server sent a line of more than {MAX_READ_BYTES} bytes")));
    }
    Err(io::Error::new(ErrorKind::UnexpectedEof, "the server closed the connection"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_over_the_limit_is_not_reported_as_a_closed_connection() {
        let read = |text: &str| read_line(&mut text.as_bytes());
        let longest = "x".repeat(MAX_READ_BYTES - 1) + "\n";
        assert_eq!(read(&longest).expect("it fits").len(), MAX_READ_BYTES);
        let too_long = read(&format!("x{longest}")).expect_err("it is too long");
        assert_eq!(too_long.to_string(), "the server sent a line of more than 1048576 bytes");
        let cut = read("PON").expect_err("it has no end");
        assert_eq!(cut.to_string(), "the server closed the connection");
    }
}
