//! Tests of the `file` stage while other stages and programs modify its directory.

use std::fs::{self, File};
use std::ops::Range;
use std::path::{Path, PathBuf};

use disruptor_server::pipeline::{Allowed, Pipeline, StageKinds};
use testkit::{LONG, read_file, remove_file, within, write_file};

use crate::{
    Scratch, await_error, create, data, first_stage, new_directory, permitting, process, publish, reopen,
    settle, stop,
};

const FIRST: &str = "00000000000000000000.ndjson";

/// Pipelines that write to the same directory.
struct Rig {
    scratch: Scratch,
    out: PathBuf,
    kinds: StageKinds,
}

impl Rig {
    fn new() -> Self {
        let scratch = new_directory();
        let out = scratch.join("out");
        let kinds = permitting(Allowed { directories: vec![out.clone()], ..Allowed::default() });
        Self { scratch, out, kinds }
    }

    fn create(&self, name: &str, stages: &[&str], more: &str) -> Pipeline {
        let stage =
            |name: &&str| format!("\n  {name}: {{file: {{directory: '{}', {more}}}}}", self.out.display());
        let text = format!(
            "name: {name}\nflow: < {} >\nstages:{}",
            stages.join(" -> "),
            stages.iter().map(stage).collect::<String>()
        );
        create(&self.scratch.join(name), &text, &self.kinds)
    }

    /// Reopens a pipeline as if it had crashed before the `save` stage stored any position.
    fn crash(&self, pipeline: Pipeline) -> Pipeline {
        let directory = self.close(pipeline);
        fs::remove_dir_all(directory.join("stream/consumers/save")).expect("removed");
        reopen(&directory, &self.kinds)
    }

    fn close(&self, pipeline: Pipeline) -> PathBuf {
        stop(&pipeline);
        self.scratch.join(&pipeline.spec().name)
    }

    fn names(&self) -> Vec<String> {
        let entries = fs::read_dir(&self.out).expect("there").map(|entry| entry.expect("there").file_name());
        let mut names: Vec<_> = entries.map(|name| name.into_string().expect("UTF-8")).collect();
        names.sort();
        names
    }

    /// Returns the events in the files whose names have `end` after the sequence.
    fn numbers(&self, end: &str) -> Vec<i64> {
        let names = self.names().into_iter().filter(|name| name.get(20..) == Some(end));
        names.flat_map(|name| numbers(&self.out.join(name))).collect()
    }
}

fn numbers(path: &Path) -> Vec<i64> {
    let text = fs::read_to_string(path).expect("readable");
    text.lines().map(|line| data(line).as_i64().expect("a number")).collect()
}

fn all(numbers: Range<i64>) -> Vec<i64> {
    numbers.collect()
}

#[test]
fn new_file_begins_when_the_current_one_is_taken_away() {
    let ways: [fn(&Path); 6] = [
        |file| remove_file(file),
        |file| fs::rename(file, file.with_extension("ndjson.1")).expect("renamed"),
        // logrotate's `create`, and its `copytruncate`.
        |file| {
            fs::rename(file, file.with_extension("ndjson.1")).expect("renamed");
            File::create(file).expect("created");
        },
        |file| drop(File::create(file).expect("truncated")),
        |file| fs::remove_dir_all(file.parent().expect("a directory")).expect("removed"),
        |file| {
            let directory = file.parent().expect("a directory");
            fs::rename(directory, directory.with_extension("old")).expect("renamed");
        },
    ];
    for (take_away, restarts) in ways.into_iter().flat_map(|way| [(way, false), (way, true)]) {
        within("a new file begins when the current one is taken away", move || {
            let rig = Rig::new();
            let mut pipeline = rig.create("orders", &["save"], "");
            process(&pipeline, 0..3);
            take_away(&rig.out.join(FIRST));
            if restarts {
                pipeline = reopen(&rig.close(pipeline), &rig.kinds);
            }
            process(&pipeline, 3..6);
            assert_eq!(numbers(&rig.out.join("00000000000000000003.ndjson")), all(3..6));
            assert_eq!(rig.numbers(".ndjson"), all(3..6));
        });
    }
}

#[test]
fn stages_that_share_a_directory_have_their_own_files_also_after_a_crash() {
    within("stages that share a directory have their own files, also after a crash", || {
        let rig = Rig::new();
        let orders = rig.create("orders", &["save", "again"], "rotate: 1 KiB");
        process(&orders, 0..40);
        let trades = rig.create("trades", &["save"], "rotate: 1 KiB");
        process(&trades, 100..140);
        let (orders, trades) = (rig.crash(orders), rig.crash(trades));
        process(&orders, 40..50);
        process(&trades, 140..150);
        assert_eq!(rig.numbers(".ndjson"), all(0..50));
        assert_eq!(rig.numbers(".orders.again.ndjson"), all(0..50));
        assert_eq!(rig.numbers(".trades.save.ndjson"), all(100..150));
    });
}

#[test]
fn recreated_pipeline_writes_beside_the_old_files() {
    within("a recreated pipeline writes beside the old files", || {
        let rig = Rig::new();
        let rounds = [(0..5, ".ndjson"), (10..17, ".orders.save.ndjson"), (20..22, ".orders.save.2.ndjson")];
        for (events, _) in rounds.clone() {
            let pipeline = rig.create("orders", &["save"], "keep: 1");
            process(&pipeline, events);
            pipeline.stop(LONG);
            pipeline.remove().expect("deleted");
        }
        for (events, end) in rounds {
            assert_eq!(rig.numbers(end), all(events));
        }
    });
}

#[test]
fn keep_removes_only_files_that_the_stage_has_written() {
    within("`keep` removes only files that the stage has written", || {
        let rig = Rig::new();
        let pipeline = rig.create("orders", &["save"], "keep: 2, rotate: 1 KiB");
        process(&pipeline, 0..1);
        let others = [FIRST, "00000000000000000002.ndjson", "2024.ndjson"];
        for name in others {
            write_file(rig.out.join(name), "{\"data\":-1}\n");
        }
        process(&pipeline, 1..100);
        let pipeline = reopen(&rig.close(pipeline), &rig.kinds);
        process(&pipeline, 100..200);
        assert_eq!(others.map(|name| numbers(&rig.out.join(name))), [[-1]; 3]);
        assert_eq!(rig.names().len(), others.len() + 2, "{:?}", rig.names());
        assert_eq!(rig.numbers(".ndjson").last(), Some(&199));
    });
}

#[test]
fn files_of_an_older_server_are_continued_unless_they_have_other_events() {
    within("files of an older server are continued, unless they have other events", || {
        let rig = Rig::new();
        let pipeline = rig.create("orders", &["save"], "keep: 1, rotate: 1 KiB");
        process(&pipeline, 0..3);
        let directory = rig.close(pipeline);
        fs::remove_dir_all(directory.join("files")).expect("removed");
        let other = rig.out.join("00000000000000000001.ndjson");
        let line = "{\"sequence\":1,\"time\":\"2020-01-01T00:00:00.000000000Z\",\"data\":-1}\n";
        write_file(&other, line);
        let pipeline = reopen(&directory, &rig.kinds);
        process(&pipeline, 3..5);
        assert_eq!(numbers(&rig.out.join(FIRST)), all(0..5));
        process(&pipeline, 5..50);
        assert!(!rig.out.join(FIRST).exists() && other.exists(), "{:?}", rig.names());
    });
}

#[test]
fn lines_that_a_power_failure_has_lost_are_written_again() {
    within("lines that a power failure has lost are written again", || {
        let rig = Rig::new();
        let pipeline = rig.create("orders", &["save"], "");
        process(&pipeline, 0..4);
        let mut bytes = read_file(rig.out.join(FIRST));
        let end_of_second = bytes.len() / 2 - 1;
        bytes[end_of_second - 4..end_of_second].fill(0);
        write_file(rig.out.join(FIRST), bytes);
        process(&rig.crash(pipeline), 4..6);
        assert_eq!(numbers(&rig.out.join("00000000000000000001.ndjson")), [1, 4, 5]);
    });
}

#[test]
fn stage_that_is_added_again_writes_the_lines_that_have_changed() {
    within("a stage that is added again writes the lines that have changed", || {
        let rig = Rig::new();
        let pipeline = rig.create("orders", &["save"], "");
        process(&pipeline, 0..3);
        let directory = rig.close(pipeline);
        drop(create(&directory, "name: orders", &rig.kinds));
        let stages =
            format!("{{scale: {{map: . * 10}}, save: {{file: {{directory: '{}'}}}}}}", rig.out.display());
        settle(&create(
            &directory,
            &format!("name: orders\nflow: < scale -> save >\nstages: {stages}"),
            &rig.kinds,
        ));
        assert_eq!(rig.numbers(".ndjson"), [0, 1, 2, 10, 20]);
    });
}

#[test]
fn stage_that_is_added_again_keeps_the_files_with_the_newest_events() {
    within("a stage that is added again keeps the newest events", || {
        let rig = Rig::new();
        let pipeline = rig.create("orders", &["save"], "keep: 2, rotate: 1 KiB");
        process(&pipeline, 0..200);
        let (newest, directory) = (rig.names(), rig.close(pipeline));
        drop(create(&directory, "name: orders", &rig.kinds));
        let file = format!("{{directory: '{}', keep: 2, rotate: 1 KiB}}", rig.out.display());
        let stages = format!("{{old: {{filter: . < 100}}, save: {{file: {file}}}}}");
        settle(&create(
            &directory,
            &format!("name: orders\nflow: < old -> save >\nstages: {stages}"),
            &rig.kinds,
        ));
        assert!(newest.iter().all(|name| rig.names().contains(name)), "{newest:?} became {:?}", rig.names());
        assert_eq!(rig.names().len(), newest.len() + 1);
    });
}

#[test]
fn stage_waits_while_it_cannot_write() {
    within("the stage waits while it cannot write", || {
        let rig = Rig::new();
        let pipeline = rig.create("orders", &["save"], "");
        process(&pipeline, 0..2);
        fs::remove_dir_all(&rig.out).expect("removed");
        write_file(&rig.out, "in the way");
        publish(&pipeline, ["2"]);
        await_error(&pipeline, "cannot write to");
        assert_eq!(first_stage(&pipeline).lag, 1);
        remove_file(&rig.out);
        settle(&pipeline);
        assert_eq!(rig.numbers(".ndjson"), [2]);
    });
}

#[test]
fn a_damaged_or_missing_ledger_doubles_no_line() {
    let harms: [fn(&Path); 3] = [
        |ledger| remove_file(ledger),
        |ledger| write_file(ledger, [0; 100]),
        |ledger| {
            let text = fs::read_to_string(ledger).expect("readable");
            write_file(ledger, text.replace("\"time\":\"2", "\"time\":\"3"));
        },
    ];
    for harm in harms {
        within("a damaged or missing ledger doubles no line", move || {
            let rig = Rig::new();
            let pipeline = rig.create("orders", &["save"], "rotate: 1 KiB");
            process(&pipeline, 0..40);
            harm(&rig.scratch.join("orders/files/save.ledger"));
            process(&rig.crash(pipeline), 40..50);
            assert_eq!(rig.numbers(".ndjson"), all(0..50));
        });
    }
}
