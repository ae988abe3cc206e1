//! File inputs whose files are unusual, were edited, or were read by an earlier release. Rotation is covered
//! by a model in the CLI's tests.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use disruptor_server::api::{InputState, InputStatus};
use disruptor_server::pipeline::Pipeline;
use serde_json::json;
use sha2::{Digest, Sha256};
use testkit::{Patience, within, write_file};

use crate::inputs::{append, events, reading, wait};
use crate::{Scratch, create, new_directory};

/// A directory `logs`, and a pipeline that reads from it.
struct Rig {
    pipeline: Option<Pipeline>,
    scratch: Scratch,
}

impl Rig {
    fn new() -> Self {
        let rig = Self { pipeline: None, scratch: new_directory() };
        fs::create_dir(rig.path("")).expect("created");
        rig
    }

    fn path(&self, name: &str) -> PathBuf {
        self.scratch.path().canonicalize().expect("it exists").join("logs").join(name)
    }

    fn append(&self, name: &str, text: &str) {
        append(&self.path(name), text);
    }

    fn shell(&self, script: &str) {
        let status = Command::new("sh").args(["-ec", script]).current_dir(self.path("")).status();
        assert!(status.expect("a shell").success(), "{script}");
    }

    fn start(&mut self, name: &str, options: &str) {
        let text = format!(
            "name: a\ninputs: {{log: {{file: {{path: '{}', {options}}}}}}}",
            self.path(name).display()
        );
        self.pipeline = Some(create(&self.scratch.join("a"), &text, &reading(&self.path(""))));
    }

    /// Runs `change` while the pipeline is closed.
    /// Starts an input on `a.log`, and waits until it has published the file's only line, `1`.
    fn with_one_event(pattern: &str) -> Self {
        let mut rig = Self::new();
        rig.append("a.log", "1\n");
        rig.start(pattern, "");
        rig.expect(&["1"]);
        rig
    }

    fn while_down(&mut self, change: impl FnOnce(&Self)) {
        self.pipeline = None;
        change(self);
        let mut patience = Patience::default();
        while self.pipeline.is_none() {
            let opened = Pipeline::open(&self.scratch.join("a"), &reading(&self.path("")));
            self.pipeline = opened.inspect_err(|error| patience.check(&format!("{error:?}"))).ok();
        }
    }

    /// Waits for as many events as `expected` has, and compares them. To detect duplicates, end `expected`
    /// with an event that is published after any possible duplicate.
    #[track_caller]
    fn expect(&self, expected: &[&str]) {
        assert_eq!(events(self.pipeline.as_ref().expect("it runs"), expected.len()), expected);
    }

    #[track_caller]
    fn status(&self, is_ready: impl Fn(&InputStatus) -> bool) -> InputStatus {
        wait(self.pipeline.as_ref().expect("it runs"), "the input's status", is_ready)
    }
}

#[test]
fn files_that_cannot_be_read_are_reported_and_block_no_other() {
    within("files that can't be read are reported, and block no other", || {
        let mut rig = Rig::new();
        rig.shell("mkfifo a.fifo; mkdir a.dir; ln -s a.loop a.loop; seq 9999 | gzip | head -c 999 > a.gz");
        write_file(rig.path("a.xz"), b"\xfd7zXZ\0");
        rig.append("a.csv", "item,count\n\"nut,1\nbolt,2\n");
        rig.append("a.bad", "oops\n");
        rig.append("a.log", "1\n");
        rig.start("a.*", "");
        let status = rig.status(|status| status.problems.len() == 7);
        for cause in [
            "a.fifo: it is a named pipe",
            "a.dir: it is a directory",
            "a.loop: Too many levels",
            "a.gz: the archive is damaged",
            "a.xz: this is xz data",
            "a.csv: line 2: a quote or bracket isn't closed",
            "a.bad: line 1, column 1: this isn't JSON",
        ] {
            assert!(status.problems.iter().any(|it| it.contains(cause)), "{cause}: {status:?}");
        }
        rig.append("a.log", "2\n");
        rig.expect(&["1", "2"]);
        rig.shell("rm -r a.fifo a.dir a.loop a.xz a.csv a.bad; echo 3 | gzip > a.gz");
        rig.expect(&["1", "2", "3"]);
        rig.status(|status| status.problems.is_empty() && status.state == InputState::Running);
    });
}

#[test]
fn skipped_lines_are_counted() {
    within("skipped lines are counted", || {
        let mut rig = Rig::new();
        rig.append("a.log", "[info] starting\n1\n{\n2\n");
        rig.start("a.log", "skip_errors: true");
        rig.expect(&["1", "2"]);
        assert_eq!(rig.status(|_| true).skipped, 2);
    });
}

#[test]
fn file_with_an_error_resumes_when_it_is_corrected_and_restarts_when_it_is_emptied() {
    within("a file with an error resumes or restarts", || {
        let mut rig = Rig::new();
        rig.append("a.log", "1\nx\n3\ny\n");
        rig.start("a*", "");
        let is_waiting_at =
            |line| move |it: &InputStatus| it.state == InputState::Waiting && it.problems[0].contains(line);
        rig.status(is_waiting_at("line 2"));
        // The editor keeps a backup, and changes every line ending.
        rig.shell(r"printf '1\r\n2\r\n3\r\ny\r\n' > new; ln a.log a.log.bak; mv new a.log");
        rig.status(is_waiting_at("line 4"));
        rig.shell("seq 5 9 > a.log");
        rig.expect(&["1", "2", "3", "5", "6", "7", "8", "9"]);
        assert_eq!(rig.status(|status| status.skipped > 0 && status.state == InputState::Running).skipped, 1);
    });
}

#[test]
fn export_that_is_written_again_adds_only_its_new_events() {
    within("an export that is written again adds only its new events", || {
        let mut rig = Rig::new();
        rig.shell("echo '[1,2]' > a.json");
        rig.start("a.json", "");
        rig.expect(&["1", "2"]);
        rig.shell("echo '[1,2,3]' > new; mv new a.json");
        rig.expect(&["1", "2", "3"]);
    });
}

#[test]
fn a_line_of_text_is_no_json() {
    within("a line of text is no JSON", || {
        let mut rig = Rig::new();
        rig.append("a.log", "1.10\n");
        rig.start("a.log", "format: text");
        rig.expect(&["1.10"]);
        let stream = rig.pipeline.as_ref().expect("started").stream();
        let mut consumer = stream.consumer(disruptor_engine::Start::First);
        let event = consumer.try_next().expect("readable").expect("an event");
        assert_eq!(event.attribute("datacontenttype"), Some("text/plain"));
    });
}

#[test]
fn rotated_file_with_the_same_lines_hides_nothing() {
    within("a rotated file with the same lines hides nothing", || {
        let mut rig = Rig::new();
        rig.append("a.log", "ping\n");
        rig.start("a.log", "format: text");
        rig.expect(&["ping"]);
        rig.while_down(|rig| rig.shell("gzip < a.log > a-2026-01-02.log.gz; rm a.log; echo ping > a.log"));
        rig.expect(&["ping", "ping"]);
        rig.shell("mv a.log a.log.1; printf 'ping\nend\n' > a.log");
        rig.expect(&["ping", "ping", "ping", "end"]);
    });
}

#[test]
fn copy_that_lacks_the_last_lines_is_not_read_again() {
    within("a copy that lacks the last lines isn't read again", || {
        let mut rig = Rig::with_one_event("a.log");
        rig.shell("cp a.log a.log.1; echo 2 >> a.log");
        rig.expect(&["1", "2"]);
        rig.while_down(|rig| rig.shell("echo 3 > a.log; gzip a.log.1"));
        rig.expect(&["1", "2", "3"]);
        rig.status(|status| status.last_error.as_ref().is_some_and(|it| it.starts_with("a.log was")));
    });
}

#[test]
fn truncated_and_renamed_file_hides_no_line_of_its_copy() {
    within("a truncated and renamed file hides no line of its copy", || {
        let mut rig = Rig::with_one_event("a.log");
        // The last line has no line break, so the file stays partly read.
        rig.while_down(|rig| rig.shell(r"printf '2\n3' >> a.log; gzip < a.log > a.log.2.gz"));
        rig.expect(&["1", "2"]);
        rig.while_down(|rig| rig.shell(r"printf '1\n2\n4\n' > a.log; mv a.log a.log.1; echo 5 > a.log"));
        rig.expect(&["1", "2", "3", "1", "2", "4", "5"]);
    });
}

#[test]
fn table_keeps_its_header_through_rotation() {
    within("a table keeps its header through rotation", || {
        let mut rig = Rig::new();
        rig.append("a.csv", "n,side\n1,buy\n");
        rig.start("a.csv", "");
        let rows = [1, 2, 3].map(|n| format!(r#"{{"n":{n},"side":"buy"}}"#));
        rig.expect(&[&rows[0]]);
        rig.while_down(|rig| rig.shell("mv a.csv a.csv.1; echo 2,buy > a.csv"));
        rig.expect(&[&rows[0], &rows[1]]);
        rig.while_down(|rig| rig.append("a.csv", "3,buy\n"));
        rig.expect(&[&rows[0], &rows[1], &rows[2]]);
    });
}

#[test]
fn file_is_found_under_any_name_and_others_in_its_archive_are_left_alone() {
    within("a file is found under any name, and others in its archive are left alone", || {
        let mut rig = Rig::new();
        rig.shell("mkdir old; echo 1 > a.log");
        rig.start("*.log", "");
        rig.expect(&["1"]);
        rig.while_down(|rig| rig.shell("echo 2 >> a.log; mv a.log a.saved; echo 3 > a.log"));
        rig.expect(&["1", "2", "3"]);
        rig.while_down(|rig| {
            rig.shell("echo 4 >> a.log; mv a.log old/a.log.1.old; echo 0 > old/b.log.1.old; echo 5 > a.log")
        });
        rig.expect(&["1", "2", "3", "4", "5"]);
    });
}

#[test]
fn new_file_is_read_whatever_it_contains() {
    within("a new file is read whatever it contains", || {
        let mut rig = Rig::new();
        rig.shell("seq 2 > day-01-01.log");
        rig.start("day-*.log", "");
        rig.expect(&["1", "2"]);
        rig.shell("cp -p day-01-01.log new; mv new day-01-02.log");
        rig.expect(&["1", "2", "1", "2"]);
        // The new file may get an inode of the removed ones.
        rig.while_down(|rig| rig.shell("rm day-*; seq 3 > day-01-03.log"));
        rig.expect(&["1", "2", "1", "2", "1", "2", "3"]);
        assert_eq!(rig.status(|_| true).skipped, 0);
    });
}

fn is_edited(status: &InputStatus) -> bool {
    status.state == InputState::Waiting && status.problems.iter().any(|it| it.contains("was edited"))
}

#[test]
fn edit_stops_a_file_until_it_is_undone() {
    for edit in [
        "sed -i s/^10000/90000/ a.log",
        "sed -i s/15000/95000/ a.log",
        "sed -i s/19999/x/ a.log",
        "sed -i.bak /15000/d a.log",
        "tail -n 100 saved > a.log",
        "head -n 100 saved > a.log",
        "mv a.log a.log~; sed s/10001/1/ saved > a.log",
    ] {
        within("an edit stops a file until it is undone", move || {
            let mut rig = Rig::new();
            rig.shell("seq 10000 19999 > a.log; cp a.log saved");
            rig.start("*.log", "");
            rig.status(|status| status.events == 10_000);
            rig.shell(edit);
            rig.status(is_edited);
            rig.while_down(|rig| rig.shell("echo 0 >> a.log; echo 1 > b.log"));
            rig.status(|status| is_edited(status) && status.events == 1);
            rig.shell("echo 2 >> saved; mv saved a.log");
            rig.status(|status| status.state == InputState::Running);
            let all = events(rig.pipeline.as_ref().expect("it runs"), 10_002);
            assert_eq!(all[9_999..], ["19999", "1", "2"], "{edit}");
        });
    }
}

#[test]
fn edit_of_the_only_event_stops_a_file() {
    for (name, text) in [("a.log", "{\"pay\": 10}\n"), ("a.csv", "to,pay\nanna,10\n")] {
        for edit in ["sed -i s/10/15/ a.*", "sed s/10/150/ a.* > new; cat new > $(ls a.*)"] {
            within("an edit of the only event stops a file", move || {
                let mut rig = Rig::new();
                rig.append(name, text);
                rig.start(name, "");
                rig.status(|status| status.events == 1);
                rig.shell(edit);
                assert_eq!(rig.status(is_edited).events, 1, "{edit}");
            });
        }
    }
}

#[test]
fn edited_file_stays_stopped_through_rotation_and_is_new_once_it_was_moved_away() {
    within("an edited file stays stopped through rotation", || {
        let mut rig = Rig::new();
        rig.append("a.log", "1\n2\n");
        rig.start("a.log", "");
        rig.expect(&["1", "2"]);
        rig.while_down(|rig| rig.shell(r"printf '1\n3\n' > a.log"));
        rig.status(is_edited);
        rig.shell("mv a.log a.log.1; gzip a.log.1; echo 4 > a.log");
        rig.expect(&["1", "2", "4"]);
        rig.status(|status| is_edited(status) && status.problems[0].starts_with("a.log.1.gz"));
        rig.shell("mv a.log.1.gz ..");
        rig.status(|status| status.state == InputState::Running);
        rig.shell("mv ../a.log.1.gz .");
        rig.expect(&["1", "2", "4", "1", "3"]);
    });
}

#[test]
fn same_lines_under_the_same_name_are_reported() {
    within("the same lines under the same name are reported", || {
        let rig = Rig::with_one_event("a*.log");
        rig.shell("cp a.log new; touch -t 202001010000 new; mv new a.log");
        rig.status(|status| status.skipped == 1);
        rig.shell("cp a.log a-2.log");
        rig.expect(&["1", "1"]);
        rig.append("a.log", "2\n");
        rig.expect(&["1", "1", "2"]);
    });
}

#[test]
fn restored_files_resume_in_their_new_inodes() {
    within("restored files resume in their new inodes", || {
        let mut rig = Rig::new();
        rig.shell("echo 0 > a.log.9; echo 1 > a.log");
        rig.start("a.log", "");
        rig.expect(&["1"]);
        rig.shell("mv a.log a.log.2; gzip a.log.2; echo 2 > a.log");
        rig.expect(&["1", "2"]);
        rig.while_down(|rig| rig.shell("mkdir ../old; mv a.* ../old; cp ../old/* .; echo 3 >> a.log"));
        rig.expect(&["1", "2", "3"]);
        rig.append("a.log", "4\n");
        rig.expect(&["1", "2", "3", "4"]);
    });
}

#[test]
fn short_copy_that_appears_with_the_truncation_is_not_read_again() {
    within("a short copy that appears with the truncation isn't read again", || {
        let mut rig = Rig::new();
        rig.append("a.log", "start\n1\n2\n");
        rig.start("a.log", "format: text");
        rig.expect(&["start", "1", "2"]);
        rig.while_down(|rig| rig.shell(r"head -n 2 a.log | gzip > a.log.1.gz; printf 'start\n3\n' > a.log"));
        rig.expect(&["start", "1", "2", "start", "3"]);
    });
}

#[test]
fn copy_with_only_a_header_hides_no_later_file() {
    within("a copy with only a header hides no later file", || {
        let mut rig = Rig::new();
        rig.shell("echo n > a.csv");
        rig.start("a.csv*", "");
        let rows = [1, 2].map(|n| format!(r#"{{"n":{n}}}"#));
        rig.shell("cp a.csv a.csv.1; echo 1 >> a.csv");
        rig.expect(&[&rows[0]]);
        rig.while_down(|rig| rig.shell(r"printf 'n\n2\n' > a.csv"));
        rig.expect(&[&rows[0], &rows[1]]);
        rig.while_down(|rig| rig.shell(r"printf 'n\n3\n' > new; mv new a.csv.1; echo 4 >> a.csv"));
        rig.status(|status| status.events == 2);
    });
}

#[test]
fn archive_beside_the_directory_is_found_and_another_programs_is_not() {
    within("an archive beside the directory is found, and another program's isn't", || {
        let mut rig = Rig::new();
        rig.shell("mkdir app old other; echo 1 > app/a.log; echo 0 > other/a.log");
        rig.start("app/a.log", "");
        rig.expect(&["1"]);
        rig.while_down(|rig| {
            rig.shell("seq 1 -1 0 > other/a.log.1; echo 2 >> app/a.log; gzip < app/a.log > old/a.log.2.gz");
            rig.shell("echo 3 > old/a.log.1; echo 4 > app/a.log");
        });
        rig.expect(&["1", "2", "3", "4"]);
    });
}

#[test]
fn input_without_its_positions_reuses_no_ids() {
    within("an input without its positions reuses no ids", || {
        let mut rig = Rig::with_one_event("a.log");
        rig.while_down(|rig| rig.shell("rm ../a/inputs/log.*; echo 2 > a.log"));
        rig.expect(&["1", "2"]);
    });
}

#[test]
fn positions_of_the_first_release_are_resumed() {
    // The earlier release stored an offset for line-based files. For a CSV file, it stored only the file's
    // size at the time of reading.
    for (name, text, offset, more, new) in
        [("a.log", "1\n2\n", 4, "3\n", "3"), ("a.csv", "n\n1\nx\n", 0, "3\n", r#"{"n":3}"#)]
    {
        within("positions of the first release are resumed", move || {
            let mut rig = Rig::new();
            rig.start(name, "");
            rig.while_down(|rig| {
                let sha256 = hex::encode(Sha256::digest(text));
                let file = json!({
                    "number": 0, "name": name, "device": 1, "inode": 1, "head": [text.len(), sha256],
                    "offset": offset, "lines": offset / 2, "events": offset / 2, "published": 2,
                    "size": text.len(), "is_left_out": false, "is_wrong": false, "is_gone": false,
                });
                let stored = json!({"sequence": 0, "next": 1, "files": [file]}).to_string();
                fs::create_dir_all(rig.scratch.join("a/inputs")).expect("created");
                write_file(rig.scratch.join("a/inputs/log.json"), stored);
                rig.append(name, &[text, more].concat());
            });
            rig.expect(&[new]);
        });
    }
}
