//! The memory budget: clients wait or are refused, nobody is starved, and the memory comes back.

use std::io::Write;
use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::thread;

use disruptor_server::Server;
use serde_json::Value;
use socket2::{Domain, Socket, Type};
use testkit::{LONG, until, write_file};

use crate::client::{
    EVENTS, Json, Requests, Response, Scratch, Starting, configured_in, local, new_directory, read_head,
};

const JSON: &str = "Content-Type: application/json";
const LINES: &str = "Content-Type: application/x-ndjson";
const MIB: usize = 1 << 20;

fn configure(directory: &Path, memory: &str, pipeline: &str) -> disruptor_server::Builder {
    let (config, allowed) = (directory.join("server.yaml"), directory.display());
    let text = format!(
        "server: {{memory: {memory}}}\nallow: {{read: ['{allowed}']}}\n\
         pipelines:\n- {{name: other, size: 64}}\n- {{name: orders, size: 64, {pipeline}}}\n"
    );
    write_file(&config, text);
    local(directory.join("data")).config(config)
}

/// Starts a server with the smallest budget. `pipeline` has further keys of the pipeline `orders`.
fn start(pipeline: &str) -> (Scratch, Server, SocketAddr) {
    let scratch = new_directory();
    let server = configure(&scratch, "16 MiB", pipeline).started();
    let address = server.address();
    (scratch, server, address)
}

fn memory(server: SocketAddr) -> Value {
    server.get("/api/v1/overview").json()["memory"].take()
}

/// Returns the status of the pipeline `orders`.
fn status(server: SocketAddr) -> Value {
    server.get("/api/v1/disruptor/orders").json()["status"].take()
}

fn used(server: SocketAddr, purpose: &str) -> usize {
    memory(server)["used"][purpose].as_u64().expect("a size") as usize
}

/// Returns a JSON string of this many bytes. Its digits show whether any part is repeated or missing.
fn event(bytes: usize) -> String {
    let digits: String = (0..bytes / 8).map(|number| format!("{number:07} ")).collect();
    format!("\"{digits}\"")
}

/// Returns an array of this many events of 256 KiB.
fn array(events: usize) -> Vec<u8> {
    format!("[{}]", vec![event(MIB / 4); events].join(",")).into_bytes()
}

fn publish(server: SocketAddr, pipeline: &str, media: &str, body: &[u8]) -> Response {
    server.call(&format!("POST /api/v1/disruptor/{pipeline}/events"), &[media], body)
}

/// Connects from the loopback address `127.0.0.HOST`, with a small receive buffer.
fn connect(server: SocketAddr, host: u8) -> TcpStream {
    let socket = Socket::new(Domain::IPV4, Type::STREAM, None).expect("a socket");
    socket.bind(&SocketAddr::from(([127, 0, 0, host], 0)).into()).expect("bound");
    socket.set_recv_buffer_size(128 << 10).expect("set");
    socket.set_read_timeout(Some(LONG)).expect("set");
    socket.connect(&server.into()).expect("connected");
    socket.into()
}

fn send_head(server: SocketAddr, host: u8, request: &str, headers: &str) -> TcpStream {
    let mut stream = connect(server, host);
    let head = format!("{request} HTTP/1.1\r\nHost: localhost\r\n{headers}\r\n");
    stream.write_all(head.as_bytes()).expect("sent");
    stream
}

#[track_caller]
fn assert_refused(answer: Response) {
    let answer = answer.expect(503);
    assert_eq!(
        (answer.json()["code"].as_str(), answer.header("retry-after")),
        (Some("memory_full"), Some("1"))
    );
}

#[test]
fn requests_that_exceed_the_budget_together_take_turns() {
    let (_scratch, _server, address) = start("");
    let body = array(8);
    let answers: Vec<_> = thread::scope(|scope| {
        let clients: Vec<_> =
            (0..12).map(|_| scope.spawn(|| publish(address, "orders", JSON, &body))).collect();
        clients.into_iter().map(|client| client.join().expect("no panic")).collect()
    });
    let (stored, refused): (Vec<_>, Vec<_>) = answers.into_iter().partition(|answer| answer.status == 200);
    refused.into_iter().for_each(assert_refused);
    assert!(!stored.is_empty());
    assert_eq!(status(address)["events"], 8 * stored.len());
    until("the memory is released", || used(address, "requests") + used(address, "rings") == 0);
}

#[test]
#[ignore = "waits 10 s for the sender to count as slow"]
fn a_slow_sender_gives_way_and_never_delays_small_requests() {
    let line = format!("\"{}", "x".repeat(3 * MIB));
    for (media, begun, held) in [(JSON, &line[..100_000], 10 * MIB), (LINES, &line[..], 2 * line.len())] {
        let (_scratch, _server, address) = start("");
        let headers = format!("{media}\r\nContent-Length: {}\r\n", 5 * MIB);
        let mut slow = send_head(address, 1, &format!("POST {EVENTS}"), &headers);
        slow.write_all(begun.as_bytes()).expect("sent");
        until("the slow sender holds most of the share", || used(address, "requests") == held);
        publish(address, "orders", JSON, event(20_000).as_bytes()).expect(200);
        assert_eq!(used(address, "requests"), held, "nobody has needed its memory");
        until("a large request is stored", || publish(address, "other", JSON, &array(8)).status == 200);
        assert_refused(read_head(slow).end());
        assert!(!address.get("/metrics").text().contains("disruptor_memory_refused_total 0"));
    }
}

#[test]
#[ignore = "takes several seconds"]
fn a_request_that_can_never_fit_is_refused_at_once() {
    let (_scratch, _server, address) = start("");
    let table = format!("{}\n{}", "c".repeat(50_000), "1\n".repeat(2000));
    let tiny = "1,".repeat(500_000);
    for (target, body) in [
        (EVENTS.to_owned(), array(32)),
        (EVENTS.to_owned(), format!("[{tiny}1]").into_bytes()),
        ("/api/v1/events/batch".to_owned(), format!("{{\"orders\": [{tiny}1]}}").into_bytes()),
        (format!("{EVENTS}?format=csv"), table.into_bytes()),
    ] {
        let answer = address.call(&format!("POST {target}"), &[JSON], &body).expect(413);
        assert!(answer.text().contains("more than 12 MiB of memory"), "{target}: {}", answer.text());
    }
    // These bytes begin a record that is longer than the request.
    let restore = address.send("PUT /api/v1/backup/copy", vec![1; 8 * MIB]).expect(413);
    assert!(restore.text().contains("restore with `--data`"), "{}", restore.text());
    // A parsed definition can need hundreds of times as much memory as its text.
    let tables = format!("x=[{}1]", "{a=1},".repeat(300_000));
    address.call("POST /api/v1/validate", &["Content-Type: application/toml"], tables.as_bytes()).expect(413);
    assert_eq!(publish(address, "orders", JSON, &array(20)).ok_json()["sequence"], 19);
    let lines = format!("{}\n", event(MIB / 2)).repeat(40);
    assert_eq!(publish(address, "orders", LINES, lines.as_bytes()).ok_json()["events"], 40);
}

#[test]
#[ignore = "takes several seconds"]
fn a_client_that_never_reads_a_large_response_loses_its_reservation() {
    let scratch = new_directory();
    let config = scratch.join("server.yaml");
    let text = "server: {memory: 128 MiB, limits: {read_timeout: 2 s}}\n\
                pipelines: [{name: orders, stages: {field: {map: '.a'}}}]\n";
    write_file(&config, text);
    let builder = local(scratch.join("data"));
    let server = builder.config(config).started();
    let address = server.address();
    publish(address, "orders", JSON, &array(28)).expect(200);
    until("the strings are dead letters", || status(address)["stages"][0]["position"] == 28);
    let mut stalled = send_head(address, 1, "GET /api/v1/disruptor/orders/dead", "");
    std::io::Read::read_exact(&mut stalled, &mut [0]).expect("the response has begun");
    until("the reservation is freed", || used(address, "requests") < MIB);
}

#[test]
fn stalled_readers_hold_no_events_and_later_get_every_byte() {
    let (_scratch, _server, address) = start("stages: {same: {map: '.'}}");
    let events = [event(900_000), "1".to_owned(), event(700_000), event(16), event(20_000)];
    for event in &events {
        address.call(&format!("POST {EVENTS}?until=same"), &[JSON], event.as_bytes()).expect(200);
    }
    let target = format!("{EVENTS}?bare=true&limit=5");
    let lines = send_head(address, 1, &format!("GET {target}"), "");
    let mapped = send_head(address, 1, &format!("GET {target}&after=same"), "");
    let browser = send_head(address, 1, &format!("GET {target}"), "Accept: text/event-stream\r\n");
    let url = format!("ws://{address}{target}");
    let (mut socket, _) = tungstenite::client(url, connect(address, 1)).expect("connected");
    for stream in [&lines, &mapped, &browser, socket.get_ref()] {
        let mut begun = vec![0; 4096];
        until("the first event has begun", || stream.peek(&mut begun).expect("readable") == begun.len());
    }
    until("the readers hold nothing", || used(address, "readers") == 0 && memory(address)["waiting"] == 0);
    for stream in [lines, mapped] {
        assert!(read_head(stream).end().text().lines().eq(events.iter().map(String::as_str)));
    }
    let browser = read_head(browser).end();
    let data = browser.text().lines().filter_map(|line| line.strip_prefix("data: "));
    assert!(data.eq(events.iter().map(String::as_str)));
    let messages = std::iter::from_fn(|| socket.read().ok()).take_while(|message| !message.is_close());
    let texts = messages.filter(|message| message.is_text()).map(|message| message.to_string());
    assert!(texts.eq(events));
}

#[test]
fn a_large_response_counts_until_its_client_has_read_it() {
    let scratch = new_directory();
    let pipeline = "stages: {fail: {map: 'error(\"no\")'}}";
    let server = configure(&scratch, "64 MiB", pipeline).started();
    let address = server.address();
    for _ in 0..8 {
        address.call(&format!("POST {EVENTS}?until=fail"), &[JSON], event(900_000).as_bytes()).expect(200);
    }
    let stalled = read_head(send_head(address, 1, "GET /api/v1/disruptor/orders/dead", ""));
    let reserved = used(address, "requests");
    let bytes = stalled.end().expect(200).body.len();
    assert!(reserved >= bytes && bytes > MIB, "{reserved} for {bytes}");
    until("the response is released", || used(address, "requests") == 0);
}

#[cfg(target_os = "linux")]
#[test]
fn one_client_cannot_take_all_connections() {
    let scratch = new_directory();
    let server = configure(&scratch, "16 MiB", "").started();
    let mut open = Vec::new();
    let refusal = loop {
        let reader = read_head(send_head(server.address(), 2, &format!("GET {EVENTS}?follow=true"), ""));
        if reader.status != 200 {
            break reader.end();
        }
        open.push(reader);
    };
    assert_refused(refusal);
    assert!((200..400).contains(&open.len()), "{}", open.len());
    server.curl(EVENTS, "1").expect(200);
    drop(open);
    until("the connections are released", || used(server.address(), "connections") < MIB);
}

#[test]
fn a_server_at_its_limit_of_connections_is_alive_but_not_ready() {
    let scratch = new_directory();
    let builder = configured_in(&scratch, "config.toml", "server.limits.connections = 1\n");
    let server = builder.started();
    let _only_connection = TcpStream::connect(server.address()).expect("connected");
    // On a busy machine, a probe can arrive after the server has stopped waiting for it.
    for target in ["/health/live", "/health/live?from=kubelet", "http://localhost/health/live"] {
        until("a probe to succeed", || server.get(target).status == 204);
    }
    let two_hosts = ["Host: a", "Host: b"];
    assert_eq!(testkit::http::call(server.address(), "GET /health/live", &two_hosts, b"").status, 503);
    assert!(server.get("/health").expect(503).text().contains("too many connections"));
}

#[test]
fn inputs_and_idempotency_keys_count_against_the_budget() {
    let (_scratch, _server, address) = start("inputs: {lines: {tcp: {bind: '127.0.0.1:0'}}}");
    let status = || status(address);
    until("the input listens", || status()["inputs"][0]["address"].is_string());
    let input = status()["inputs"][0]["address"].as_str().expect("an address").parse().expect("valid");
    let (mut stream, line) = (connect(input, 1), event(200_000));
    stream.write_all(line.as_bytes()).expect("sent");
    until("the incomplete line is counted", || used(address, "inputs") > line.len());
    stream.write_all(b"\n").expect("sent");
    until("the line is stored and released", || status()["events"] == 1 && used(address, "inputs") == 0);

    let body = format!("[{}1]", "1,".repeat(4999));
    address
        .call("POST /api/v1/disruptor/other/events", &[JSON, "Idempotency-Key: a"], body.as_bytes())
        .expect(200);
    assert!(used(address, "ids") > 100_000);
}

#[test]
fn an_archive_whose_window_exceeds_the_budget_is_reported() {
    let scratch = new_directory();
    let path = scratch.join("orders.ndjson.zst");
    // A zstd frame with a window of 64 MiB, and one raw block with a line.
    write_file(&path, b"\x28\xb5\x2f\xfd\x00\x80\x11\0\x001\n");
    let input = format!("inputs: {{old: {{file: {{path: '{}'}}}}}}", path.display());
    let server = configure(&scratch, "16 MiB", &input).started();
    let has_cause = || status(server.address()).to_string().contains("decompressing needs 64 MiB");
    until("the input names the cause", has_cause);
}

#[test]
fn the_budget_is_checked_shown_and_reloaded() {
    let (scratch, server, address) = start("");
    let refused = address.curl("/api/v1/disruptor", r#"{"name": "huge", "size": 16777216}"#);
    assert!(refused.status >= 400 && refused.text().contains("raise `server.memory`"), "{}", refused.text());
    let metrics = address.get("/metrics");
    for line in ["disruptor_memory_limit_bytes 16777216", "disruptor_memory_used_bytes{use=\"requests\"} 0"] {
        assert!(metrics.text().lines().any(|it| it == line), "{line}");
    }
    let error = configure(&scratch, "1 MiB", "").check().expect_err("too small").to_string();
    assert!(error.contains("server.yaml:1:") && error.contains("at least 16 MiB"), "{error}");
    drop(configure(&scratch, "64 MiB", ""));
    server.reload().expect("reloaded");
    assert_eq!(memory(address)["limit"], 64 * MIB);
}

#[test]
fn a_stored_pipeline_whose_ring_exceeds_the_budget_opens_with_a_smaller_ring() {
    let scratch = new_directory();
    let create = |address: SocketAddr, name: &str| {
        let definition = format!(r#"{{"name": "{name}", "size": 262144}}"#);
        address.call("POST /api/v1/disruptor", &[JSON], definition.as_bytes())
    };
    let server = configure(&scratch, "1 GiB", "").started();
    create(server.address(), "large").expect(201);
    publish(server.address(), "large", JSON, b"1").expect(200);
    server.stop(LONG).expect("stopped");

    let server = configure(&scratch, "16 MiB", "").started();
    assert_eq!(publish(server.address(), "large", JSON, b"2").ok_json()["sequence"], 1);
    assert!(used(server.address(), "pipelines") <= 8 * MIB);
    assert!(create(server.address(), "new").expect(422).text().contains("the queue needs"));
}

#[test]
fn a_stage_waits_when_its_dead_letters_exhaust_their_share_and_resumes_with_a_larger_budget() {
    let stages = "stages: {check: {map: 'error(.)'}}";
    let (scratch, server, address) = start(stages);
    let events = format!("{}\n", event(10_000)).repeat(500);
    publish(address, "orders", LINES, events.as_bytes()).expect(200);
    let stage = || status(address)["stages"][0].take();
    until("the stage waits", || {
        stage()["last_error"].as_str().is_some_and(|it| it.contains("memory budget"))
    });
    assert!((MIB..=4 * MIB).contains(&used(address, "outcomes")) && stage()["lag"] != 0);
    publish(address, "other", JSON, b"1").expect(200);

    drop(configure(&scratch, "128 MiB", stages));
    server.reload().expect("reloaded");
    until("every event is a dead letter", || stage()["counts"]["dead"] == 500);
}

#[test]
fn keys_beyond_their_share_move_to_the_disk_and_still_count_after_a_restart() {
    const TENANTS: usize = 8;
    const KEYS: usize = 25;
    let (scratch, mut server, _) = start("");
    let batch = format!("[{}1]", "1,".repeat(1999));
    let publish = |server: &Server, tenant: usize, key: usize| {
        let request = format!("POST /api/v1/disruptor/t{tenant}/events");
        let headers = [JSON, &format!("Idempotency-Key: {key}")];
        server.call(&request, &headers, batch.as_bytes()).ok_json()["duplicate"] == true
    };
    for tenant in 0..TENANTS {
        server.curl("/api/v1/disruptor", format!(r#"{{"name": "t{tenant}", "size": 4096}}"#)).expect(201);
        assert!((0..KEYS).all(|key| !publish(&server, tenant, key)));
    }
    for new_key in [KEYS, KEYS + 1] {
        for tenant in 0..TENANTS {
            assert!(publish(&server, tenant, 0) && publish(&server, tenant, KEYS - 1));
            assert!(!publish(&server, tenant, new_key));
        }
        // All keys together would take 12 MiB.
        assert!(used(server.address(), "ids") <= 9 * MIB);
        server.stop(LONG).expect("stopped");
        server = configure(&scratch, "16 MiB", "").started();
    }
}
