//! Tests of inputs, the sources that pipelines read by themselves.

use std::fs::{self, File};
use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use disruptor_server::api::{InputState, InputStatus};
use disruptor_server::pipeline::{Allowed, Pipeline, StageKinds};
use testkit::{Patience, read_file, within, write_file};

use crate::{Scratch, create, create_fresh, definition, new_directory, payloads, permitting, reopen};

/// Lets inputs read the files in this directory.
pub(crate) fn reading(directory: &Path) -> StageKinds {
    permitting(Allowed { read: vec![directory.canonicalize().expect("it is there")], ..Allowed::default() })
}

/// Waits until the status of the first input satisfies the predicate.
#[track_caller]
pub(crate) fn wait(pipeline: &Pipeline, what: &str, is_so: impl Fn(&InputStatus) -> bool) -> InputStatus {
    let mut patience = Patience::default();
    loop {
        let input = pipeline.report().inputs.remove(0);
        if is_so(&input) {
            return input;
        }
        patience.check(&format!("{what}: {input:?}"));
        std::thread::sleep(Duration::from_millis(5));
    }
}

/// Waits until the pipeline has `count` events, and returns them.
pub(crate) fn events(pipeline: &Pipeline, count: usize) -> Vec<String> {
    let mut patience = Patience::default();
    while (pipeline.stream().committed() as usize) < count {
        patience.check(&format!("{count} events come: {:?}", pipeline.report()));
        std::thread::sleep(Duration::from_millis(5));
    }
    payloads(pipeline, None)
}

/// Creates a directory for the files of an input, and returns its real path.
fn input_directory(scratch: &Scratch) -> PathBuf {
    let files = scratch.path().canonicalize().expect("there").join("files");
    fs::create_dir(&files).expect("created");
    files
}

pub(crate) fn append(path: &Path, text: &str) {
    let mut file = File::options().append(true).create(true).open(path).expect("opened");
    file.write_all(text.as_bytes()).expect("written");
}

#[test]
fn tcp_client_gets_an_answer_for_each_line() {
    within("a TCP client gets an answer for each line", || {
        let text = "name: a\ninputs: {lines: {tcp: {bind: '127.0.0.1:0', acks: true, connections: 1}}}";
        let (_scratch, pipeline) = create_fresh(text);
        let input = wait(&pipeline, "the input listens", |input| input.address.is_some());
        let address = input.address.expect("it listens");
        let stream = TcpStream::connect(&address).expect("connected");
        let mut answers = BufReader::new(stream.try_clone().expect("cloned")).lines();
        let mut ask = |text: &str| {
            (&stream).write_all(text.as_bytes()).expect("sent");
            answers.next().expect("an answer").expect("UTF-8")
        };
        assert_eq!(ask("1\n"), "{\"sequence\":0}");
        assert_eq!(ask("{\"a\": 2}\r\n"), "{\"sequence\":1}");
        assert!(ask("{\"a\": }\n").contains("line 3, column 7: this isn't JSON"));
        assert_eq!(ask("\n{}\n"), "{\"sequence\":2}");

        let mut other = BufReader::new(TcpStream::connect(&address).expect("connected"));
        let mut refusal = String::new();
        other.read_line(&mut refusal).expect("an answer");
        assert!(refusal.contains("there are 1 connections already"), "{refusal}");
        assert_eq!(events(&pipeline, 3), ["1", "{\"a\": 2}", "{}"]);
    });
}

#[test]
fn tcp_client_without_answers_loses_only_its_bad_lines() {
    within("a TCP client without answers loses only its bad lines", || {
        let text = "name: a\ninputs: {lines: {tcp: {bind: '127.0.0.1:0'}}}";
        let (_scratch, pipeline) = create_fresh(text);
        let input = wait(&pipeline, "the input listens", |input| input.address.is_some());
        let address = input.address.expect("it listens");
        let send = |text: &str| TcpStream::connect(&address).and_then(|mut it| it.write_all(text.as_bytes()));
        send("POST / HTTP/1.1\r\n\r\n7\n").expect("sent");
        wait(&pipeline, "the browser is refused", |input| input.last_error.is_some());
        send("1\n2\nx\n3\n").expect("sent");
        assert_eq!(events(&pipeline, 3), ["1", "2", "3"]);
        let input = wait(&pipeline, "the error is shown", |input| input.skipped == 1);
        assert!(input.last_error.expect("one").contains("line 3, column 1"));
    });
}

#[test]
fn followed_file_loses_and_doubles_no_line_through_rotation_and_restarts() {
    within("a followed file loses and doubles no line through rotation and restarts", || {
        let scratch = new_directory();
        let logs = input_directory(&scratch);
        let place = scratch.join("orders");
        let kinds = reading(&logs);
        let log = logs.join("orders.log");
        let lines =
            |from: usize, to: usize| (from..to).map(|n| format!("{{\"n\":{n}}}\n")).collect::<String>();
        append(&logs.join("orders.log.1"), "{\"n\":\"older than the input\"}\n");
        append(&log, &lines(0, 10));
        let text = format!("name: orders\ninputs: {{log: {{file: {{path: '{}'}}}}}}", log.display());
        let mut pipeline = create(&place, &text, &kinds);
        events(&pipeline, 10);

        // The file grows by half a line, and is rotated between two scans.
        append(&log, &lines(10, 20));
        append(&log, "{\"n\":");
        events(&pipeline, 20);
        append(&log, "20}\n");
        fs::rename(&log, logs.join("orders.log.1")).expect("renamed");
        append(&log, &lines(21, 30));
        events(&pipeline, 30);

        // Simulate a crash, after which the stored positions lag behind the published events.
        let stored = place.join("inputs/log.json");
        let old = read_file(&stored);
        append(&log, &lines(30, 40));
        events(&pipeline, 40);
        drop(pipeline);
        std::thread::sleep(Duration::from_millis(300));
        write_file(&stored, old);

        // Meanwhile, the file is rotated twice and compressed.
        append(&log, &lines(40, 50));
        fs::rename(&log, logs.join("orders.log.2")).expect("renamed");
        assert!(Command::new("gzip").arg(logs.join("orders.log.2")).status().expect("gzip").success());
        append(&logs.join("orders.log.1"), "");
        fs::rename(logs.join("orders.log.1"), logs.join("orders.log.3")).expect("renamed");
        append(&logs.join("orders.log.1"), &lines(50, 60));
        append(&log, &lines(60, 70));
        pipeline = reopen(&place, &kinds);
        events(&pipeline, 70);

        // The file is copied and truncated.
        fs::copy(&log, logs.join("orders.log.0")).expect("copied");
        File::options().write(true).open(&log).expect("opened").set_len(0).expect("cut");
        append(&log, &lines(70, 75));
        events(&pipeline, 75);
        let found: Vec<_> = events(&pipeline, 75).iter().map(|it| format!("{it}\n")).collect();
        assert_eq!(found.concat(), lines(0, 75));
    });
}

#[test]
fn files_of_a_pattern_are_read_in_every_form() {
    within("files of a pattern are read in every form", || {
        let scratch = new_directory();
        let files = input_directory(&scratch);
        let utf16: Vec<u8> = "\u{FEFF}[{\"a\": 1}]".encode_utf16().flat_map(u16::to_le_bytes).collect();
        for (name, text) in [
            ("day-1.json", &utf16[..]),
            ("day-2.json", b"{\n  \"a\": 2\n}\n"),
            ("day-3.ndjson", b"\xEF\xBB\xBF{\"a\": 3}\r\n{\"a\": 4}"),
            ("day-4.csv", b"a;b\r\n5;\"x;y\"\r\n"),
            ("other.json", b"{\"a\": 6}"),
        ] {
            write_file(files.join(name), text);
        }
        let text = format!("name: a\ninputs: {{days: {{file: {{path: '{}/day-*'}}}}}}", files.display());
        let pipeline = create(&scratch.join("a"), &text, &reading(&files));
        let mut found = events(&pipeline, 5);
        found.sort();
        assert_eq!(
            found,
            ["{   \"a\": 2 }", "{\"a\": 1}", "{\"a\": 3}", "{\"a\": 4}", "{\"a\":5,\"b\":\"x;y\"}"]
        );
    });
}

#[test]
fn file_with_a_mistake_waits_for_its_correction() {
    within("a file with a mistake waits for its correction", || {
        let scratch = new_directory();
        let files = input_directory(&scratch);
        let path = files.join("orders.ndjson");
        write_file(&path, "{\"a\":1}\n{\"a\":2\n{\"a\":3}\n");
        let text = format!("name: a\ninputs: {{orders: {{file: {{path: '{}'}}}}}}", path.display());
        let pipeline = create(&scratch.join("a"), &text, &reading(&files));
        let input = wait(&pipeline, "the mistake is shown", |input| input.state == InputState::Waiting);
        let error = input.last_error.expect("one");
        assert!(
            error.contains("orders.ndjson: line 3, column 1: ") && error.contains("value from line 2"),
            "{error}"
        );
        // Editors save by writing a new file.
        write_file(files.join("new"), "{\"a\":1}\n{\"a\":2}\n{\"a\":3}\n");
        fs::rename(files.join("new"), &path).expect("renamed");
        assert_eq!(events(&pipeline, 3), ["{\"a\":1}", "{\"a\":2}", "{\"a\":3}"]);
        wait(&pipeline, "the input goes on", |input| input.state == InputState::Running);

        let text = text.replace("ndjson'", "ndjson', skip_errors: true");
        write_file(&path, "{\"a\":1}\n{\"a\":2\n{\"a\":3}\n");
        let skipping = create(&scratch.join("b"), &text, &reading(&files));
        assert_eq!(events(&skipping, 2), ["{\"a\":1}", "{\"a\":3}"]);
    });
}

#[test]
fn link_that_leads_out_of_the_allowed_directory_is_not_followed() {
    within("a link that leads out of the allowed directory is not followed", || {
        let scratch = new_directory();
        let (files, secret) = (scratch.join("files"), scratch.join("secret"));
        fs::create_dir(&files).expect("created");
        write_file(&secret, "1\n");
        std::os::unix::fs::symlink(&secret, files.join("orders.log")).expect("linked");
        let path = files.canonicalize().expect("there").join("orders.log");
        let text = format!("name: a\ninputs: {{log: {{file: {{path: '{}'}}}}}}", path.display());
        let pipeline = create(&scratch.join("a"), &text, &reading(&files));
        let input = wait(&pipeline, "the link is refused", |input| input.state == InputState::Waiting);
        assert!(input.last_error.expect("one").contains("orders.log: it is a link"));
        assert_eq!(pipeline.stream().committed(), 0);
    });
}

#[test]
fn inputs_need_the_operators_permission() {
    let scratch = new_directory();
    let kinds = reading(&scratch);
    let mistakes = |input: &str| {
        let text = format!("name: a\ninputs: {{it: {input}}}");
        let problems = Pipeline::validate(&definition(&text), &kinds).err().unwrap_or_default();
        assert!(problems.iter().all(|it| it.help.is_some()), "{problems:?}");
        problems.into_iter().map(|it| it.pointer.expect("a place")).collect::<Vec<_>>()
    };
    let none = Vec::<String>::new();
    let allowed = scratch.path().canonicalize().expect("there");
    assert_eq!(mistakes(&format!("{{file: {{path: '{}/a.log'}}}}", allowed.display())), none);
    assert_eq!(
        mistakes(&format!("{{file: {{path: '{}/../a.log'}}}}", allowed.display())),
        ["/inputs/it/file/path"]
    );
    assert_eq!(mistakes("{file: {path: /etc/passwd}}"), ["/inputs/it/file/path"]);
    assert_eq!(mistakes("{tcp: {bind: 'localhost:0'}}"), none);
    assert_eq!(mistakes("{tcp: {bind: 'example.com:80'}}"), ["/inputs/it/tcp/bind"]);
    assert_eq!(mistakes("{tcp: {bind: '0.0.0.0:9400'}}"), ["/inputs/it/tcp/bind"]);
    assert_eq!(mistakes("{tcp: {bind: '127.0.0.1'}}"), ["/inputs/it/tcp/bind"]);
    assert_eq!(mistakes("{stdin: {}}"), ["/inputs/it/stdin"]);
}

#[test]
fn file_input_continues_once_its_positions_can_be_read() {
    within("a file input continues once its positions can be read", || {
        let scratch = new_directory();
        let logs = input_directory(&scratch);
        let place = scratch.join("orders");
        let kinds = reading(&logs);
        let log = logs.join("orders.log");
        append(&log, "1\n");
        let text = format!("name: orders\ninputs: {{log: {{file: {{path: '{}'}}}}}}", log.display());
        events(&create(&place, &text, &kinds), 1);

        let (stored, aside) = (place.join("inputs/log.json"), scratch.join("aside"));
        fs::rename(&stored, &aside).expect("moved");
        append(&log, "2\n");
        let pipeline = reopen(&place, &kinds);
        let input = wait(&pipeline, "the input waits", |input| input.state == InputState::Waiting);
        assert!(input.last_error.is_some_and(|error| error.contains("log.json")));

        fs::rename(&aside, &stored).expect("moved");
        assert_eq!(events(&pipeline, 2), ["1", "2"]);
    });
}
