//! A small HTTP client, so that the tests see every byte.

#![allow(dead_code, reason = "each test uses a part")]

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::time::Duration;

use disruptor_server::Server;
use serde_json::Value;

/// A complete response.
#[derive(Debug)]
pub(crate) struct Answer {
    pub(crate) status: u16,
    pub(crate) head: String,
    pub(crate) body: Vec<u8>,
}

impl Answer {
    pub(crate) fn text(&self) -> &str {
        std::str::from_utf8(&self.body).expect("UTF-8")
    }

    pub(crate) fn json(&self) -> Value {
        serde_json::from_slice(&self.body).unwrap_or_else(|error| panic!("{error}: {self:?}"))
    }

    /// Returns the body's lines as JSON.
    pub(crate) fn lines(&self) -> Vec<Value> {
        self.text().lines().map(|line| serde_json::from_str(line).expect(line)).collect()
    }

    pub(crate) fn header(&self, name: &str) -> Option<&str> {
        let of = |line: &'_ str| -> bool {
            line.split(':').next().is_some_and(|it| it.eq_ignore_ascii_case(name))
        };
        self.head.lines().find(|line| of(line)).and_then(|line| line.split_once(": ")).map(|it| it.1)
    }

    #[track_caller]
    pub(crate) fn expect(self, status: u16) -> Self {
        assert_eq!(self.status, status, "{}", String::from_utf8_lossy(&self.body));
        self
    }
}

/// A response that is still being received.
pub(crate) struct Live {
    pub(crate) status: u16,
    pub(crate) head: String,
    reader: BufReader<TcpStream>,
    is_chunked: bool,
    left: usize,
}

impl Live {
    /// Reads the rest of the current chunk or of the body. Returns no bytes at the end of the response.
    fn part(&mut self) -> Vec<u8> {
        if self.is_chunked {
            let mut size = String::new();
            self.reader.read_line(&mut size).expect("a chunk");
            self.left = usize::from_str_radix(size.trim(), 16).expect("a size");
        }
        let mut part = vec![0; self.left];
        self.reader.read_exact(&mut part).expect("the whole chunk");
        if self.is_chunked {
            self.reader.read_exact(&mut [0; 2]).expect("its end");
        }
        self.left = 0;
        part
    }

    /// Waits for the next lines.
    pub(crate) fn lines(&mut self) -> Vec<String> {
        let part = String::from_utf8(self.part()).expect("UTF-8");
        part.lines().map(str::to_owned).collect()
    }

    pub(crate) fn end(mut self) -> Answer {
        let mut body = Vec::new();
        loop {
            let part = self.part();
            if part.is_empty() {
                return Answer { status: self.status, head: self.head, body };
            }
            body.extend(part);
        }
    }
}

/// Sends a request with these headers, and returns when the response head has arrived.
pub(crate) fn begin(server: SocketAddr, request: &str, headers: &[&str], body: &[u8]) -> Live {
    let mut stream = TcpStream::connect(server).expect("connected");
    stream.set_read_timeout(Some(Duration::from_secs(60))).expect("set");
    let lines: String = headers.iter().map(|line| format!("{line}\r\n")).collect();
    let length = if headers.iter().any(|line| line.to_lowercase().starts_with("transfer-encoding")) {
        String::new()
    } else {
        format!("Content-Length: {}\r\n", body.len())
    };
    let host = if lines.contains("Host:") { String::new() } else { format!("Host: {server}\r\n") };
    write!(stream, "{request} HTTP/1.1\r\n{host}{length}{lines}\r\n").expect("sent");
    // The server may respond before it has read the whole request.
    let _ = stream.write_all(body);
    read_head(stream)
}

/// Sends a body that begins with `start` and exceeds the kernel's buffers. Like many clients, this reads the
/// response only after it has sent everything, and fails if the connection is reset.
pub(crate) fn upload(server: SocketAddr, request: &str, headers: &[&str], start: &str) -> Answer {
    let mut stream = TcpStream::connect(server).expect("connected");
    stream.set_read_timeout(Some(Duration::from_secs(60))).expect("set");
    let lines: String = headers.iter().map(|line| format!("{line}\r\n")).collect();
    let rest = vec![b'\n'; 24 << 20];
    let length = start.len() + rest.len();
    write!(stream, "{request} HTTP/1.1\r\nHost: {server}\r\nContent-Length: {length}\r\n{lines}\r\n{start}")
        .and_then(|()| stream.write_all(&rest))
        .expect("the server takes the whole body");
    read_head(stream).end()
}

pub(crate) fn read_head(stream: TcpStream) -> Live {
    let mut reader = BufReader::new(stream);
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        assert!(reader.read_line(&mut head).expect("an answer") > 0, "closed after {head:?}");
    }
    let status = head[9..12].parse().expect("a status");
    let lower = head.to_lowercase();
    let length = lower
        .split_once("content-length: ")
        .map_or(0, |(_, rest)| rest.lines().next().expect("a length").parse().expect("a number"));
    Live { status, is_chunked: lower.contains("transfer-encoding: chunked"), head, reader, left: length }
}

pub(crate) fn call(server: SocketAddr, request: &str, headers: &[&str], body: &[u8]) -> Answer {
    begin(server, request, headers, body).end()
}

pub(crate) fn get(server: SocketAddr, path: &str) -> Answer {
    call(server, &format!("GET {path}"), &[], b"")
}

/// Publishes as `curl -d` does.
pub(crate) fn curl(server: SocketAddr, path: &str, data: impl AsRef<[u8]>) -> Answer {
    call(server, &format!("POST {path}"), &["Content-Type: application/x-www-form-urlencoded"], data.as_ref())
}

pub(crate) const EVENTS: &str = "/api/v1/disruptor/orders/events";

/// Starts a server with a pipeline `orders`.
pub(crate) fn start(directory: &Path) -> Server {
    let server = Server::builder().bind("127.0.0.1:0").data(directory).start().expect("started");
    let created = curl(server.address(), "/api/v1/disruptor", r#"{"name": "orders"}"#);
    assert!(matches!(created.status, 200 | 201), "{created:?}");
    server
}
