//! The client against real servers, including ones that restart, lose responses, redirect, or require a
//! token.

mod backup;
mod history;
mod routes;
mod service;

use std::fs;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;
use std::time::Duration;

use disruptor_client::{Client, Definition, Error, Outcome, PipelineState, Stage};
use disruptor_server::{Role, Server, Token};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct Order {
    side: String,
    quantity: u32,
}

fn order(quantity: u32) -> Order {
    Order { side: "sell".to_owned(), quantity }
}

fn start(data: &Path, address: &str) -> Server {
    Server::builder().bind(address).data(data).start().expect("started")
}

/// Starts a server with a pipeline `orders`, whose filter passes orders that have a quantity.
fn orders() -> (tempfile::TempDir, Server, Client) {
    let scratch = tempfile::tempdir().expect("a directory");

    // A test restarts the server at its address.
    let server = start(scratch.path(), &format!("127.0.0.1:{}", testkit::free_port()));
    let client = Client::new(server.address().to_string()).expect("an address");
    let definition = Definition::new("orders").stage("check", Stage::filter(".quantity > 0"));
    client.create(&definition).expect("created");
    (scratch, server, client)
}

/// Accepts connections, and passes each connection and its number to `serve`.
fn listen(serve: impl Fn(TcpStream, usize) + Send + Sync + 'static) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").expect("bound");
    let address = listener.local_addr().expect("an address");
    let serve = Arc::new(serve);
    thread::spawn(move || {
        for (number, stream) in listener.incoming().enumerate() {
            let serve = Arc::clone(&serve);
            let stream = stream.expect("a connection");
            thread::spawn(move || serve(stream, number));
        }
    });
    address
}

/// Writes a self-signed `certificate.pem`, its `key.pem`, and a `server.json` that uses them.
fn write_tls_config(directory: &Path) {
    let path = |name| directory.join(name);
    let made = rcgen::generate_simple_self_signed(["localhost".to_owned()]).expect("a certificate");
    fs::write(path("certificate.pem"), made.cert.pem()).expect("written");
    fs::write(path("key.pem"), made.signing_key.serialize_pem()).expect("written");
    let config = json!({"server": {"tls": {"certificate": path("certificate.pem"), "key": path("key.pem")}}});
    fs::write(path("server.json"), config.to_string()).expect("written");
}

/// Reads a request with its body.
fn read_request(stream: &TcpStream) -> Vec<u8> {
    let (mut reader, mut request, mut length) = (BufReader::new(stream), Vec::new(), 0);
    loop {
        let mut line = String::new();
        reader.read_line(&mut line).expect("a line");
        if let Some(value) = line.to_lowercase().strip_prefix("content-length:") {
            length = value.trim().parse().expect("a number");
        }
        request.extend(line.as_bytes());
        if line.trim().is_empty() {
            break;
        }
    }
    let mut body = vec![0; length];
    reader.read_exact(&mut body).expect("the body");
    [request, body].concat()
}

#[test]
fn events_of_any_type_are_published_and_read_again() {
    let (_scratch, _server, client) = orders();
    let orders = client.pipeline("orders");
    assert_eq!(orders.publish(&order(5)).expect("published").sequence, 0);
    let all = orders.publish_all((0..25_000).map(order)).expect("published");
    assert_eq!((all.sequence, all.events), (25_000, 25_000));
    let published = orders.message().key("acc-7").kind("order").until("check", Duration::from_secs(30));
    assert_eq!(published.publish(&order(0)).expect("published").outcome, Some(Outcome::Rejected));
    // `publish` treats an array as a single event.
    assert_eq!(orders.publish(&[1, 2]).expect("published").events, 1);

    let read: Vec<_> = orders.read().from(24_999).limit(2).events::<Order>().map(Result::unwrap).collect();
    assert_eq!((read[0].sequence, &read[0].data), (24_999, &order(24_998)));
    let last: Vec<_> = orders.read().last(2).events::<Value>().map(Result::unwrap).collect();
    assert_eq!((last[0].key.as_deref(), &last[1].data), (Some("acc-7"), &json!([1, 2])));
    let wrong = orders.read().last(1).events::<Order>().next().expect("an event").expect_err("no order");
    assert!(wrong.to_string().contains("event 25002 doesn't fit"), "{wrong}");
    // The filter has dropped the first of the 25,000 events, and the last two events.
    assert_eq!(orders.read().after("check").events::<Order>().count(), 25_000);
}

#[test]
fn a_request_whose_answer_is_lost_is_repeated_and_stored_once() {
    let (_scratch, server, client) = orders();
    let address = server.address();
    let proxy = listen(move |mut client, number| {
        let request = read_request(&client);
        let mut server = TcpStream::connect(address).expect("connected");
        server.write_all(&request).expect("sent");
        let mut answer = vec![0; 10_000];
        let length = server.read(&mut answer).expect("an answer");
        // The first response is lost.
        if number > 0 {
            client.write_all(&answer[..length]).expect("sent");
        }
    });
    let through = Client::new(proxy.to_string()).expect("an address").pipeline("orders");
    let published = through.publish(&order(5)).expect("repeated");
    assert!(published.duplicate, "{published:?}");
    assert_eq!(client.pipeline("orders").get().expect("details").next, 1);

    // Without a key, a retry could store the event twice.
    let careful = Client::builder(proxy.to_string()).keys(false).build().expect("an address");
    let reached = careful.pipeline("orders").publish(&order(6));
    assert!(reached.is_ok(), "this connection isn't the first: {reached:?}");
}

#[test]
fn requests_without_a_key_are_not_repeated_after_a_broken_connection() {
    static REQUESTS: AtomicUsize = AtomicUsize::new(0);
    let silent = listen(|client, _| {
        read_request(&client);
        REQUESTS.fetch_add(1, Ordering::Relaxed);
    });
    let client = Client::builder(silent.to_string()).keys(false).build().expect("an address");
    let error = client.pipeline("orders").publish(&order(5)).expect_err("no answer");
    assert!(matches!(error, Error::Unreachable { was_sent: true, .. }), "{error:?}");
    assert_eq!(REQUESTS.load(Ordering::Relaxed), 1);
}

#[test]
fn following_goes_on_after_a_restart_without_a_gap() {
    let (scratch, server, client) = orders();
    let orders = client.pipeline("orders");
    orders.publish(&order(1)).expect("published");
    let mut live = orders.read().from(1).follow().events::<Order>();
    let waiting = thread::spawn(move || [live.next(), live.next()].map(|event| event.unwrap().unwrap().data));
    orders.publish(&order(2)).expect("published");
    let address = server.address().to_string();
    server.stop(Duration::from_secs(30)).expect("stopped");
    let restart = thread::spawn({
        let data = scratch.path().to_owned();
        move || {
            thread::sleep(Duration::from_millis(200));
            start(&data, &address)
        }
    });
    // Publishing also waits until the server is back.
    orders.publish(&order(3)).expect("published");
    assert_eq!(waiting.join().expect("no panic"), [order(2), order(3)]);
    drop(restart.join().expect("no panic"));
}

#[test]
fn requests_that_change_something_follow_the_leader_with_the_same_key_and_token() {
    let scratch = tempfile::tempdir().expect("a directory");
    let (secret, token) = Token::generate("test", Role::Admin).expect("random numbers");
    let builder = Server::builder().bind("127.0.0.1:0").data(scratch.path()).token(token);
    let leader = builder.start().expect("started");
    let url = format!("http://{}", leader.address());
    static REDIRECTED: AtomicUsize = AtomicUsize::new(0);
    let follower = listen(move |mut client, _| {
        let request = String::from_utf8(read_request(&client)).expect("UTF-8");
        let path = request.split(' ').nth(1).expect("a path");
        REDIRECTED.fetch_add(1, Ordering::Relaxed);
        let answer =
            format!("HTTP/1.1 307 Temporary Redirect\r\nLocation: {url}{path}\r\nContent-Length: 0\r\n\r\n");
        client.write_all(answer.as_bytes()).expect("sent");
    });
    let client = Client::builder(follower.to_string()).token(secret).build().expect("an address");
    client.create(&Definition::new("orders")).expect("created at the leader");
    let orders = client.pipeline("orders");
    let first = orders.message().id("order-1").publish(&order(1)).expect("published");
    let again = orders.message().id("order-1").publish(&order(1)).expect("published");
    assert!(!first.duplicate && again.duplicate);
    assert_eq!(REDIRECTED.load(Ordering::Relaxed), 1, "the client remembers the leader");
}

#[test]
fn tokens_and_certificates_are_checked() {
    let scratch = tempfile::tempdir().expect("a directory");
    let path = |name: &str| scratch.path().join(name);
    write_tls_config(scratch.path());
    let (secret, token) = Token::generate("test", Role::Read).expect("random numbers");
    let server =
        Server::builder().bind("127.0.0.1:0").data(path("data")).config(path("server.json")).token(token);
    let server = server.start().expect("started");
    let url = format!("https://localhost:{}", server.address().port());

    let known = Client::builder(&url).ca(path("certificate.pem")).retry_for(Duration::ZERO);
    let version = known.clone().token(secret).build().expect("settings").version();
    assert_eq!(version.expect("an answer").version, env!("CARGO_PKG_VERSION"));
    let denied = known.build().expect("settings").version().expect_err("no token");
    assert!(denied.status() == Some(401) && denied.help().is_some(), "{denied}");
    let strange = Client::builder(&url).retry_for(Duration::ZERO).build().expect("settings").version();
    let strange = strange.expect_err("an unknown certificate").to_string();
    assert!(strange.contains("certificate") && strange.contains("authority"), "{strange}");
    let none = Client::builder(&url).ca(path("key.pem")).build().expect_err("no certificate").to_string();
    assert!(none.contains("key.pem") && none.contains("BEGIN CERTIFICATE"), "{none}");
}

#[test]
fn errors_have_the_cause_and_the_remedy() {
    let (_scratch, _server, client) = orders();
    let missing = client.pipeline("oders").publish(&order(1)).expect_err("a wrong name");
    assert!(
        missing.status() == Some(404) && missing.to_string().contains("choose from `orders`"),
        "{missing}"
    );
    let Err(Error::Refused(refusal)) = client.create_from("name: a\nsize: 100\n") else {
        panic!("a queue can't have 100 slots");
    };
    assert_eq!((refusal.problems[0].line, refusal.problems.len()), (Some(2), 1));
    assert_eq!(client.validate("name: a\n").expect("an answer"), []);
    let lines = client.pipeline("orders").message().publish_lines(b"{}\n{\n").expect_err("no JSON");
    assert!(lines.stored() == 1 && lines.text().starts_with("line 2,"), "{lines:?}");

    let nobody =
        Client::builder("127.0.0.1:1").retry_for(Duration::from_millis(100)).build().expect("an address");
    let away = nobody.version().expect_err("no server");
    assert!(away.is_temporary() && away.to_string().contains("disruptor serve"), "{away}");
    assert!(Client::new("ftp://x").is_err_and(|error| error.to_string().contains("http://127.0.0.1:8080")));
}

#[test]
fn pipelines_are_managed_and_dead_letters_sent_again() {
    let (_scratch, _server, client) = orders();
    let definition = Definition::new("sums").stage("divide", Stage::filter(".n / .by > 0"));
    client.create(&definition).expect("created");
    let sums = client.pipeline("sums");
    let wrong = sums.message().until("divide", Duration::from_secs(30)).publish(&json!({"n": 1, "by": "x"}));
    assert_eq!(wrong.expect("published").outcome, Some(Outcome::Dead));
    let letters: Vec<_> = sums.dead_letters().stage("divide").map(Result::unwrap).collect();
    assert_eq!((letters.len(), letters[0].number, letters[0].event.sequence), (1, 0, 0));
    assert_eq!(sums.resend_with(0, &json!({"n": 1, "by": 2})).expect("sent").sequence, 1);
    assert!(sums.resend(0).expect("known").duplicate);

    assert_eq!(sums.stop().expect("stopped").state, PipelineState::Stopped);
    client.ping().expect("an answer");
    client.ready().expect("an answer");
    assert!(!sums.health().expect("an answer").healthy && client.health().expect("an answer").healthy);
    assert_eq!(sums.start().expect("started").state, PipelineState::Running);
    assert!(sums.metrics().expect("metrics").contains("disruptor_stage_lag"));
    sums.delete().expect("deleted");
    assert_eq!(client.pipelines().expect("a list").len(), 1);
}
