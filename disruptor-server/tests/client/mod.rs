//! The kit's HTTP client, with what only the server's tests need.

#![allow(dead_code, reason = "each test uses a part")]

#[path = "../../../disruptor-journal/tests/common/scratch.rs"]
mod scratch;

use std::net::SocketAddr;
use std::path::Path;

use disruptor_server::{Builder, Server};
pub(crate) use scratch::{Scratch, new_directory};
use serde_json::Value;
pub(crate) use testkit::http::*;
use testkit::write_file;

/// Parses a response. The kit can't do that, because it has no dependencies.
pub(crate) trait Json {
    fn json(&self) -> Value;

    /// Returns the body's lines as JSON.
    fn lines(&self) -> Vec<Value>;

    /// Like [`json`](Self::json), for a response whose status must be 200.
    fn ok_json(self) -> Value;

    /// Like [`lines`](Self::lines), for a response whose status must be 200.
    fn ok_lines(self) -> Vec<Value>;
}

impl Json for Response {
    fn json(&self) -> Value {
        serde_json::from_slice(&self.body).unwrap_or_else(|error| panic!("{error}: {self:?}"))
    }

    fn lines(&self) -> Vec<Value> {
        self.text().lines().map(|line| serde_json::from_str(line).expect(line)).collect()
    }

    #[track_caller]
    fn ok_json(self) -> Value {
        self.expect(200).json()
    }

    #[track_caller]
    fn ok_lines(self) -> Vec<Value> {
        self.expect(200).lines()
    }
}

/// Sends a body that begins with `start` and exceeds the kernel's buffers. Like many clients, this reads the
/// response only after it has sent everything, and fails if the connection is reset.
pub(crate) fn upload(server: SocketAddr, request: &str, headers: &[&str], start: &str) -> Response {
    let stream = connect(server).expect("connected");
    let body = [start.as_bytes(), &vec![b'\n'; 24 << 20]].concat();
    send(&stream, request, headers, &body).expect("the server takes the whole body");
    read_head(stream).end()
}

/// Publishes as `curl -d` does.
pub(crate) fn curl(server: SocketAddr, path: &str, data: impl AsRef<[u8]>) -> Response {
    call(server, &format!("POST {path}"), &["Content-Type: application/x-www-form-urlencoded"], data.as_ref())
}

pub(crate) const EVENTS: &str = "/api/v1/disruptor/orders/events";

/// Starts a server with a pipeline `orders`.
pub(crate) fn start(directory: &Path) -> Server {
    let server = local(directory).started();
    let created = curl(server.address(), "/api/v1/disruptor", r#"{"name": "orders"}"#);
    assert!(matches!(created.status, 200 | 201), "{created:?}");
    server
}

/// Starts a server with a pipeline `orders` in a new directory.
pub(crate) fn start_fresh() -> (Scratch, Server) {
    let scratch = new_directory();
    let server = start(&scratch);
    (scratch, server)
}

/// Returns the builder of a server on a free local port.
pub(crate) fn local(data: impl AsRef<Path>) -> Builder {
    Server::builder().bind("127.0.0.1:0").data(data.as_ref())
}

pub(crate) trait Starting {
    /// Starts the server, or fails the test.
    fn started(self) -> Server;
}

impl Starting for Builder {
    #[track_caller]
    fn started(self) -> Server {
        self.start().expect("started")
    }
}

/// Sends requests to a server.
pub(crate) trait Requests {
    fn to(&self) -> SocketAddr;

    fn get(&self, path: &str) -> Response {
        get(self.to(), path)
    }

    fn curl(&self, path: &str, data: impl AsRef<[u8]>) -> Response {
        curl(self.to(), path, data)
    }

    fn call(&self, request: &str, headers: &[&str], body: &[u8]) -> Response {
        call(self.to(), request, headers, body)
    }

    /// Sends a request without headers.
    fn send(&self, request: &str, body: impl AsRef<[u8]>) -> Response {
        self.call(request, &[], body.as_ref())
    }

    /// Sends a request to a path below the pipeline `orders`.
    fn orders(&self, method: &str, path: &str, body: &str) -> Response {
        self.send(&format!("{method} /api/v1/disruptor/orders{path}"), body)
    }

    /// Publishes to the pipeline `orders`.
    fn publish(&self, headers: &[&str], body: &[u8]) -> Response {
        self.call(&format!("POST {EVENTS}"), headers, body)
    }
}

impl Requests for Server {
    fn to(&self) -> SocketAddr {
        self.address()
    }
}

impl Requests for SocketAddr {
    fn to(&self) -> SocketAddr {
        *self
    }
}

/// Writes the configuration `file` in `directory`, and returns the builder of a server that uses it.
pub(crate) fn configured_in(directory: &Path, file: &str, text: impl AsRef<[u8]>) -> Builder {
    write_file(directory.join(file), text);
    local(directory.join("data")).config(directory.join(file))
}
