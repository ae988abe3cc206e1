//! The kit's HTTP client, with what only the server's tests need.

#![allow(dead_code, reason = "each test uses a part")]

use std::net::SocketAddr;
use std::path::Path;

use disruptor_server::Server;
use serde_json::Value;
pub(crate) use testkit::http::*;

/// Parses a response. The kit can't do that, because it has no dependencies.
pub(crate) trait Json {
    fn json(&self) -> Value;

    /// Returns the body's lines as JSON.
    fn lines(&self) -> Vec<Value>;
}

impl Json for Response {
    fn json(&self) -> Value {
        serde_json::from_slice(&self.body).unwrap_or_else(|error| panic!("{error}: {self:?}"))
    }

    fn lines(&self) -> Vec<Value> {
        self.text().lines().map(|line| serde_json::from_str(line).expect(line)).collect()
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
    let server = Server::builder().bind("127.0.0.1:0").data(directory).start().expect("started");
    let created = curl(server.address(), "/api/v1/disruptor", r#"{"name": "orders"}"#);
    assert!(matches!(created.status, 200 | 201), "{created:?}");
    server
}
