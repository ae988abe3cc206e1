//! Tests of the `nats` stage. They need a NATS server: `ci/nats cargo test -p disruptor-server --test stages
//! -- --ignored`.

use std::fs;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::path::Path;
use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine};
use disruptor_server::pipeline::{Allowed, Pipeline, StageKinds};
use serde_json::{Value, json};
use testkit::{LONG, Nats, within, write_file};

use crate::{
    await_error, calling, create, definition, first_stage, new_directory, process, publish, reopen, settle,
    stop,
};

/// A nats-server with JetStream that requires a login.
struct Server {
    nats: Nats,
    port: u16,
}

impl Server {
    fn start(data: &Path) -> Self {
        Self::start_with(data, "authorization: {user: gateway, password: secret}")
    }

    fn start_with(data: &Path, config: &str) -> Self {
        let nats = Nats::start(&data.join("nats"), &format!("{}\n{config}", Nats::JETSTREAM));
        Self { port: nats.port(), nats }
    }

    /// Returns once the server has the subscription.
    fn subscribe(&self, subject: &str) -> Client {
        let mut socket = TcpStream::connect(("127.0.0.1", self.port)).expect("connected");
        socket.set_read_timeout(Some(LONG)).expect("set");
        let login = json!({"user": "gateway", "pass": "secret", "headers": true, "verbose": false});
        write!(socket, "CONNECT {login}\r\nSUB {subject} 1\r\nPING\r\n").expect("sent");
        let mut client = Client(BufReader::new(socket));
        client.await_line("PONG");
        client
    }

    /// Calls a method of JetStream's API on the stream `ORDERS`.
    fn jetstream(&self, method: &str, request: &Value) -> Value {
        let (mut client, request) = (self.subscribe("reply"), request.to_string());
        let head = format!("PUB $JS.API.STREAM.{method}.ORDERS reply {}", request.len());
        write!(client.0.get_mut(), "{head}\r\n{request}\r\n").expect("sent");
        let response: Value = serde_json::from_str(&client.next().payload).expect("JSON");
        assert!(response["error"].is_null(), "{response}");
        response
    }

    /// Returns the payload that the stream `ORDERS` has at this sequence.
    fn stored(&self, sequence: u64) -> String {
        let response = self.jetstream("MSG.GET", &json!({"seq": sequence}));
        let payload = BASE64_STANDARD.decode(response["message"]["data"].as_str().expect("a payload"));
        String::from_utf8(payload.expect("base64")).expect("UTF-8")
    }

    fn kinds(&self) -> StageKinds {
        calling(format!("127.0.0.1:{}", self.port))
    }

    fn text(&self, more: &str) -> String {
        let url = format!("url: 'nats://127.0.0.1:{}'", self.port);
        let login = "user: gateway, password: secret";
        // JetStream is the default.
        let more =
            more.strip_prefix(", jetstream: true").map_or(format!(", jetstream: false{more}"), str::to_owned);
        format!("name: orders\nstages: {{notify: {{nats: {{{url}, {login}, subject: orders.new{more}}}}}}}")
    }
}

/// A connection that speaks the text protocol of NATS.
struct Client(BufReader<TcpStream>);

struct Message {
    subject: String,
    headers: String,
    payload: String,
}

impl Client {
    /// Returns the next line whose first word ends with `operation`.
    fn await_line(&mut self, operation: &str) -> String {
        loop {
            let mut line = String::new();
            self.0.read_line(&mut line).expect("a line");
            match line.split_whitespace().next().expect("the connection is open") {
                "-ERR" => panic!("{line}"),
                "PING" => self.0.get_mut().write_all(b"PONG\r\n").expect("sent"),
                word if word.ends_with(operation) => return line,
                _ => {}
            }
        }
    }

    /// Reads `MSG SUBJECT … BYTES` or `HMSG SUBJECT … HEADER_BYTES BYTES`, and the bytes that follow.
    fn next(&mut self) -> Message {
        let line = self.await_line("MSG");
        let mut words: Vec<_> = line.split_whitespace().collect();
        let mut last_number = || words.pop().and_then(|it| it.parse::<usize>().ok()).expect("a size");
        let mut bytes = vec![0; last_number()];
        let header_bytes = if line.starts_with('H') { last_number() } else { 0 };
        self.0.read_exact(&mut bytes).and_then(|()| self.0.read_exact(&mut [0; 2])).expect("a message");
        let mut headers = String::from_utf8(bytes).expect("UTF-8");
        let payload = headers.split_off(header_bytes);
        Message { subject: words[1].to_owned(), headers, payload }
    }
}

#[test]
#[ignore = "needs nats-server: ci/nats sets NATS_SERVER"]
fn nats_gets_events_in_order() {
    within("NATS gets events in order", || {
        let scratch = new_directory();
        let server = Server::start(&scratch);
        let mut subscriber = server.subscribe("orders.>");
        let pipeline = create(&scratch.join("orders"), &server.text(", batch: 7"), &server.kinds());
        process(&pipeline, 0..100);
        for n in 0..100 {
            let Message { subject, headers, payload } = subscriber.next();
            assert_eq!((subject.as_str(), payload), ("orders.new", n.to_string()));
            assert!(headers.contains(&format!("\r\nDisruptor-Sequence: {n}\r\n")), "{headers}");
        }
        let shown = serde_json::to_string(pipeline.spec()).expect("JSON");
        assert!(!shown.contains("secret"), "{shown}");
    });
}

#[test]
#[ignore = "needs nats-server: ci/nats sets NATS_SERVER"]
fn jetstream_has_each_event_once_after_restarts_on_both_sides() {
    within("JetStream has each event once after restarts on both sides", || {
        let scratch = new_directory();
        let mut server = Server::start(&scratch);
        let place = scratch.join("orders");
        let (text, kinds) = (server.text(", jetstream: true, timeout: 500 ms"), server.kinds());
        let pipeline = create(&place, &text, &kinds);
        publish(&pipeline, 0..10);
        await_error(&pipeline, "no JetStream stream");
        server.jetstream("CREATE", &json!({"name": "ORDERS", "subjects": ["orders.>"]}));
        settle(&pipeline);

        // The NATS server is down for a while.
        server.nats.kill();
        publish(&pipeline, 10..20);
        server.nats.resume();
        settle(&pipeline);

        // Simulate a crash before the position was stored.
        stop(&pipeline);
        drop(pipeline);
        fs::remove_dir_all(place.join("stream/consumers/notify")).expect("removed");
        let pipeline = reopen(&place, &kinds);
        process(&pipeline, ["20"]);
        let count = server.jetstream("INFO", &json!({}))["state"]["messages"].as_u64().expect("a count");
        let found: Vec<_> = (1..=count).map(|sequence| server.stored(sequence)).collect();
        assert_eq!(found, (0..=20).map(|n| n.to_string()).collect::<Vec<_>>());
    });
}

/// A user `stage` who may publish to `orders.new`, and do nothing else.
const RESTRICTED: &str = r#"max_payload: 1000
authorization: {users: [
    {user: gateway, password: secret}
    {user: stage, password: secret, permissions: {publish: "orders.new", subscribe: {deny: ">"}}}
]}"#;

#[test]
#[ignore = "needs nats-server: ci/nats sets NATS_SERVER"]
fn permission_to_publish_is_enough_and_refusals_are_not_handled() {
    within("the permission to publish is enough, and refusals aren't handled", || {
        let scratch = new_directory();
        let server = Server::start_with(&scratch, RESTRICTED);
        let mut subscriber = server.subscribe("orders.>");
        let start = |name: &str, text: String| {
            let text = text.replace("gateway", "stage").replace("name: orders", &format!("name: {name}"));
            let pipeline = create(&scratch.join(name), &text, &server.kinds());
            publish(&pipeline, ["1".to_owned(), "2".repeat(990), "3".to_owned()]);
            pipeline
        };
        for (name, text, error) in [
            ("subject", server.text("").replace("orders.new", "orders.old"), "Violation for Publish"),
            ("acks", server.text(", jetstream: true"), "permission to subscribe to `_INBOX.>`"),
            ("login", server.text("").replace("secret", "wrong"), "Authorization Violation"),
        ] {
            let refused = start(name, text);
            await_error(&refused, error);
            assert_eq!(first_stage(&refused).position, 0, "{name}");
        }
        let allowed = start("allowed", server.text(""));
        settle(&allowed);
        let status = first_stage(&allowed);
        assert_eq!((status.handled, status.failed), (2, 1), "one is larger than `max_payload`");
        for expected in ["1", "3"] {
            assert_eq!(subscriber.next().payload, expected);
        }
    });
}

#[test]
#[ignore = "needs nats-server: ci/nats sets NATS_SERVER"]
fn full_stream_makes_the_stage_wait_and_a_large_message_does_not() {
    within("a full stream makes the stage wait, and a large message doesn't", || {
        let scratch = new_directory();
        let server = Server::start(&scratch);
        let stream = json!({
            "name": "ORDERS", "subjects": ["orders.>"], "max_msgs": 1, "max_msg_size": 200, "discard": "new",
            "duplicate_window": Duration::from_millis(100).as_nanos(),
        });
        server.jetstream("CREATE", &stream);
        let text = server.text(", jetstream: true");
        let pipeline = create(&scratch.join("orders"), &text, &server.kinds());
        process(&pipeline, ["1".repeat(300)]);
        assert_eq!(first_stage(&pipeline).failed, 1);
        // The JetStream stream accepts the first event of this batch, and the event's id soon leaves the
        // duplicate window.
        pipeline.stop(LONG);
        publish(&pipeline, ["2", "3"]);
        pipeline.start();
        await_error(&pipeline, "maximum messages");
        server.jetstream("PURGE", &json!({}));
        settle(&pipeline);
        let status = first_stage(&pipeline);
        assert_eq!((status.handled, status.failed), (2, 0));
        assert_eq!(server.stored(2), "3");
    });
}

#[test]
#[ignore = "needs nats-server: ci/nats sets NATS_SERVER"]
fn tls_needs_a_trusted_certificate() {
    within("TLS needs a trusted certificate", || {
        let scratch = new_directory();
        let own = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).expect("a certificate");
        let (certificate, key) = (scratch.join("cert.pem"), scratch.join("key.pem"));
        write_file(&certificate, own.cert.pem());
        write_file(&key, own.signing_key.serialize_pem());
        let config = format!("tls: {{cert_file: {certificate:?}, key_file: {key:?}}}");
        let server = Server::start_with(&scratch, &config);
        let (place, mut kinds) = (scratch.join("orders"), server.kinds());
        let pipeline = create(&place, &server.text("").replace("nats://", "tls://"), &kinds);
        publish(&pipeline, ["1"]);
        await_error(&pipeline, "certificate");
        pipeline.stop(LONG);
        drop(pipeline);
        let targets = vec!["127.0.0.1".to_owned()];
        kinds.allow(&Allowed { targets, ca_files: vec![certificate], ..Allowed::default() }).expect("valid");
        let pipeline = reopen(&place, &kinds);
        settle(&pipeline);
        assert_eq!(first_stage(&pipeline).handled, 1);
    });
}

#[test]
fn nats_needs_the_operators_permission_and_a_right_definition() {
    let mistakes = |stage: &str| {
        let text = format!("name: a\nstages: {{notify: {{nats: {stage}}}}}");
        let kinds = calling("127.0.0.1:4222");
        let problems = Pipeline::validate(&definition(&text), &kinds).err().unwrap_or_default();
        let place = |it: &disruptor_server::api::Problem| it.pointer.clone().expect("a place");
        problems.iter().map(|it| place(it).replace("/stages/notify/nats/", "")).collect::<Vec<_>>()
    };
    assert_eq!(mistakes("{url: 'nats://127.0.0.1', subject: a.b}"), Vec::<String>::new());
    assert_eq!(mistakes("{url: 'nats://127.0.0.1:4223', subject: a}"), ["url"]);
    assert_eq!(mistakes("{url: 'http://127.0.0.1:4222', subject: a}"), ["url"]);
    assert_eq!(
        mistakes("{url: 'nats://127.0.0.1', subject: a.*, user: b, batch: 0}"),
        ["subject", "user", "batch"]
    );
}
