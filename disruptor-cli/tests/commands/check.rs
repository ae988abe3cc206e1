//! `check`, `top` and `monitor` report what the server's alerts say.

use crate::common::Server;

#[test]
fn check_top_and_monitor_agree_with_the_alerts() {
    let server = Server::start();
    let definition = br#"{"name": "sums", "stages": {"double": {"map": ". * 2"}}}"#;
    assert!(server.feed(&["pipeline", "create", "--file", "-"], definition).status.success());
    server.run(&["event", "publish", "sums", r#"{"n": 1}"#, "--until", "double"]);
    let alert = "An event failed in double";
    let check = server.command(&["check", "sums"]).output().expect("the program");
    let text = String::from_utf8_lossy(&check.stdout);
    assert!(check.status.code() == Some(1) && text.contains(alert), "{check:?}");
    assert!(server.run(&["top", "--once", "--every", "0.1", "-o", "json"]).contains(alert));
    assert!(server.run(&["monitor", "watch", "-n", "1", "--every", "0.1"]).contains(alert));
    server.run(&["event", "dismiss", "sums", "0"]);
    assert_eq!(server.run(&["check", "sums"]), "OK: 1 pipeline works\n");
}
