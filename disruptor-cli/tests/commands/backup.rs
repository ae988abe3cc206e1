//! `disruptor backup`, `restore` and `verify`.

use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::{fs, thread};

use disruptor_client::Client;
use serde_json::Value;
use testkit::until;

use crate::common::{PROGRAM, Server, errors};
use crate::counter::serve_counter;

fn size(directory: &Path) -> u64 {
    fs::read_dir(directory).expect("listed").flatten().map(|it| it.metadata().expect("there").len()).sum()
}

#[test]
fn a_full_disk_and_a_kill_leave_the_previous_backup_usable() {
    let server = Server::start();
    let path = server.directory.path().join("backups");
    let backups = path.to_str().expect("UTF-8");
    assert!(server.fail(&["verify", backups], 1).contains("cannot open"));
    assert!(server.fail(&["backup", backups, "oders"], 5).contains("`orders`"));
    server.run("event publish orders 1");
    assert!(server.run(&["backup", backups]).contains("orders"));
    let before = size(&path.join("data"));
    let large = format!("[\"{}\"]\n", "x".repeat(100_000)).repeat(5);
    assert!(server.feed("event publish orders --file -", large.as_bytes()).status.success());

    // A write beyond this limit kills the process. If the signal is ignored, the write fails instead.
    let limited = |setup: &str| {
        let script = format!("{setup}; ulimit -c 0; ulimit -f 100; exec \"$0\" backup \"$1\" --url \"$2\"");
        let mut command = Command::new("sh");
        command.args(["-c", &script, PROGRAM, backups, &server.url]).env("XDG_CONFIG_HOME", &path);
        command.env_remove("DISRUPTOR_CONTEXT").output().expect("a shell")
    };
    assert!(limited(":").status.code().is_none() && size(&path.join("data")) > before);
    assert!(server.run(&["verify", backups]).contains("orders"));
    let full = limited("trap '' XFSZ");
    assert!(full.status.code() == Some(1) && errors(&full).contains("free some space"), "{}", errors(&full));
    assert_eq!(size(&path.join("data")), before);

    server.run(&["backup", backups]);
    let listed = server.run_json(&["backup", backups, "--list"]);
    assert!(listed[1]["backup"] == 2 && listed[2].is_null(), "{listed}");
    assert!(server.fail(&["restore", backups], 2).contains("never replaces"));
    for (number, events) in [("1", 1), ("2", 6)] {
        server.run("pipeline delete orders --yes");
        server.run(&["restore", backups, "orders", "--backup", number]);
        assert_eq!(server.data("orders").len(), events);
    }
    assert!(server.fail(&["restore", backups, "--backup", "3"], 1).contains("no backup 3"));
    fs::write(path.join("data/000001-000001"), "x").expect("written");
    assert!(server.fail(&["verify", backups], 1).contains("000001-000001 is damaged"));
}

fn serve(data: &Path) -> (disruptor_server::Server, Client) {
    serve_counter(disruptor_server::Server::builder().data(data))
}

#[test]
fn a_busy_service_is_restored_with_its_snapshot_its_replies_and_each_output_once() {
    let scratch = tempfile::tempdir().expect("a directory");
    let ((_server, client), stops) = (serve(&scratch.path().join("live")), AtomicBool::new(false));
    let run = |line: &str| {
        let mut command = Command::new(PROGRAM);
        command.args(["--url", client.url()]).args(line.split(' ')).current_dir(scratch.path());
        command.env("XDG_CONFIG_HOME", scratch.path()).env_remove("DISRUPTOR_CONTEXT");
        let output = command.output().expect("the program");
        (output.status.code(), errors(&output))
    };
    let counter = client.service("counter");
    assert_eq!(counter.request().id("first").call::<u64>(&1).expect("a reply").reply, 1);
    counter.snapshot().expect("a snapshot");
    until("the snapshot is stored", || counter.status().expect("a status").snapshot.is_some());
    let results = thread::scope(|scope| {
        scope.spawn(|| {
            while !stops.load(Ordering::Relaxed) {
                counter.call::<u64>(&1).expect("a reply");
            }
        });
        let results = [run("backup backups counter"), run("backup backups")];
        stops.store(true, Ordering::Relaxed);
        results
    });
    assert!(
        results.iter().all(|(code, text)| *code == Some(0) && text.contains("2 pipelines")),
        "{results:?}"
    );
    assert!(run("restore backups").1.contains("--data"));
    assert!(run("restore backups --data live").1.contains("another server is using it"));

    for number in [1, 2] {
        let restore = format!("restore backups counter-outputs --backup {number} --data copy-{number}");
        assert_eq!([run(&restore).0, run(&restore).0], [Some(0), Some(2)]);
        let (_server, client) = serve(&scratch.path().join(format!("copy-{number}")));
        let counter = client.service("counter");
        assert_eq!(counter.request().id("first").call::<u64>(&1).expect("the stored reply").reply, 1);
        let total = counter.call::<u64>(&1).expect("a reply").reply;
        assert!(counter.status().expect("a status").snapshot.is_some());
        assert_eq!(counter.log().read().events::<Value>().count() as u64, total);
        until("the last output", || counter.outputs().get().expect("details").next as u64 >= total);
        let outputs = counter.outputs().read().events::<String>().map(|event| event.expect("read").data);
        assert!(outputs.eq((1..=total).map(|total| format!("total {total}"))));
    }
}

#[test]
fn a_restored_webhook_waits_for_the_operator() {
    let server = Server::with_config("config.json", r#"{"allow": {"targets": ["127.0.0.1"]}}"#);
    let backups = server.file("backups");
    let client = Client::new(&server.url).expect("an address");
    let stages = [("mail", r#"{"http": {"url": "http://127.0.0.1:9"}}"#), ("checked", r#"{"filter": "."}"#)];
    for (name, stage) in stages {
        client.create_from(format!(r#"{{"name": "{name}", "stages": {{"it": {stage}}}}}"#)).expect("created");
    }
    server.run(&["backup", &backups]);
    for (name, _) in stages {
        server.run(&["pipeline", "delete", name, "--yes"]);
        let notes = errors(&server.feed(&["restore", &backups, name], b""));
        assert!(notes.contains("restored 1"), "{notes}");
        assert_eq!(notes.contains(&format!("`disruptor pipeline start {name}`")), name == "mail", "{notes}");
    }
}

#[test]
fn a_restored_definition_does_not_override_the_configuration() {
    let server = Server::start();
    let path = |name: &str| server.file(name);
    server.run(&["backup", &path("backups")]);
    let restore = ["restore", &path("backups"), "--data", &path("restored"), "--stopped"];
    let notes = errors(&server.output(&restore));
    assert!(notes.contains("wait for `disruptor pipeline start orders`"), "{notes}");

    let config = r#"{"pipelines": [{"name": "orders", "stages": {"check": {"filter": "true"}}}]}"#;
    fs::write(path("config.json"), config).expect("written");
    let builder = disruptor_server::Server::builder().bind("127.0.0.1:0").data(path("restored"));
    let refusal = builder.config(path("config.json")).start().expect_err("refused").to_string();
    assert!(refusal.contains("differs in `stages`") && refusal.contains("was restored"), "{refusal}");
}
