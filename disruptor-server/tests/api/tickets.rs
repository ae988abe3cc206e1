//! Tickets, with which browsers read events from a server that has tokens.

use std::io::{ErrorKind, Read, Write};
use std::net::TcpStream;
use std::path::Path;

use disruptor_server::{Role, Server, Token};
use serde_json::{Value, json};
use testkit::{LONG, until, write_file};

use crate::client::{EVENTS, Json, Requests, Starting, begin, local, new_directory};

const ORIGIN: &str = "Origin: https://shop.example";

fn configure(scratch: &Path, mut server: Value) {
    server["origins"] = json!(["https://shop.example"]);
    let config = json!({"server": server, "pipelines": [{"name": "orders"}, {"name": "audit"}]});
    write_file(scratch.join("config.json"), config.to_string());
}

fn start(scratch: &Path, data: &str) -> Server {
    let builder = local(scratch.join(data));
    builder.config(scratch.join("config.json")).started()
}

fn token() -> (String, Token) {
    let (secret, token) = Token::generate("shop", Role::Admin).expect("random");
    (format!("Authorization: Bearer {secret}"), token)
}

fn ticket(server: &Server, header: &str, query: &str) -> String {
    let request = format!("POST /api/v1/disruptor/orders/tickets{query}");
    let answer = server.call(&request, &[header], b"").expect(200);
    assert_eq!(answer.header("cache-control"), Some("no-store"));
    answer.json()["ticket"].as_str().expect("a ticket").to_owned()
}

fn status(server: &Server, ticket: &str) -> u16 {
    server.get(&format!("{EVENTS}?ticket={ticket}")).status
}

#[test]
fn a_ticket_only_reads_the_events_of_its_pipeline() {
    let (scratch, (header, token)) = (new_directory(), token());
    configure(&scratch, json!({"tokens": [token]}));
    let server = start(&scratch, "data");
    let (address, ticket) = (server.address(), ticket(&server, &header, ""));
    address.publish(&[&header], b"[7, 8]").expect(200);

    // `EventSource` reconnects with the same URL.
    let request = format!("GET {EVENTS}?follow=false&ticket={ticket}&bare=true");
    for (resume, first) in [("Cache-Control: no-cache", "data: 7"), ("Last-Event-ID: 0", "data: 8")] {
        let answer = address.call(&request, &[ORIGIN, "Accept: text/event-stream", resume], b"").expect(200);
        assert_eq!(answer.header("access-control-allow-origin"), Some("https://shop.example"));
        assert_eq!(answer.text().lines().find(|line| line.starts_with("data")), Some(first));
    }
    address.call(&request, &["Origin: https://other.example"], b"").expect(403);
    let wrong = address.get(&format!("{EVENTS}?ticket={ticket}&limit=many")).expect(400);
    assert!(!wrong.text().contains(&ticket));
    for request in [
        "GET /api/v1/disruptor/audit/events",
        "POST /api/v1/disruptor/orders/events",
        "POST /api/v1/disruptor/orders/tickets",
        "GET /api/v1/disruptor/orders",
        "GET /api/v1/disruptor/orders/dead",
        "GET /metrics",
    ] {
        address.send(&format!("{request}?ticket={ticket}"), b"").expect(401);
    }
    address.call(&format!("GET {EVENTS}"), &[&format!("Authorization: Bearer {ticket}")], b"").expect(401);
    address.call("POST /api/v1/disruptor/orders/tickets", &[&header], br#"{"ttl": 5}"#).expect(400);
    for ttl in ["0", "86401", "soon"] {
        address
            .call(&format!("POST /api/v1/disruptor/orders/tickets?ttl={ttl}"), &[&header], b"")
            .expect(400);
    }
}

#[test]
fn an_expired_ticket_opens_no_connection_and_ends_its_stream() {
    let (scratch, (header, token)) = (new_directory(), token());
    configure(&scratch, json!({"tokens": [token]}));
    let server = start(&scratch, "data");
    let mut opened = None;
    until("a ticket is used before it expires", || {
        let path = format!("{EVENTS}?follow=true&bare=true&ticket={}", ticket(&server, &header, "?ttl=1"));
        opened.insert((begin(server.address(), &format!("GET {path}"), &[], b""), path)).0.status == 200
    });
    let (mut live, path) = opened.expect("it was set");
    let path = path.replace("follow=true", "follow=false");
    until("the ticket expires", || server.get(&path).text().contains("has expired"));
    until("the stream ends", || live.part().is_err());
}

#[test]
fn removing_or_narrowing_a_token_ends_its_tickets_and_its_streams() {
    let ((header, shop), (_, other)) = (token(), token());
    let mut narrowed = json!(shop);
    narrowed["pipelines"] = json!(["audit"]);
    for (tokens, expected) in [(json!([other]), 401), (json!([narrowed]), 403)] {
        let scratch = new_directory();
        configure(&scratch, json!({"tokens": [shop]}));
        let server = start(&scratch, "data");
        let (address, ticket) = (server.address(), ticket(&server, &header, ""));
        let connect = || {
            let stream = TcpStream::connect(address).expect("connected");
            stream.set_read_timeout(Some(LONG)).expect("set");
            stream
        };
        let url = format!("ws://{address}{EVENTS}?ticket={ticket}");
        let (mut socket, _) = tungstenite::client(url, connect()).expect("a WebSocket");
        let mut follower = connect();
        write!(follower, "GET {EVENTS}?follow=true HTTP/1.1\r\nHost: a\r\n{header}\r\n\r\n").expect("sent");
        let mut head = [0; 12];
        follower.read_exact(&mut head).expect("a response");
        assert_eq!(&head, b"HTTP/1.1 200");
        address.publish(&[&header], b"7").expect(200);
        until("the event arrives", || socket.read().expect("a message").is_text());

        let mut publisher = connect();
        let chunked = "Transfer-Encoding: chunked\r\nAccept: application/x-ndjson\r\n\r\n2\r\n8\n\r\n";
        let head = format!("Host: a\r\n{header}\r\nContent-Type: application/x-ndjson");
        write!(publisher, "POST {EVENTS} HTTP/1.1\r\n{head}\r\n{chunked}").expect("sent");
        until("the streamed event arrives", || socket.read().expect("a message").is_text());

        let (group, mut worker) = ("/api/v1/disruptor/orders/groups/billing", connect());
        address.call(&format!("PUT {group}"), &[&header], br#"{"start": "new"}"#).expect(201);
        write!(worker, "POST {group}/pull?wait=60 HTTP/1.1\r\nHost: a\r\n{header}\r\n\r\n").expect("sent");
        let waiting =
            || address.call(&format!("GET {group}"), &[&header], b"").json()["waiting_workers"] == 1;
        until("the worker waits", waiting);

        configure(&scratch, json!({"tokens": tokens}));
        server.reload().expect("reloaded");
        assert_eq!(status(&server, &ticket), expected);
        until("the WebSocket ends", || socket.read().is_err());
        for mut stream in [follower, publisher, worker] {
            let ended = stream.read_to_end(&mut Vec::new()).map_err(|error| error.kind());
            assert!(matches!(ended, Ok(_) | Err(ErrorKind::ConnectionReset)), "{ended:?}");
        }
    }
}

#[test]
fn a_ticket_survives_a_restart_and_works_on_servers_with_the_same_secret() {
    let (scratch, (header, token)) = (new_directory(), token());
    configure(&scratch, json!({"tokens": [token]}));
    let own = ticket(&start(&scratch, "a"), &header, "");
    assert_eq!(status(&start(&scratch, "a"), &own), 200);
    assert_eq!(status(&start(&scratch, "b"), &own), 401, "the hash of the token isn't enough to sign");

    configure(&scratch, json!({"tokens": [token], "ticket_secret": "sixteen bytes or more"}));
    let shared = ticket(&start(&scratch, "a"), &header, "");
    assert_eq!(status(&start(&scratch, "b"), &shared), 200);
    let shown = disruptor_server::config_settings(scratch.join("config.json")).expect("valid");
    assert!(!format!("{shown:?}").contains("sixteen"));

    configure(&scratch, json!({}));
    let open = start(&scratch, "a");
    assert_eq!(status(&open, &ticket(&open, ORIGIN, "")), 200);
}
