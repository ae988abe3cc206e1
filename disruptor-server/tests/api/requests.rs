//! What HTTP asks of a server: negotiation, conditions, errors that arrive, and no part of a request ignored.

use std::io::Write;

use serde_json::json;

use crate::client::{EVENTS, Json, Requests, connect, read_head, start_fresh, upload};

const ORDERS: &str = "/api/v1/disruptor/orders";

#[test]
fn the_weights_in_accept_choose_the_format() {
    let (_scratch, server) = start_fresh();
    let media = |request: &str, accept: &str| {
        let headers = [&*format!("Accept: {accept}"), "Content-Type: application/x-ndjson"];
        let body = if request.starts_with("POST") { &b"1\n"[..] } else { b"" };
        server.call(request, &headers, body).expect(200).header("content-type").map(str::to_owned)
    };
    let (read, publish) = (format!("GET {EVENTS}?limit=0"), format!("POST {EVENTS}"));
    for (request, accept, expected) in [
        (&read, "text/event-stream;q=0", "application/x-ndjson"),
        (&read, "text/event-stream;q=0.1, application/x-ndjson", "application/x-ndjson"),
        (&read, "text/event-stream;q=0.5, application/json", "application/json"),
        (&read, "application/json, text/event-stream", "text/event-stream"),
        (&read, "application/x-ndjson;q=0, */*", "application/json"),
        (&read, "application/*;q=0.2, text/*", "application/x-ndjson"),
        (&read, "text/plain", "application/x-ndjson"),
        (&publish, "application/x-ndjson;q=0", "application/json"),
        (&publish, "application/x-ndjson;q=0.5, application/json", "application/json"),
        (&publish, "application/json, application/x-ndjson", "application/x-ndjson"),
        (&publish, "*/*", "application/json"),
    ] {
        assert_eq!(media(request, accept).as_deref(), Some(expected), "{request}: {accept}");
    }
}

#[test]
fn a_read_checks_its_conditions() {
    let (_scratch, server) = start_fresh();
    let read = |path: &str, headers: &[&str]| server.call(&format!("GET {path}"), headers, b"");
    let published = server.curl(EVENTS, "[1, 2]").expect(200);
    let unchanged = read(EVENTS, &["If-None-Match: \"0\", W/\"1\""]).expect(304);
    assert_eq!(
        (unchanged.header("etag"), unchanged.header("vary")),
        (published.header("etag"), Some("accept"))
    );
    for (path, headers, status) in [
        (EVENTS, &["If-None-Match: \"0\""][..], 200),
        (EVENTS, &["If-None-Match: *"], 304),
        (EVENTS, &["If-Match: \"1\""], 200),
        (EVENTS, &["If-Match: W/\"1\""], 412),
        (EVENTS, &["If-Match: \"0\"", "If-None-Match: \"1\""], 412),
        // A stage can pass more events while the pipeline's last event stays the same.
        (&format!("{EVENTS}?after=journal"), &["If-None-Match: \"1\""], 200),
        (ORDERS, &["If-Match: *"], 200),
        (ORDERS, &["If-Match: \"1\""], 412),
        ("/api/v1/disruptor/oders/events", &["If-Match: \"1\""], 404),
    ] {
        assert_eq!(read(path, headers).status, status, "{path}: {headers:?}");
    }
}

#[test]
fn a_client_that_sends_everything_before_it_reads_gets_the_error() {
    let (_scratch, server) = start_fresh();
    let (publish, lines) = (format!("POST {EVENTS}"), "Content-Type: application/x-ndjson");
    let invalid = upload(server.address(), &publish, &[lines], "1\n{]\n").expect(400);
    assert_eq!((&invalid.json()["stored"], invalid.header("connection")), (&json!(1), Some("close")));
    let acks = upload(server.address(), &publish, &[lines, "Accept: application/x-ndjson"], "1\n{]\n");
    assert_eq!(acks.lines().last().map(|last| last["code"].clone()), Some(json!("not_json")));
    upload(server.address(), "POST /api/v1/disruptor/oders/events", &[], "").expect(404);
    upload(server.address(), "POST /api/v1/disruptor", &[], "").expect(413);
    let unknown = upload(server.address(), &publish, &["Content-Encoding: br"], "").expect(415);
    assert_eq!(unknown.header("accept-encoding"), Some("gzip, zstd"));
    let unmarked = server.curl(EVENTS, b"{\0}\0").expect(415);
    assert_eq!(unmarked.header("accept-encoding"), None);
}

#[test]
fn keys_that_differ_never_become_equal() {
    let (_scratch, server) = start_fresh();
    for query in ["key=%FF", "kind=M%FCller", "correlation=%00attributes%1Fa=b"] {
        server.curl(&format!("{EVENTS}?{query}"), "1").expect(400);
    }
    server.curl(&format!("{EVENTS}?key=%EF%BF%BD"), "2").expect(200);
    server.get(&format!("{EVENTS}?key=%FE")).expect(400);
    assert_eq!(server.get(&format!("{EVENTS}?bare=true")).lines(), [2]);
}

#[test]
fn an_unused_part_gets_a_warning_and_an_unused_safeguard_an_error() {
    let (_scratch, server) = start_fresh();
    let (definition, publish) = (r#"{"name": "orders"}"#, format!("POST {EVENTS}"));
    for (request, header, body, warning) in [
        (format!("GET {ORDERS}?_=17"), "A: b", "", Some("no parameter `_`")),
        (format!("PUT {ORDERS}?release=1"), "A: b", definition, Some("no parameter `release`")),
        (format!("POST {ORDERS}/start"), "A: b", r#"{"stage": "a"}"#, Some("no body")),
        (format!("POST {ORDERS}/start"), "Idempotency-Key: a", "", Some("`idempotency-key`")),
        (format!("{publish}?timeout=5"), "A: b", "1", Some("without `until`")),
        (publish.clone(), "ce-id: 1", "1", Some("`ce-id`")),
        (format!("{publish}?key=a&until=journal&timeout=50"), "Idempotency-Key: a", "1", None),
        (format!("GET {EVENTS}?from=0&ticket=unused"), "Last-Event-ID: 0", "", None),
    ] {
        let response = server.call(&request, &[header], body.as_bytes()).expect(200);
        let found = response.header("disruptor-warning");
        assert_eq!(found.is_some(), warning.is_some(), "{request}: {found:?}");
        assert!(found.zip(warning).is_none_or(|(found, part)| found.contains(part)), "{request}: {found:?}");
    }
    server.send(&format!("DELETE {ORDERS}?dryRun=true"), b"").expect(400);
    server.send(&format!("PUT {ORDERS}?Revision=a"), definition).expect(400);
    server.call(&publish, &["Transfer-Encoding: gzip, chunked"], b"1\r\n1\r\n0\r\n\r\n").expect(400);
    assert_eq!(server.get(EVENTS).ok_lines().len(), 3);
}

#[test]
fn a_request_with_two_hosts_is_refused_on_both_paths() {
    let (_scratch, server) = start_fresh();
    for request in [format!("POST {EVENTS}"), format!("GET {ORDERS}")] {
        let mut stream = connect(server.address()).expect("connected");
        let hosts = "Host: localhost\r\n".repeat(2);
        write!(stream, "{request} HTTP/1.1\r\n{hosts}Content-Length: 1\r\n\r\n1").expect("sent");
        read_head(stream).end().expect(400);
    }
    assert_eq!(server.get(&format!("{EVENTS}?limit=1")).text(), "");
}
