//! Whatever happens to one file, a single server has all its data or names that file.

use std::fs;
use std::net::SocketAddr;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Mutex;
use std::thread;
use std::time::Duration;

use disruptor_server::Server;
use serde_json::{Value, json};
use testkit::{LONG, Locked, read_file, until, write_file};

use crate::client::{EVENTS, Json, Requests, new_directory};

const ORDERS: &str = "/api/v1/disruptor/orders";
const BLOCK_BYTES: usize = 4_096;

/// Each server waits two seconds for its first scrub, so many run at once.
const THREADS: usize = 24;

fn start(scratch: &Path, data: &Path) -> Result<Server, String> {
    let builder = Server::builder().bind("127.0.0.1:0").config(scratch.join("server.json"));
    builder.data(data).start().map_err(|error| error.to_string())
}

fn publish_with_key(server: SocketAddr) -> Value {
    server.publish(&["Idempotency-Key: paid"], br#"{"n": 7}"#).json()
}

/// Gives a pipeline every kind of file.
fn fill(server: SocketAddr, input: &Path) {
    write_file(input, "{\"n\": 1}\n{\"n\": 2}\n");
    let definition = json!({
        "name": "orders",
        "stages": {"check": {"filter": ".n + 1 > 1"}},
        "inputs": {"lines": {"file": {"path": input}}},
    });
    server.curl("/api/v1/disruptor", definition.to_string()).expect(201);
    until("the input to be read", || server.get(ORDERS).json()["next"] == 2);
    publish_with_key(server);
    for n in [json!(0), json!("text"), json!(3)] {
        let event = json!({"n": n, "padding": "x".repeat(3_000)});
        server.curl(&format!("{EVENTS}?key=a&until=check"), event.to_string());
    }
    server.send(&format!("PUT {ORDERS}/groups/work"), b"{}").expect(201);
    let pulled = server.curl(&format!("{ORDERS}/groups/work/pull?max=2"), "").ok_json();
    let ack = json!({"sequences": [0, 1], "lease": pulled["lease"]});
    server.curl(&format!("{ORDERS}/groups/work/ack"), ack.to_string()).expect(200);
}

/// Returns all that clients can find out about the stored data.
fn observe(server: SocketAddr) -> Value {
    let read = |path: &str| server.get(&format!("{ORDERS}{path}"));
    let pipeline = read("").json();
    let stage = &pipeline["status"]["stages"][0];
    json!({
        "bounds": [pipeline["first"], pipeline["next"]],
        "definition": pipeline["definition"],
        "stage": [stage["position"], stage["counts"]],
        "events": read("/events?from=0").text(),
        "by key": read("/events?from=0&key=a").text(),
        "passed": read("/events?from=0&after=check").text(),
        "dead letters": read("/dead").text(),
        "group": read("/groups/work").json()["lag"],
        "retry": publish_with_key(server)["sequence"],
    })
}

struct Change {
    /// Relative to the data directory.
    file: PathBuf,
    what: String,
    /// `None` removes the file.
    contents: Option<Vec<u8>>,
}

fn list_changes(data: &Path, directory: &Path, changes: &mut Vec<Change>) {
    for entry in fs::read_dir(directory).expect("a directory") {
        let path = entry.expect("readable").path();
        if path.is_dir() {
            list_changes(data, &path, changes);
            continue;
        }
        let file = path.strip_prefix(data).expect("it is inside");
        let mut add = |what, contents| changes.push(Change { file: file.to_owned(), what, contents });
        add("is missing".to_owned(), None);
        // It only takes up room, in hundreds of blocks.
        let limit = if file == Path::new(".reserve") { 1 } else { usize::MAX };
        let bytes = read_file(&path);
        for (number, block) in bytes.chunks(BLOCK_BYTES).enumerate().take(limit) {
            // Blocks that were never written are left out, apart from the first one.
            let start = number * BLOCK_BYTES;
            let is_used = |block: &[u8]| block.iter().any(|byte| *byte != 0);
            if !is_used(&bytes[start.saturating_sub(BLOCK_BYTES)..start + block.len()]) {
                continue;
            }
            for filler in [0, 0xa5] {
                let mut changed = bytes.clone();
                changed[start..start + block.len()].fill(filler);
                add(format!("has {filler:#x} in block {number}"), Some(changed));
            }
            let middle = start + block.iter().rposition(|byte| *byte != 0).unwrap_or(0) / 2;
            let mut flipped = bytes.clone();
            flipped[middle] ^= 1;
            add(format!("has a flipped bit in byte {middle}"), Some(flipped));
        }
    }
}

/// Returns whether the server has named the file, or else what is wrong.
fn check(scratch: &Path, change: &Change, expected: &Value) -> Result<bool, String> {
    let copy = tempfile::tempdir_in(scratch).expect("a directory");
    let data = copy.path().join("data");
    assert!(
        Command::new("cp").arg("-a").arg(scratch.join("data")).arg(&data).status().expect("ran").success()
    );
    let path = data.join(&change.file);
    change
        .contents
        .as_ref()
        .map_or_else(|| fs::remove_file(&path), |it| fs::write(&path, it))
        .expect("changed");

    // A journal without any segment can name only its directory.
    let is_only_segment = change.contents.is_none() && path.extension().is_some_and(|it| it == "segment");
    let name = if is_only_segment { path.parent().expect("a journal") } else { &path };
    let names_file = |text: &str| text.contains(name.to_str().expect("text"));
    let server = match start(scratch, &data) {
        Ok(server) => server,
        Err(error) if names_file(&error) => return Ok(true),
        Err(error) => return Err(format!("the server doesn't start: {error}")),
    };
    let mut overview = Value::Null;
    until("the scrub to end, or an alarm", || {
        thread::sleep(Duration::from_millis(100));
        overview = server.get("/api/v1/overview").json();
        overview["scrub"]["checked_at"].is_string() || overview["status"] == "critical"
    });
    let report = json!([overview["alerts"], overview["scrub"]]).to_string();
    let found = observe(server.address());
    let next = server.curl(EVENTS, "{}").json()["sequence"].as_i64();
    drop(server);
    if next.is_some() && next < expected["bounds"][1].as_i64() {
        return Err(format!("the sequence {next:?} is used again"));
    }
    if names_file(&report) {
        return Ok(true);
    }
    let parts = expected.as_object().expect("an object");
    match parts.iter().find(|(name, value)| found[name] != **value) {
        Some((name, _)) => {
            Err(format!("`{name}` is now {:.200}, and it reports {report}", found[name].to_string()))
        }
        None => Ok(false),
    }
}

#[test]
fn a_running_server_names_the_segment_in_which_a_bit_has_flipped() {
    let directory = new_directory();
    let scratch = directory.path();
    let config = json!({"server": {"scrub": {"interval": "1 ms"}}, "pipelines": [{"name": "orders"}]});
    write_file(scratch.join("server.json"), config.to_string());
    let server = start(scratch, &scratch.join("data")).expect("started");
    server.curl(EVENTS, "1").expect(200);
    let segment = scratch.join("data/orders/stream/journal/00000000000000000001.segment");
    let bytes = read_file(&segment);
    let last = bytes.iter().rposition(|byte| *byte != 0).expect("it has an event");
    let file = fs::File::options().write(true).open(&segment).expect("opened");
    file.write_all_at(&[bytes[last] ^ 1], last as u64).expect("written");
    let mut alert = Value::Null;
    until("the alert", || {
        alert = server.get("/api/v1/alerts").json()[0].clone();
        alert["kind"] == "damaged"
    });
    assert!(alert["text"].to_string().contains("00000000000000000001.segment"), "{alert}");
}

#[test]
fn after_any_change_of_one_file_a_server_has_all_its_data_or_names_the_file() {
    let directory = new_directory();
    let scratch = directory.path();
    let data = scratch.join("data");
    write_file(scratch.join("server.json"), json!({"allow": {"read": [scratch]}}).to_string());
    let server = start(scratch, &data).expect("started");
    fill(server.address(), &scratch.join("input.ndjson"));
    server.stop(LONG).expect("nobody is busy");
    let server = start(scratch, &data).expect("started");
    let expected = observe(server.address());
    server.stop(LONG).expect("nobody is busy");
    assert!(!expected.to_string().contains("null"), "{expected}");

    let mut changes = Vec::new();
    list_changes(&data, &data, &mut changes);
    let (changes, results) = (Mutex::new(changes), Mutex::new(Vec::new()));
    let take_change = || changes.locked().pop();
    thread::scope(|scope| {
        for _ in 0..THREADS {
            scope.spawn(|| {
                while let Some(change) = take_change() {
                    let describe = |error| format!("{} {}: {error}", change.file.display(), change.what);
                    let result = check(scratch, &change, &expected).map_err(describe);
                    results.locked().push(result);
                }
            });
        }
    });
    let results = results.into_inner().expect("no panic");
    let failures: Vec<_> = results.iter().filter_map(|it| it.clone().err()).collect();
    assert!(failures.is_empty(), "{}", failures.join("\n"));
    let named = results.iter().filter(|it| **it == Ok(true)).count();
    assert!(named > 30 && named < results.len(), "{named} of {} changes were named", results.len());
}
