//! Tests `alerts` and `history`, and that the CLI replaces the server's API hints with CLI commands.

use crate::common::{Server, errors};

#[test]
fn alerts_and_history_are_listed() {
    let server = Server::start();
    server.run("pipeline create ticks");
    server.feed("pipeline apply -", b"name: orders\nstages: {check: {filter: .}}");
    server.run("pipeline stop orders");
    let table = server.run("alerts");
    assert!(table.lines().any(|row| row.contains("stopped") && row.contains("orders")), "{table}");
    assert!(!server.run("alerts ticks -o json").contains("stopped"));
    server.fail("alerts oders", 5);

    let day = server.run_json("history orders --day --points 24");
    assert_eq!((day["step"].as_u64(), day["published"].as_array().map(Vec::len)), (Some(3600), Some(24)));
    server.fail("history oders", 5);
}

#[test]
fn hints_name_commands_and_not_routes() {
    let server = Server::start();
    let missing = server.fail("pipeline get oders", 5);
    assert!(missing.contains("`disruptor pipeline create NAME`, or choose from `orders`"), "{missing}");
    let exists = server.fail("pipeline create orders --size 4", 2);
    assert!(exists.contains("`disruptor pipeline apply FILE`") && !exists.contains("/api/"), "{exists}");
    let away = server.fail("pipeline list --url 127.0.0.1:1", 3);
    assert!(away.contains("`--url`"), "{away}");
}

#[test]
fn apply_refuses_invalid_defaults_and_locates_each_error() {
    let server = Server::start();
    let apply = |file: &str| {
        let output = server.feed("pipeline apply -", file.as_bytes());
        assert_eq!(output.status.code(), Some(2), "{file}");
        errors(&output)
    };
    let defaults = apply("defaults:\n  retenton: 7 days\npipelines:\n- name: ticks\n");
    assert!(defaults.contains("2:3: there is no key `retenton`"), "{defaults}");
    let size = apply("pipelines:\n- name: orders\n- name: ticks\n  size: 7\n");
    assert!(size.contains("4:9: a queue can't have 7 slots"), "{size}");
    assert!(!server.run("pipeline list").contains("ticks"));
}
