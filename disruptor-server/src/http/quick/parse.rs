//! Parses the requests that suit the fast path, and leaves the bytes of all others untouched for hyper.

use std::mem::MaybeUninit;
use std::ops::Range;

use axum::body::Bytes;
use axum::http::{HeaderName, HeaderValue, Method, Request, Uri};
use bytes::{Buf, BytesMut};
use httparse::Status;

use crate::http::headers::IDEMPOTENCY_KEY;
use crate::http::target::{parse_publish_target, parse_service_target};

/// The maximum size of a request on the fast path, including its head.
pub(super) const MAX_REQUEST_BYTES: usize = 32 << 10;

const MAX_HEADERS: usize = 32;

/// The fast path can't handle this request.
#[derive(Debug)]
pub(super) struct Unusual;

/// Takes the first request out of the buffer `read`. Returns `None` while the request is incomplete, and
/// `Unusual` if this fast path must leave the request to hyper. In both cases, `read` stays unchanged.
pub(super) fn take_request(read: &mut BytesMut) -> Result<Option<Request<Bytes>>, Unusual> {
    if read.is_empty() {
        return Ok(None);
    }
    // `head` starts without room for headers. The parser puts them into `header_slots`, which needn't be
    // initialized.
    let mut header_slots = [const { MaybeUninit::uninit() }; MAX_HEADERS];
    let mut head = httparse::Request::new(&mut []);
    let head_bytes = match head.parse_with_uninit_headers(read, &mut header_slots) {
        Ok(Status::Complete(head_bytes)) => head_bytes,
        Ok(Status::Partial) if read.len() < MAX_REQUEST_BYTES => return Ok(None),
        _ => return Err(Unusual),
    };
    let body_bytes = check_head(&head, head_bytes)?;
    if !head.headers.iter().all(is_supported) {
        return Err(Unusual);
    }
    if read.len() < head_bytes + body_bytes {
        return Ok(None);
    }
    // The request shares the buffer, which `head` borrows. So first note where its parts are.
    let place = |part: &[u8]| Place::of(part, read);
    let path = place(head.path.unwrap_or_default().as_bytes());
    let count = head.headers.len();
    let mut places = [[Place::default(); 2]; MAX_HEADERS];
    for (places, header) in places.iter_mut().zip(&*head.headers) {
        *places = [place(header.name.as_bytes()), place(header.value)];
    }
    let mut bytes = read.split_to(head_bytes + body_bytes).freeze();
    let mut request = Request::new(Bytes::new());
    *request.method_mut() = Method::POST;
    *request.uri_mut() = Uri::from_maybe_shared(bytes.slice(path.range())).expect("the path is plain");
    for [name, value] in &places[..count] {
        let value =
            HeaderValue::from_maybe_shared(bytes.slice(value.range())).expect("httparse checks values");
        request.headers_mut().append(parse_name(&bytes[name.range()]), value);
    }
    bytes.advance(head_bytes);
    *request.body_mut() = bytes;
    Ok(Some(request))
}

/// Fails unless the method, the version, the path and the size of a request suit the fast path. Returns the
/// length of the body.
#[inline]
fn check_head(head: &httparse::Request<'_, '_>, head_bytes: usize) -> Result<usize, Unusual> {
    let path = head.path.unwrap_or_default();
    // Both parsers reject a path that has a query string.
    let is_known = parse_publish_target(path).is_some() || parse_service_target(path).is_some();
    let is_http_1_1 = head.version == Some(1);
    if head.method != Some("POST") || !is_http_1_1 || !is_known {
        return Err(Unusual);
    }
    let body_bytes = body_length(head.headers).ok_or(Unusual)?;
    if head_bytes.saturating_add(body_bytes) > MAX_REQUEST_BYTES {
        return Err(Unusual);
    }
    Ok(body_bytes)
}

/// Where a part of a request is, within `MAX_REQUEST_BYTES`.
#[derive(Clone, Copy, Default)]
struct Place {
    start: u16,
    length: u16,
}

impl Place {
    fn of(part: &[u8], request: &[u8]) -> Self {
        // An empty slice may point anywhere, so its address gives no offset.
        let start = part.first().and_then(|first| request.element_offset(first)).unwrap_or(0);
        Self { start: start as u16, length: part.len() as u16 }
    }

    fn range(self) -> Range<usize> {
        self.start.into()..(self.start + self.length).into()
    }
}

/// Returns the length of the body, if exactly one header states it.
fn body_length(headers: &[httparse::Header<'_>]) -> Option<usize> {
    let mut lengths = headers.iter().filter(|header| header.name.eq_ignore_ascii_case("content-length"));
    let digits = lengths.next()?.value;
    // Check the digits first, because `parse` would also accept a sign, as in `+2`.
    if lengths.next().is_some() || !digits.iter().all(u8::is_ascii_digit) {
        return None;
    }
    str::from_utf8(digits).ok()?.parse().ok()
}

#[inline]
fn parse_name(name: &[u8]) -> HeaderName {
    // The `http` crate doesn't know this name, so parsing it would allocate.
    if name.eq_ignore_ascii_case(IDEMPOTENCY_KEY.as_ref()) {
        return IDEMPOTENCY_KEY;
    }
    HeaderName::from_bytes(name).expect("httparse checks names")
}

/// Whether a request with this header can take the fast path.
#[inline]
fn is_supported(header: &httparse::Header<'_>) -> bool {
    let is = |name: &str| header.name.eq_ignore_ascii_case(name);
    if is("connection") {
        return header.value.eq_ignore_ascii_case(b"keep-alive");
    }
    // Acknowledgements in NDJSON are a streamed response, which the fast path can't send.
    if is("accept") {
        return !header.value.windows(6).any(|word| word.eq_ignore_ascii_case(b"ndjson"));
    }
    !(is("expect") || is("origin") || is("transfer-encoding") || is("upgrade"))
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
    fn http_takes_every_header_that_httparse_does() {
        let is_taken = |header: &[u8]| {
            let request = [HEAD.as_bytes(), header, b"\r\nContent-Length: 0\r\n\r\n"].concat();
            matches!(take_request(&mut request[..].into()), Ok(Some(_)))
        };
        assert!((0..=255).filter(|byte| is_taken(&[b'a', *byte, b':', b'1'])).count() > 70);
        assert!((0..=255).filter(|byte| is_taken(&[b'a', b':', b'1', *byte, b'1'])).count() > 220);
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
