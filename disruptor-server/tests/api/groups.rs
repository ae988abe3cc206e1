//! Consumer groups over HTTP.

use std::io::Write;
use std::net::{SocketAddr, TcpStream};
use std::thread;

use serde_json::{Value, json};
use testkit::{LONG, until, within};

use crate::client::{Json, Requests, start, start_fresh};

/// Sends a worker's request to the group `work`.
fn work(server: SocketAddr, action: &str, body: &Value) -> Value {
    server.orders("POST", &format!("/groups/work/{action}"), &body.to_string()).ok_json()
}

/// Returns the events, each with the lease of the pull.
fn pull(server: SocketAddr, query: &str) -> Vec<Value> {
    let pulled = server.orders("POST", &format!("/groups/work/pull?{query}"), "").ok_json();
    let mut events = pulled["events"].as_array().expect("a list").clone();
    events.iter_mut().for_each(|event| event["lease"] = pulled["lease"].clone());
    events
}

fn field(events: &[Value], name: &str) -> Value {
    events.iter().map(|event| event[name].clone()).collect()
}

fn status(server: SocketAddr) -> Value {
    server.orders("GET", "/groups/work", "").ok_json()
}

#[test]
fn workers_acknowledge_return_and_reject_events_and_a_restart_keeps_their_progress() {
    within("workers keep their progress", || {
        let (scratch, server) = start_fresh();
        let at = server.address();
        at.orders("POST", "/events?key=a&kind=sell", "[0, 1, 2, 3]").expect(200);
        let settings = r#"{"ack_wait": "1 h", "attempts": 2}"#;
        assert_eq!(at.orders("PUT", "/groups/work", settings).expect(201).json()["lag"], 4);
        let events = pull(at, "max=3");
        assert_eq!((field(&events, "data"), &events[0]["kind"]), (json!([0, 1, 2]), &json!("sell")));
        assert!(pull(at, "").is_empty(), "another worker has the key");
        let lease = &events[0]["lease"];
        let acknowledged = work(at, "ack", &json!({"sequences": [0, 3], "lease": lease}));
        assert_eq!(acknowledged, json!({"accepted": 1, "ignored": [3]}));
        work(at, "reject", &json!({"sequences": [1], "lease": lease, "reason": "no <account>"}));
        work(at, "extend", &json!({"sequences": [2], "lease": lease, "ack_wait": "1 ms"}));
        let events = pull(at, "wait=300");
        assert_eq!(field(&events, "attempt"), json!([2]), "the last attempt is alone");
        let lease = &events[0]["lease"];
        work(at, "nack", &json!({"sequences": [2], "lease": lease, "delay": "0 s", "reason": "timeout"}));
        server.stop(LONG).expect("nobody is busy");

        let server = start(&scratch);
        let at = server.address();
        at.orders("PUT", "/groups/work", settings).expect(200);
        assert_eq!(field(&pull(at, ""), "sequence"), json!([3]));
        let dead = at.orders("GET", "/dead?stage=group:work", "").lines();
        assert_eq!(field(&dead, "reason"), json!(["no <account>", "attempt 2 of 2 failed: timeout"]));
        let metrics = at.get("/metrics");
        for (name, value) in [("lag", 1), ("pending", 1), ("redeliveries_total", 1), ("dead_total", 2)] {
            let line = format!("disruptor_group_{name}{{pipeline=\"orders\",group=\"work\"}} {value}\n");
            assert!(metrics.text().contains(&line), "{line}");
        }
        let alerts = at.get("/api/v1/overview?backlog=0");
        assert!(alerts.text().contains("The group work is 1 event behind"), "{}", alerts.text());

        assert_eq!(work(at, "rewind", &json!({"start": "2000-01-01T01:00:00+01:00"}))["lag"], 4);
        assert_eq!(field(&pull(at, ""), "attempt"), json!([1, 1, 1, 1]));
        at.orders("DELETE", "/groups/work", "").expect(204);
        assert_eq!(at.orders("GET", "/groups", "").json(), json!({"groups": []}));
        server.stop(LONG).expect("nobody is busy");
    });
}

#[test]
fn a_dead_letter_is_retried_once_and_in_its_group_alone() {
    let (_scratch, server) = start_fresh();
    let at = server.address();
    at.orders("POST", "/events", "5").expect(200);
    at.orders("PUT", "/groups/work", r#"{"ack_wait": "1 h"}"#).expect(201);
    at.orders("PUT", "/groups/other", r#"{"start": "new"}"#).expect(201);
    let retry = |number: u8| at.orders("POST", &format!("/dead/{number}/retry"), "").ok_json();
    for number in 0..2 {
        let events = pull(at, "");
        assert_eq!(field(&events, "data"), json!([5]));
        work(at, "reject", &json!({"sequences": [0], "lease": events[0]["lease"]}));
        assert_eq!(field(&at.orders("GET", "/dead", "").lines(), "number"), json!([number]));
        assert_eq!(retry(number), json!({"sequence": 0, "events": 1}));
    }
    work(at, "ack", &json!({"sequences": [0], "lease": pull(at, "")[0]["lease"]}));
    assert!(retry(1)["duplicate"] == true && pull(at, "").is_empty());
    assert_eq!(at.orders("GET", "/events", "").lines().len(), 1);
    assert_eq!(at.orders("GET", "/groups/other", "").json()["lag"], 0);
    let resend = || at.orders("POST", "/dead/1", "").ok_json();
    assert_eq!(resend(), json!({"sequence": 1, "events": 1}), "a retry doesn't rule out a resend");
    assert_eq!(resend()["duplicate"], true);
    server.stop(LONG).expect("nobody is busy");
}

#[test]
fn a_group_follows_a_stage_through_its_filters_and_maps_and_reports_when_the_stage_is_gone() {
    within("a group follows a stage", || {
        let (_scratch, server) = start_fresh();
        let at = server.address();
        let stages = json!({"rare": {"filter": ". % 1000 == 999"}, "wrap": {"map": "{n: .}"}});
        let definition = json!({"name": "orders", "flow": "< journal -> rare -> wrap >", "stages": stages});
        at.orders("PUT", "", &definition.to_string()).expect(200);
        at.orders("PUT", "/groups/work", r#"{"after": "wrap", "ack_wait": "1 h"}"#).expect(201);
        at.orders("POST", "/events", &json!((0..2500).collect::<Vec<_>>()).to_string()).expect(200);
        until("the stages are done", || at.orders("GET", "", "").json()["status"]["stages"][1]["lag"] == 0);
        let held = [pull(at, "max=1"), pull(at, "max=1")].concat();
        assert_eq!(field(&held, "data"), json!([{"n": 999}, {"n": 1999}]));
        assert!(pull(at, "").is_empty());
        assert_eq!((&status(at)["filtered"], &status(at)["lag"]), (&json!(2498), &json!(2)));

        assert_eq!(at.orders("PUT", "/groups/work", r#"{"ack_wait": "1 h"}"#).json()["after"], "wrap");
        let mut broken = definition;
        broken["stages"]["wrap"]["map"] = json!("if . == 999 then error(\"no\") else . end");
        at.orders("PUT", "", &broken.to_string()).expect(409);
        at.orders("PUT", "?force=true", &broken.to_string()).expect(200);
        for it in &held {
            work(at, "nack", &json!({"sequences": [it["sequence"]], "lease": it["lease"], "delay": "0 s"}));
        }
        assert_eq!(field(&pull(at, ""), "data"), json!([1999]));
        let dead = at.orders("GET", "/dead", "").lines();
        assert!(dead.len() == 1 && dead[0]["reason"].to_string().contains("`wrap` failed"), "{dead:?}");

        at.orders("PUT", "?force=true", r#"{"name": "orders"}"#).expect(200);
        assert!(at.orders("POST", "/groups/work/pull", "").expect(409).text().contains("`wrap`"));
        assert!(at.get("/api/v1/alerts").text().contains("The group work can't deliver events"));
        assert_eq!(at.orders("PUT", "/groups/work", "").ok_json()["pending"], 1);
        server.stop(LONG).expect("nobody is busy");
    });
}

#[test]
fn a_waiting_worker_gets_the_next_event_unless_it_has_gone_and_never_delays_a_stop() {
    within("waiting workers", || {
        let (_scratch, server) = start_fresh();
        let at = server.address();
        at.orders("PUT", "/groups/work", r#"{"start": "new"}"#).expect(201);
        let wait_for_workers = |count: u64| until("they wait", || status(at)["waiting_workers"] == count);
        let mut gone = TcpStream::connect(at).expect("connected");
        let head =
            "POST /api/v1/disruptor/orders/groups/work/pull?wait=300 HTTP/1.1\r\nHost: localhost\r\n\r\n";
        gone.write_all(head.as_bytes()).expect("sent");
        wait_for_workers(1);
        drop(gone);
        wait_for_workers(0);

        let worker = thread::spawn(move || pull(at, "wait=300"));
        wait_for_workers(1);
        at.orders("POST", "/events", "5").expect(200);
        assert_eq!(field(&worker.join().expect("no panic"), "attempt"), json!([1]));

        let worker = thread::spawn(move || at.orders("POST", "/groups/work/pull?wait=5min", "").status);
        wait_for_workers(1);
        at.orders("DELETE", "/groups/work", "").expect(204);
        assert_eq!(worker.join().expect("no panic"), 404);

        at.orders("PUT", "/groups/work", r#"{"start": "new"}"#).expect(201);
        let worker = thread::spawn(move || pull(at, "wait=300"));
        wait_for_workers(1);
        server.stop(LONG).expect("nobody is busy");
        assert!(worker.join().expect("no panic").is_empty());
    });
}

#[test]
fn large_events_come_in_several_responses_and_wrong_requests_name_their_cause() {
    let (_scratch, server) = start_fresh();
    let at = server.address();
    assert_eq!(at.orders("PUT", "/groups/plain", "null").expect(201).json()["attempts"], 5);
    at.orders("DELETE", "/groups/plain", "").expect(204);
    at.orders("PUT", "/groups/work", "\u{feff}{\"ack_wait\": \"1 h\"}\r\n").expect(201);
    for (method, path, body, status, cause) in [
        ("PUT", "/groups/a.b", "", 400, "can't name a group"),
        ("PUT", "/groups/b", r#"{"ack_wait": 30}"#, 400, "no unit"),
        ("PUT", "/groups/b", r#"{"ack_wait": "0 s"}"#, 400, "1 ms to 7 days"),
        ("PUT", "/groups/b", r#"{"attempts": 0}"#, 400, "from 1 to"),
        ("PUT", "/groups/b", r#"{"max_deliver": 3}"#, 400, "attempts"),
        ("PUT", "/groups/b", r#"{"start": 7}"#, 400, "no event 7"),
        ("PUT", "/groups/b", r#"{"after": "check"}"#, 404, "stage_not_found"),
        ("POST", "/groups/b/pull", "", 404, r#""known":["work"]"#),
        ("POST", "/groups/work/pull?max=0", "", 400, "`max`"),
        ("POST", "/groups/work/pull?wait=301", "", 400, "300 seconds"),
        ("POST", "/groups/work/pull", r#"{"max": 1}"#, 400, "in the query"),
        ("POST", "/dead/0/retry", r#"{"quantity": 5}"#, 400, "resend"),
        ("POST", "/dead/0/retry", "", 404, "no dead letter 0"),
        ("POST", "/groups/work/ack", "[1, 2]", 400, "is an array"),
        ("POST", "/groups/work/ack", "", 400, "`sequences`"),
        ("POST", "/groups/work/nack", r#"{"sequences": [], "lease": 1, "delay": "8 days"}"#, 400, "7 days"),
        ("POST", "/groups/work/ack", r#"{"sequences": [0]}"#, 400, "`lease`"),
    ] {
        let response = at.orders(method, path, body).expect(status);
        assert!(response.text().contains(cause), "{path} {body}: {}", response.text());
    }
    let large = json!("x".repeat(1_000_000)).to_string();
    (0..10).for_each(|_| _ = at.orders("POST", "/events", &large).expect(200));
    let pages: Vec<_> =
        std::iter::repeat_with(|| pull(at, "max=99999")).take_while(|it| !it.is_empty()).collect();
    assert!(pages.len() > 1 && field(&pages.concat(), "attempt") == json!(vec![1; 10]));
    server.stop(LONG).expect("nobody is busy");
}
