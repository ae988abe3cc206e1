//! Recognises a probe on a connection that isn't served: the server has no room for it, or requires TLS.

use std::time::{Duration, Instant, SystemTime};

use axum::http::{Request, StatusCode};
use tokio::io::AsyncReadExt;
use tokio::net::TcpStream;

use crate::http::access::Access;
use crate::http::guard::Probe;
use crate::http::{Shared, guard};

/// This is small, because no memory is reserved for a refused connection.
const MAX_PROBE_BYTES: usize = 2_048;
const MAX_PROBE_HEADERS: usize = 32;

/// Returns the probe that arrives within `limit` and passes the guard. Returns `None` for any other request.
pub(super) async fn read(app: &Shared, stream: &mut TcpStream, limit: Duration) -> Option<Probe> {
    let request = tokio::time::timeout(limit, read_head(stream)).await.ok()??;
    let probe = Probe::of(&request)?;
    // The guard needs the client only for the rate limit, from which a probe is exempt.
    let client = None;
    guard::check(app, client, &request, Instant::now(), &mut Access { grant: None }).ok()?;
    Some(probe)
}

pub(super) fn success(status: StatusCode) -> String {
    let date = httpdate::fmt_http_date(SystemTime::now());
    format!("HTTP/1.1 {status}\r\nDate: {date}\r\nConnection: close\r\n\r\n")
}

/// Returns `None` if the head is malformed, cut off, or too large for a probe.
async fn read_head(stream: &mut TcpStream) -> Option<Request<()>> {
    let mut buffer = [0; MAX_PROBE_BYTES];
    let mut length = 0;
    while length < MAX_PROBE_BYTES {
        let read = stream.read(&mut buffer[length..]).await.ok()?;
        if read == 0 {
            return None;
        }
        length += read;
        let mut headers = [httparse::EMPTY_HEADER; MAX_PROBE_HEADERS];
        let mut head = httparse::Request::new(&mut headers);
        if head.parse(&buffer[..length]).ok()?.is_complete() {
            let mut request = Request::builder().method(head.method?).uri(head.path?);
            for header in head.headers.iter() {
                request = request.header(header.name, header.value);
            }
            return request.body(()).ok();
        }
    }
    None
}
