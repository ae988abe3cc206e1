//! A server under a low limit of open files.

use std::io::{self, Read};
use std::net::TcpStream;
use std::process::Command;

use testkit::http::{Response, call_on};

use crate::common::{PROGRAM, Server, errors, serve_with};

fn limited(soft: u32, hard: u32) -> Command {
    let mut shell = Command::new("sh");
    shell.args(["-c", &format!("ulimit -Sn {soft} && ulimit -Hn {hard} && exec \"$0\" \"$@\""), PROGRAM]);
    shell
}

fn start(soft: u32, hard: u32) -> Server {
    let directory = tempfile::tempdir().expect("a directory");
    let (process, url) = serve_with(limited(soft, hard), directory.path(), "127.0.0.1:0", &[]);
    Server { process, url, directory }
}

#[test]
#[ignore = "takes several seconds"]
fn the_server_raises_its_limit_of_files_and_explains_the_limit_that_it_cannot_raise() {
    let server = start(32, 72);
    let create = |number| server.output(&["pipeline", "create", &format!("p{number}")]);
    let (created, refusal) = (0..72)
        .map(|number| (number, create(number)))
        .find(|(_, it)| !it.status.success())
        .expect("a refusal");
    let text = errors(&refusal);
    assert!(created > 32, "only {created} pipelines: {text}");
    assert!(text.contains("the limit of 72 open files") && text.contains("LimitNOFILE"), "{text}");
    // There are only enough file descriptors left for two active pipelines, so the pipelines have to take
    // turns.
    for name in (0..8).map(|number| format!("p{number}")) {
        // On a slow machine, the server may refuse the event before another pipeline has gone idle.
        let publish = || server.output(&["event", "publish", &name, "1"]);
        testkit::until("the pipeline's turn", || publish().status.success());
        assert_eq!(server.data(&name), ["1"]);
    }
}

fn connect(server: &Server) -> TcpStream {
    TcpStream::connect(server.address()).expect("a connection")
}

/// Makes a request. This can fail, because the server may reset a connection that it has refused.
fn send(mut stream: TcpStream, method: &str, path: &str, body: &str) -> io::Result<Response> {
    let headers = ["Connection: close", "Content-Type: application/json"];
    let response = call_on(&stream, &format!("{method} /api/v1/disruptor{path}"), &headers, body.as_bytes());
    // Wait for the server to close the connection, so that it no longer counts against the limit.
    let _ = stream.read_to_end(&mut Vec::new());
    response
}

#[test]
#[ignore = "a stress run"]
fn pipelines_with_dead_letters_and_file_stages_can_wake_at_the_limit_and_reopen() {
    let mut server = start(96, 96);
    let definition = |number: usize, more: &str| {
        let stages = format!(r#"{{"m":{{"map":".a"}},"f":{{"file":{{}}}}{more}}}"#);
        let flow = if more.is_empty() { "< m -> f >" } else { "< m -> f -> g -> h >" };
        format!(r#"{{"name":"p{number}","flow":"{flow}","stages":{stages}}}"#)
    };
    let create = |number| send(connect(&server), "POST", "", &definition(number, ""));
    // The limit leaves room for 31 new pipelines: `orders` reserves one file descriptor, each new pipeline
    // reserves two, and the server keeps 32 free.
    for number in 0..31 {
        create(number).expect("a response").expect(201);
    }
    let larger = definition(0, r#","g":{"file":{}},"h":{"file":{}}"#);
    for response in [create(31), send(connect(&server), "PUT", "/p0", &larger)] {
        let response = response.expect("a response").expect(507);
        assert!(response.text().contains("reserve 63 files"), "{}", response.text());
    }
    let publish_to_all = |server: &Server| {
        for path in (0..31).map(|number| format!("/p{number}/events/batch")) {
            // The map fails on the first event, which becomes a dead letter.
            let publish = || send(connect(server), "POST", &path, r#"[1,{"a":1}]"#);
            testkit::until("the pipeline's turn", || publish().is_ok_and(|it| it.status == 200));
        }
    };
    publish_to_all(&server);
    for pipeline in (0..31).map(|number| server.directory.path().join(format!("data/p{number}"))) {
        let exists = |path| pipeline.join(path).exists();
        testkit::until("a dead letter and a file", || exists("stream/dead") && exists("files/f"));
    }
    publish_to_all(&server);
    testkit::until("the deletion", || {
        send(connect(&server), "DELETE", "/p0", "").is_ok_and(|it| it.status / 10 == 20)
    });
    testkit::until("room for a pipeline", || create(0).is_ok_and(|it| it.status == 201));
    server.process.kill();
    // Allow a few more file descriptors than the active pipelines need, because opening a pipeline briefly
    // uses extra ones.
    (server.process, server.url) = serve_with(limited(116, 116), server.directory.path(), "127.0.0.1:0", &[]);
    publish_to_all(&server);
}

#[cfg(target_os = "linux")]
#[test]
#[ignore = "a stress run"]
fn a_creation_that_lacks_files_is_refused_only_if_it_has_made_nothing() {
    use std::thread;
    use std::time::Duration;

    use rustix::process::{Pid, Resource, Rlimit, prlimit};

    let server = start(256, 256);
    let pid = Pid::from_child(&server.process);
    let limit_to = |files: u64| {
        prlimit(Some(pid), Resource::Nofile, Rlimit { current: Some(files), maximum: Some(256) })
            .expect("the limit is set");
    };
    // The limit falls at another moment of each creation.
    for round in 0..100 {
        let definition = format!(r#"{{"name":"p{round}"}}"#);
        let connection = connect(&server);
        let created = thread::scope(|scope| {
            let creation = scope.spawn(|| send(connection, "POST", "", &definition));
            thread::sleep(Duration::from_micros(round * round * 5));
            limit_to(3);
            thread::sleep(Duration::from_millis(20));
            limit_to(256);
            creation.join().expect("no panic")
        });
        let was_created = created.is_ok_and(|response| response.status == 201);
        let deleted = send(connect(&server), "DELETE", &format!("/p{round}"), "").expect("a response");
        deleted.expect(if was_created { 204 } else { 404 });
    }
}

#[test]
fn connections_leave_enough_files_to_wake_a_pipeline() {
    let server = start(96, 96);
    send(connect(&server), "POST", "", r#"{"name":"p"}"#).expect("a response").expect(201);
    let publisher = connect(&server);
    let silent: Vec<_> = (0..110).map(|_| connect(&server)).collect();
    let refusal = send(connect(&server), "GET", "", "").expect("a response").expect(503);
    assert!(refusal.text().contains("LimitNOFILE"), "{}", refusal.text());
    send(publisher, "POST", "/p/events", "1").expect("a response").expect(200);
    drop(silent);
    testkit::until("a free connection", || {
        send(connect(&server), "GET", "", "").is_ok_and(|it| it.status == 200)
    });
}
