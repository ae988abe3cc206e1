//! Runs the CLI as users do, against a server on a free port.

use std::fs;
use std::io::{BufRead, BufReader, Read};
use std::process::{Command, Stdio};

use crate::common::{PROGRAM, Server, errors, serve};
use crate::ids::numbers;

#[test]
fn a_pipeline_is_created_filled_read_and_deleted() {
    let server = Server::start();
    server.run(&["pipeline", "create", "prices", "--retention", "7 days"]);
    assert!(server.run("pipeline get prices -o json").contains(r#""retention":"7 days""#));
    server.run("pipeline delete prices --yes");
    assert_eq!(server.run(&["event", "publish", "orders", r#"{"n":1}"#]), "SEQUENCE  EVENTS\n0         1\n");
    let published = server.run_json(&["event", "publish", "orders", r#"[{"n":2},{"n":3}]"#]);
    assert_eq!((&published["sequence"], &published["events"]), (&2.into(), &2.into()));
    assert_eq!(server.data("orders"), [r#"{"n":1}"#, r#"{"n":2}"#, r#"{"n":3}"#]);
    let table = server.run("event read orders --from -1");
    assert!(table.starts_with("  SEQUENCE  TIME") && table.ends_with("{\"n\":3}\n"), "{table}");
    let line = server.run("event read orders --from 1 -n 1 -o json");
    assert!(line.starts_with(r#"{"sequence":1,"#) && line.lines().count() == 1, "{line}");
    assert!(server.run("pipeline list").contains("orders  running  3"));

    let asked = server.fail("pipeline delete orders", 2);
    assert!(asked.contains("with its 3 events?") && asked.contains("--yes"), "{asked}");
    server.run("pipeline delete orders --yes");
    assert_eq!(server.run("pipeline list -o json"), "[]\n");
}

#[test]
fn files_are_published_alike_however_they_were_saved() {
    let server = Server::start();
    let utf16 = |text: &str| -> Vec<u8> {
        std::iter::once(0xFEFF).chain(text.encode_utf16()).flat_map(u16::to_le_bytes).collect()
    };
    let forms: [(&str, Vec<u8>); 7] = [
        ("lines", b"{\"n\":1}\n{\"n\":2}\n".to_vec()),
        ("no-last-line-end", b"{\"n\":1}\n{\"n\":2}".to_vec()),
        ("crlf", b"{\"n\":1}\r\n\r\n{\"n\":2}\r\n".to_vec()),
        ("bom", b"\xef\xbb\xbf{\"n\":1}\n{\"n\":2}\n".to_vec()),
        ("array", b"[{\"n\":1},\n {\"n\":2}]\n".to_vec()),
        ("utf16", utf16("{\"n\":1}\r\n{\"n\":2}\r\n")),
        ("several-lines-each", b"{\n\"n\":1}\n{\"n\"\n:2}\n".to_vec()),
    ];
    for (name, bytes) in forms {
        server.run(&["pipeline", "create", name]);
        let file = server.file(name);
        fs::write(&file, bytes).expect("written");
        server.run(&["event", "publish", name, "--file", &file]);
        let data: Vec<String> = server.data(name).iter().map(|line| line.replace(' ', "")).collect();
        assert_eq!(data, [r#"{"n":1}"#, r#"{"n":2}"#], "{name}");
    }
}

#[test]
fn a_mistake_in_the_input_is_reported_at_its_line_after_the_events_before_it() {
    let server = Server::start();
    let lines: String =
        (0..25_000).map(|n| if n == 20_000 { "{\n".to_owned() } else { format!("{n}\n") }).collect();
    let output = server.feed("event publish orders -", lines.as_bytes());
    let text = errors(&output);
    assert_eq!(output.status.code(), Some(2), "{text}");
    assert!(text.contains("from line 20001") && text.contains("20000 events had been published"), "{text}");
    assert_eq!(server.data("orders").len(), 20_000);
}

#[test]
fn repeated_lines_with_an_id_are_published_once() {
    let server = Server::start();
    let lines = numbers(12_000);
    for _ in 0..2 {
        let output = server.feed("event publish orders --id day-1", lines.as_bytes());
        assert!(output.status.success(), "{}", errors(&output));
    }
    assert_eq!(server.data("orders").len(), 12_000);
}

#[test]
fn following_goes_on_after_a_restart_without_a_gap() {
    let mut server = Server::start();
    server.run("event publish orders 1 2");
    let mut follow = server.command("event read orders --data --follow -n 4");
    let mut follow = follow.stdout(Stdio::piped()).stderr(Stdio::null()).spawn().expect("the program");
    let mut lines = BufReader::new(follow.stdout.take().expect("its output")).lines();
    let mut next = || lines.next().expect("a line").expect("UTF-8");
    assert_eq!([next(), next()], ["1", "2"]);
    server.process.kill();
    let address = server.url.clone();
    server.process = serve(server.directory.path(), &address, &[]).0;
    server.run("event publish orders 3 4");
    assert_eq!([next(), next()], ["3", "4"]);
    assert!(follow.wait().expect("it ends after four events").success());
}

#[test]
fn an_event_that_a_stage_gave_up_on_is_listed_corrected_and_sent_again() {
    let server = Server::start();
    let definition = br#"{"name": "sums", "stages": {"check": {"filter": ".n / .by > 0"}}}"#;
    server.define(definition);
    server.run(&["event", "publish", "sums", r#"{"n":1,"by":"x"}"#, "--until", "check"]);
    let dead = server.run("event dead sums");
    assert!(dead.contains("check") && dead.contains(r#"{"n":1,"by":"x"}"#), "{dead}");
    let sent = server.run(&["event", "resend", "sums", "0", "--data", r#"{"n":1,"by":2}"#]);
    assert_eq!(sent, "NUMBER  SEQUENCE\n0       1\n");
    let again = server.run("event resend sums 0 -o json");
    assert_eq!(again, "[{\"duplicate\":true,\"number\":0,\"sequence\":1}]\n");
    assert_eq!(server.run("event resend sums --all -o json"), "[]\n");
    assert_eq!(server.data("sums"), [r#"{"n":1,"by":"x"}"#, r#"{"n":1,"by":2}"#]);
    assert!(server.fail("event resend sums 7", 5).contains("no dead letter 7"));

    server.run(&["event", "publish", "sums", r#"{"n":3,"by":"y"}"#, "--until", "check"]);
    assert!(server.run("event dead sums").contains(r#"{"n":3,"by":"y"}"#));
    server.run("event dismiss sums 1");
    assert_eq!(server.run("event dead sums -o json"), "");
}

#[test]
fn pipelines_are_drawn_checked_and_measured() {
    let server = Server::start();
    for (form, part) in [("text", "journal"), ("mermaid", "flowchart"), ("dot", "digraph")] {
        let drawing = server.run(&["pipeline", "graph", "orders", "--format", form]);
        assert!(drawing.contains(part), "{form}: {drawing}");
    }
    crate::check::assert_is_ok(&server, "orders");
    server.run("pipeline stop orders");
    let output = server.output("check --url 127.0.0.1:1");
    assert!(output.status.code() == Some(3) && output.stdout.starts_with(b"UNKNOWN: cannot reach"));

    let measured = server.run_json("bench --clients 2 --batch 10 --seconds 0.3");
    assert!(measured["events"].as_u64() > Some(0) && measured["p50"].as_f64() > Some(0.0), "{measured}");
    assert!(server.run("pipeline list").lines().count() == 2, "the new pipeline is deleted");
}

#[test]
fn a_journal_is_checked_printed_and_copied_without_a_server() {
    let mut server = Server::start();
    server.run(&["event", "publish", "orders", r#"{"n":1}"#, "two", "--key", "acc-7"]);
    server.process.kill();
    let path = |name: &str| server.file(name);
    let (data, export, copy) = (path("data/orders"), path("orders.ndjson"), path("copy"));
    assert!(server.run(&["journal", "verify", &data]).starts_with("whole: 2 events"));
    let dump = server.run(&["journal", "dump", &data]);
    assert!(
        dump.lines().next().is_some_and(|line| line.contains("key=acc-7") && line.ends_with(r#"  {"n":1}"#)),
        "{dump}"
    );
    server.run(&["journal", "export", &data, &export]);
    assert!(server.fail(&["journal", "export", &data, &export], 1).contains("orders.ndjson"));
    assert_eq!(server.run(&["journal", "import", &copy, &export]), "added 2 events; 0 were there\n");
    let all = server.run(&["journal", "dump", &data, "-o", "json"]);
    assert_eq!(server.run(&["journal", "dump", &copy, "-o", "json"]), all);
    assert!(server.fail("journal ls /nowhere", 1).contains("/nowhere"));
    assert!(server.fail(&["journal", "truncate", &copy, "--to", "1"], 1).contains("--yes"));
    server.run(&["journal", "truncate", &copy, "--to", "1", "--yes"]);
}

#[test]
fn generated_events_are_numbered() {
    let server = Server::start();
    let published = server.run("event generate orders --count 25 --rate 1000");
    assert_eq!(published, "SEQUENCE  EVENTS\n24        25\n");
    let data = server.data("orders");
    assert!(data.len() == 25 && data[24].starts_with(r#"{"number":24,"#), "{data:?}");
}

#[test]
fn a_token_that_does_not_allow_something_has_its_own_exit_code() {
    let (server, token) = crate::manage::start_with_token("read");
    assert!(server.fail("pipeline list", 4).contains("DISRUPTOR_TOKEN"));
    let token = token["token"].as_str().expect("a text");
    assert!(server.run(&["pipeline", "list", "--token", token]).contains("orders"));
    let error = server.fail(&["event", "publish", "orders", "1", "--token", token], 4);
    assert!(error.contains("has the role read, but this request needs write"), "{error}");
}

#[test]
fn errors_name_the_cause_and_what_to_type() {
    let server = Server::start();
    let error = server.fail("event read oders", 5);
    assert!(error.contains("there is no pipeline `oders`") && error.contains("`orders`"), "{error}");

    let file = server.file("pipeline.toml");
    fs::write(&file, "name = \"prices\"\nsize = 100\n").expect("written");
    let error = server.fail(&["pipeline", "create", "--file", &file], 2);
    assert!(error.contains("pipeline.toml:2:8: a queue can't have 100 slots"), "{error}");

    let nowhere = ["pipeline", "list", "--url", "http://127.0.0.1:1"];
    let error = server.fail(&nowhere, 3);
    assert!(error.contains("cannot reach") && error.contains("`disruptor serve`"), "{error}");
    assert!(server.fail("pipeline list --url ftp://x", 2).contains("http://127.0.0.1:8080"));
}

#[test]
fn a_reader_that_has_seen_enough_ends_the_program_quietly() {
    let server = Server::start();
    let lines = numbers(50_000);
    assert!(server.feed("event publish orders", lines.as_bytes()).status.success());
    let mut read = server.command("event read orders");
    let mut read = read.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().expect("the program");
    let mut output = read.stdout.take().expect("its output");
    output.read_exact(&mut [0; 100]).expect("some events");
    drop(output);
    let output = read.wait_with_output().expect("its end");
    assert!(output.status.success() && output.stderr.is_empty(), "{}", errors(&output));
}

#[test]
fn configurations_are_checked_with_the_place_of_each_mistake() {
    let directory = tempfile::tempdir().expect("a directory");
    let file = directory.path().join("disruptor.toml");
    let run = |arguments: &[&str]| Command::new(PROGRAM).args(arguments).output().expect("the program");
    let example = run(&["config", "example"]);
    fs::write(&file, &example.stdout).expect("written");
    let path = file.to_str().expect("UTF-8");
    assert!(run(&["config", "validate", path]).status.success());
    let broken = String::from_utf8_lossy(&example.stdout).replace("-> archive >", "-> archive");
    fs::write(&file, broken).expect("written");
    let output = run(&["config", "validate", path]);
    assert_eq!(output.status.code(), Some(2));
    assert!(errors(&output).contains("disruptor.toml:"), "{}", errors(&output));
}
