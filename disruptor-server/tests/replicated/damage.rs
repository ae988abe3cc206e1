//! Replicas whose files were changed. The explorer's scenarios have the rest.

use std::fs;
use std::path::Path;

use disruptor_journal::tools::{Patch, Salvage};
use serde_json::{Value, json};
use testkit::{read_file, until, within, write_file};

use super::rig::Trio;
use crate::client::Json;
use crate::{A, B, ORDERS, PUBLISH, Pair};

pub(super) fn scrub_often(config: &mut Value) {
    config["server"]["scrub"] = json!({"interval": "1s"});
}

pub(super) fn flip_bit_in(segment: &Path, text: &str) {
    let mut bytes = read_file(segment);
    let offset = bytes.windows(text.len()).position(|it| it == text.as_bytes()).expect("it has the text");
    bytes[offset] ^= 1;
    write_file(segment, bytes);
}

/// Changes an event, and gives its frame a valid checksum.
fn forge(journal: &Path, old: &str, new: &str) {
    let mut events = Vec::new();
    let keep = |event: &[u8]| {
        events.push(event.to_vec());
        true
    };
    Salvage::open(journal).expect("opened").read(0, keep).expect("read");
    let segment = journal.join("00000000000000000001.segment");
    flip_bit_in(&segment, old);
    let salvage = Salvage::open(journal).expect("opened");
    let gap = salvage.find_gap(&segment).expect("searched").expect("a gap");
    let lost = gap.events();
    let mut patch = Patch::begin(salvage, gap).expect("begun");
    for event in &events[lost.start as usize..lost.end as usize] {
        let forged = event.strip_suffix(old.as_bytes()).map(|envelope| [envelope, new.as_bytes()].concat());
        patch.append(&[forged.as_ref().unwrap_or(event)]).expect("appended");
    }
    patch.finish().expect("finished");
}

#[test]
fn replicas_with_different_events_raise_a_critical_alert() {
    within("replicas with different events raise a critical alert", || {
        let mut pair = Pair::with_orders(scrub_often);
        for amount in 1..4 {
            pair.publish(A, &json!({"amount": amount}).to_string()).expect(200);
        }
        pair.data(B, "orders", 3);
        pair.wait(B, "/api/v1/overview", |it| it["scrub"]["checked_at"].is_string());
        assert!(!pair.has_alert(B, "replicas_differ"));

        pair.stop(B);
        forge(&pair.scratch.path().join("b/orders/stream/journal"), r#"{"amount":2}"#, r#"{"amount":7}"#);
        pair.start(B, scrub_often);
        for node in [A, B] {
            until("the alert", || pair.has_alert(node, "replicas_differ"));
            assert_eq!(pair.get(node, "/api/v1/overview").json()["status"], "critical");
        }
    });
}

#[test]
fn a_replica_gets_its_damaged_dead_letters_again_and_counts_the_repair() {
    within("a replica gets its damaged dead letters again", || {
        let mut pair = Pair::started(|_, config| scrub_often(config));
        pair.create(A, json!({"name": "orders", "stages": {"check": {"filter": ".n + 1 > 1"}}}));
        let segment = pair.scratch.path().join("b/orders/stream/dead/journal/00000000000000000001.segment");
        for text in ["first", "second", "third"] {
            pair.call(A, &format!("{PUBLISH}?until=check"), &[], &json!({"n": text}).to_string());
            until("the standby to have the letter", || {
                String::from_utf8_lossy(&fs::read(&segment).unwrap_or_default()).contains(text)
            });
        }
        pair.stop(B);
        flip_bit_in(&segment, "first");
        pair.start(B, scrub_often);

        pair.wait(B, "/api/v1/overview", |it| {
            it["scrub"]["repairs"] != 0 && it["scrub"]["checked_at"].is_string()
        });
        let repair = pair.get(B, "/api/v1/overview").json()["scrub"]["last_repair"].to_string();
        assert!(repair.contains("dead/journal"), "{repair}");
        assert!(
            pair.get(B, "/metrics").text().contains("disruptor_scrub_repairs_total{pipeline=\"orders\"} 1")
        );
        pair.promote(B, "orders");
        assert_eq!(pair.get(B, &format!("{ORDERS}/dead")).ok_lines().len(), 3);
        assert!(!pair.has_alert(B, "damaged"));
    });
}

#[test]
fn outputs_that_are_still_damaged_after_a_repair_are_repaired_again() {
    within("outputs that are still damaged after a repair are repaired again", || {
        let mut trio = Trio::started();
        // Each output is synced before the next one exists, and so has a frame of its own.
        for count in 1..=5 {
            trio.add(0, 1_000_000 + count);
            trio.outputs(2, count);
        }
        let expected = trio.outputs(0, 5);
        trio.stop(2);
        let segment = trio.data(2).join("sum-outputs/stream/journal/00000000000000000001.segment");
        for (_, total) in [expected[1], expected[3]] {
            flip_bit_in(&segment, &total.to_string());
        }
        trio.start(2);
        trio.wait_for_phase(2, "standby");
        assert_eq!(trio.outputs(2, 5), expected);
    });
}
