//! Renamed keys, flags and commands work under both names, and so do BadBatch's.

use std::collections::BTreeSet;
use std::fs;
use std::process::{Command, Output};

use disruptor_client::api::{Definition, renamed};
use disruptor_engine::config::{Document, EngineConfig};
use serde_json::{Value, json};

use crate::common::{PROGRAM, Server, errors};

// A `$` marks each renamed key. These keys have non-default values.
const ENGINE: &str = "defaults:\n  $min_backoff: 1 s\n  $max_backoff: 2 s\n";
const SERVER: &str = "server:
  limits: {$max_request: 1 MiB, $requests_per_second: 7, $read_timeout: 3 s}
  cluster: {$suspicion_timeout: 9 s}
allow: {$ca_files: []}
";
const PIPELINE: &str = "name: orders
stages:
  notify: {http: {url: 'http://127.0.0.1:1', $max_backoff: 2 s}}
  risk: {$custom: risk}
inputs:
  gateway: {tcp: {bind: '127.0.0.1:0', $acks: true, $format: text}}
  log: {file: {path: /log, $format: text, $skip_errors: true}}
  pipe: {stdin: {$format: text, $skip_errors: true}}
examples:
- $rejects: {risk: [too high]}
";

/// Returns two versions of the text: one with the new key names, and one with the old names.
fn both(text: &str) -> [String; 2] {
    let to_old =
        |text: String, (_, old, new): &(_, _, &str)| text.replace(&format!("${new}:"), &format!("{old}:"));
    [text.replace('$', ""), renamed::KEYS.iter().fold(text.to_owned(), to_old)]
}

fn run(arguments: &[&str]) -> Output {
    Command::new(PROGRAM).args(arguments).output().expect("it runs")
}

/// Runs `disruptor config COMMAND` on a file with this text.
fn config(command: &str, text: &str) -> Output {
    let directory = tempfile::tempdir().expect("a directory");
    let file = directory.path().join("server.yaml");
    fs::write(&file, text).expect("written");
    run(&["config", command, file.to_str().expect("UTF-8"), "-o", "json"])
}

fn document(text: &str) -> Document {
    Document::parse("a.yaml", text.as_bytes()).expect("YAML")
}

#[test]
fn every_renamed_key_is_read_under_both_names_and_written_under_the_old_one() {
    let all = [ENGINE, SERVER, PIPELINE].concat();
    let covered: Vec<_> = all.split('$').skip(1).filter_map(|rest| rest.split(':').next()).collect();
    assert_eq!(covered.len(), renamed::KEYS.len());
    assert_eq!(BTreeSet::from_iter(covered), renamed::KEYS.iter().map(|key| key.2).collect());

    let [new, old] = both(ENGINE).map(|text| EngineConfig::parse("", text.as_bytes()).expect("valid"));
    assert_eq!(new, old);

    let [new, old] = both(PIPELINE).map(|text| document(&text).get::<Definition>().expect("valid"));
    assert_eq!(new, old);
    let written = json!(new).to_string();
    assert!(renamed::KEYS.iter().all(|key| !written.contains(&format!("\"{}\"", key.2))), "{written}");

    // `config show` lists each key under the name that the file uses.
    let rows = "server.limits.$max_request: 1 MiB\nserver.limits.$requests_per_second: 7\n\
                server.limits.$read_timeout: 3 s\nserver.cluster.$suspicion_timeout: 9 s\nallow.$ca_files: []";
    for (text, rows) in both(SERVER).iter().zip(both(rows)) {
        let output = config("show", text);
        let shown: Vec<Value> = serde_json::from_slice(&output.stdout).expect("JSON");
        for (setting, value) in document(&rows).get::<serde_json::Map<_, _>>().expect("a table") {
            assert!(shown.contains(&json!({"setting": setting, "value": value})), "{setting}: {shown:?}");
        }
    }
}

#[test]
fn errors_find_a_renamed_key_under_either_name_and_suggest_the_new_one() {
    for text in both(&ENGINE.replace("2 s", "2 ms")) {
        let error = EngineConfig::parse("", text.as_bytes()).expect_err("too short").to_string();
        assert!(error.starts_with("3:") && error.contains("`max_backoff`"), "{error}");
    }
    let error = |text: &str| errors(&config("validate", text));
    for text in both("allow:\n  targets: []\n  $ca_files: [/nowhere.pem]\n") {
        assert!(error(&text).contains("server.yaml:3:"), "{}", error(&text));
    }
    let twice = error("server:\n  limits: {pause: 1 s, read_timeout: 2 s}\n");
    assert!(twice.contains(":2:3: both `read_timeout` and its old name `pause` are set"), "{twice}");
    assert!(error("server: {limits: {pauze: 1 s}}").contains("write `read_timeout`"));
    let unknown = error("server: {limits: {colour: red}}");
    assert!(unknown.contains("`read_timeout`") && !unknown.contains("`pause`"), "{unknown}");
}

#[test]
fn renamed_flags_and_commands_keep_their_old_names() {
    // Appending `--help` checks the arguments without running the command, because help is printed only if
    // everything before it is valid.
    for (new, old) in [
        ("cluster demo", "cluster trial"),
        ("top --interval 2", "top --every 2"),
        ("monitor system --interval 2", "monitor system --every 2"),
        ("ring ls --dir here", "ring ls --folder here"),
        ("pipeline graph orders --format svg", "pipeline graph orders --as svg"),
    ] {
        let [new, old] = [new, old].map(|line| run(&line.split(' ').chain(["--help"]).collect::<Vec<_>>()));
        assert!(new.status.success() && new == old, "{new:?} {old:?}");
    }
}

#[test]
fn the_commands_of_badbatch_work() {
    let server = Server::start();
    let path = |name: &str| server.directory.path().join(name).to_str().expect("UTF-8").to_owned();
    server.run(&["disruptor", "create", "ticks", "-s", "64", "--wait-strategy", "Lite-Blocking"]);
    let shown = server.run(&["-f", "json", "disruptor", "show", "ticks"]);
    assert!(shown.contains(r#""wait_strategy":"lite_blocking""#), "{shown}");
    server.run(&["event", "batch", "ticks", "[\n1,\n2\n]"]);
    let published = server.feed(&["event", "publish", "ticks", "3", "-m", "a=b"], b"");
    assert!(errors(&published).contains("warning: `-m` has no effect"), "{published:?}");
    assert_eq!(server.data("ticks"), ["1", "2", "3"]);
    server.run(&["monitor", "export", &path("metrics")]);
    let metrics: Value = serde_json::from_slice(&fs::read(path("metrics")).expect("written")).expect("JSON");
    assert!(metrics[r#"disruptor_http_answers_total{status="2xx"}"#].as_f64() > Some(0.0), "{metrics}");
    for name in ["example.yaml", "example.json", "example.toml"] {
        server.run(&["config", "example", &path(name)]);
        server.run(&["config", "validate", &path(name)]);
    }
    assert!(server.fail(&["config", "example", &path("example.toml")], 2).contains("cannot create"));
    assert!(!server.run(&["monitor", "--help"]).contains("export"));

    let checked = config("validate", "defaults:\n  buffer_size: 64\n  batch_size: 5\n");
    assert!(checked.status.success() && errors(&checked).contains("server.yaml:3:"), "{checked:?}");
}

#[test]
fn the_defaults_of_badbatch_apply_to_pipelines_that_clients_create() {
    let directory = tempfile::tempdir().expect("a directory");
    let path = directory.path().join("server.yaml");
    fs::write(&path, "defaults:\n  buffer_size: 64\n").expect("written");
    let server = Server::configured(directory, &path);
    for (arguments, size) in [(&["ticks"][..], 64), (&["quotes", "--size", "128"], 128)] {
        server.run(&[&["pipeline", "create"], arguments].concat());
        let shown = server.run(&["-f", "json", "disruptor", "show", arguments[0]]);
        assert!(shown.contains(&format!(r#""size":{size}"#)), "{shown}");
    }
}
