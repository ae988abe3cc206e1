//! Event sourcing over HTTP: reading one key, starting at a time, and conditional appends.

use std::net::SocketAddr;
use std::sync::Barrier;
use std::thread;

use disruptor_journal::tools::Truncation;
use serde_json::{Value, json};

use crate::client::{EVENTS, Json, Requests, Response, begin, new_directory, start, start_fresh};

fn post(server: SocketAddr, query: &str, headers: &[&str], body: &str) -> Response {
    server.call(&format!("POST {EVENTS}?{query}"), headers, body.as_bytes())
}

fn sequences(server: SocketAddr, query: &str) -> Value {
    let lines = server.get(&format!("{EVENTS}?{query}")).ok_lines();
    lines.iter().map(|event| event["sequence"].clone()).collect()
}

#[track_caller]
fn assert_conflict(answer: Response, actual: i64) {
    let problem = answer.expect(412).json();
    assert_eq!((&problem["code"], &problem["actual"]), (&json!("precondition_failed"), &json!(actual)));
}

#[test]
fn a_key_and_a_time_select_events_in_every_format() {
    let (_scratch, server) = start_fresh();
    let address = server.address();
    let definition = r#"{"name": "orders", "stages": {"odd": {"filter": ". % 2 == 1"}}}"#;
    address.send("PUT /api/v1/disruptor/orders", definition).expect(200);
    for number in 0..9 {
        post(
            address,
            &format!("key={}&until=odd", ["a", "%C3%A4+b", "c"][number % 3]),
            &[],
            &number.to_string(),
        )
        .expect(200);
    }
    let time =
        address.get(&format!("{EVENTS}?from=4&limit=1")).json()["time"].as_str().expect("a time").to_owned();
    for (query, expected) in [
        ("key=a", json!([0, 3, 6])),
        ("key=%C3%A4%20b&from=2", json!([4, 7])),
        ("key=a&limit=2", json!([0, 3])),
        ("key=a&from=-2", json!([3, 6])),
        ("key=a&from=-9", json!([0, 3, 6])),
        ("key=a&after=odd", json!([3])),
        ("key=a&last_event_id=3", json!([6])),
        ("key=unknown&from=-1", json!([])),
        (&format!("since={time}&limit=2"), json!([4, 5])),
        (&format!("since={}&key=c", time.replace('Z', "+00:00")), json!([5, 8])),
        (&format!("since={time}&from=8"), json!([8])),
        ("since=1999-01-01T00:00:00-05:00&limit=1", json!([0])),
        ("since=2999-01-01T00:00:00Z", json!([])),
    ] {
        assert_eq!(sequences(address, query), expected, "{query}");
    }
    assert_eq!(
        address.get(&format!("{EVENTS}?since=yesterday")).expect(400).json()["code"],
        "invalid_parameter"
    );
    let group =
        address.send("PUT /api/v1/disruptor/orders/groups/g", json!({"start": time}).to_string().as_bytes());
    assert_eq!(group.expect(201).json()["position"], 4);

    let follow = format!("{EVENTS}?key=c&from=6&limit=2");
    let events = begin(address, &format!("GET {follow}"), &["Accept: text/event-stream"], b"");
    let (mut socket, _) = tungstenite::connect(format!("ws://{address}{follow}")).expect("connected");
    for key in ["a", "c"] {
        post(address, &format!("key={key}"), &[], "0").expect(200);
    }
    let events = events.end();
    let data = events.text().lines().filter_map(|line| line.strip_prefix("data: "));
    let sequence = |text: &str| serde_json::from_str::<Value>(text).expect("JSON")["sequence"].clone();
    assert_eq!(data.map(sequence).collect::<Vec<_>>(), [8, 10]);
    assert_eq!(
        [(); 2].map(|()| sequence(socket.read().expect("a message").to_text().expect("text"))),
        [8, 10]
    );
}

#[test]
fn a_conditional_append_stores_all_its_events_or_none_and_is_safe_to_retry() {
    let (scratch, mut server) = start_fresh();
    let lines = ["Content-Type: application/x-ndjson", "Idempotency-Key: open"];
    assert_conflict(post(server.address(), "key=a&expect=0", &[], "1"), -1);
    post(server.address(), "key=a&expect=none", &lines, "1\n{]\n").expect(400);
    assert_eq!(post(server.address(), "key=a&expect=none", &lines, "1\n2\n").ok_json()["sequence"], 1);
    post(server.address(), "key=b", &[], "3").expect(200);
    post(server.address(), "key=a&expect=1", &[], "[4, 5]").expect(200);
    for is_restarted in [false, true] {
        if is_restarted {
            drop(server);
            server = start(&scratch);
        }
        let retry = post(server.address(), "key=a&expect=none", &lines, "1\n2\n").ok_json();
        assert_eq!(retry, json!({"sequence": 1, "events": 2, "duplicate": true}));
        for expect in ["none", "none-retained", "1", "2", "99"] {
            assert_conflict(post(server.address(), &format!("key=a&expect={expect}"), &[], "[6, 7]"), 4);
        }
    }
    let address = server.address();
    assert_conflict(post(address, "key=a&expect=1", &[], "[]"), 4);
    post(address, "key=a&expect=4", &[], &json!(vec![0; 8_193]).to_string()).expect(413);
    for (query, header) in
        [("expect=4", "A: b"), ("key=a&expect=x", "A: b"), ("key=a&expect=4", "If-Match: 4")]
    {
        assert_eq!(post(address, query, &[header], "1").expect(400).json()["code"], "invalid_parameter");
    }
    assert_eq!(sequences(address, ""), json!([0, 1, 2, 3, 4]));
}

#[test]
fn if_match_compares_the_entity_tag_of_the_whole_pipeline() {
    let (_scratch, server) = start_fresh();
    let publish = |tag: &str| server.publish(&[&format!("If-Match: {tag}")], b"1");
    let empty = server.get(EVENTS).header("etag").expect("a tag").to_owned();
    let mut last = String::new();
    for (sequence, tag) in [&empty, "0", "W/\"1\"", "\"7\", \"2\"", "*"].into_iter().enumerate() {
        last = publish(tag).expect(200).header("etag").expect("a tag").to_owned();
        assert!(last.starts_with(&format!("\"{sequence}@")) && last.ends_with(&empty[3..]), "{last}");
    }
    for tag in ["\"3\"", "\"5\"", "\"-1\"", "\"other\""] {
        assert_conflict(publish(tag), 4);
    }
    assert_eq!(server.get(&format!("{EVENTS}?limit=1")).header("etag"), Some(&*last));
    server.call("POST /api/v1/events/batch", &["If-Match: 4"], br#"{"orders": [1]}"#).expect(412);
    server.send("POST /api/v1/events/batch?key=a&expect=4", br#"{"orders": [1]}"#).expect(400);
    server.send("DELETE /api/v1/disruptor/orders", b"").expect(204);
    server.curl("/api/v1/disruptor", r#"{"name": "orders"}"#).expect(201);
    assert_conflict(publish("4"), -1);
    // The new pipeline reaches the same sequence with other events.
    server.curl(EVENTS, "[5, 6, 7, 8, 9]").expect(200);
    server.call(&format!("GET {EVENTS}"), &[&format!("If-None-Match: {last}")], b"").expect(200);
    publish(&last).expect(412);
}

#[test]
fn exactly_one_of_several_racing_appends_succeeds() {
    let (_scratch, server) = start_fresh();
    let (address, barrier) = (server.address(), Barrier::new(6));
    for last in -1..5 {
        let race = || {
            barrier.wait();
            post(address, &format!("key=a&expect={last}"), &[], "1")
        };
        let mut answers =
            thread::scope(|scope| [(); 6].map(|()| scope.spawn(race)).map(|it| it.join().expect("sent")));
        answers.sort_by_key(|answer| answer.status);
        let [winner, losers @ ..] = answers;
        winner.expect(200);
        losers.into_iter().for_each(|answer| assert_conflict(answer, last + 1));
    }
}

#[test]
fn a_tag_does_not_match_another_event_with_the_same_sequence() {
    let scratch = new_directory();
    let tag_of = |address: SocketAddr| address.get(EVENTS).header("etag").expect("a tag").to_owned();
    let server = start(&scratch);
    post(server.address(), "key=a", &[], "1").expect(200);
    let kept = tag_of(server.address());
    let appended = post(server.address(), "key=a", &[&format!("If-Match: {kept}")], "2").expect(200);
    let lost = tag_of(server.address());
    assert!(appended.header("etag") == Some(&lost) && lost.starts_with("\"1@"), "{lost}");
    server.stop(testkit::LONG).expect("stopped");
    let plan = Truncation::plan(&scratch.join("orders/stream/journal"), Some(1));
    plan.and_then(Truncation::apply).expect("truncated");

    let server = start(&scratch);
    let address = server.address();
    post(address, &format!("key=a&expect={}", kept.replace('"', "%22")), &[], "3").expect(200);
    let read = |header: String| address.call(&format!("GET {EVENTS}"), &[&header], b"").status;
    assert_eq!([read(format!("If-None-Match: {lost}")), read(format!("If-Match: {lost}"))], [200, 412]);
    assert_eq!(read(format!("If-None-Match: {}", tag_of(address))), 304);
    post(address, "key=a", &[&format!("If-Match: {lost}")], "4").expect(412);
    post(address, &format!("key=a&expect={}", lost.trim_matches('"')), &[], "4").expect(412);
    post(address, "key=a", &["If-Match: \"1\""], "4").expect(200);
}

#[test]
fn a_tag_that_retention_has_made_unverifiable_is_refused() {
    let (scratch, server) = start_fresh();
    let events = "/api/v1/disruptor/brief/events";
    server.curl("/api/v1/disruptor", r#"{"name": "brief", "retention": "100 ms"}"#).expect(201);
    let tag = server.curl(events, "1").expect(200).header("etag").expect("a tag").to_owned();
    testkit::until("retention to remove it", || server.get(events).text().trim().is_empty());
    server.stop(testkit::LONG).expect("stopped");
    let server = start(&scratch);
    let publish = |tag: &str| server.call(&format!("POST {events}"), &[&format!("If-Match: {tag}")], b"2");
    publish(&tag).expect(412);
    publish(server.get(events).header("etag").expect("a tag")).expect(200);
}
