//! Tests of idempotency keys. A retry never stores an event twice, and a different request is never mistaken
//! for a retry.

use std::io::Write;
use std::net::{SocketAddr, TcpStream};
use std::sync::Barrier;
use std::thread;

use serde_json::{Value, json};
use testkit::{LONG, until, write_file};

use crate::client::{EVENTS, Json, Requests, Response, read_head, start, start_fresh};

const JSON: &str = "Content-Type: application/json";
const LINES: &str = "Content-Type: application/x-ndjson";
const SEVERAL: &str = "/api/v1/events/batch";

fn post(server: SocketAddr, path: &str, key: &str, header: &str, body: &str) -> Response {
    server.call(&format!("POST {path}"), &[&format!("Idempotency-Key: {key}"), header], body.as_bytes())
}

fn stored(server: SocketAddr, pipeline: &str) -> Value {
    server.get(&format!("/api/v1/disruptor/{pipeline}/events?bare=true")).ok_lines().into()
}

#[track_caller]
fn assert_reused(answer: Response) {
    let problem = answer.expect(422).json();
    assert_eq!((&problem["code"], &problem["stored"]), (&json!("idempotency_key_reused"), &Value::Null));
}

#[test]
fn keys_that_spell_each_others_ids_are_different_keys() {
    let (scratch, mut server) = start_fresh();
    let requests = [
        ("a/2", JSON, "0"),
        ("a", JSON, "[0, 0, 0]"),
        ("a/1", LINES, "0\n0\n"),
        ("a/1/1", JSON, "0"),
        ("b-0", "Idempotency-Part: more", "[0, 0]"),
        ("b-1", JSON, "0"),
        ("b-1", "Idempotency-Part: last", "0"),
        ("b-0", JSON, "[0, 0]"),
        ("b-0/1", JSON, "0"),
    ];
    for is_retry in [false, true] {
        for (key, header, body) in requests {
            let published = post(server.address(), EVENTS, key, header, body).ok_json();
            assert_eq!(published["duplicate"] == true, is_retry, "{key} {header}");
        }
        assert_eq!(stored(server.address(), "orders"), json!(vec![0; 14]));
        server.stop(LONG).expect("stopped");
        server = start(&scratch);
    }
    let events = server.get(EVENTS).lines();
    assert!(events.iter().all(|event| event.get("version").is_none()), "{events:?}");
}

#[test]
fn a_key_with_other_events_is_refused_and_stores_nothing_also_after_a_restart() {
    let (scratch, mut server) = start_fresh();
    let path = format!("{EVENTS}?key=k");
    post(server.address(), &path, "three", JSON, "[1, 2, 3]").expect(200);
    post(server.address(), &path, "lines", LINES, "1\n2\n3\n").expect(200);
    post(server.address(), &path, "one", JSON, "1").expect(200);
    for _ in 0..2 {
        let address = server.address();
        for key in ["three", "lines"] {
            for events in ["9, 2, 3", "1, 2, 9", "1, 2", "1", "1, 2, 3, 4"] {
                assert_reused(post(address, &path, key, JSON, &format!("[{events}]")));
                assert_reused(post(address, &path, key, LINES, &events.replace(", ", "\n")));
            }
            assert_reused(post(address, &path, key, JSON, "[]"));
            for query in ["", "?key=other", "?kind=k", "?key=k&kind=k", "?key=k&causation=1"] {
                assert_reused(post(address, &format!("{EVENTS}{query}"), key, JSON, "[1, 2, 3]"));
            }
            assert_eq!(post(address, &path, key, LINES, "1\n2\n3").ok_json()["duplicate"], true);
        }
        assert_reused(post(address, &path, "one", JSON, "[1, 2]"));
        assert_eq!(stored(address, "orders"), json!([1, 2, 3, 1, 2, 3, 1]));
        server.stop(LONG).expect("stopped");
        server = start(&scratch);
    }
}

#[test]
fn a_retry_completes_a_request_that_was_stored_in_part() {
    let (scratch, server) = start_fresh();
    assert_eq!(post(server.address(), EVENTS, "a", LINES, "1\n2\n{]\n4\n").expect(400).json()["stored"], 2);
    server.curl(EVENTS, "0").expect(200);
    server.stop(LONG).expect("stopped");
    let server = start(&scratch);
    assert_reused(post(server.address(), EVENTS, "a", LINES, "1\n9\n3\n4\n"));
    let completed = post(server.address(), EVENTS, "a", LINES, "1\n2\n3\n4\n").ok_json();
    assert_eq!(completed, json!({"sequence": 4, "events": 4}));
    assert_eq!(stored(server.address(), "orders"), json!([1, 2, 0, 3, 4]));
}

#[test]
fn lines_that_are_acknowledged_before_their_end_is_known_have_a_length_too() {
    let (_scratch, server) = start_fresh();
    let stream = |lines: &str| {
        let mut stream = TcpStream::connect(server.address()).expect("connected");
        let headers = "Accept: application/x-ndjson\r\nIdempotency-Key: a\r\nTransfer-Encoding: chunked";
        write!(
            stream,
            "POST {EVENTS} HTTP/1.1\r\n{LINES}\r\n{headers}\r\n\r\n{:x}\r\n{lines}\r\n",
            lines.len()
        )
        .expect("sent");
        let answer = read_head(stream.try_clone().expect("cloned"));
        write!(stream, "0\r\n\r\n").expect("sent");
        answer.end().lines().pop().expect("a line")
    };
    assert_eq!(stream("1\n2\n"), json!({"sequence": 1, "events": 2}));
    assert_eq!(stream("1\n2\n"), json!({"sequence": 1, "events": 2, "duplicate": true}));
    assert_eq!([&stream("1\n")["status"], &stream("1\n2\n3\n")["status"]], [422, 422]);
    assert_eq!(stored(server.address(), "orders"), json!([1, 2]));
}

#[test]
fn of_racing_requests_with_one_key_one_is_stored_and_nothing_of_the_others() {
    let (_scratch, server) = start_fresh();
    let address = server.address();
    // With this small ring, a request's events are published in several chunks.
    for definition in ["name: small\nsize: 64", "name: left", "name: right"] {
        address.curl("/api/v1/disruptor", definition).expect(201);
    }
    let mut expected = json!({"small": [], "left": [], "right": []});
    for round in 0..10 {
        let events = |last: u32| json!((0..100).chain([last]).collect::<Vec<_>>());
        let requests = [
            json!({"small": events(1), "left": [1]}),
            json!({"small": events(2), "right": [2]}),
            json!({"small": events(3)}),
        ];
        let barrier = Barrier::new(requests.len());
        let send = |request: &Value| {
            barrier.wait();
            post(address, SEVERAL, &format!("round-{round}"), JSON, &request.to_string())
        };
        let answers = thread::scope(|scope| {
            let threads = requests.each_ref().map(|request| scope.spawn(|| send(request)));
            threads.map(|thread| thread.join().expect("answered"))
        });
        assert_eq!(answers.iter().filter(|answer| answer.status == 200).count(), 1, "{answers:?}");
        for (request, answer) in requests.iter().zip(answers) {
            if answer.status != 200 {
                assert_reused(answer);
                continue;
            }
            for (name, events) in request.as_object().expect("an object") {
                let events = events.as_array().expect("a list").clone();
                expected[name].as_array_mut().expect("a list").extend(events);
            }
        }
    }
    for name in ["small", "left", "right"] {
        assert_eq!(stored(address, name), expected[name], "{name}");
    }
}

#[test]
fn requests_that_cannot_be_made_safe_are_refused_before_anything_is_stored() {
    let (_scratch, server) = start_fresh();
    let address = server.address();
    post(address, EVENTS, "a", JSON, &json!(vec![0; 10_001]).to_string()).expect(413);
    post(address, SEVERAL, "a", JSON, r#"{"orders": [1], "orders": [2]}"#).expect(400);
    post(address, EVENTS, "a", "Idempotency-Key: b", "1").expect(400);
    post(address, EVENTS, "a", "Idempotency-Part: last", "1").expect(400);
    post(address, EVENTS, "a-0", "Idempotency-Part: first", "1").expect(400);
    post(address, EVENTS, "a", "If-Match: \"0\"", "1").expect(412);
    address.call("DELETE /api/v1/disruptor/orders", &["If-Match: \"0\""], b"").expect(412);
    assert_eq!(stored(address, "orders"), json!([]));
}

#[test]
fn events_that_may_be_stored_get_a_503_only_if_their_request_has_a_key() {
    for (header, status, code) in [
        ("Idempotency-Key: a", 503, "unavailable"),
        (JSON, 504, "outcome_unknown"),
        (LINES, 504, "outcome_unknown"),
    ] {
        let (scratch, server) = start_fresh();
        server.curl(EVENTS, "1").expect(200);
        // The next write fails, and the journal can't be opened to find out what it has stored.
        let journal = scratch.join("orders/stream/journal");
        until("the removal", || std::fs::remove_dir_all(&journal).is_ok());
        write_file(&journal, "");
        let response = server.publish(&[header], b"2\n").expect(status);
        assert_eq!(response.json()["code"], code);
        assert_eq!(response.header("retry-after").is_some(), status == 503);
    }
}

#[test]
fn a_stored_event_without_a_key_is_acknowledged_if_its_pipeline_closes_before_its_stage_has_it() {
    let (_scratch, server) = start_fresh();
    let address = server.address();
    let change = |size: u32| {
        let definition = json!({"name": "orders", "size": size, "stages": {"check": {"filter": "true"}}});
        address.send("PUT /api/v1/disruptor/orders", definition.to_string()).expect(200);
    };
    change(256);
    address.curl("/api/v1/disruptor/orders/stop", "").expect(200);
    let response = thread::scope(|scope| {
        let publishing = scope.spawn(|| address.curl(&format!("{EVENTS}?until=check&timeout=300"), "1"));
        until("the event is stored", || stored(address, "orders") == json!([1]));
        change(128);
        publishing.join().expect("answered")
    });
    assert_eq!(response.ok_json()["outcome"], "pending");
}
