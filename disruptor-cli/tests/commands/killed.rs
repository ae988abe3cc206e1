//! Kills the server at random moments under load. Every acknowledged event must be there afterwards, once and
//! in order, and readers must be able to resume.
//!
//! `KILLS=100 cargo test -p disruptor-cli --test commands killed -- --nocapture` kills it a hundred times.

use std::collections::BTreeMap;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::path::Path;
use std::process::{Child, ChildStderr, Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, RwLock};
use std::thread;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use serde_json::Value;

const EVENTS: &str = "/api/v1/disruptor/orders/events";

/// The number of clients that publish single events, and retry a request whose response was lost.
const CLIENTS: u64 = 4;

/// The number of lines per request for the client that publishes batches.
const LINES: u64 = 500;

struct Server {
    process: Child,
    address: String,
    /// Kept open, because the server writes to it.
    _log: BufReader<ChildStderr>,
}

impl Server {
    fn start(data: &Path) -> Self {
        let mut process = Command::new(env!("CARGO_BIN_EXE_disruptor"))
            .args(["serve", "orders", "--bind", "127.0.0.1:0", "--data"])
            .arg(data)
            .stderr(Stdio::piped())
            .spawn()
            .expect("started");
        let mut line = String::new();
        let mut log = BufReader::new(process.stderr.take().expect("piped"));
        log.read_line(&mut line).expect("a line");
        let address = line.split(['/', ' ', ',']).find(|word| word.starts_with("127.0.0.1:"));
        let address = address.unwrap_or_else(|| panic!("no address in {line:?}")).to_owned();
        Self { process, address, _log: log }
    }

    fn kill(&mut self) {
        self.process.kill().expect("killed");
        self.process.wait().expect("ended");
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// Sends an HTTP/1.0 request, whose response ends when the connection closes.
fn send(address: &str, request: &str, headers: &str, body: &str) -> io::Result<TcpStream> {
    let mut stream = TcpStream::connect(address)?;
    stream.set_read_timeout(Some(Duration::from_secs(30)))?;
    let length = body.len();
    write!(
        stream,
        "{request} HTTP/1.0\r\nHost: localhost\r\n{headers}Content-Length: {length}\r\n\r\n{body}"
    )?;
    Ok(stream)
}

/// Publishes events. Returns the response, or an error if the server was killed first.
fn publish(address: &str, headers: &str, body: &str) -> io::Result<Value> {
    let mut answer = String::new();
    send(address, &format!("POST {EVENTS}"), headers, body)?.read_to_string(&mut answer)?;
    let (head, body) = answer.split_once("\r\n\r\n").ok_or(io::ErrorKind::UnexpectedEof)?;
    assert!(head.starts_with("HTTP/1.0 200") || head.starts_with("HTTP/1.1 200"), "{answer}");
    serde_json::from_str(body).map_err(io::Error::other)
}

/// Reads events starting at a sequence, until the server is killed or the callback stops it.
fn follow(address: &str, from: u64, mut take: impl FnMut(u64, Value) -> bool) -> io::Result<()> {
    let stream = send(address, &format!("GET {EVENTS}?from={from}&follow=true"), "", "")?;
    let mut lines = BufReader::new(stream);
    let mut line = String::new();
    while lines.read_line(&mut line)? > 2 {
        line.clear();
    }
    line.clear();
    // A line without a newline was truncated by the kill.
    while lines.read_line(&mut line)? > 0 && line.ends_with('\n') {
        let event: Value = serde_json::from_str(&line)?;
        if !take(event["sequence"].as_u64().expect("a sequence"), event["data"].clone()) {
            return Ok(());
        }
        line.clear();
    }
    Ok(())
}

/// What the threads share.
struct Shared {
    /// The server's address, which changes with each start.
    address: RwLock<String>,
    stops: AtomicBool,
    /// The data of each acknowledged event, by its sequence.
    acknowledged: Mutex<BTreeMap<u64, Value>>,
}

impl Shared {
    /// Calls `request` with the server's address, until the test ends.
    fn repeat(&self, mut request: impl FnMut(&str)) {
        while !self.stops.load(Ordering::Relaxed) {
            let address = self.address.read().expect("no panic").clone();
            request(&address);
        }
    }

    fn acknowledge(&self, sequence: u64, data: Value) {
        let before = self.acknowledged.lock().expect("no panic").insert(sequence, data);
        assert_eq!(before, None, "two events have the sequence {sequence}");
    }
}

/// Publishes single events. After a broken connection, it resends the same event with the same idempotency
/// key.
fn publish_singly(shared: &Shared, client: u64) -> u64 {
    let mut number = 0;
    shared.repeat(|address| {
        let event = format!(r#"{{"client": {client}, "number": {number}}}"#);
        let key = format!("Idempotency-Key: {client}-{number}\r\n");
        match publish(address, &key, &event) {
            Ok(answer) => {
                let sequence = answer["sequence"].as_u64().expect("a sequence");
                shared.acknowledge(sequence, serde_json::from_str(&event).expect("JSON"));
                number += 1;
            }
            // The server is down.
            Err(_) => thread::sleep(Duration::from_millis(2)),
        }
    });
    number
}

/// Publishes batches. A failed request may have been stored in part.
fn publish_lines(shared: &Shared) {
    let mut number = 0;
    shared.repeat(|address| {
        let line = |number: u64| format!("{{\"client\": \"lines\", \"number\": {number}}}\n");
        let lines: String = (number..number + LINES).map(line).collect();
        if let Ok(answer) = publish(address, "Content-Type: application/x-ndjson\r\n", &lines) {
            assert_eq!(answer["events"], LINES);
            let last = line(number + LINES - 1);
            let sequence = answer["sequence"].as_u64().expect("a sequence");
            shared.acknowledge(sequence, serde_json::from_str(&last).expect("JSON"));
        }
        number += LINES;
    });
}

/// Follows the stream, and resumes at the next sequence after each kill.
fn read_live(shared: &Shared) -> Vec<Value> {
    let mut events = Vec::new();
    shared.repeat(|address| {
        let _ = follow(address, events.len() as u64, |sequence, data| {
            assert_eq!(sequence, events.len() as u64, "a reader gets each event once");
            events.push(data);
            true
        });
        thread::sleep(Duration::from_millis(2));
    });
    events
}

#[test]
fn every_acknowledged_event_survives_kills_once_and_in_order() {
    let kills: u32 = std::env::var("KILLS").map_or(10, |kills| kills.parse().expect("a number"));
    let mut random = SystemTime::now().duration_since(UNIX_EPOCH).expect("after 1970").subsec_nanos() | 1;
    let scratch = tempfile::tempdir().expect("a directory");
    let mut server = Server::start(scratch.path());
    let shared = Shared {
        address: RwLock::new(server.address.clone()),
        stops: AtomicBool::new(false),
        acknowledged: Mutex::default(),
    };
    let (numbers, live) = thread::scope(|scope| {
        let shared = &shared;
        let clients: Vec<_> =
            (0..CLIENTS).map(|client| scope.spawn(move || publish_singly(shared, client))).collect();
        scope.spawn(|| publish_lines(shared));
        let reader = scope.spawn(|| read_live(shared));
        for _ in 0..kills {
            // A delay between 1 and 200 ms, from a xorshift generator.
            random ^= random << 13;
            random ^= random >> 17;
            random ^= random << 5;
            thread::sleep(Duration::from_millis(1 + u64::from(random % 200)));
            server.kill();
            server = Server::start(scratch.path());
            shared.address.write().expect("no panic").clone_from(&server.address);
        }
        thread::sleep(Duration::from_millis(100));
        shared.stops.store(true, Ordering::Relaxed);
        let numbers: Vec<u64> = clients.into_iter().map(|client| client.join().expect("no panic")).collect();
        // Kill the server to end the reader, which would otherwise keep waiting for events.
        server.kill();
        (numbers, reader.join().expect("no panic"))
    });
    server = Server::start(scratch.path());
    let mut answer = String::new();
    let read =
        send(&server.address, &format!("GET {EVENTS}"), "", "").expect("sent").read_to_string(&mut answer);
    read.expect("read");
    let (_, lines) = answer.split_once("\r\n\r\n").expect("a body");
    let events: Vec<Value> = lines
        .lines()
        .map(|line| serde_json::from_str::<Value>(line).expect("JSON")["data"].clone())
        .collect();

    let acknowledged = shared.acknowledged.into_inner().expect("no panic");
    for (sequence, data) in &acknowledged {
        assert_eq!(events.get(*sequence as usize), Some(data), "event {sequence} was acknowledged");
    }
    assert_eq!(events[..live.len()], live, "the reader got the same events");
    for (client, acknowledged) in (0..CLIENTS).zip(numbers) {
        let mine = events.iter().filter(|event| event["client"] == client);
        let numbers: Vec<u64> = mine.map(|event| event["number"].as_u64().expect("a number")).collect();
        // The last request may have been stored even though no response arrived.
        assert!(numbers.len() as u64 - acknowledged <= 1, "{acknowledged} of {}", numbers.len());
        assert!(numbers.iter().copied().eq(0..numbers.len() as u64), "client {client}: {numbers:?}");
    }
    println!("{kills} kills, {} acknowledgements, {} events", acknowledged.len(), events.len());
}
