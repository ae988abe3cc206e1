//! Readers that follow a pipeline either receive every event or are told why they can't.

use std::io::Write;
use std::net::{Shutdown, SocketAddr, TcpStream};

use serde_json::Value;
use testkit::{LONG, within};
use tungstenite::stream::MaybeTlsStream;
use tungstenite::{Message, WebSocket};

use crate::client::{EVENTS, Json, Live, Requests, begin, local, read_head, start_fresh};

const SERVER_SENT: &str = "Accept: text/event-stream";
const PIPELINE: &str = "/api/v1/disruptor/orders";

type Socket = WebSocket<MaybeTlsStream<TcpStream>>;

fn follow(server: SocketAddr, query: &str, headers: &[&str]) -> Live {
    begin(server, &format!("GET {EVENTS}?follow=true{query}"), headers, b"")
}

fn socket(server: SocketAddr, query: &str) -> Socket {
    tungstenite::connect(format!("ws://{server}{EVENTS}{query}")).expect("connected").0
}

/// Returns the messages of a WebSocket, and the code with which it was closed.
fn drain(mut socket: Socket) -> (Vec<Value>, u16) {
    let mut messages = Vec::new();
    loop {
        match socket.read().expect("a message") {
            Message::Text(text) => messages.push(serde_json::from_str(&text).expect("JSON")),
            Message::Close(frame) => return (messages, frame.expect("a code").code.into()),
            _ => {}
        }
    }
}

/// Returns the header with which a browser would reconnect after these lines.
fn last_event_id(lines: &[String]) -> String {
    format!(
        "Last-Event-ID: {}",
        lines.iter().rev().find_map(|line| line.strip_prefix("id: ")).expect("an id")
    )
}

#[test]
fn followers_are_told_that_their_pipeline_is_deleted() {
    let (_scratch, server) = start_fresh();
    let address = server.address();
    let (lines, browser, socket) =
        (follow(address, "", &[]), follow(address, "", &[SERVER_SENT]), socket(address, ""));
    address.send(&format!("DELETE {PIPELINE}"), b"").expect(204);
    assert_eq!(lines.end().json()["code"], "pipeline_replaced");
    let browser = browser.end();
    assert!(browser.text().contains("event: problem\ndata: {\"status\":410"), "{}", browser.text());
    let (messages, code) = drain(socket);
    assert_eq!((&messages[0]["code"], code), (&"pipeline_replaced".into(), 4410));
}

#[test]
fn a_follower_resumes_after_a_change_and_a_restart_but_not_in_another_pipeline() {
    let (scratch, server) = start_fresh();
    server.curl(EVENTS, "[0, 1]").expect(200);
    let mut browser = follow(server.address(), "&from=1", &[SERVER_SENT]);
    let (before, after) = (last_event_id(&browser.lines()), last_event_id(&browser.lines()));
    let (lines, changed) =
        (follow(server.address(), "&from=live", &[]), socket(server.address(), "?from=live"));
    server.send(&format!("PUT {PIPELINE}"), b"name: orders\nsize: 128").expect(200);
    assert_eq!(drain(changed), (vec![], 1012));
    let lines = lines.end();
    assert_eq!((lines.text().trim(), lines.header("disruptor-last-event-id")), ("", Some(&after[15..])));
    server.stop(LONG).expect("stopped");

    let server = local(&scratch).start();
    let server = server.expect("started");
    let address = server.address();
    let resume = |header: &str| address.call(&format!("GET {EVENTS}?bare=true"), &[header], b"");
    assert_eq!(
        [resume(&before).text(), resume(&after).text(), resume("Last-Event-ID: 0").text()],
        ["1\n", "", "1\n"]
    );

    address.send(&format!("DELETE {PIPELINE}"), b"").expect(204);
    address.curl("/api/v1/disruptor", "name: orders").expect(201);
    resume("Last-Event-ID: 1").expect(410);
    // The new pipeline is shorter than the old pipeline in the first round, and longer in the second.
    for _ in 0..2 {
        for header in [&before, &after] {
            assert_eq!(resume(header).expect(410).json()["code"], "pipeline_replaced");
            address.get(&format!("{EVENTS}?last_event_id={}", &header[15..])).expect(410);
        }
        address.curl(EVENTS, "[0, 1, 2]").expect(200);
    }
    resume("Last-Event-ID: ü").expect(400);
    resume(&format!("Last-Event-ID: {}", i64::MAX)).expect(410);
}

#[test]
fn a_pipeline_that_is_filled_again_with_routed_events_is_another_one() {
    let (_scratch, server) = start_fresh();
    let address = server.address();
    address.curl("/api/v1/disruptor", "name: source").expect(201);
    address.curl("/api/v1/disruptor/source/events", "[1, 2, 3]").expect(200);
    let route = |stage: &str, when: &str| {
        let definition =
            format!("name: source\nstages: {{{stage}: {{route: {{to: orders, when: '{when}'}}}}}}");
        address.send("PUT /api/v1/disruptor/source", definition).expect(200);
        follow(address, "&limit=1", &[SERVER_SENT])
            .end()
            .text()
            .lines()
            .map(str::to_owned)
            .collect::<Vec<_>>()
    };
    let last = last_event_id(&route("all", "true"));
    address.send("PUT /api/v1/disruptor/source", b"name: source").expect(200);
    address.send(&format!("DELETE {PIPELINE}"), b"").expect(204);
    address.curl("/api/v1/disruptor", "name: orders").expect(201);
    let other = last_event_id(&route("some", ". > 1"));
    assert_eq!(last.split('~').next(), other.split('~').next(), "sequence and time are the same");
    assert_eq!([&last, &other].map(|id| follow(address, "", &[id]).status), [410, 200]);
}

#[test]
fn a_browser_that_reconnects_before_its_first_event_misses_none() {
    let (_scratch, server) = start_fresh();
    // Run the test twice: on an empty pipeline, and on a pipeline with one event.
    for sequence in 0..2 {
        let id = last_event_id(&follow(server.address(), "&from=live", &[SERVER_SENT]).lines());
        server.curl(EVENTS, "7").expect(200);
        let mut browser = follow(server.address(), "&from=live&bare=true", &[SERVER_SENT, &id]);
        assert_eq!(browser.lines()[..2], [format!("id: {sequence}"), "data: 7".to_owned()]);
    }
}

#[test]
fn websockets_close_with_a_code() {
    let (_scratch, server) = start_fresh();
    server.curl(EVENTS, "[1, 2]").expect(200);
    assert_eq!(drain(socket(server.address(), "?limit=1&bare=true")), (vec![1.into()], 1000));
    let live = socket(server.address(), "?from=live");
    server.stop(LONG).expect("stopped");
    assert_eq!(drain(live), (vec![], 1001));
}

#[test]
#[ignore = "waits 15 s for a heartbeat"]
fn quiet_followers_get_heartbeats_that_their_parsers_skip() {
    within("quiet followers get heartbeats", || {
        let (_scratch, server) = start_fresh();
        let address = server.address();
        let (mut lines, mut browser) = (follow(address, "", &[]), follow(address, "", &[SERVER_SENT]));
        let mut socket = socket(address, "");
        assert!(
            lines.head.contains("x-accel-buffering: no") && browser.head.contains("x-accel-buffering: no")
        );
        assert_eq!(lines.lines(), [" "]);
        assert_eq!([browser.lines(), browser.lines()], [["id: -1", ""], [":", ""]]);
        assert!(socket.read().expect("a message").is_ping());
    });
}

#[test]
fn a_client_that_closes_its_sending_side_gets_its_response_unless_it_follows() {
    let (_scratch, server) = start_fresh();
    let send = |request: String| {
        let mut stream = TcpStream::connect(server.address()).expect("connected");
        stream.set_read_timeout(Some(LONG)).expect("set");
        write!(stream, "{request} HTTP/1.1\r\nContent-Length: 1\r\n\r\n1").expect("sent");
        stream.shutdown(Shutdown::Write).expect("closed");
        stream
    };
    for query in ["", "?key=k"] {
        read_head(send(format!("POST {EVENTS}{query}"))).end().expect(200);
    }
    assert_eq!(read_head(send(format!("GET {EVENTS}?bare=true"))).end().text(), "1\n1\n");
    std::io::read_to_string(send(format!("GET {EVENTS}?follow=true"))).expect("the server closes it too");
}
