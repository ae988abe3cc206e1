//! A server whose file system runs out of space.

#[path = "../../../disruptor-journal/tests/common/small_disk.rs"]
mod small_disk;

use testkit::until;

use self::small_disk::SmallDisk;
use crate::client::{EVENTS, Json, Requests, Starting, local, new_directory, start};

const ORDERS: &str = "/api/v1/disruptor/orders";

#[test]
#[ignore = "sends megabytes through an unoptimised server"]
fn every_answer_on_a_full_disk_is_true_and_a_deletion_makes_room() {
    let event = format!("\"{}\"", "x".repeat(5000));
    let array_of = |events| format!("[{}]", vec![&*event; events].join(","));
    let (array, lines) = (array_of(600), [&*event; 600].join("\n"));
    for (query, media, body) in [
        ("", "application/json", &array),
        ("", "application/x-ndjson", &lines),
        ("?key=anna&expect=none", "application/json", &array),
    ] {
        let scratch = new_directory();
        let Some(disk) = SmallDisk::mount(&scratch.join("disk"), 3 << 20) else { return };
        let server = start(&disk.0);
        server.curl("/api/v1/disruptor", r#"{"name": "other"}"#).expect(201);
        server.curl(EVENTS, array_of(100)).expect(200);
        let (request, media) = (format!("POST {EVENTS}{query}"), format!("Content-Type: {media}"));
        let problem = server.call(&request, &[&media], body.as_bytes()).expect(503).json();
        let stored = problem["stored"].as_u64().unwrap_or(0);
        assert_eq!(stored == 0, !query.is_empty(), "{problem}");

        disk.fill();
        drop(server);
        disk.fill();
        let server = local(&disk.0).started();
        let address = server.address();
        assert_eq!(address.get(EVENTS).ok_lines().len() as u64, 100 + stored);
        let refused = address.curl("/api/v1/disruptor", r#"{"name": "third"}"#).expect(507);
        assert_eq!(refused.json()["code"], "disk_full");
        assert!(address.send(&format!("DELETE {ORDERS}"), b"").status < 300);
        let large = array_of(20);
        until("publishing works", || address.curl("/api/v1/disruptor/other/events", &large).status == 200);
    }
}

#[test]
fn a_group_advances_on_a_disk_that_another_program_has_filled() {
    let scratch = new_directory();
    let Some(disk) = SmallDisk::mount(&scratch.join("disk"), 8 << 20) else { return };
    let server = start(&disk.0);
    let (address, group) = (server.address(), format!("{ORDERS}/groups/billing"));
    assert!(address.send(&format!("PUT {group}"), b"").status < 300);
    address.curl(EVENTS, "1").expect(200);
    let lease = address.send(&format!("POST {group}/pull"), b"").ok_json()["lease"].clone();
    let ack = serde_json::json!({"sequences": [0], "lease": lease});
    // The server can't release the reserve's space while this handle is open, so the filler doesn't get it.
    let reserve = std::fs::File::open(disk.0.join(".reserve")).expect("it was created at the start");
    disk.fill();
    drop(reserve);
    until("the reserve is released", || !disk.0.join(".reserve").exists());
    address.curl(&format!("{group}/ack"), ack.to_string()).expect(200);
    let other = address.send(&format!("PUT {ORDERS}/groups/audit"), b"");
    assert!(other.status < 300, "new files have room: {other:?}");
    assert_eq!(address.get(&group).ok_json()["lag"], 0);
}
