//! Compares the fast path for small publish requests with hyper. The same bytes must have the same effect on
//! both paths.

use std::io::Write;
use std::net::{Shutdown, SocketAddr, TcpStream};

use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::select;
use proptest::test_runner::{Config, RngAlgorithm, TestError, TestRng, TestRunner};
use testkit::{LONG, write_file};

use crate::client::{EVENTS, Json, Requests, Starting, local, new_directory, read_head};

const TARGETS: &[&str] = &[
    "/api/v1/disruptor/missing/events",
    "/api/v1/disruptor//events",
    "/api/v1/disruptor/orders/events/",
    "/api/v1/disruptor/%6Frders/events",
    "/api/v1/disruptor/orders/events?kind=a",
];

const HEADERS: &[&[u8]] = &[
    b"Host: localhost",
    b"Host: localhost",
    b"Host: other.example",
    b"content-type: application/json",
    b"Content-Type: APPLICATION/JSON; charset=utf-8",
    b"Content-Type: application/x-ndjson",
    b"Content-Type:text/plain ",
    b"Content-Type: \xFF",
    b"Content-Encoding: gzip",
    b"Accept: */*",
    b"Idempotency-Key: a",
    b"Idempotency-Key: \"b\"",
    b"Idempotency-Key:",
    b"Idempotency-Key: \xC3\xBC",
    b"Authorization: Bearer x",
    b"If-Match: *",
    b"Origin: http://localhost",
    b"Connection: keep-alive",
    b"Connection: close",
    b"traceparent: 00-x",
    b"Disruptor-Forwarded-For: 127.0.0.9",
    b"Disruptor-Dry-Run: true",
    b"X-Tab:\ta\t",
    b"X-Null: \0",
    b"No Name: a",
];

/// `#` is the length of the body.
const LENGTHS: &[&str] =
    &["0#", " # ", "+#", "#, #", "", "-1", "18446744073709551615", "9223372036854775808"];

const BODIES: &[&[u8]] = &[
    b"{\"a\": 1}",
    b"[1, 2]",
    b"1\n2\n",
    b"1\n{]\n",
    b"[]",
    b"",
    b"text",
    b"\xFF\xFE1\0",
    b"{\"a\":",
    &[b'1'; 200],
];

fn request() -> impl Strategy<Value = Vec<u8>> {
    let target = prop_oneof![12 => Just(EVENTS), 1 => select(TARGETS)];
    let length = prop_oneof![12 => Just("#"), 1 => select(LENGTHS)];
    let line_end = prop_oneof![6 => Just("\r\n"), 1 => Just("\n")];
    let parts = (target, vec(select(HEADERS), 0..3), length, line_end, select(BODIES));
    parts.prop_map(|(target, headers, length, line_end, body)| {
        let first = format!("POST {target} HTTP/1.1");
        let length = format!("Content-Length: {}", length.replace('#', &body.len().to_string()));
        let lines = [&[first.as_bytes()], &headers[..], &[length.as_bytes(), b"", body]];
        lines.concat().join(line_end.as_bytes())
    })
}

/// Sends bytes in two writes, and returns the lines of all responses. The lines of each response head are
/// sorted alphabetically.
fn exchange(mut stream: TcpStream, bytes: &[u8], cut: usize) -> Vec<Vec<String>> {
    stream.set_nodelay(true).and(stream.set_read_timeout(Some(LONG))).expect("set");
    // The server may close the connection after an invalid request.
    let _ = stream.write_all(&bytes[..cut]).and_then(|()| stream.write_all(&bytes[cut..]));
    let _ = stream.shutdown(Shutdown::Write);
    let mut text = String::new();
    let _ = std::io::Read::read_to_string(&mut stream, &mut text);
    let response = |response: &str| {
        let lines = response.lines().map(|line| if line.starts_with("date: ") { "date" } else { line });
        // Each server's pipeline has another instance.
        let lines = lines.map(|line| {
            line.split_once(['@', '~']).filter(|_| line.starts_with("etag: ")).map_or(line, |it| it.0)
        });
        // Whether hyper closes the connection depends on when the second write arrives.
        let lines = lines.filter(|line| cut == 0 || *line != "connection: close");
        let mut lines: Vec<_> = lines.map(str::to_owned).collect();
        lines.sort();
        lines
    };
    text.split("HTTP/1.1 ").skip(1).map(response).collect()
}

/// Returns a connection that hyper serves, because the fast path can't handle its first request.
fn connect_to_hyper(server: SocketAddr) -> TcpStream {
    let mut stream = TcpStream::connect(server).expect("connected");
    write!(stream, "GET /api/v1/version HTTP/1.1\r\n\r\n").expect("sent");
    read_head(stream.try_clone().expect("cloned")).end().expect(200);
    stream
}

#[test]
fn both_paths_respond_and_store_alike() {
    let scratch = new_directory();
    let config = scratch.join("config.toml");
    write_file(&config, "server.limits.max_request = '150 B'\n[[pipelines]]\nname = 'orders'\n");
    let [fast, hyper] = ["fast", "hyper"].map(|name| {
        let builder = local(scratch.join(name));
        builder.config(&config).started()
    });
    // The servers keep their events, so a failing case can't be shrunk.
    let config = Config { cases: 400, max_shrink_iters: 0, failure_persistence: None, ..Config::default() };
    let mut runner = TestRunner::new_with_rng(config, TestRng::deterministic_rng(RngAlgorithm::ChaCha));
    let result = runner.run(&(vec(request(), 1..4), any::<prop::sample::Index>()), |(requests, cut)| {
        let bytes = requests.concat();
        // Hyper closes the connection if it rejects a request before the body has arrived. The result of any
        // later request would then depend on timing.
        let cut = if requests.len() == 1 { cut.index(bytes.len()) } else { 0 };
        let direct = exchange(TcpStream::connect(fast.address()).expect("connected"), &bytes, cut);
        let expected = exchange(connect_to_hyper(hyper.address()), &bytes, cut);
        prop_assert!(!expected.is_empty(), "{}", bytes.escape_ascii());
        prop_assert_eq!(direct, expected, "{}", bytes.escape_ascii());
        Ok(())
    });
    if let Err(TestError::Fail(reason, _) | TestError::Abort(reason)) = result {
        panic!("{reason}");
    }
    let [direct, expected] = [fast, hyper].map(|server| {
        let mut events = server.get(EVENTS).ok_lines();
        events.iter_mut().for_each(|event| event["time"] = 0.into());
        events
    });
    assert!(direct.len() > 100, "{} events", direct.len());
    assert_eq!(direct, expected);
}
