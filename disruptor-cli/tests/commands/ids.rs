//! Publishing with `--id`, and following a pipeline that gets replaced.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::process::Stdio;
use std::thread;

use disruptor_client::Client;
use serde_json::Value;

use crate::common::{Server, errors, serve};

pub(crate) fn numbers(count: u32) -> String {
    (0..count).map(|number| format!("{number}\n")).collect()
}

fn count(server: &Server) -> Value {
    server.run_json("pipeline get orders")["next"].take()
}

#[test]
fn an_id_names_one_input_and_never_another() {
    let server = Server::start();
    let publish =
        |id, input: &str| server.feed(&["event", "publish", "orders", "--id", id], input.as_bytes());
    // The first attempt publishes one full request and then fails on invalid JSON. The second attempt uses
    // the same id with the corrected input.
    assert!(!publish("day", &(numbers(10_000) + "{]\n")).status.success());
    assert!(publish("day", &numbers(20_000)).status.success());
    for other in
        [numbers(10_000), numbers(19_999), numbers(20_001), numbers(20_000).replace("\n19000", "\n7")]
    {
        let refused = errors(&publish("day", &other));
        assert!(refused.contains("was used for other events"), "{refused}");
    }
    server.run("event publish orders --id day-1 10000");
    server.run("event publish orders --id day-1-1 2");
    server.run("event publish orders --id pair 1 2");
    server.run("event publish orders --id pair-1 2");
    assert_eq!(count(&server), 20_005);
}

#[test]
#[ignore = "a stress run"]
fn an_input_longer_than_the_window_of_ids_is_never_published_twice() {
    let mut server = Server::start();
    let file = server.file("day.ndjson");
    std::fs::write(&file, numbers(110_000)).expect("written");
    let command = ["event", "batch", "orders", &file, "--id", "day"];
    server.run(&command);
    assert!(server.run(&command).contains("DUPLICATE"));
    server.process.kill();
    server.serve_again(&[]);
    let refused = errors(&server.output(&command));
    assert!(refused.contains("all events of the original request are stored"), "{refused}");
    assert_eq!(count(&server), 110_000);
}

#[test]
fn a_follower_fails_when_its_pipeline_is_deleted() {
    let server = Server::start();
    server.run("event publish orders 1");
    let mut follow = server.command("event read orders --data --follow");
    let mut follow = follow.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().expect("the program");
    let mut lines = BufReader::new(follow.stdout.take().expect("its output")).lines();
    assert_eq!(lines.next().expect("a line").expect("UTF-8"), "1");
    server.run("pipeline delete orders --yes");
    let output = follow.wait_with_output().expect("it ends");
    assert!(!output.status.success() && errors(&output).contains("deleted"), "{}", errors(&output));
}

#[test]
fn a_client_that_reconnects_notices_that_its_pipeline_was_replaced() {
    let mut server = Server::start();
    server.run("event publish orders 1");
    let orders = Client::new(&server.url).expect("an address").pipeline("orders");
    let mut events = orders.read().follow().events::<u32>();
    assert_eq!(events.next().expect("an event").expect("read").data, 1);
    server.process.kill();
    server.process = serve(&server.directory.path().join("other"), &server.url, &[]).0;
    server.run("event publish orders 7 8");
    assert_eq!(events.next().expect("an error").expect_err("no event").status(), Some(410));
}

#[test]
fn events_from_arguments_wait_for_a_rate_limit_and_a_failure_counts_those_before_it() {
    let server = Server::with_config("config.toml", "server.limits.requests_per_second = 3\n");
    let refused = server.fail("event publish orders 1 2 3 4 5 {]", 2);
    assert!(refused.contains("5 events"), "{refused}");
    assert_eq!(server.data("orders"), ["1", "2", "3", "4", "5"]);
}

/// Starts a proxy that loses the first response which reports a stored event.
fn lose_one_response(server: SocketAddr) -> SocketAddr {
    let proxy = TcpListener::bind("127.0.0.1:0").expect("a port");
    let address = proxy.local_addr().expect("bound");
    thread::spawn(move || {
        let mut has_lost = false;
        for mut near in proxy.incoming().map_while(Result::ok) {
            let mut far = TcpStream::connect(server).expect("connected");
            let [mut from, mut to] = [&near, &far].map(|socket| socket.try_clone().expect("cloned"));
            thread::spawn(move || {
                let _ = io::copy(&mut from, &mut to);
                to.shutdown(Shutdown::Both)
            });
            let mut response = [0; 4096];
            while let Ok(length @ 1..) = far.read(&mut response) {
                let is_stored = String::from_utf8_lossy(&response[..length]).contains(r#""sequence""#);
                if is_stored && !std::mem::replace(&mut has_lost, true) {
                    break;
                }
                let _ = near.write_all(&response[..length]);
            }
            let _ = near.shutdown(Shutdown::Both);
        }
    });
    address
}

#[test]
fn a_command_whose_response_is_lost_publishes_once_and_succeeds() {
    let server = Server::start();
    let url = lose_one_response(server.address()).to_string();
    assert!(server.run(&["--url", &url, "event", "publish", "orders", "1"]).contains("true"), "a duplicate");
    assert_eq!(server.data("orders"), ["1"]);
}
