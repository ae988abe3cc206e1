//! The REST API through a real socket.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::thread;
use std::time::Duration;

use crate::client::{
    EVENTS, Json, Live, Requests, Starting, begin, configured_in, local, new_directory, read_head, start,
    start_fresh,
};
use disruptor_server::api::Definition;
use disruptor_server::{Role, Server, Token};
use serde_json::{Value, json};
use testkit::{remove_file, write_file};

const LINES: &str = "Content-Type: application/x-ndjson";
const ACKNOWLEDGE: &str = "Accept: application/x-ndjson";

/// Returns the data of all events.
fn data(server: &Server) -> Vec<Value> {
    let events = server.get(EVENTS).ok_lines();
    let sequences: Vec<_> =
        events.iter().map(|event| event["sequence"].as_u64().expect("a number")).collect();
    assert_eq!(sequences, (0..events.len() as u64).collect::<Vec<_>>());
    events.into_iter().map(|event| event["data"].clone()).collect()
}

#[test]
fn curl_publishes_an_event_and_another_reads_it() {
    let (scratch, server) = start_fresh();
    let published = server.curl(EVENTS, r#"{"quantity": 5}"#).expect(200);
    assert_eq!(published.text(), "{\"sequence\":0,\"events\":1}\n");
    let untyped = server.curl(EVENTS, "sell 5").expect(400);
    assert!(untyped.text().contains("text/plain"), "{untyped:?}");
    server.publish(&["Content-Type: text/plain"], b"sell 5").expect(200);
    let events = server.get(EVENTS).ok_lines();
    assert_eq!(events[0]["data"], json!({"quantity": 5}));
    assert_eq!((&events[1]["sequence"], &events[1]["data"]), (&json!(1), &json!("sell 5")));
    assert!(events[0]["time"].as_str().expect("a text").ends_with('Z'));
    server.stop(Duration::from_secs(60)).expect("stopped");

    let server = start(&scratch);
    assert_eq!(data(&server), [json!({"quantity": 5}), json!("sell 5")], "after a restart");
}

#[test]
fn a_connection_takes_requests_of_every_kind_in_turn() {
    let (_scratch, server) = start_fresh();
    let (stream, idle) = (TcpStream::connect(server.address()), TcpStream::connect(server.address()));
    let (mut stream, mut idle) = (stream.expect("connected"), idle.expect("connected"));
    let publish = |mut stream: &TcpStream, path: &str| {
        write!(stream, "POST {path} HTTP/1.1\r\nHost: localhost\r\nContent-Length: 7\r\n\r\n").expect("sent");
        // Pause, so that the server receives the request head separately from the body.
        thread::sleep(Duration::from_millis(20));
        write!(stream, "{{\"a\":1}}").expect("sent");
        read_head(stream.try_clone().expect("cloned")).end()
    };
    let first = publish(&stream, EVENTS).expect(200);
    assert_eq!(
        (first.json()["sequence"].as_i64(), first.header("content-type")),
        (Some(0), Some("application/json"))
    );
    assert!(first.header("date").expect("a date").ends_with(" GMT"), "{first:?}");
    publish(&stream, "/api/v1/disruptor/other/events").expect(404);
    write!(stream, "GET {EVENTS} HTTP/1.1\r\nHost: localhost\r\n\r\n").expect("sent");
    assert_eq!(read_head(stream.try_clone().expect("cloned")).end().ok_lines().len(), 1);
    assert_eq!(publish(&stream, EVENTS).ok_json()["sequence"], 1);

    publish(&idle, EVENTS).expect(200);
    server.stop(Duration::from_secs(60)).expect("an idle connection doesn't hold it up");
    assert_eq!(idle.read(&mut [0]).expect("closed"), 0);
}

#[test]
fn files_are_published_alike_however_they_were_saved() {
    let (_scratch, server) = start_fresh();
    let lines = "{\"a\": 1}\r\n{\"a\": \"ü\"}\r\n";
    let utf16: Vec<u8> =
        [0xFF, 0xFE].into_iter().chain(lines.encode_utf16().flat_map(u16::to_le_bytes)).collect();
    let files: [&[u8]; 5] = [
        lines.as_bytes(),
        "\u{FEFF}[{\"a\": 1}, {\"a\": \"ü\"}]".as_bytes(),
        "{\"a\": 1}\n{\"a\": \"ü\"}".as_bytes(),
        "{\"a\": 1}{\"a\": \"ü\"}".as_bytes(),
        &utf16,
    ];
    for file in files {
        let published = server.curl(EVENTS, file).ok_json();
        assert_eq!(published["events"], 2);
    }
    // Send the files as lines too, except for the array and the input without line breaks.
    for file in [files[0], files[2], files[4]] {
        assert_eq!(server.publish(&[LINES], file).ok_json()["events"], 2);
    }
    let expected = [json!({"a": 1}), json!({"a": "ü"})];
    assert!(data(&server).chunks(2).all(|events| events == expected));
    let latin = server.curl(EVENTS, b"{\"a\": \"\xFC\"}").expect(400).json();
    assert!(latin["detail"].as_str().expect("a text").contains("UTF-8"), "{latin}");
}

#[test]
fn lines_are_acknowledged_as_they_arrive() {
    let (_scratch, server) = start_fresh();
    let mut stream = TcpStream::connect(server.address()).expect("connected");
    write!(
        stream,
        "POST {EVENTS} HTTP/1.1\r\nHost: localhost\r\n{LINES}\r\n{ACKNOWLEDGE}\r\nTransfer-Encoding: \
        chunked\r\n\r\n"
    )
    .expect("sent");
    let send = |mut stream: &TcpStream, text: &str| {
        write!(stream, "{:x}\r\n{text}\r\n", text.len()).expect("sent");
    };
    send(&stream, "{\"a\": 1}\n{\"a\"");
    let mut answer = read_head(stream.try_clone().expect("cloned"));
    assert_eq!(answer.status, 200);
    let last = |answer: &mut Live| -> Value { serde_json::from_str(&answer.lines()[0]).expect("JSON") };
    assert_eq!(last(&mut answer), json!({"sequence": 0, "events": 1}));
    send(&stream, ": 2}\n");
    assert_eq!(last(&mut answer), json!({"sequence": 1, "events": 2}));
    send(&stream, "oops\n");
    let problem = last(&mut answer);
    assert_eq!((&problem["status"], &problem["stored"]), (&json!(400), &json!(2)), "{problem}");
    assert!(problem["detail"].as_str().expect("a text").starts_with("line 3, column 1"), "{problem}");
}

#[test]
fn a_stream_of_lines_is_told_what_is_stored_when_the_server_stops() {
    let (_scratch, server) = start_fresh();
    let mut stream = TcpStream::connect(server.address()).expect("connected");
    let head =
        format!("POST {EVENTS} HTTP/1.1\r\nHost: localhost\r\n{LINES}\r\nTransfer-Encoding: chunked\r\n");
    write!(stream, "{head}\r\n4\r\n1\n2\n\r\n").expect("sent");
    let mut reader = begin(server.address(), &format!("GET {EVENTS}?from=1&follow=true"), &[], b"");
    assert_eq!(reader.lines().len(), 1, "both lines are stored");
    server.stop(Duration::from_secs(60)).expect("nobody holds it up");
    let answer = read_head(stream).end().expect(503).json();
    assert_eq!(answer["stored"], 2, "{answer}");
}

#[test]
fn a_client_that_stalls_does_not_make_a_stop_fail() {
    let (_scratch, server) = start_fresh();
    let mut stream = TcpStream::connect(server.address()).expect("connected");
    let head = format!("POST {EVENTS} HTTP/1.1\r\nHost: localhost\r\nContent-Length: 99999\r\n");
    write!(stream, "{head}Expect: 100-continue\r\n\r\n").expect("sent");
    stream.read_exact(&mut [0; 12]).expect("the server waits for the body");
    server.stop(Duration::from_secs(3)).expect("no stage is busy");
}

#[test]
fn without_acknowledgements_the_status_tells_whether_all_lines_were_published() {
    let (_scratch, server) = start_fresh();
    let publish = |lines: &str| server.publish(&[LINES], lines.as_bytes());
    let many = "{\"quantity\": 5}\n".repeat(30_000);
    assert_eq!(publish(&many).ok_json(), json!({"sequence": 29_999, "events": 30_000}));
    let failed = publish("1\n2\n\n{]\n5\n").expect(400).json();
    assert_eq!(failed["stored"], 2, "{failed}");
    assert!(failed["detail"].as_str().expect("a text").starts_with("line 4, column 2"), "{failed}");
    publish("\n\n").expect(400);
}

#[test]
fn a_repeated_request_with_the_same_key_publishes_nothing_twice() {
    let (_scratch, server) = start_fresh();
    let publish = |body: &str| {
        let headers = ["Idempotency-Key: request-42", "Content-Type: application/json"];
        server.call(&format!("POST {EVENTS}?key=account-7"), &headers, body.as_bytes()).ok_json()
    };
    let first = publish("[1, 2, 3]");
    assert_eq!(first, json!({"sequence": 2, "events": 3}));
    assert_eq!(publish("[1, 2, 3]"), json!({"sequence": 2, "events": 3, "duplicate": true}));
    let events = server.get(EVENTS).ok_lines();
    assert_eq!(
        (events.len(), &events[1]["id"], &events[1]["key"]),
        (3, &json!("request-42/1"), &json!("account-7"))
    );
    let reserved = ["Idempotency-Key: timer/1"];
    server.publish(&reserved, b"1").expect(400);
}

#[test]
fn readers_follow_and_resume_in_every_format() {
    let (_scratch, server) = start_fresh();
    let address = server.address();
    address.curl(EVENTS, "[0, 1, 2]").expect(200);
    let mut live = begin(address, &format!("GET {EVENTS}?from=-1&follow=true"), &[], b"");
    assert!(live.lines()[0].contains("\"sequence\":2,"));
    address.curl(EVENTS, "3").expect(200);
    assert!(live.lines()[0].ends_with("\"data\":3}"));

    let stream = ["Accept: text/event-stream", "Last-Event-ID: 1"];
    let mut browser = begin(address, &format!("GET {EVENTS}"), &stream, b"");
    assert!(browser.head.contains("text/event-stream"));
    let lines = browser.lines();
    assert_eq!(lines[0], "id: 2");
    assert!(lines[1].starts_with("data: {\"sequence\":2,") && lines[2].is_empty(), "{lines:?}");

    assert_eq!(address.get(&format!("{EVENTS}?from=1&limit=2&bare=true")).expect(200).text(), "1\n2\n");
    assert_eq!(address.get(&format!("{EVENTS}?from=10")).expect(200).text(), "");
    // Readers are disconnected when the server stops, and don't delay the shutdown.
    server.stop(Duration::from_secs(60)).expect("stopped");
    assert_eq!(live.end().body, b"");
}

#[test]
fn a_websocket_gets_each_event_as_a_message() {
    let (_scratch, server) = start_fresh();
    server.curl(EVENTS, "[1, 2]").expect(200);
    let url = format!("ws://{}{EVENTS}", server.address());
    let (mut socket, _) = tungstenite::connect(url).expect("connected");
    let mut next = || -> Value {
        serde_json::from_str(socket.read().expect("a message").to_text().expect("a text")).expect("JSON")
    };
    assert_eq!([next()["data"].clone(), next()["data"].clone()], [json!(1), json!(2)]);
    server.curl(EVENTS, "3").expect(200);
    assert_eq!(next()["sequence"], 2);
}

#[test]
fn data_stays_data() {
    let (_scratch, server) = start_fresh();
    let bytes = |data: &[u8]| server.publish(&["Content-Type: image/png"], data).expect(200);
    bytes(b"a\n{\"sequence\":9}");
    bytes(b"\xFF\x00");
    bytes(b"{\"a\":\n1}");
    server.curl(EVENTS, "{\"a\":\n\"<script>\"}").expect(200);
    let expected = [
        json!("a\n{\"sequence\":9}"),
        json!({"base64": "/wA="}),
        json!("{\"a\":\n1}"),
        json!({"a": "<script>"}),
    ];
    assert_eq!(data(&server), expected);
}

#[test]
fn pipelines_are_created_once_and_deleted_with_their_events() {
    let (_scratch, server) = start_fresh();
    let create = |definition: &str| server.curl("/api/v1/disruptor", definition);
    let created = create(r#"{"name": "audit"}"#).expect(201);
    assert_eq!(created.header("Location"), Some("/api/v1/disruptor/audit"));
    create("name: audit").expect(200);
    create(r#"{"name": "audit", "size": 1024}"#).expect(409);
    let wrong = create(r#"{"name": "../up", "size": 5}"#).expect(422).json();
    assert_eq!(wrong["problems"].as_array().expect("a list").len(), 2, "{wrong}");
    let checked = server.curl("/api/v1/validate", "{\"nmae\": 1}").ok_json();
    assert_eq!((&checked["valid"], &checked["problems"][0]["line"]), (&json!(false), &json!(1)), "{checked}");

    let both = r#"{"orders": [1], "audit": [2, 3]}"#;
    let published = server.curl("/api/v1/events/batch", both).ok_json();
    assert_eq!(published["audit"], json!({"sequence": 1, "events": 2}));
    let batch = server.curl("/api/v1/disruptor/audit/events/batch", "[4, 5, 6]").ok_json();
    assert_eq!(batch, json!({"sequence": 4, "events": 3}));
    server.curl("/api/v1/events/batch", r#"{"orders": [1], "odrers": [1]}"#).expect(404);
    assert_eq!(data(&server), [json!(1)], "nothing is published if a pipeline is missing");

    server.send("DELETE /api/v1/disruptor/audit", b"").expect(204);
    server.send("DELETE /api/v1/disruptor/audit", b"").expect(404);
    let missing = server.get("/api/v1/disruptor/audit/events").expect(404).json();
    assert!(missing["help"].as_str().expect("a text").contains("`orders`"), "{missing}");
    create("name: audit").expect(201);
    assert_eq!(server.get("/api/v1/disruptor/audit/events").expect(200).text(), "");
    let names: Vec<_> = server
        .get("/api/v1/disruptor")
        .json()
        .as_array()
        .expect("a list")
        .iter()
        .map(|pipeline| pipeline["name"].clone())
        .collect();
    assert_eq!(names, ["audit", "orders"]);
}

#[test]
fn tokens_allow_what_their_role_says() {
    let scratch = new_directory();
    let tokens =
        [Role::Read, Role::Write, Role::Admin].map(|role| Token::generate("test", role).expect("random"));
    let mut builder = local(&scratch);
    for (_, token) in &tokens {
        builder = builder.token(token.clone());
    }
    let server = builder.started();
    let bearer = tokens.map(|(secret, _)| format!("Authorization: Bearer {secret}"));
    let status =
        |request: &str, headers: &[&str], body: &str| server.call(request, headers, body.as_bytes()).status;
    let [read, write, admin] = bearer.each_ref().map(|header| header.as_str());
    let create = ("POST /api/v1/disruptor", r#"{"name": "orders"}"#);
    assert_eq!(
        [&[][..], &[read], &[write], &[admin]].map(|by| status(create.0, by, create.1)),
        [401, 403, 403, 201]
    );
    let publish = format!("POST {EVENTS}");
    assert_eq!([&[][..], &[read], &[write]].map(|by| status(&publish, by, "1")), [401, 403, 200]);
    let get = format!("GET {EVENTS}");
    assert_eq!(
        [&[][..], &["Authorization: Bearer x"], &[read]].map(|by| status(&get, by, "")),
        [401, 401, 200]
    );
    assert_eq!(status("GET /health", &[], ""), 200);
}

#[test]
fn other_machines_and_pages_of_other_sites_are_kept_out() {
    let scratch = new_directory();
    let open = Server::builder().bind("0.0.0.0:0").data(&scratch).start().expect_err("no tokens").to_string();
    assert!(open.contains("server.tokens"), "{open}");
    let server = start(&scratch);
    let publish = |header: &str| server.publish(&[header], b"1").status;
    assert_eq!(publish("Origin: http://evil.example"), 403);
    assert_eq!(publish("Host: evil.example"), 421);
    assert_eq!(publish(&format!("Origin: http://{}", server.address())), 200);
}

#[test]
fn pages_of_allowed_origins_can_publish() {
    let scratch = new_directory();
    let file = scratch.join("config.toml");
    let text = "server.origins = ['https://shop.example']\n[[pipelines]]\nname = 'orders'\n";
    write_file(&file, text);
    let builder = local(scratch.join("data")).config(&file);
    let server = builder.started();
    let preflight = |origin: &str| {
        let headers = [origin, "Access-Control-Request-Method: POST"];
        server.call(&format!("OPTIONS {EVENTS}"), &headers, b"")
    };
    let allowed = preflight("Origin: https://shop.example").expect(204);
    assert_eq!(allowed.header("access-control-allow-origin"), Some("https://shop.example"));
    preflight("Origin: https://evil.example").expect(403);
    let published = server.publish(&["Origin: https://shop.example"], b"1");
    assert_eq!(published.expect(200).header("access-control-allow-origin"), Some("https://shop.example"));
}

#[test]
fn stages_stay_stopped_after_a_restart_until_they_are_started() {
    let (scratch, mut server) = start_fresh();
    let definition = r#"{"name": "sums", "stages": {"check": {"filter": "true"}}}"#;
    server.curl("/api/v1/disruptor", definition).expect(201);
    for (action, state) in [("stop", "stopped"), ("start", "running")] {
        server.curl(&format!("/api/v1/disruptor/sums/{action}"), "").expect(200);
        server.stop(Duration::from_secs(30)).expect("stopped");
        server = start(&scratch);
        let details = server.get("/api/v1/disruptor/sums").ok_json();
        assert_eq!(details["status"]["state"], state);
    }
}

#[test]
fn a_server_with_a_certificate_speaks_https() {
    let scratch = new_directory();
    let made = rcgen::generate_simple_self_signed(["localhost".to_owned()]).expect("a certificate");
    let write = |name: &str, text: String| write_file(scratch.join(name), text);
    write("cert.pem", made.cert.pem());
    write("key.pem", made.signing_key.serialize_pem());
    let place = scratch.display();
    let tls = format!("[server.tls]\ncertificate = '{place}/cert.pem'\nkey = '{place}/key.pem'\n");
    write("config.toml", tls);
    let file = scratch.join("config.toml");
    let builder = local(scratch.join("data")).config(file);
    let server = builder.started();

    let mut roots = rustls::RootCertStore::empty();
    roots.add(made.cert.der().clone()).expect("valid");
    #[expect(deprecated, reason = "as the server")]
    let provider = rustls::crypto::ring::default_provider();
    let client = rustls::ClientConfig::builder_with_provider(provider.into())
        .with_safe_default_protocol_versions()
        .expect("versions")
        .with_root_certificates(roots)
        .with_no_client_auth();
    let name = "localhost".try_into().expect("a name");
    let session = rustls::ClientConnection::new(client.into(), name).expect("a session");
    let socket = TcpStream::connect(server.address()).expect("connected");
    let mut stream = rustls::StreamOwned::new(session, socket);
    write!(stream, "GET /health HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n").expect("sent");
    let mut answer = String::new();
    let _ = stream.read_to_string(&mut answer);
    assert!(answer.starts_with("HTTP/1.1 200 OK"), "{answer}");

    for (probe, status) in [("/health/live", 204), ("/health/ready", 200)] {
        assert_eq!(server.get(probe).status, status, "{probe} needs no TLS");
    }
    let plain = testkit::http::connect(server.address()).expect("connected");
    assert!(testkit::http::call_on(&plain, "GET /health", &[], b"").is_err(), "all else does");
}

#[test]
fn mistakes_in_requests_are_refused_with_cause_and_remedy() {
    let (_scratch, server) = start_fresh();
    for (request, headers, body, status) in [
        (format!("POST {EVENTS}?untl=risk"), &[][..], "1", 400),
        (format!("POST {EVENTS}?until=risk"), &[], "1", 404),
        (format!("POST {EVENTS}"), &[], "", 400),
        (format!("POST {EVENTS}"), &["Content-Encoding: br"], "1", 415),
        (format!("GET {EVENTS}?from=x"), &[], "", 400),
        ("POST /api/v1/disruptor/orders/dead/x".to_owned(), &[], "", 400),
        (format!("GET {EVENTS}?after=risk"), &[], "", 404),
        (format!("PUT {EVENTS}"), &[], "1", 405),
        ("GET /nothing".to_owned(), &[], "", 404),
    ] {
        let answer = server.call(&request, headers, body.as_bytes()).expect(status);
        assert_eq!(answer.header("content-type"), Some("application/problem+json"), "{request}");
        assert_eq!(answer.json()["status"], status, "{request}");
    }
}

#[test]
fn a_reload_takes_new_pipelines_and_keeps_the_old_settings_if_the_file_is_wrong() {
    let scratch = new_directory();
    let file = scratch.join("config.toml");
    let write = |text: &str| write_file(&file, text);
    write("[[pipelines]]\nname = 'orders'\n");
    let builder = local(scratch.join("data")).config(&file);
    let server = builder.started();
    let mut reader = begin(server.address(), &format!("GET {EVENTS}?follow=true"), &[], b"");
    write("[[pipelines]]\nname = 'orders'\n[[pipelines]]\nname = 'audit'\n");
    server.reload().expect("valid");
    server.get("/api/v1/disruptor/audit").expect(200);
    write("[[pipelines]]\nnmae = 'orders'\n");
    let error = server.reload().expect_err("a mistake").to_string();
    assert!(error.contains("config.toml:2:1") && error.contains("`name`"), "{error}");
    server.curl(EVENTS, "1").expect(200);
    assert_eq!(reader.lines().len(), 1, "the reader stays connected");
}

#[test]
fn a_reload_revokes_a_token_although_a_new_pipeline_cannot_be_created() {
    let scratch = new_directory();
    let file = scratch.join("config.json");
    let write = |config: Value| write_file(&file, config.to_string());
    let (old_secret, old_token) = Token::generate("old", Role::Admin).expect("a token");
    let (new_secret, new_token) = Token::generate("new", Role::Admin).expect("a token");
    write(json!({"server": {"tokens": [old_token]}}));
    let builder = local(scratch.join("data")).config(&file);
    let server = builder.started();
    // A file takes the place of the pipeline's directory.
    write_file(scratch.join("data/audit"), "");
    write(json!({"server": {"tokens": [new_token]}, "pipelines": [{"name": "audit"}]}));
    server.reload().expect_err("the pipeline can't be created");
    for (secret, status) in [(old_secret, 401), (new_secret, 200)] {
        let header = format!("Authorization: Bearer {secret}");
        server.call("GET /api/v1/disruptor", &[&header], b"").expect(status);
    }
}

#[test]
fn metrics_and_health_show_each_pipeline() {
    let (_scratch, server) = start_fresh();
    server.curl(EVENTS, "[1, 2]").expect(200);
    let metrics = server.get("/metrics").expect(200);
    assert!(
        metrics.text().contains("disruptor_pipeline_events_total{pipeline=\"orders\"} 2\n"),
        "{}",
        metrics.text()
    );
    assert_eq!(server.get("/health").ok_json()["healthy"], true);
    server.get("/api/v1/disruptor/orders/health").expect(200);
}

#[test]
fn a_pipeline_that_cannot_be_opened_leaves_the_others_working() {
    let (scratch, server) = start_fresh();
    server.curl("/api/v1/disruptor", "name: audit").expect(201);
    server.stop(Duration::from_secs(60)).expect("stopped");
    // Replace the directory with a file.
    let [stream, aside] = ["orders/stream", "orders/aside"].map(|path| scratch.join(path));
    std::fs::rename(&stream, &aside).expect("moved");
    write_file(&stream, "");

    let orders = disruptor_api::build!(Definition { name: "orders".to_owned(), ..Definition::default() });
    let builder = local(&scratch).definition(orders);
    let server = builder.started();
    server.curl("/api/v1/disruptor/audit/events", "1").expect(200);
    let refused = server.curl(EVENTS, "1").expect(503).json();
    assert!(refused["detail"].as_str().expect("a text").contains("stream"), "{refused}");
    let health = server.get("/health").expect(503).json();
    assert!(health["problems"]["orders"].is_string(), "{health}");

    remove_file(&stream);
    server.reload().expect("valid");
    assert!(server.curl(EVENTS, "1").expect(503).text().contains("is missing"));

    // Once the cause is fixed, a reload opens the pipeline.
    std::fs::rename(&aside, &stream).expect("moved");
    server.reload().expect("valid");
    server.curl(EVENTS, "1").expect(200);
    server.get("/health").expect(200);
}

#[test]
fn an_event_that_retention_has_removed_is_gone_and_the_answer_has_the_first_that_is_left() {
    let (_scratch, server) = start_fresh();
    let address = server.address();
    address.curl("/api/v1/disruptor", r#"{"name": "short", "retention": "1 MiB"}"#).expect(201);
    let events = "/api/v1/disruptor/short/events";
    let lines = format!("\"{}\"\n", "x".repeat(1000)).repeat(1000);
    let gone = (0..200).find_map(|_| {
        address.call(&format!("POST {events}"), &[LINES], lines.as_bytes()).expect(200);
        Some(address.get(&format!("{events}?from=0&limit=1"))).filter(|answer| answer.status != 200)
    });
    let gone = gone.expect("200 MB are more than it keeps").expect(410).json();
    let mut first = gone["first"].as_u64().expect("a sequence");
    // Retention runs in the background, and may remove more segments, even after a status was sent. The
    // problem is then the response's only line.
    let next = loop {
        let line = address.get(&format!("{events}?from={first}&limit=1")).json();
        if line["status"] != 410 {
            break line;
        }
        let later = line["first"].as_u64().expect("a sequence");
        assert!(first < later, "{line}");
        first = later;
    };
    assert_eq!(next["sequence"], first);
}

#[test]
fn a_reader_of_whatever_is_retained_gets_no_error_while_retention_removes_events() {
    let (_scratch, server) = start_fresh();
    let address = server.address();
    address.curl("/api/v1/disruptor", r#"{"name": "short", "retention": "1 MiB"}"#).expect(201);
    let events = "/api/v1/disruptor/short/events";
    let lines = format!("\"{}\"\n", "x".repeat(100_000)).repeat(10);
    let publisher = thread::spawn(move || {
        for _ in 0..100 {
            address.call(&format!("POST {events}"), &[LINES], lines.as_bytes()).expect(200);
        }
    });
    while !publisher.is_finished() {
        for query in ["limit=1", "limit=1&from=-100000", "limit=1&since=2020-01-01T00:00:00Z"] {
            for line in address.get(&format!("{events}?{query}")).ok_lines() {
                assert!(line["sequence"].is_u64(), "{query}: {line}");
            }
        }
    }
    publisher.join().expect("all events are published");
    let oldest = address.get(&format!("{events}?limit=1")).ok_json();
    assert!(oldest["sequence"].as_u64() > Some(0), "retention has removed nothing");
}

#[test]
fn a_client_that_sends_too_many_requests_is_told_when_to_come_again() {
    let scratch = new_directory();
    let builder = configured_in(&scratch, "config.toml", "server.limits.requests_per_second = 1\n");
    let server = builder.started();
    // On a busy machine, each of the first requests may land in a different second.
    let mut answers = (0..1_000).map(|_| server.get("/api/v1/version"));
    let refused = answers.find(|answer| answer.status != 200).expect("there were too many");
    assert_eq!((refused.status, refused.header("retry-after")), (429, Some("1")));
    assert!((0..100).all(|_| server.get("/health/live").status == 204), "a probe has no limit");
    let mut posts = (0..1_000).map(|_| testkit::http::call(server.address(), "POST /health/live", &[], b""));
    assert!(posts.any(|answer| answer.status == 429), "other methods check a token, so they have the limit");
}

#[test]
#[ignore = "a stress run"]
fn a_slow_reader_holds_up_nobody() {
    let (_scratch, server) = start_fresh();
    // This reader never reads what the server sends.
    let _slow = begin(server.address(), &format!("GET {EVENTS}?follow=true"), &[], b"");
    let lines = format!("\"{}\"\n", "x".repeat(1000)).repeat(10_000);
    let publisher = thread::spawn({
        let address = server.address();
        move || {
            for _ in 0..5 {
                address.publish(&[LINES], lines.as_bytes()).expect(200);
            }
        }
    });
    publisher.join().expect("all events are published");
    assert_eq!(server.get(&format!("{EVENTS}?from=-1")).lines()[0]["sequence"], 49_999);
    server.stop(Duration::from_secs(60)).expect("the reader doesn't hold up the stop either");
}

#[test]
fn stages_shape_what_clients_get() {
    let (_scratch, server) = start_fresh();
    let definition = "name: flow\nproducers: single\nflow: < journal -> check -> hide >\nstages:\n  check: \
    {filter: .n \
                      > 1}\n  hide: {map: del(.card)}\n";
    server.curl("/api/v1/disruptor", definition).expect(201);
    let events = "/api/v1/disruptor/flow/events";
    let outcome = |stage: &str, n: u8| {
        let address = format!("{events}?until={stage}");
        server.curl(&address, format!("{{\"n\": {n}, \"card\": 7}}")).ok_json()["outcome"].clone()
    };
    assert_eq!(
        [outcome("hide", 2), outcome("check", 1), outcome("hide", 1)],
        ["handled", "rejected", "withheld"]
    );
    let seen = server.get(&format!("{events}?after=hide")).ok_lines();
    assert_eq!((seen.len(), &seen[0]["data"]), (1, &json!({"n": 2})));
    let topology = server.get("/api/v1/disruptor/flow/topology").ok_json();
    assert_eq!(topology["flow"], "< journal -> check -> hide >");

    let wrong = "name: flow\nflow: <\n  journal -> chek >\nstages: {check: {filter: .a}}";
    let refused = server.curl("/api/v1/disruptor", wrong).expect(422).json();
    assert_eq!((&refused["problems"][0]["line"], &refused["help"]), (&json!(3), &json!("write `check`")));
}

#[test]
fn a_changed_definition_keeps_events_and_positions() {
    let (scratch, server) = start_fresh();
    let (address, path) = (server.address(), "/api/v1/disruptor/orders");
    address.curl(EVENTS, r#"{"quantity": 5}"#).expect(200);
    let change = |definition: &str| address.send(&format!("PUT {path}"), definition);
    let with_stage = r#"{"name": "orders", "stages": {"check": {"filter": ".quantity > 0"}}}"#;
    change(with_stage).expect(200);
    let published = address.curl(&format!("{EVENTS}?until=check"), r#"{"quantity": 0}"#).ok_json();
    assert_eq!((&published["sequence"], &published["outcome"]), (&json!(1), &json!("rejected")));
    let changed = change(&with_stage.replace("> 0", ">= 0")).ok_json();
    assert_eq!(changed["status"]["stages"][0]["position"], 2, "the stage goes on where it was");
    assert_eq!(data(&server).len(), 2);

    assert!(change(r#"{"name": "other"}"#).expect(422).text().contains("can't be changed"));
    assert!(change(r#"{"name": "orders", "size": 100}"#).expect(422).text().contains("100 slots"));
    assert_eq!(address.send("PUT /api/v1/disruptor/none", b"{}").status, 404);
    server.stop(Duration::from_secs(60)).expect("stopped");
    let server = local(&scratch).started();
    assert_eq!(server.get(path).ok_json()["definition"]["stages"]["check"]["filter"], ".quantity >= 0");
}

#[test]
fn a_broken_definition_on_the_disk_is_reported_with_its_file_and_the_remedy() {
    let scratch = new_directory();
    start(&scratch).stop(Duration::from_secs(60)).expect("stopped");
    let file = scratch.join("orders/pipeline.json");
    write_file(&file, "{\"name\": ");
    let server = local(&scratch).started();
    let health = server.get("/health").expect(503);
    assert!(health.text().contains("orders/pipeline.json:1:"), "{}", health.text());
    let answer = server.get("/api/v1/disruptor/orders").expect(503).json();
    assert!(answer["help"].as_str().is_some_and(|help| help.contains("restore this file")), "{answer}");
}
