//! Tests `disruptor cluster demo`.

use std::net::TcpStream;
use std::process::{Command, Stdio};

use testkit::{Process, until, within};

use crate::common::Server;

/// The demo process, which is killed when the test ends.
struct Demo {
    process: Process,
    urls: Vec<String>,
}

impl Demo {
    /// Starts the demo, and waits until it has listed its servers.
    fn start(mut command: Command) -> Self {
        let mut process = Process::spawn(command.stdout(Stdio::piped()));
        let url = |_| process.line().split_whitespace().nth(1).expect("an address").to_owned();
        Self { urls: (0..3).map(url).collect(), process }
    }

    /// Publishes through the first server, and waits until the last one has `count` events.
    fn publish(&self, shell: &Server, count: u64) {
        let [first, _, last] = &self.urls[..] else { panic!("{:?}", self.urls) };
        shell.run(&["--url", first, "event", "publish", "orders", "1"]);
        until("the third server has the event", || {
            shell.run_json(&["--url", last, "pipeline", "get", "orders"])["next"] == count
        });
    }

    fn end(mut self) {
        self.process.kill();
        let listens = |url: &String| TcpStream::connect(url.split_once("://").expect("a scheme").1).is_ok();
        until("all processes have ended", || !self.urls.iter().any(listens));
    }
}

fn demo(shell: &Server, flags: &[&str]) -> Command {
    let mut command = shell.command("cluster demo --port 0 --data");
    command.arg(shell.directory.path().join("my trial")).args(flags);
    command
}

#[track_caller]
fn assert_fails(mut command: Command, code: i32, text: &str) {
    let output = command.output().expect("the program");
    let error = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.code() == Some(code) && error.contains(text), "{}: {error}", output.status);
}

#[test]
fn the_demo_runs_and_keeps_its_data_for_the_next_run() {
    within("the demo runs", || {
        let shell = Server::start();
        assert_fails(demo(&shell, &["--program", "./missing"]), 1, "build the service");
        for run in 1..=2 {
            let running = Demo::start(demo(&shell, &[]));
            assert_fails(demo(&shell, &[]), 1, "another demo");
            running.publish(&shell, run);
            running.end();
        }
    });
}
