//! An HTTP client on the virtual network, which keeps its connections open.

use std::fmt;
use std::io::{self, ErrorKind};
use std::os::unix::net::UnixStream;
use std::time::Duration;

use httparse::Status;
use serde_json::Value;

use super::Cluster;
use super::finding::{Checked, check};
use super::server::{Server, excerpt};
use crate::tracer::stream;
use crate::tracer::tasks::{now, timeout};

pub(super) const TOKEN: &str = "explorer";
pub(super) const TOKEN_SHA256: &str = "1c467339c960a107ab9ee5ff63b38009797416c964f988b224710773cc38796a";

pub(super) const API: &str = "/api/v1/disruptor";

const REQUEST_TIME: Duration = Duration::from_secs(3);

/// A connection that has been idle for longer isn't used again. No server's limit is this short.
const MAX_IDLE_TIME: Duration = Duration::from_secs(2);

pub(super) struct Request<'a> {
    /// The method and the path.
    pub(super) line: String,
    pub(super) key: Option<&'a str>,
    pub(super) body: &'a str,
}

#[derive(Default)]
pub(super) struct Response {
    /// 0 if there was no response. The body then has the reason.
    pub(super) status: u16,
    pub(super) body: Vec<u8>,
    closes: bool,
}

pub(super) struct Connection {
    pub(super) socket: UnixStream,
    /// What has arrived, and hasn't been taken.
    received: Vec<u8>,
    /// Whether it carries only requests that may take the server's fast path.
    is_plain: bool,
    opened_at: Duration,
    used_at: Duration,
    last_status: u16,
}

impl Response {
    pub(super) fn is_ok(&self) -> bool {
        (200..300).contains(&self.status)
    }

    /// Returns `null` unless the body is JSON.
    pub(super) fn json(&self) -> Value {
        serde_json::from_slice(&self.body).unwrap_or_default()
    }

    pub(super) fn text(&self) -> String {
        String::from_utf8_lossy(&self.body).into_owned()
    }
}

/// Returns the items of a JSON array. Any other value has none.
pub(super) fn items(array: &Value) -> impl Iterator<Item = &Value> {
    array.as_array().into_iter().flatten()
}

impl fmt::Display for Response {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.status, excerpt(&self.text()))
    }
}

impl Connection {
    /// Sends a request line with the usual headers, further headers that each end with CRLF, and a body.
    pub(super) async fn send(&self, line: &str, headers: &str, body: &str) -> io::Result<()> {
        let head =
            format!("{line} HTTP/1.1\r\nHost: server\r\nAuthorization: Bearer {TOKEN}\r\n{headers}\r\n");
        stream::write_all(&self.socket, (head + body).as_bytes()).await
    }

    pub(super) fn has_input(&self) -> bool {
        !self.received.is_empty()
    }

    /// Loses nothing if it is cancelled.
    pub(super) async fn receive_more(&mut self) -> io::Result<()> {
        let mut buffer = vec![0; 32 << 10];
        match stream::read(&self.socket, &mut buffer).await? {
            0 => return Err(ErrorKind::UnexpectedEof.into()),
            length => self.received.extend(&buffer[..length]),
        }
        Ok(())
    }

    pub(super) async fn take(&mut self, length: usize) -> io::Result<Vec<u8>> {
        while self.received.len() < length {
            self.receive_more().await?;
        }
        Ok(self.received.drain(..length).collect())
    }

    pub(super) async fn response(&mut self) -> io::Result<Response> {
        let head_bytes = loop {
            match self.received.windows(4).position(|bytes| bytes == b"\r\n\r\n") {
                Some(position) => break position + 4,
                None => self.receive_more().await?,
            }
        };
        let head = self.take(head_bytes).await?;
        let mut headers = [httparse::EMPTY_HEADER; 64];
        let mut parsed = httparse::Response::new(&mut headers);
        parsed.parse(&head).map_err(io::Error::other)?;
        let header = |name: &str| {
            let found = parsed.headers.iter().find(|header| header.name.eq_ignore_ascii_case(name));
            found.and_then(|header| str::from_utf8(header.value).ok())
        };
        let body = match (header("transfer-encoding"), header("content-length")) {
            (Some(_), _) => self.chunks().await?,
            (None, Some(length)) => self.take(length.parse().map_err(io::Error::other)?).await?,
            (None, None) => Vec::new(),
        };
        Ok(Response { status: parsed.code.unwrap_or(0), body, closes: header("connection") == Some("close") })
    }

    async fn chunks(&mut self) -> io::Result<Vec<u8>> {
        let mut body = Vec::new();
        loop {
            let parsed = httparse::parse_chunk_size(&self.received).map_err(|_| ErrorKind::InvalidData)?;
            let Status::Complete((line_bytes, length)) = parsed else {
                self.receive_more().await?;
                continue;
            };
            let end = line_bytes + length as usize;
            body.extend(&self.take(end + 2).await?[line_bytes..end]);
            if length == 0 {
                return Ok(body);
            }
        }
    }

    /// Checks a connection that has broken before any byte of a response.
    fn check_break(&self, server: &Server) -> Checked {
        let is_reused = self.last_status != 0 && now() < self.used_at + MAX_IDLE_TIME;
        let has_cause = !server.is_up() || server.disturbed_at.get() >= self.opened_at;
        let is_unannounced = is_reused && self.received.is_empty() && !has_cause;
        check!(!is_unannounced, Connection, "{server} has closed a connection after a {}", self.last_status)
    }
}

impl Cluster {
    pub(super) async fn connect(&self, server: &Server) -> io::Result<Connection> {
        let socket = self.machines.network.connect(self.clients, server.http_address()).await?;
        Ok(Connection {
            socket,
            received: Vec::new(),
            is_plain: false,
            opened_at: now(),
            used_at: now(),
            last_status: 0,
        })
    }

    pub(super) async fn get(&self, server: &Server, path: &str) -> Response {
        self.ask(server, format!("GET {path}"), "").await
    }

    pub(super) async fn get_pipeline(&self, server: &Server, pipeline: &str) -> Response {
        self.get(server, &format!("{API}/{pipeline}")).await
    }

    pub(super) async fn has_alert(&self, server: &Server, words: &str) -> bool {
        self.get(server, "/api/v1/alerts").await.text().contains(words)
    }

    pub(super) async fn ask(&self, server: &Server, line: String, body: &str) -> Response {
        self.request(server, &Request { line, key: None, body }).await
    }

    pub(super) async fn request(&self, server: &Server, request: &Request<'_>) -> Response {
        let result = timeout(REQUEST_TIME, self.exchange(server, request)).await;
        let result = result.unwrap_or_else(|| Err(ErrorKind::TimedOut.into()));
        result
            .unwrap_or_else(|error| Response { body: error.to_string().into_bytes(), ..Response::default() })
    }

    async fn exchange(&self, server: &Server, request: &Request<'_>) -> io::Result<Response> {
        let is_plain = request.key.is_some() && !request.line.contains('?');
        let idle = {
            let mut idle = server.idle_connections.borrow_mut();
            idle.retain(|it| now() < it.used_at + MAX_IDLE_TIME && server.disturbed_at.get() < it.opened_at);
            idle.iter().rposition(|it| it.is_plain == is_plain).map(|index| idle.remove(index))
        };
        let mut connection = match idle {
            Some(connection) => connection,
            None => Connection { is_plain, ..self.connect(server).await? },
        };
        let mut headers =
            format!("Content-Type: application/json\r\nContent-Length: {}\r\n", request.body.len());
        headers.extend(request.key.map(|key| format!("Idempotency-Key: {key}\r\n")));
        // A server may respond before it has read the body, so a failed send doesn't end the request.
        let _ = connection.send(&request.line, &headers, request.body).await;
        if let Err(error) = connection.receive_more().await {
            self.note(connection.check_break(server));
            return Err(error);
        }
        let response = connection.response().await?;
        if !response.closes {
            let idle = Connection { used_at: now(), last_status: response.status, ..connection };
            server.idle_connections.borrow_mut().push(idle);
        }
        Ok(response)
    }
}
