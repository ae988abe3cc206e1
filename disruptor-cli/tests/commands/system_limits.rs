//! A server under a low limit of open files.

use std::process::Command;

use crate::common::{PROGRAM, Server, errors, serve_with};

fn start(soft: u32, hard: u32) -> Server {
    let (directory, mut shell) = (tempfile::tempdir().expect("a directory"), Command::new("sh"));
    shell.args(["-c", &format!("ulimit -Sn {soft} && ulimit -Hn {hard} && exec \"$0\" \"$@\""), PROGRAM]);
    let (process, url) = serve_with(shell, directory.path(), "127.0.0.1:0", &[]);
    Server { process, url, directory }
}

#[test]
fn the_server_raises_its_limit_of_files_and_explains_the_limit_that_it_cannot_raise() {
    let server = start(32, 72);
    let create = |number| {
        server.command(&["pipeline", "create", &format!("p{number}")]).output().expect("the program")
    };
    let (created, refusal) = (0..72)
        .map(|number| (number, create(number)))
        .find(|(_, it)| !it.status.success())
        .expect("a refusal");
    let text = errors(&refusal);
    assert!(created > 32, "only {created} pipelines: {text}");
    assert!(text.contains("the limit of 72 open files") && text.contains("LimitNOFILE"), "{text}");
    // The remaining files suffice for only two active pipelines, so the pipelines take turns.
    for name in (0..8).map(|number| format!("p{number}")) {
        // On a slow machine, the server may refuse the event before another pipeline has gone idle.
        let publish = || server.command(&["event", "publish", &name, "1"]).output().expect("the program");
        testkit::until("the pipeline's turn", || publish().status.success());
        assert_eq!(server.data(&name), ["1"]);
    }
}
