//! The WebSocket of a service, frame by frame.

use std::collections::VecDeque;
use std::net::TcpStream;

use disruptor_api::wire::{Frame, Frames, VERSION};
use testkit::{LONG, write_file};
use tungstenite::client::IntoClientRequest;
use tungstenite::{HandshakeError, Message, WebSocket};

use super::*;
use crate::client::{Starting, new_directory};

pub(super) const HELLO: Frame<'_> = hello(VERSION, 7, None);

const fn hello(version: u16, client: u128, since: Option<i64>) -> Frame<'static> {
    Frame::Hello { version, client, since, silence_millis: 60_000, last_reply: None }
}

pub(super) struct Peer {
    socket: WebSocket<TcpStream>,
    /// The frames that have arrived, as JSON.
    received: VecDeque<Value>,
}

pub(super) fn encode(frames: &[Frame<'_>]) -> Vec<u8> {
    let mut message = Vec::new();
    frames.iter().for_each(|frame| frame.encode(&mut message));
    message
}

fn sale(number: u64, amount: i64) -> Vec<u8> {
    encode(&[Frame::Call { number, input: json!({"amount": amount}).to_string().as_bytes() }])
}

fn query(number: u64, name: &str, after: i64) -> Vec<u8> {
    encode(&[Frame::Query { number, after, timeout_millis: 60_000, name, body: b"" }])
}

impl Peer {
    /// Returns the status if the upgrade is refused.
    pub(super) fn upgrade(
        server: SocketAddr,
        query: &str,
        headers: &[(&'static str, &str)],
    ) -> Result<Self, u16> {
        let stream = TcpStream::connect(server).expect("connected");
        stream.set_read_timeout(Some(LONG)).and(stream.set_nodelay(true)).expect("set");
        let mut request = format!("ws://{server}{TILL}/connect{query}").into_client_request().expect("a URL");
        for (name, value) in headers {
            request.headers_mut().insert(*name, value.parse().expect("a header"));
        }
        match tungstenite::client(request, stream) {
            Ok((socket, _)) => Ok(Self { socket, received: VecDeque::new() }),
            Err(HandshakeError::Failure(tungstenite::Error::Http(response))) => {
                Err(response.status().as_u16())
            }
            Err(error) => panic!("{error}"),
        }
    }

    /// Returns the peer and its welcome.
    fn greet(mut self, client: u128, since: Option<i64>) -> (Self, Value) {
        self.send(encode(&[hello(VERSION + 1, client, since)]));
        let welcome = self.next();
        assert_eq!(welcome["version"], VERSION, "{welcome}");
        (self, welcome)
    }

    fn open(server: SocketAddr, client: u128, since: Option<i64>) -> (Self, Value) {
        Self::upgrade(server, "", &[]).expect("upgraded").greet(client, since)
    }

    pub(super) fn send(&mut self, message: Vec<u8>) {
        self.socket.send(Message::binary(message)).expect("sent");
    }

    /// Returns the next frame, the close code, or null if the connection has broken.
    pub(super) fn next(&mut self) -> Value {
        while self.received.is_empty() {
            let message = match self.socket.read() {
                Ok(Message::Close(frame)) => return json!({"close": frame.map(|it| u16::from(it.code))}),
                Ok(message) => message.into_data(),
                Err(tungstenite::Error::Io(error)) if error.kind() == std::io::ErrorKind::WouldBlock => {
                    panic!("no frame has arrived")
                }
                Err(_) => return Value::Null,
            };
            let frames = Frames::new(&message).map(|frame| frame.expect("a frame"));
            self.received.extend(frames.filter(|it| !matches!(it, Frame::Heartbeat { .. })).map(describe));
        }
        self.received.pop_front().expect("there is one")
    }

    /// Returns the next outcomes by their number: a reply, or the code of a problem.
    pub(super) fn outcomes(&mut self, count: usize) -> Vec<Value> {
        let mut frames: Vec<_> = (0..count).map(|_| self.next()).collect();
        assert!(frames.iter().all(|frame| frame["number"].is_u64()), "{frames:?}");
        frames.sort_by_key(|frame| frame["number"].as_u64());
        frames.iter().map(|it| it["payload"].get("code").unwrap_or(&it["payload"]).clone()).collect()
    }

    /// Returns the problem that ends the connection.
    pub(super) fn error(&mut self) -> Value {
        let error =
            std::iter::repeat_with(|| self.next()).find(|it| it["version"].is_null()).expect("endless");
        let status = error["error"]["status"].as_u64().unwrap_or_else(|| panic!("{error}"));
        assert_eq!(self.next(), json!({"close": 4000 + status}));
        error["error"].clone()
    }
}

fn describe(frame: Frame<'_>) -> Value {
    let parse = |text| serde_json::from_slice::<Value>(text).expect("JSON");
    match frame {
        Frame::Welcome { version, credit, sequence, .. } => {
            json!({"version": version, "credit": credit, "sequence": sequence})
        }
        Frame::Reply(it) | Frame::Answer(it) => {
            json!({"kind": frame.kind(), "number": it.number, "sequence": it.sequence, "payload": parse(it.payload)})
        }
        Frame::Error { problem } => json!({"error": parse(problem)}),
        Frame::Session { session, .. } => json!({"session": session}),
        Frame::Message { payload, .. } => json!({"message": parse(payload)}),
        Frame::Closed { missed, reason } => json!({"closed": str::from_utf8(reason).ok(), "missed": missed}),
        frame => panic!("{frame:?}"),
    }
}

fn configured(scratch: &Path, config: &Value) -> Builder {
    write_file(scratch.join("config.json"), config.to_string());
    builder(&scratch.join("data"), &Arc::default(), 1).config(scratch.join("config.json"))
}

#[test]
fn calls_are_applied_in_order_and_a_refused_call_affects_no_other() {
    let scratch = new_directory();
    let config = json!({"pipelines": [{"name": "till", "max_event": "1 KiB"}]});
    let server = configured(&scratch, &config).started();
    let (mut peer, _) = Peer::open(server.address(), 1, None);
    let refused =
        [(1, &b"{"[..]), (2, b""), (3, &[b' '; 2000])].map(|(number, input)| Frame::Call { number, input });
    peer.send([sale(0, 5), encode(&refused), sale(4, 1), sale(9, 2)].concat());
    let (invalid, too_large) = (json!("invalid_input"), json!("too_large"));
    assert_eq!(peer.outcomes(6), [json!(5), invalid.clone(), invalid, too_large, json!(6), json!(8)]);
    peer.send([query(0, "double", -1), query(1, "", -1), query(2, "triple", -1)].concat());
    assert_eq!(peer.outcomes(3), [json!(16), json!(8), json!("not_found")]);
    assert_eq!(amounts(server.address(), "till", ""), [5, 1, 2]);
    assert_eq!(metric(server.address(), "http_answers_total{status=\"4xx\"}"), Some(4.0));

    let plain = server.get(&format!("{TILL}/connect")).expect(400);
    assert!(plain.text().contains("cannot open a WebSocket"), "{}", plain.text());
    assert_eq!(code(server.get(&format!("{TILL}-outputs/connect"))), (404, "not_service".into()));
    peer.send(encode(&[Frame::Call { number: 10, input: &[b' '; 70_000] }]));
    assert_eq!(peer.error()["code"], "too_large");
}

#[test]
fn a_query_that_waits_holds_up_no_call_and_no_shutdown() {
    let scratch = new_directory();
    let server = start(&scratch, &Arc::default());
    let (mut peer, _) = Peer::open(server.address(), 1, None);
    peer.send([query(0, "double", i64::MAX), sale(0, 5)].concat());
    let reply = peer.next();
    assert_eq!((&reply["kind"], &reply["payload"]), (&json!(130), &json!(5)));
    let stopping = std::thread::spawn(move || server.stop(LONG).expect("stopped"));
    assert_eq!(peer.next()["payload"]["detail"], "the server is stopping");
    assert_eq!(peer.error()["status"], 503);
    drop(peer);
    stopping.join().expect("no panic");
}

#[test]
fn a_new_connection_ends_the_old_one_and_gets_its_replies_even_after_a_restart() {
    let (scratch, build) = (new_directory(), Arc::<Build>::default());
    let server = start(&scratch, &build);
    let (mut old, welcome) = Peer::open(server.address(), 1, None);
    let since = welcome["sequence"].as_i64();
    old.send([sale(0, 5), sale(1, 2)].concat());
    assert_eq!(old.outcomes(2), [5, 7]);
    let (mut new, _) = Peer::open(server.address(), 1, since);
    assert!(old.error()["status"].as_u64() > Some(502));
    let respelt = Frame::Call { number: 1, input: br#"{ "amount": 2 }"# };
    new.send([encode(&[Frame::Ack { below: 1 }, respelt]), sale(2, 1)].concat());
    assert_eq!(new.outcomes(2), [7, 8]);

    build.blocks.store(true, SeqCst);
    new.send(sale(3, SLOW));
    until("the call is logged", || amounts(server.address(), "till", "").len() == 4);
    let address = server.address();
    let stopping = std::thread::spawn(move || server.stop(LONG).expect("stopped"));
    until("the server stops listening", || TcpStream::connect(address).is_err());
    build.blocks.store(false, SeqCst);
    assert_eq!(new.outcomes(1), [8 + SLOW], "a shutdown answers the calls in flight");
    assert_eq!(new.error()["detail"], "the server is stopping");
    drop((old, new));
    stopping.join().expect("no panic");

    let server = start(&scratch, &build);
    let (mut peer, _) = Peer::open(server.address(), 1, since);
    peer.send([encode(&[Frame::Ack { below: 2 }]), sale(2, 1), sale(3, SLOW), sale(4, 1)].concat());
    assert_eq!(peer.outcomes(3), [8, 8 + SLOW, 9 + SLOW]);
}

#[test]
fn a_copy_of_a_client_gets_no_reply_to_another_call() {
    let scratch = new_directory();
    let server = start(&scratch, &Arc::default());
    let (mut original, _) = Peer::open(server.address(), 1, None);
    original.send([sale(0, 5), sale(1, 2), sale(2, 1)].concat());
    assert_eq!(original.outcomes(3), [5, 7, 8]);
    let (mut copy, _) = Peer::open(server.address(), 1, None);
    copy.send(
        [sale(0, 6), sale(1, 2), encode(&[Frame::Call { number: 2, input: b"{" }]), sale(3, 10)].concat(),
    );
    let reused = json!("idempotency_key_reused");
    assert_eq!(copy.outcomes(4), [reused.clone(), json!(7), reused, json!(18)]);
    assert_eq!(amounts(server.address(), "till", ""), [5, 2, 1, 10]);
}

#[test]
fn an_invalid_handshake_is_refused_as_rfc_6455_says() {
    let scratch = new_directory();
    let server = start(&scratch, &Arc::default());
    for route in ["connect", "events"] {
        let shake = |version: &str, key: &str| {
            let (version, key) =
                (format!("Sec-WebSocket-Version: {version}"), format!("Sec-WebSocket-Key: {key}"));
            let headers = ["Connection: Upgrade", "Upgrade: websocket", &version, &key];
            server.call(&format!("GET {TILL}/{route}"), &headers, b"").expect(400)
        };
        assert_eq!(shake("8", "AAAAAAAAAAAAAAAAAAAAAA==").header("sec-websocket-version"), Some("13"));
        assert!(shake("13", "abc").text().contains("16 random bytes"));
    }
}

#[test]
fn a_violation_ends_the_connection_with_its_place_its_cause_and_the_fix() {
    let scratch = new_directory();
    let server = start(&scratch, &Arc::default());
    let credit = Peer::open(server.address(), 1, None).1["credit"].as_u64().expect("a credit");
    let ack = |below| encode(&[Frame::Ack { below }]);
    let after_hello = |bytes: &[u8]| Message::binary([&encode(&[HELLO]), bytes].concat());
    for (message, expected) in [
        (Message::text("hello"), "the message is text"),
        (Message::binary(sale(0, 1)), "message 1, byte 0: the first frame isn't a hello"),
        (Message::binary(encode(&[hello(0, 1, None)])), "no version 0"),
        (after_hello(&encode(&[HELLO])), "byte 51: this is a second hello"),
        (after_hello(b"\x01\0"), "byte 51: a frame's length has 4 bytes"),
        (
            after_hello(&[sale(0, 1), b"\xff\xff\xff\xff\x02".to_vec()].concat()),
            "byte 76: the frame's length is 4294967295",
        ),
        (after_hello(b"\0\0\0\0"), "has no kind"),
        (after_hello(b"\x02\0\0\0\x02\0"), "kind 2 ends within its `number`"),
        (after_hello(b"\x01\0\0\0\x63"), "can't send frames of kind 99"),
        (after_hello(&sale(credit, 1)), "exceeds the credit"),
        (after_hello(&[ack(u64::MAX), sale(u64::MAX, 1)].concat()), "exceeds the credit"),
        (after_hello(&[ack(5), sale(4, 1)].concat()), "needs at least 5"),
        (after_hello(&[ack(5), ack(4)].concat()), "lower than the earlier one"),
    ] {
        let mut peer = Peer::upgrade(server.address(), "", &[]).expect("upgraded");
        peer.socket.send(message).expect("sent");
        let error = peer.error();
        let is_explained =
            error["detail"].as_str().is_some_and(|it| it.contains(expected)) && error["help"].is_string();
        assert!(is_explained && error["status"] == 400, "{expected}: {error}");
    }
    let (mut peer, _) = Peer::open(server.address(), 2, None);
    peer.send([sale(credit - 1, 3), sale(credit - 1, 3)].concat());
    assert_eq!(peer.outcomes(1), [3], "nothing else was applied");
    assert!(peer.error()["detail"].as_str().is_some_and(|it| it.starts_with("message 2, byte 25")));
}

#[test]
fn a_client_may_acknowledge_calls_whose_replies_it_has_not_read() {
    let scratch = new_directory();
    let server = start(&scratch, &Arc::default());
    let (mut peer, welcome) = Peer::open(server.address(), 1, None);
    let calls = welcome["credit"].as_u64().expect("a credit") + 100;
    peer.send(
        (0..calls)
            .flat_map(|number| [encode(&[Frame::Ack { below: number }]), sale(number, 1)].concat())
            .collect(),
    );
    assert_eq!(peer.outcomes(calls as usize), Vec::from_iter(1..=calls));
}

#[test]
fn a_client_that_does_not_read_stalls_only_itself_and_is_dropped() {
    const CALLS: u64 = 2_000;
    static SHOWN: AtomicI64 = AtomicI64::new(0);
    let scratch = new_directory();
    let show = |total: i64| {
        SHOWN.fetch_add(1, SeqCst);
        if total == 0 { " ".repeat(1 << 17) } else { total.to_string() }
    };
    let service = Till { sum: Sum(0, Arc::default()) }.service();
    let till = Served::with_formats(service, |body| Ok(serde_json::from_slice(body)?), show);
    let config = scratch.join("config.toml");
    write_file(&config, "server.limits.read_timeout = '300 ms'");
    let server = plain(&scratch.join("data")).config(config).service("till", till).started();
    let address = server.address();
    let open = |message: Vec<u8>| {
        let mut peer = Peer::upgrade(address, "", &[]).expect("upgraded");
        peer.send(message);
        peer
    };
    let mut stalled =
        open(encode(&[HELLO]).into_iter().chain((0..CALLS).flat_map(|number| sale(number, 0))).collect());
    until("the first replies are sent", || SHOWN.load(SeqCst) > 0);
    let mut other = open([encode(&[hello(VERSION, 8, None)]), sale(0, 5)].concat());
    assert_eq!((other.next()["version"].clone(), other.outcomes(1)), (json!(VERSION), vec![json!("5")]));
    assert_eq!(other.next(), json!({"close": 1000}), "an idle connection is closed");
    until("the client is dropped", || stalled.socket.send(Message::Ping(Vec::new().into())).is_err());
    assert!(SHOWN.load(SeqCst) < CALLS as i64 / 4, "only the socket's buffers were filled: {SHOWN:?}");
}

#[test]
fn a_large_message_needs_memory_and_its_buffer_gives_way_to_other_requests() {
    let scratch = new_directory();
    let config =
        json!({"server": {"memory": "16 MiB"}, "pipelines": [{"name": "till", "max_event": "16 MiB"}]});
    let server = configured(&scratch, &config).started();
    let address = server.address();
    let large = [&b"{\"amount\":1}"[..], &[b' '; 3 << 20]].concat();
    let (mut holder, _) = Peer::open(address, 1, None);
    holder.send(encode(&[Frame::Call { number: 0, input: &large }]));
    assert_eq!(holder.outcomes(1), [1]);
    let (mut late, _) = Peer::open(address, 2, None);
    late.send(encode(&[Frame::Call { number: 0, input: &large }]));
    assert_eq!(late.error()["code"], "memory_full");
    let waiting = std::thread::spawn(move || address.curl(&format!("{TILL}/call"), large));
    assert_eq!(holder.error()["code"], "memory_full");
    drop(holder);
    assert_eq!(waiting.join().expect("no panic").ok_json()["reply"], 2);
}

#[test]
fn each_call_counts_against_the_rate_limit_and_waits_instead_of_failing() {
    let scratch = new_directory();
    let config = json!({"server": {"limits": {"requests_per_second": 20}}});
    let server = configured(&scratch, &config).started();
    let started = std::time::Instant::now();
    let (mut peer, _) = Peer::open(server.address(), 1, None);
    peer.send((0..25).flat_map(|number| sale(number, 1)).collect());
    assert_eq!(peer.outcomes(25), Vec::from_iter(1..=25));
    // A slow machine can only make this longer.
    assert!(started.elapsed() >= Duration::from_secs(1), "the calls were spread over two seconds");
}

#[test]
fn calls_need_a_token_that_may_write_or_its_ticket_for_connecting() {
    let scratch = new_directory();
    let [(write, mut writer), (read, reader)] =
        [Role::Write, Role::Read].map(|role| Token::generate("shop", role).expect("random"));
    let [write, read] = [write, read].map(|secret| format!("Bearer {secret}"));
    let config =
        |writer: &Token| json!({"server": {"tokens": [writer, reader], "origins": ["https://shop.example"]}});
    let server = configured(&scratch, &config(&writer)).started();
    let address = server.address();
    let ticket = |query: &str| {
        let answer =
            address.call(&format!("POST {TILL}/tickets{query}"), &[&format!("Authorization: {write}")], b"");
        format!("?ticket={}", answer.ok_json()["ticket"].as_str().expect("a ticket"))
    };
    let (for_events, for_calls) = (ticket(""), ticket("?connect=true"));
    assert_eq!(Peer::upgrade(address, "", &[]).err(), Some(401));
    assert_eq!(Peer::upgrade(address, &for_events, &[]).err(), Some(401));
    assert_eq!(Peer::upgrade(address, &for_calls, &[("origin", "https://other.example")]).err(), Some(403));
    address.get(&format!("{TILL}/events{for_calls}")).expect(401);

    let browser = Peer::upgrade(address, &for_calls, &[("origin", "https://shop.example")]);
    let (mut browser, _) = browser.expect("upgraded").greet(1, None);
    // A token that may only query doesn't end the connection of the client whose id it names.
    let (mut reading, _) =
        Peer::upgrade(address, "", &[("authorization", &read)]).expect("upgraded").greet(1, None);
    browser.send(sale(0, 5));
    assert_eq!(browser.outcomes(1), [5]);
    reading.send([sale(0, 1), query(1, "double", -1)].concat());
    assert_eq!(reading.outcomes(2), [json!("forbidden"), json!(10)]);

    writer.role = Role::Read;
    write_file(scratch.join("config.json"), config(&writer).to_string());
    server.reload().expect("reloaded");
    assert_eq!(browser.next(), Value::Null);
    reading.send(query(0, "double", -1));
    assert_eq!(reading.outcomes(1), [10]);
}
