//! The server under systemd.
#![cfg(target_os = "linux")]

use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::process::Command;
use std::time::Duration;

use serde_json::json;
use testkit::{Process, until};

use crate::common::{PROGRAM, Server};

#[test]
fn readiness_is_sent_to_a_socket_with_a_path_and_to_an_abstract_one() {
    let scratch = tempfile::tempdir().expect("a directory");
    let (path, name) = (scratch.path().join("notify"), format!("disruptor-test-{}", std::process::id()));
    for (variable, address) in [
        (path.display().to_string(), SocketAddr::from_pathname(&path)),
        (format!("@{name}"), SocketAddr::from_abstract_name(&name)),
    ] {
        let systemd = UnixDatagram::bind_addr(&address.expect("an address")).expect("bound");
        systemd.set_read_timeout(Some(Duration::from_secs(60))).expect("set");
        let mut command = Command::new(PROGRAM);
        command.args(["serve", "--bind", "127.0.0.1:0", "--data"]).arg(scratch.path().join("data"));
        let _server = Process::serve(command.env("NOTIFY_SOCKET", variable));
        let mut text = [0; 100];
        let bytes = systemd.recv(&mut text).expect("received");
        assert_eq!(&text[..bytes], b"READY=1\n");
    }
}

#[test]
fn the_unit_waits_for_the_network_and_never_gives_up() {
    let unit = include_str!("../../packaging/disruptor.service");
    let wanted = ["Wants=network-online.target", "After=network-online.target", "StartLimitIntervalSec=0"];
    let (section, service) = unit.split_once("[Service]").expect("it has both");
    assert!(wanted.iter().all(|setting| section.lines().any(|line| line == *setting)), "{section}");
    assert!(service.contains("\nRestartSec="), "without a limit, restarts need a pause");
}

#[test]
fn a_stop_lets_a_program_finish_its_event() {
    // With this mode, systemd sends SIGTERM to the server alone.
    assert!(include_str!("../../packaging/disruptor.service").contains("\nKillMode=mixed\n"));
    let directory = tempfile::tempdir().expect("a directory");
    let [config, seen, gate] = ["config.json", "seen", "gate"].map(|name| directory.path().join(name));
    let script =
        r#"while read line; do echo $line >>"$0"; until [ -e "$1" ]; do sleep 0.01; done; echo; done"#;
    let settings = json!({
        "allow": {"programs": {"pay": ["sh", "-c", script, seen, gate]}},
        "pipelines": [{"name": "pay", "stages": {"pay": {"exec": {"program": "pay", "timeout": "1 h"}}}}],
    });
    std::fs::write(&config, settings.to_string()).expect("written");
    let mut server = Server::configured(directory, &config);
    server.run("event publish pay 1");
    until("the program has the event", || seen.exists());
    server.process.signal("TERM");
    until("the server stops listening", || std::net::TcpStream::connect(&server.url).is_err());
    std::fs::write(gate, "").expect("written");
    assert!(server.process.wait().expect("ended").success());
    server.serve_again(&["--config", &server.file("config.json")]);
    server.run("event publish pay 2 --until pay");
    assert_eq!(std::fs::read_to_string(seen).expect("read"), "1\n2\n");
}
