//! Webhooks of a served pipeline: memory, idleness and CloudEvents.

use std::path::Path;
use std::sync::mpsc::channel;

use disruptor_server::Server;
use serde_json::json;
use testkit::until;

use crate::client::{EVENTS, Json, Requests, Starting, configured_in, new_directory};
use crate::idle::has_thread;
use crate::target::Target;

fn start(scratch: &Path, target: &Target, concurrency: u32) -> Server {
    let stage = json!({"url": target.url(), "concurrency": concurrency, "timeout": "1 h"});
    let config = json!({
        "server": {"memory": "16 MiB", "idle_timeout": "1 ms"},
        "allow": {"targets": [target.address]},
        "pipelines": [{"name": "orders", "size": 64, "stages": {"idle_webhook": {"http": stage}}}],
    });
    configured_in(scratch, "config.json", config.to_string()).started()
}

#[test]
fn a_concurrent_webhook_stays_within_the_budget_and_frees_everything_when_idle() {
    let (scratch, (release, released)) = (new_directory(), channel::<()>());
    let target = Target::start(move |_| released.recv().map_or("200 OK", |()| "").to_owned());
    let server = start(&scratch, &target, 64);
    let used = || server.get("/api/v1/overview").json()["memory"]["used"]["stages"].as_u64();
    let event = json!("a".repeat(256 << 10)).to_string();
    for _ in 0..32 {
        server.curl(EVENTS, &event).expect(200);
    }
    until("the stage reserves memory for its events and threads", || used() > Some(1 << 20));
    assert!(used() <= Some(4 << 20), "{:?}", used());
    // The stage gives up its own thread while it waits, and a response wakes it.
    until("the stage parks", || has_thread("webhook") && !has_thread("idle_webhook"));
    drop(release);
    for _ in 0..32 {
        assert_eq!(target.next().body, event);
    }
    until("all is freed", || used() == Some(0) && !has_thread("webhook") && !has_thread("idle_webhook"));
    let status = server.get("/api/v1/disruptor/orders").json()["status"]["stages"][0].take();
    assert_eq!((&status["position"], &status["handled"]), (&json!(32), &json!(32)));
    server.curl(EVENTS, "7").expect(200);
    assert_eq!(target.next().body, "7");
}

#[test]
fn a_cloud_event_is_sent_with_the_attributes_that_it_was_published_with() {
    let (scratch, target) = (new_directory(), Target::start(|_| "200 OK".to_owned()));
    let server = start(&scratch, &target, 1);
    let headers = [
        "ce-specversion: 1.0",
        "ce-id: a-1",
        "ce-source: /shop",
        "ce-type: order.paid",
        "ce-time: 2026-01-02T03:04:05+01:00",
        "ce-buyer: Zo%C3%AB%20%22100%25%22",
        "content-type: application/xml; charset=utf-8",
    ];
    server.publish(&headers, b"<order/>").expect(200);
    let request = target.next();
    for (name, value) in headers.iter().filter_map(|line| line.split_once(": ")) {
        assert_eq!(request.header(name), Some(value), "{}", request.head);
    }
    assert_eq!((request.header("ce-datacontenttype"), request.body.as_str()), (None, "<order/>"));
}

#[test]
fn a_webhook_gets_the_content_type_that_fits_the_data() {
    let (scratch, target) = (new_directory(), Target::start(|_| "200 OK".to_owned()));
    let server = start(&scratch, &target, 1);
    let sent = |headers: &[&str], body: &str| {
        server.call(&format!("POST {EVENTS}?until=idle_webhook"), headers, body.as_bytes()).expect(200);
        let request = target.next();
        json!([request.header("content-type"), request.body])
    };
    let (structured, batch) =
        ("application/cloudevents+json", "Content-Type: application/cloudevents-batch+json");
    let event =
        |id: &str| json!({"specversion": "1.0", "id": id, "source": "/", "type": "t", "data": 5}).to_string();
    let binary = ["ce-specversion: 1.0", "ce-id: 1", "ce-source: /", "ce-type: t"];
    assert_eq!(sent(&["Content-Type: text/xml"], "<a/>"), json!(["text/xml", "<a/>"]));
    assert_eq!(sent(&[&format!("Content-Type: {structured}")], &event("1")), json!([structured, event("1")]));
    assert_eq!(sent(&[batch], &format!("[{}]", event("2"))), json!([structured, event("2")]));
    assert_eq!(sent(&binary, "a"), json!([null, "a"]));

    // A map makes JSON of any data, and what it makes of a CloudEvent need not be one.
    let stages = json!({"unwrap": {"map": ".data? // ."}, "idle_webhook": {"http": {"url": target.url()}}});
    let mapped =
        json!({"name": "orders", "size": 64, "flow": "< unwrap -> idle_webhook >", "stages": stages});
    server.send("PUT /api/v1/disruptor/orders", mapped.to_string()).expect(200);
    assert_eq!(sent(&[batch], &format!("[{}]", event("3"))), json!(["application/json", "5"]));
    assert_eq!(sent(&["Content-Type: text/plain"], "7"), json!(["application/json", "7"]));
    assert_eq!(server.get(&format!("{EVENTS}?after=unwrap&from=-1")).json()["data"], 7);
}
