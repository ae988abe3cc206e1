//! Compares the fast path's parser with hyper's. `tests/fuzz/targets/quick.rs` shares this check.

use std::cell::RefCell;
use std::convert::Infallible;

use axum::body::Bytes;
use axum::http::{HeaderMap, Request, Response};
use bytes::BytesMut;
use futures_util::FutureExt;
use http_body_util::{BodyExt, Empty};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;

use super::parse::take_request;

#[derive(Clone, Debug, PartialEq)]
struct Parsed {
    /// The method, the target and the version.
    line: String,
    headers: HeaderMap,
    /// `None` if the body is incomplete.
    body: Option<Bytes>,
}

fn parsed(request: Request<Option<Bytes>>) -> Parsed {
    let (head, body) = request.into_parts();
    Parsed { line: format!("{} {} {:?}", head.method, head.uri, head.version), headers: head.headers, body }
}

/// Returns the requests that hyper finds in the bytes of a connection.
fn with_hyper(input: &[u8]) -> Vec<Parsed> {
    let requests = RefCell::new(Vec::new());
    let service = service_fn(|request: Request<Incoming>| async {
        let (head, body) = request.into_parts();
        let body = body.collect().await.ok().map(|body| body.to_bytes());
        requests.borrow_mut().push(parsed(Request::from_parts(head, body)));
        Ok::<_, Infallible>(Response::new(Empty::<Bytes>::new()))
    });
    let stream = TokioIo::new(tokio::io::join(input, tokio::io::sink()));
    // With `half_close`, hyper still handles the requests that it has read when the input ends.
    let mut connection = Box::pin(http1::Builder::new().half_close(true).serve_connection(stream, service));
    // The input never blocks, so polling in a loop needs no runtime. The generous limit only prevents a hang.
    let max_polls = input.len() + 16;
    let has_ended = (0..max_polls).any(|_| connection.as_mut().now_or_never().is_some());
    assert!(has_ended, "hyper has reached the end of the input");
    drop(connection);
    requests.into_inner()
}

/// Gives `input` to the fast path's parser, `chunk_bytes` at a time. Returns the requests that the fast path
/// takes, and the remaining bytes, which a server would pass to hyper.
fn with_fast_path(input: &[u8], chunk_bytes: usize) -> (Vec<Parsed>, Vec<u8>) {
    let mut requests = Vec::new();
    let mut read = BytesMut::new();
    let mut chunks = input.chunks(chunk_bytes);
    // An error means that the fast path leaves the next request to hyper.
    while let Ok(complete) = take_request(&mut read) {
        if let Some(request) = complete {
            requests.push(parsed(request.map(Some)));
        } else if let Some(chunk) = chunks.next() {
            read.extend_from_slice(chunk);
        } else {
            break;
        }
    }
    let rest = read.iter().chain(chunks.flatten()).copied().collect();
    (requests, rest)
}

/// Checks that a connection yields the same requests with and without the fast path, however the bytes are
/// split into packets.
///
/// # Panics
/// If the requests differ.
#[cfg_attr(not(feature = "_fuzzing"), expect(unreachable_pub, reason = "only the feature exports it"))]
pub fn check_fast_path(input: &[u8]) {
    let in_one_packet = with_fast_path(input, input.len().max(1));
    // Derive the packet size from the input, so that a fuzzer tries many sizes. The 23 is arbitrary.
    let small_packet_bytes = 1 + input.len() % 23;
    let in_small_packets = with_fast_path(input, small_packet_bytes);
    assert_eq!(in_small_packets, in_one_packet);

    let (mut requests, rest) = in_one_packet;
    // If the fast path has taken no request, hyper gets the whole input either way.
    if !requests.is_empty() {
        requests.extend(with_hyper(&rest));
        assert_eq!(requests, with_hyper(input));
    }
}

#[test]
fn mutated_requests_are_parsed_as_hyper_parses_them() {
    let request = |headers: &str, body: &str| {
        let length = body.len();
        format!("POST /api/v1/disruptor/a/events HTTP/1.1\r\nContent-Length: {length}\r\n{headers}\r\n{body}")
    };
    let plain = request("Host: localhost\r\n", "{}");
    let seeds = [
        plain.repeat(2),
        request("Connection: keep-alive\r\nX-A: 1\r\nx-a:\t2 \r\n", "[1]") + &plain,
        request("", &plain) + "GET / HTTP/1.0\r\n\r\n",
        request("", "") + &request("Transfer-Encoding: chunked\r\n", "1\r\n5\r\n0\r\n\r\n") + &plain,
        plain.clone() + &request("Connection: close\r\nExpect: 100-continue\r\nUpgrade: h2c\r\n", "1"),
    ];
    testkit::fuzz(&seeds, 5_000, check_fast_path);
}
