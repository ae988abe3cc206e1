//! A server whose file system runs out of space.

#[path = "../../../disruptor-journal/tests/common/small_disk.rs"]
mod small_disk;

use disruptor_server::Server;
use testkit::until;

use self::small_disk::SmallDisk;
use crate::client::{EVENTS, Json, call, curl, get, start};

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
        let scratch = tempfile::tempdir().expect("a directory");
        let Some(disk) = SmallDisk::mount(&scratch.path().join("disk"), 3 << 20) else { return };
        let server = start(&disk.0);
        curl(server.address(), "/api/v1/disruptor", r#"{"name": "other"}"#).expect(201);
        curl(server.address(), EVENTS, array_of(100)).expect(200);
        let (request, media) = (format!("POST {EVENTS}{query}"), format!("Content-Type: {media}"));
        let problem = call(server.address(), &request, &[&media], body.as_bytes()).expect(503).json();
        let stored = problem["stored"].as_u64().unwrap_or(0);
        assert_eq!(stored == 0, !query.is_empty(), "{problem}");

        disk.fill();
        drop(server);
        disk.fill();
        let server = Server::builder().bind("127.0.0.1:0").data(&disk.0).start().expect("started");
        let address = server.address();
        assert_eq!(get(address, EVENTS).expect(200).lines().len() as u64, 100 + stored);
        let refused = curl(address, "/api/v1/disruptor", r#"{"name": "third"}"#).expect(507);
        assert_eq!(refused.json()["code"], "disk_full");
        assert!(call(address, &format!("DELETE {ORDERS}"), &[], b"").status < 300);
        let large = array_of(20);
        until("publishing works", || curl(address, "/api/v1/disruptor/other/events", &large).status == 200);
    }
}

#[test]
fn a_group_advances_on_a_disk_that_another_program_has_filled() {
    let scratch = tempfile::tempdir().expect("a directory");
    let Some(disk) = SmallDisk::mount(&scratch.path().join("disk"), 8 << 20) else { return };
    let server = start(&disk.0);
    let (address, group) = (server.address(), format!("{ORDERS}/groups/billing"));
    assert!(call(address, &format!("PUT {group}"), &[], b"").status < 300);
    curl(address, EVENTS, "1").expect(200);
    let lease = call(address, &format!("POST {group}/pull"), &[], b"").expect(200).json()["lease"].clone();
    let ack = serde_json::json!({"sequences": [0], "lease": lease});
    // The server can't release the reserve's space while this handle is open, so the filler doesn't get it.
    let reserve = std::fs::File::open(disk.0.join(".reserve")).expect("it was created at the start");
    disk.fill();
    drop(reserve);
    until("the reserve is released", || !disk.0.join(".reserve").exists());
    curl(address, &format!("{group}/ack"), ack.to_string()).expect(200);
    let other = call(address, &format!("PUT {ORDERS}/groups/audit"), &[], b"");
    assert!(other.status < 300, "new files have room: {other:?}");
    assert_eq!(get(address, &group).expect(200).json()["lag"], 0);
}
