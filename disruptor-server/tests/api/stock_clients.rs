//! What stock HTTP clients send and expect: compressed bodies, pages of JSON, and CloudEvents.

use std::io::Write;
use std::net::{SocketAddr, TcpStream};

use flate2::Compression;
use flate2::write::GzEncoder;
use serde_json::{Value, json};
use testkit::until;

use crate::client::{EVENTS, Json, Requests, Response, read_head, start_fresh};

const JSON: &str = "Content-Type: application/json";
const LINES: &str = "Content-Type: application/x-ndjson";

fn gzip(text: &[u8]) -> Vec<u8> {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
    encoder.write_all(text).expect("written");
    encoder.finish().expect("compressed")
}

fn zstd(text: &[u8]) -> Vec<u8> {
    zstd::encode_all(text, 1).expect("compressed")
}

fn post(server: SocketAddr, headers: &[&str], body: &[u8]) -> Response {
    server.publish(headers, body)
}

fn stored(server: SocketAddr) -> Vec<Value> {
    server.get(&format!("{EVENTS}?bare=true")).ok_lines()
}

#[test]
fn compressed_bodies_work_on_every_route_and_damaged_ones_are_refused() {
    for (coding, compress) in [("gzip", gzip as fn(&[u8]) -> _), ("ZSTD", zstd)] {
        let (_scratch, server) = start_fresh();
        let (address, encoding) = (server.address(), &*format!("Content-Encoding: {coding}"));
        post(address, &[encoding, JSON], &compress(b"[1, 2]")).expect(200);
        post(address, &[encoding, LINES], &[compress(b"3\n4"), compress(b""), compress(b"4\n")].concat())
            .expect(200);
        address.call("POST /api/v1/events/batch", &[encoding], &compress(br#"{"orders": [5]}"#)).expect(200);
        address.call(&format!("POST {EVENTS}?format=csv"), &[encoding], &compress(b"a\n6\n")).expect(200);
        address.call("POST /api/v1/disruptor", &[encoding], &compress(br#"{"name": "other"}"#)).expect(201);

        let whole = compress(b"7\n7\n");
        for damaged in [&whole[..whole.len() - 1], &[&whole[..], b"garbage after the end"].concat(), b"7"] {
            for media in [JSON, LINES] {
                let problem = post(address, &[encoding, media], damaged).expect(400).json();
                assert!(problem["detail"].as_str().is_some_and(|it| it.starts_with("the body isn't valid")));
            }
        }
        for other in ["br", "deflate", "gzip, gzip"] {
            post(address, &[&format!("Content-Encoding: {other}"), LINES], &whole).expect(415);
        }
        assert_eq!(Value::from(stored(address)), json!([1, 2, 3, 44, 5, {"a": 6}]));
    }
}

#[test]
fn compressed_lines_are_acknowledged_while_the_request_is_open() {
    let (_scratch, server) = start_fresh();
    let mut socket = TcpStream::connect(server.address()).expect("connected");
    let headers = "Content-Encoding: gzip\r\nAccept: application/x-ndjson\r\nTransfer-Encoding: chunked";
    write!(socket, "POST {EVENTS} HTTP/1.1\r\nHost: localhost\r\n{headers}\r\n\r\n").expect("sent");
    let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
    encoder.write_all(b"1\n2\n").and_then(|()| encoder.flush()).expect("written");
    let chunk = encoder.get_ref();
    socket.write_all(&[format!("{:x}\r\n", chunk.len()).as_bytes(), chunk, b"\r\n"].concat()).expect("sent");
    assert_eq!(read_head(socket).lines(), [r#"{"sequence":1,"events":2}"#]);
}

#[test]
fn limits_apply_after_decompression() {
    let (_scratch, server) = start_fresh();
    let address = server.address();
    // A zstd frame with a window of 128 KiB, whose blocks each repeat one byte 128 Ki times.
    let bomb = |blocks: usize, byte: u8| {
        [&b"\x28\xb5\x2f\xfd\x00\x38"[..], &[2, 0, 16, byte].repeat(blocks), &[3, 0, 16, byte]].concat()
    };
    let encoding = "Content-Encoding: zstd";
    let detail = |answer: Response| answer.expect(413).json()["detail"].to_string();
    assert!(
        detail(post(address, &[encoding, "Content-Type: text/plain"], &bomb(8, b'x')))
            .contains("an event has")
    );
    assert!(
        detail(post(address, &[encoding, JSON], &bomb(7_000, b' '))).contains("more than 67108864 bytes")
    );
    assert!(
        detail(address.call("POST /api/v1/disruptor", &[encoding], &bomb(7_000, b' '))).contains("2 MiB")
    );
    assert!(stored(address).is_empty());
}

#[test]
fn pages_of_json_cover_every_event_once_and_only_if_json_is_preferred() {
    let (_scratch, server) = start_fresh();
    let address = server.address();
    let read = |query: &str, accept: &str| {
        address.call(&format!("GET {EVENTS}?{query}"), &[&format!("Accept: {accept}")], b"").expect(200)
    };
    let page = |query: &str| read(query, "application/json").json();
    assert_eq!(page(""), json!({"events": [], "next": 0, "more": false}));
    address.curl(EVENTS, json!(vec![0; 1_001]).to_string()).expect(200);
    address.curl(&format!("{EVENTS}?key=a"), "[1, 2]").expect(200);
    address.curl(EVENTS, "3").expect(200);
    let first = page("");
    assert_eq!(
        (&first["events"][999]["sequence"], &first["next"], &first["more"]),
        (&json!(999), &json!(1000), &json!(true))
    );
    assert_eq!(page("from=1000&bare=true"), json!({"events": [0, 1, 2, 3], "next": 1004, "more": false}));
    assert_eq!(page("key=a&limit=1&bare=true"), json!({"events": [1], "next": 1002, "more": true}));
    assert_eq!(page("key=a&from=1002&bare=true"), json!({"events": [2], "next": 1004, "more": false}));
    assert_eq!(page("from=5&limit=0"), json!({"events": [], "next": 5, "more": true}));
    for (query, accept, media) in [
        ("", "application/json, text/plain, */*", "application/x-ndjson"),
        ("", "text/html,application/xhtml+xml,application/xml;q=0.9,*/*;q=0.8", "application/x-ndjson"),
        ("", "application/x-ndjson, application/json", "application/x-ndjson"),
        ("follow=true", "application/json", "application/x-ndjson"),
        ("", "Application/JSON; charset=utf-8, */*;q=0.5", "application/json"),
    ] {
        assert_eq!(read(&format!("limit=1&{query}"), accept).header("content-type"), Some(media), "{accept}");
    }
    for _ in 0..10 {
        post(address, &[JSON], json!("x".repeat(1_000_000)).to_string().as_bytes()).expect(200);
    }
    let large = page("from=1004");
    assert_eq!(
        (large["events"].as_array().map(Vec::len), &large["next"], &large["more"]),
        (Some(9), &json!(1013), &json!(true))
    );
}

const CLOUD_EVENT: [&str; 4] = ["ce-specversion: 1.0", "CE-ID: 7", "ce-source: /shop", "ce-type: order.paid"];

#[test]
fn a_binary_cloud_event_keeps_its_attributes_through_routes_and_groups() {
    let (_scratch, server) = start_fresh();
    let address = server.address();
    address.curl("/api/v1/disruptor", r#"{"name": "copy"}"#).expect(201);
    let definition = br#"{"name": "orders", "stages": {"on": {"route": {"to": "copy"}}}}"#;
    address.send("PUT /api/v1/disruptor/orders", definition).expect(200);
    let more = [JSON, "ce-subject: Euro%20%E2%82%AC%2541", r#"ce-note: "a \"b\" 100%""#];
    let publish = |more: &[&str], body: &[u8]| {
        address.call(&format!("POST {EVENTS}?correlation=c"), &[&CLOUD_EVENT[..], more].concat(), body)
    };
    assert_eq!(publish(&more, b"[1,\n2]").ok_json(), json!({"sequence": 0, "events": 1}));
    until("the routed event", || !address.get("/api/v1/disruptor/copy/events").body.is_empty());
    address.send("PUT /api/v1/disruptor/copy/groups/g", b"{}").expect(201);
    let pulled = address.curl("/api/v1/disruptor/copy/groups/g/pull?wait=30", "").ok_json();
    for event in [&address.get(EVENTS).json(), &pulled["events"][0]] {
        let attributes = json!({
            "specversion": "1.0", "id": "7", "source": "/shop", "type": "order.paid",
            "subject": "Euro €%41", "note": "a \"b\" 100%", "datacontenttype": "application/json",
        });
        let fields = ["attributes", "key", "kind", "correlation", "data"].map(|name| event[name].clone());
        assert_eq!(Value::from(fields.to_vec()), json!([attributes, "Euro €%41", "order.paid", "c", [1, 2]]));
    }

    let retry = [&more[..], &["ce-traceparent: other"]].concat();
    assert_eq!(publish(&retry, b"[1,\n2]").ok_json()["duplicate"], true);
    assert_eq!(publish(&more, b"3").ok_json(), json!({"sequence": 1, "events": 1}));
    publish(&["ce-partitionkey: p", "ce-subject: s"], b"").expect(200);
    assert_eq!(address.get(&format!("{EVENTS}?key=p")).json()["data"], "");
    for (header, body) in
        [("ce-a: %C0%A0", "1"), ("ce-a: %00", "1"), ("ce-id: 8", "1"), (JSON, "1 2"), (JSON, "[1],[2]")]
    {
        publish(&[header], body.as_bytes()).expect(400);
    }
    publish(&[&format!("ce-subject: {}", "x".repeat(1_001))], b"1").expect(400);
    post(address, &CLOUD_EVENT[..3], b"1").expect(400);
    assert_eq!(stored(address).len(), 3);
}

#[test]
fn structured_cloud_events_are_stored_whole_with_their_own_keys() {
    let (_scratch, server) = start_fresh();
    let event = |id, subject: Value| json!({"specversion": "1.0", "id": id, "source": "/", "type": "t", "subject": subject});
    let one = event("1", json!("a")).to_string();
    post(server.address(), &["Content-Type: application/cloudevents+json"], one.as_bytes()).expect(200);
    let batch = json!([event("1", json!("a")), event("2", json!(7)), 3]).to_string();
    post(server.address(), &["Content-Type: application/cloudevents-batch+json"], batch.as_bytes())
        .expect(200);
    let events = server.get(EVENTS).lines();
    let fields: Value = events.iter().map(|it| json!([it["key"], it["kind"], it["data"]])).collect();
    assert_eq!(
        fields,
        json!([["a", "t", event("1", json!("a"))], ["7", "t", event("2", json!(7))], [null, null, 3]])
    );
}

#[test]
fn csv_whose_line_breaks_curl_has_removed_is_refused() {
    let (_scratch, server) = start_fresh();
    let refused = server.send(&format!("POST {EVENTS}?format=csv"), b"name,cityAnn,Rome");
    assert!(refused.expect(400).text().contains("--data-binary"));
}

#[test]
fn repeated_cloud_events_in_csv_rows_are_stored_once() {
    let (_scratch, server) = start_fresh();
    let request = format!("POST {EVENTS}?format=csv");
    let rows = b"specversion,id,source,type\n1.0,first,shop,sold\n1.0,second,shop,sold\n";
    for _ in 0..2 {
        server.call(&request, &["Content-Type: application/cloudevents+json"], rows).expect(200);
    }
    assert_eq!(stored(server.address()).len(), 2);
}

#[test]
fn null_leaves_a_member_of_a_structured_cloud_event_unset() {
    let (_scratch, server) = start_fresh();
    let publish = |id: Value, data: Value, base64: Value| {
        let event = json!({
            "specversion": "1.0", "id": id, "source": "/", "type": "t", "partitionkey": null, "subject": "s",
            "data": data, "data_base64": base64,
        });
        let media = "Content-Type: application/cloudevents+json";
        post(server.address(), &[media], event.to_string().as_bytes()).expect(200);
    };
    for _ in 0..2 {
        publish(json!("1"), json!(5), Value::Null);
        publish(json!("1"), Value::Null, json!("AA=="));
        publish(Value::Null, json!(5), Value::Null);
    }
    let keys: Value = server.get(EVENTS).lines().iter().map(|it| it["key"].clone()).collect();
    assert_eq!(keys, json!(["s", "s", null, null]));
}

#[test]
fn data_is_read_as_its_content_type_says() {
    let (_scratch, server) = start_fresh();
    let cases: [(bool, &str, &[u8], Value); 10] = [
        (false, "text/plain", b"1.10", json!(["text", "1.10"])),
        (false, "text/csv", b"\"a\"", json!(["text", "\"a\""])),
        (false, "text/plain;charset=UTF-8", b"{\"a\": 1}", json!([null, {"a": 1}])),
        (false, "image/png", b"\xFF", json!(["base64", {"base64": "/w=="}])),
        (false, "application/vnd.api+json", b"{}", json!([null, {}])),
        (true, "text/plain", b"null", json!(["text", "null"])),
        (true, "text/plain", b"{\"a\": 1}", json!(["text", "{\"a\": 1}"])),
        (true, "text/json", b"1.5", json!([null, 1.5])),
        (true, "text/plain; charset=iso-8859-1", b"\xC3\xA9", json!(["base64", {"base64": "w6k="}])),
        (true, "application/x-www-form-urlencoded", b"[1]", json!([null, [1]])),
    ];
    for (is_cloud_event, media, body, expected) in cases {
        let header = format!("Content-Type: {media}");
        let attributes = if is_cloud_event { &CLOUD_EVENT[..] } else { &[] };
        post(server.address(), &[attributes, &[&header]].concat(), body).expect(200);
        let event = server.get(&format!("{EVENTS}?from=-1")).json();
        assert_eq!(json!([event["encoding"], event["data"]]), expected, "{event}");
        assert_eq!(
            (&event["content_type"], event["attributes"].is_object()),
            (&json!(media), is_cloud_event)
        );
    }
}
