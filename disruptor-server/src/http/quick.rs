//! The fast path for small publish requests, calls and queries. Serving these requests with hyper would spend half of the CPU
//! time in hyper. A connection switches to hyper permanently at the first request of any other kind.
//! `tests/api/paths.rs` compares the two paths.

#[cfg(any(test, feature = "_fuzzing"))]
pub(crate) mod check;

use std::future::poll_fn;
use std::mem::MaybeUninit;
use std::pin::pin;
use std::task::Poll;
use std::time::{Duration, Instant, SystemTime};

use axum::body::Bytes;
use axum::http::header::{
    CONNECTION, CONTENT_LENGTH, EXPECT, HeaderName, ORIGIN, TRANSFER_ENCODING, UPGRADE,
};
use axum::http::{HeaderMap, HeaderValue, Method, Request, Uri};
use axum::response::{IntoResponse, Response};
use bytes::{Buf, BytesMut};
use disruptor_engine::memory::Use;
use http_body_util::BodyExt;
use httparse::Status;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

use super::answer::answer;
use super::forward::Caller;
use super::headers::wants_lines;
use super::publish::{self, PublishQuery};
use super::{Shared, service};
use crate::clients::Client;

/// The maximum size of a request on the fast path, including its head.
const MAX_REQUEST_BYTES: usize = 32 << 10;

/// The number of bytes that are read at a time.
const READ_BYTES: usize = 4 << 10;

const MAX_HEADERS: usize = 32;

/// Serves requests until a request arrives that the fast path can't handle. Returns the bytes of that request
/// that were already read, or `None` if the connection has closed. The caller must ensure that a server
/// shutdown wakes this task.
pub(super) async fn serve<S>(stream: &mut S, app: &Shared, client: &Client) -> Option<Bytes>
where
    S: AsyncRead + AsyncWrite + Unpin,
{
    let pause = app.settings().limits.pause.0;
    let mut last_request = Instant::now();
    let mut timer = pin!(tokio::time::sleep(pause));
    let (mut read, mut written) = (BytesMut::new(), Vec::new());
    let (mut date, mut enlarged) = (Date::default(), None);
    loop {
        let request = match take_request(&mut read) {
            Ok(Some(request)) => request,
            // Copy the bytes instead of passing on the buffer. Hyper's connection keeps what it is given, and
            // the bytes are usually much smaller than the buffer.
            Err(Unusual) => return Some(Bytes::copy_from_slice(&read)),
            Ok(None) => {
                if read.len() >= READ_BYTES && enlarged.is_none() {
                    enlarged =
                        app.memory.client(client.address).try_reserve(Use::Buffers, 2 * MAX_REQUEST_BYTES);
                    if enlarged.is_none() {
                        // The budget has no room for a larger buffer. Hand the request to hyper, where it
                        // waits for memory like any large request.
                        return Some(Bytes::copy_from_slice(&read));
                    }
                }
                read.reserve(READ_BYTES);
                let mut reading = pin!(stream.read_buf(&mut read));
                let bytes = poll_fn(|context| {
                    if let Poll::Ready(bytes) = reading.as_mut().poll(context) {
                        return Poll::Ready(bytes.unwrap_or(0));
                    }
                    // Resetting the timer for each request would cost more than checking the deadline when it
                    // fires.
                    while timer.as_mut().poll(context).is_ready() {
                        if last_request.elapsed() >= pause {
                            return Poll::Ready(0);
                        }
                        timer.as_mut().reset((last_request + pause).into());
                    }
                    if app.is_stopping() { Poll::Ready(0) } else { Poll::Pending }
                });
                if bytes.await == 0 {
                    // Let hyper respond to an incomplete request.
                    return (!read.is_empty()).then(|| read.freeze());
                }
                continue;
            }
        };
        last_request = Instant::now();
        let response =
            answer(app, client, request, last_request, |request, caller, _| route(app, caller, request));
        let response = response.await;
        let ends = app.is_stopping();
        written.clear();
        write(response, date.at(last_request), ends, &mut written).await;
        // A write error means that the client has disconnected.
        if stream.write_all(&written).await.is_err() || stream.flush().await.is_err() || ends {
            let _ = stream.shutdown().await;
            return None;
        }
    }
}

async fn route(app: &Shared, caller: Caller, request: Request<Bytes>) -> Response {
    let (parts, body) = request.into_parts();
    if let Some(found) = service::find_route(parts.uri.path()) {
        let replied = service::respond(app, found, Default::default(), caller, &parts.headers, body.into());
        return replied.await.unwrap_or_else(IntoResponse::into_response);
    }
    let pipeline = publish::find_pipeline(parts.uri.path()).unwrap_or_default();
    let published =
        publish::publish_to(app, pipeline, caller, PublishQuery::default(), &parts.headers, body.into());
    published.await.unwrap_or_else(IntoResponse::into_response)
}

/// The fast path can't handle this request.
#[derive(Debug)]
struct Unusual;

/// Takes the first request out of the read buffer, once it is complete.
fn take_request(read: &mut BytesMut) -> Result<Option<Request<Bytes>>, Unusual> {
    if read.is_empty() {
        return Ok(None);
    }
    let mut headers = [const { MaybeUninit::uninit() }; MAX_HEADERS];
    let mut head = httparse::Request::new(&mut []);
    let begin = match head.parse_with_uninit_headers(read, &mut headers) {
        Ok(Status::Complete(begin)) => begin,
        Ok(Status::Partial) if read.len() < MAX_REQUEST_BYTES => return Ok(None),
        _ => return Err(Unusual),
    };
    let path = head.path.unwrap_or_default();
    let is_known = publish::find_pipeline(path).is_some() || service::find_route(path).is_some();
    if head.method != Some("POST") || head.version != Some(1) || !is_known {
        return Err(Unusual);
    }
    let (headers, length) = read_headers(head.headers).ok_or(Unusual)?;
    // Acks for NDJSON lines are streamed, which the fast path doesn't support.
    if begin.saturating_add(length) > MAX_REQUEST_BYTES || wants_lines(&headers) {
        return Err(Unusual);
    }
    if read.len() < begin + length {
        return Ok(None);
    }
    let uri = Uri::try_from(path).map_err(|_| Unusual)?;
    read.advance(begin);
    let mut request = Request::new(read.split_to(length).freeze());
    *request.method_mut() = Method::POST;
    *request.uri_mut() = uri;
    *request.headers_mut() = headers;
    Ok(Some(request))
}

/// Returns the headers and the length of the body, unless a header requires something that the fast path
/// doesn't support.
fn read_headers(headers: &[httparse::Header<'_>]) -> Option<(HeaderMap, usize)> {
    let (mut map, mut length) = (HeaderMap::with_capacity(headers.len()), None);
    for header in headers {
        let name = HeaderName::from_bytes(header.name.as_bytes()).ok()?;
        if name == CONTENT_LENGTH {
            let digits = str::from_utf8(header.value).ok()?;
            if length.is_some() || !digits.bytes().all(|digit| digit.is_ascii_digit()) {
                return None;
            }
            length = Some(digits.parse().ok()?);
        }
        let keeps = name == CONNECTION && header.value.eq_ignore_ascii_case(b"keep-alive");
        if !keeps && [CONNECTION, EXPECT, ORIGIN, TRANSFER_ENCODING, UPGRADE].contains(&name) {
            return None;
        }
        map.append(name, HeaderValue::from_bytes(header.value).ok()?);
    }
    Some((map, length?))
}

/// Writes a response. If `ends` is true, the connection closes after the response.
async fn write(response: Response, date: &str, ends: bool, into: &mut Vec<u8>) {
    let (parts, mut body) = response.into_parts();
    let mut text = Bytes::new();
    while let Some(Ok(frame)) = body.frame().await {
        if let Ok(data) = frame.into_data() {
            text = if text.is_empty() { data } else { [text, data].concat().into() };
        }
    }
    let reason = parts.status.canonical_reason().unwrap_or_default();
    into.extend_from_slice(b"HTTP/1.1 ");
    for part in [parts.status.as_str(), " ", reason, "\r\n"] {
        into.extend_from_slice(part.as_bytes());
    }
    let mut length = itoa::Buffer::new();
    let own = [("content-length", length.format(text.len())), ("date", date), ("connection", "close")];
    let own = own.iter().take(if ends { 3 } else { 2 }).map(|(name, value)| (*name, value.as_bytes()));
    for (name, value) in
        parts.headers.iter().map(|(name, value)| (name.as_str(), value.as_bytes())).chain(own)
    {
        for part in [name.as_bytes(), b": ", value, b"\r\n"] {
            into.extend_from_slice(part);
        }
    }
    into.extend_from_slice(b"\r\n");
    into.extend_from_slice(&text);
}

/// The current time in HTTP date format. It changes once per second.
#[derive(Default)]
struct Date {
    text: String,
    until: Option<Instant>,
}

impl Date {
    fn at(&mut self, now: Instant) -> &str {
        if self.until.is_none_or(|until| until <= now) {
            self.text = httpdate::fmt_http_date(SystemTime::now());
            self.until = Some(now + Duration::from_secs(1));
        }
        &self.text
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HEAD: &str = "POST /api/v1/disruptor/a/events HTTP/1.1\r\nHost: localhost\r\n";

    fn find(text: &str) -> (Result<Option<Request<Bytes>>, Unusual>, String) {
        let mut read = BytesMut::from(text);
        let found = take_request(&mut read);
        (found, String::from_utf8(read.to_vec()).expect("a text"))
    }

    #[test]
    fn whole_requests_are_taken_one_by_one() {
        let request = format!("{HEAD}Connection: Keep-Alive\r\nContent-Length: 2\r\n\r\n{{}}");
        let (Ok(Some(found)), rest) = find(&format!("{request}{HEAD}")) else { panic!("a request") };
        assert_eq!((found.uri().path(), &found.body()[..]), ("/api/v1/disruptor/a/events", &b"{}"[..]));
        assert_eq!((found.headers()["host"].as_bytes(), rest.as_str()), (&b"localhost"[..], HEAD));
        for length in 0..request.len() {
            let (found, rest) = find(&request[..length]);
            assert!(matches!(found, Ok(None)) && rest == request[..length], "{length} bytes");
        }
    }

    #[test]
    fn unusual_requests_are_left_as_they_are() {
        let length = "Content-Length: 2\r\n";
        for text in [
            "GET /api/v1/disruptor/a/events HTTP/1.1\r\nContent-Length: 0\r\n\r\n".to_owned(),
            format!("POST /api/v1/disruptor/a/events HTTP/1.0\r\n{length}\r\n{{}}"),
            format!("POST /api/v1/disruptor/a/events?key=b HTTP/1.1\r\n{length}\r\n{{}}"),
            format!("POST /api/v1/disruptor HTTP/1.1\r\n{length}\r\n{{}}"),
            format!("{HEAD}\r\n"),
            format!("{HEAD}{length}{length}\r\n{{}}"),
            format!("{HEAD}Content-Length: +2\r\n\r\n{{}}"),
            format!("{HEAD}Content-Length: 99999\r\n\r\n{{}}"),
            format!("{HEAD}Content-Length: {}\r\n\r\n{{}}", u64::MAX),
            format!("{HEAD}{length}Origin: http://localhost\r\n\r\n{{}}"),
            format!("{HEAD}{length}Connection: close\r\n\r\n{{}}"),
            format!("{HEAD}{length}Expect: 100-continue\r\n\r\n{{}}"),
            format!("{HEAD}{length}Transfer-Encoding: chunked\r\n\r\n{{}}"),
            format!("{HEAD}{length}Upgrade: websocket\r\n\r\n{{}}"),
            "\u{16}\u{3}\u{1}".to_owned(),
        ] {
            let (found, rest) = find(&text);
            assert!(found.is_err() && rest == text, "{text}");
        }
    }
}
