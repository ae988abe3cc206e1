//! Kills the server at random moments under load. Every acknowledged event must be there afterwards, once and
//! in order, and readers must be able to resume.
//!
//! `KILLS=100 cargo test -p disruptor-cli --test commands killed -- --nocapture` kills it a hundred times.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, RwLock};
use std::thread;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use serde_json::Value;
use testkit::{Process, http};

use crate::common::PROGRAM;

const EVENTS: &str = "/api/v1/disruptor/orders/events";

/// The number of clients that publish single events, and retry a request whose response was lost.
const CLIENTS: u64 = 4;

/// The number of lines per request for the client that publishes batches.
const LINES: u64 = 500;

fn start(data: &Path) -> (Process, SocketAddr) {
    let arguments = ["serve", "orders", "--bind", "127.0.0.1:0", "--data"];
    Process::serve(Command::new(PROGRAM).args(arguments).arg(data))
}

/// Publishes events. Returns the response, or an error if the server was killed first.
fn publish(address: SocketAddr, header: &str, body: &str) -> io::Result<Value> {
    let response = http::try_call(address, &format!("POST {EVENTS} HTTP/1.0"), &[header], body.as_bytes())?;
    Ok(serde_json::from_slice(&response.expect(200).body)?)
}

/// Appends the events that follow those in `events`, until the server is killed.
fn follow(address: SocketAddr, events: &mut Vec<Value>) -> io::Result<()> {
    let request = format!("GET {EVENTS}?from={}&follow=true", events.len());
    let (mut live, mut line) = (http::try_begin(address, &request, &[], b"")?, Vec::new());
    while let part @ [_, ..] = &live.part()?[..] {
        for piece in part.split_inclusive(|byte| *byte == b'\n') {
            line.extend(piece);
            if line.ends_with(b"\n") {
                let mut event: Value = serde_json::from_slice(&std::mem::take(&mut line))?;
                assert_eq!(event["sequence"], events.len(), "a reader gets each event once");
                events.push(event["data"].take());
            }
        }
    }
    Ok(())
}

/// What the threads share.
struct Shared {
    /// The server's address, which changes with each start.
    address: RwLock<SocketAddr>,
    stops: AtomicBool,
    /// The data of each acknowledged event, by its sequence.
    acknowledged: Mutex<BTreeMap<u64, Value>>,
}

impl Shared {
    /// Calls `request` with the server's address, until the test ends.
    fn repeat(&self, mut request: impl FnMut(SocketAddr)) {
        while !self.stops.load(Ordering::Relaxed) {
            let address = *self.address.read().expect("no panic");
            request(address);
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
        let key = format!("Idempotency-Key: {client}-{number}");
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
        if let Ok(answer) = publish(address, "Content-Type: application/x-ndjson", &lines) {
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
        let _ = follow(address, &mut events);
        thread::sleep(Duration::from_millis(2));
    });
    events
}

#[test]
fn every_acknowledged_event_survives_kills_once_and_in_order() {
    let kills: u32 = std::env::var("KILLS").map_or(10, |kills| kills.parse().expect("a number"));
    let mut random = SystemTime::now().duration_since(UNIX_EPOCH).expect("after 1970").subsec_nanos() | 1;
    let scratch = tempfile::tempdir().expect("a directory");
    let (mut server, mut address) = start(scratch.path());
    let shared = Shared {
        address: RwLock::new(address),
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
            (server, address) = start(scratch.path());
            *shared.address.write().expect("no panic") = address;
        }
        thread::sleep(Duration::from_millis(100));
        shared.stops.store(true, Ordering::Relaxed);
        let numbers: Vec<u64> = clients.into_iter().map(|client| client.join().expect("no panic")).collect();
        // Kill the server to end the reader, which would otherwise keep waiting for events.
        server.kill();
        (numbers, reader.join().expect("no panic"))
    });
    let (_server, address) = start(scratch.path());
    let events: Vec<Value> = http::get(address, EVENTS)
        .text()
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
