//! `check`, `top` and `monitor` report the server's alerts.

use crate::common::Server;

/// Asserts that `check` reports no alerts. An alert about this machine's disk being nearly full is tolerated.
#[track_caller]
pub(crate) fn assert_is_ok(server: &Server, pipeline: &str) {
    let check = server.output(&["check", pipeline]);
    match (check.status.code(), String::from_utf8_lossy(&check.stdout)) {
        (Some(0), text) => assert_eq!(text, "OK: 1 pipeline works\n"),
        (_, text) => assert!(text.contains("MiB are free") && !text.contains(';'), "{check:?}"),
    }
}

#[test]
fn check_top_and_monitor_agree_with_the_alerts() {
    let server = Server::start();
    let definition = br#"{"name": "sums", "stages": {"double": {"map": ". * 2"}}}"#;
    server.define(definition);
    server.run(&["event", "publish", "sums", r#"{"n": 1}"#, "--until", "double"]);
    let alert = "An event failed in double";
    let check = server.output("check sums");
    let text = String::from_utf8_lossy(&check.stdout);
    assert!(check.status.code() == Some(1) && text.contains(alert), "{check:?}");
    assert!(server.run("top --once --interval 0.1 -o json").contains(alert));
    assert!(server.run("monitor watch -n 1 --interval 0.1").contains(alert));
    server.run("event dismiss sums 0");
    assert_is_ok(&server, "sums");
}
