//! A retention by age leaves no copy unreported, whatever has happened to the replicas.

use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, thread};

use serde_json::json;
use testkit::{has_text, until, within};

use super::damage::{flip_bit_in, scrub_often};
use super::rig::{SERVICE, Trio};
use crate::client::Json;
use crate::{A, B, ORDERS, PUBLISH, Pair};

const PERSON: &str = "a former customer";

fn files_with_person(path: &Path) -> Vec<PathBuf> {
    match fs::read_dir(path) {
        Ok(entries) => entries.flatten().flat_map(|entry| files_with_person(&entry.path())).collect(),
        Err(_) => has_text(path, PERSON).then(|| path.to_owned()).into_iter().collect(),
    }
}

fn await_erasure(data: &Path, is_reported: impl Fn(&str) -> bool) {
    let mut patience = testkit::Patience::default();
    loop {
        let mut files = files_with_person(data);
        files.retain(|file| !is_reported(&file.to_string_lossy()));
        if files.is_empty() {
            return;
        }
        patience.check(&format!("{files:?} have the person"));
        thread::sleep(Duration::from_millis(500));
    }
}

#[test]
fn a_skipped_call_is_erased_with_its_reason_also_from_a_replaced_server() {
    within("a skipped call is erased", || {
        let mut trio = Trio::with_retention(Some("2 s"));
        trio.service(0, "call", PERSON);
        let failure = trio.wait_for_phase(0, "failed")["failure"].take();
        assert!(failure.to_string().contains(PERSON), "{failure}");
        let skip = json!({"sequence": failure["sequence"]}).to_string();
        trio.service(0, "service/skip", &skip).expect(200);
        assert!(has_text(&trio.data(0).join("sum/stream/consumers/_note-decisions"), PERSON));
        trio.stop(2);
        fs::remove_dir_all(trio.data(2)).expect("removed");
        trio.start(2);
        trio.promote(0);
        (0..3).for_each(|node| await_erasure(&trio.data(node), |_| false));
        trio.promote(2);
        assert_eq!(trio.add(2, 5)["reply"], 5);
        assert_eq!(trio.get(2, &format!("{SERVICE}/service")).json()["skips"], json!([failure["sequence"]]));
    });
}

#[test]
fn a_repaired_segment_is_erased_and_what_must_stay_is_reported() {
    within("a repaired segment is erased", || {
        let mut pair = Pair::started(|_, config| scrub_often(config));
        let stages = json!({"check": {"filter": "error(.name)"}});
        pair.create(A, json!({"name": "orders", "retention": "10 s", "stages": stages}));
        let stream = pair.scratch.path().join("b/orders/stream");
        let segment = stream.join("journal/00000000000000000001.segment");
        for name in [PERSON, "second", "third"] {
            pair.call(A, &format!("{PUBLISH}?until=check"), &[], &json!({"name": name}).to_string());
        }
        until("the standby has the reason", || has_text(&stream.join("consumers/check"), PERSON));
        pair.stop(B);
        flip_bit_in(&segment, "name");
        let aside = stream.join("consumers/check.aside-1");
        fs::create_dir(&aside).expect("created");
        pair.start(B, scrub_often);
        until("the repair", || segment.with_extension("segment.cut").exists());

        for number in 0..3 {
            until("the letter is dismissed", || {
                pair.call(A, &format!("DELETE {ORDERS}/dead/{number}"), &[], "").status < 300
            });
        }
        for (node, name) in [(A, "a"), (B, "b")] {
            await_erasure(&pair.scratch.path().join(name), |file| file.contains("/stream/dead/"));
            pair.wait(node, "/api/v1/alerts", |it| {
                it.to_string().contains("older than the pipeline's retention")
            });
        }
        assert!(pair.get(B, "/api/v1/alerts").text().contains("check.aside-1"));
    });
}
