//! BadBatch's keys, flags and commands.

use std::fs;
use std::process::{Command, Output};

use serde_json::Value;

use crate::common::{PROGRAM, Server, errors};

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

#[test]
fn the_commands_of_badbatch_work() {
    let server = Server::start();
    let path = |name: &str| server.file(name);
    server.run("disruptor create ticks -s 64 --wait-strategy Lite-Blocking");
    let shown = server.run("-f json disruptor show ticks");
    assert!(shown.contains(r#""wait_strategy":"lite_blocking""#), "{shown}");
    server.run(&["event", "batch", "ticks", "[\n1,\n2\n]"]);
    let published = server.feed("event publish ticks 3 -m a=b", b"");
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
    assert!(!server.run("monitor --help").contains("export"));

    let checked = config("validate", "defaults:\n  buffer_size: 64\n  batch_size: 5\n");
    assert!(checked.status.success() && errors(&checked).contains("server.yaml:3:"), "{checked:?}");
}

#[test]
fn the_defaults_of_badbatch_apply_to_pipelines_that_clients_create() {
    let server = Server::with_config("server.yaml", "defaults:\n  buffer_size: 64\n");
    for (arguments, size) in [(&["ticks"][..], 64), (&["quotes", "--size", "128"], 128)] {
        server.run(&[&["pipeline", "create"], arguments].concat());
        let shown = server.run(&["-f", "json", "disruptor", "show", arguments[0]]);
        assert!(shown.contains(&format!(r#""size":{size}"#)), "{shown}");
    }
}
