//! `disruptor service`, against a program that serves a service.

use std::process::Command;

use disruptor_server::{Served, Server};
use disruptor_service::{disruptor, state_as_json};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::common::{PROGRAM, errors};

disruptor! {
    struct Counter;
    event: Slot;
    input: amount: u64;
    reply: total: u64;
    add(&amount, &mut total) { state: Total };
    < journal -> add >
}

#[derive(Default)]
struct Slot {
    amount: u64,
    total: u64,
}

#[derive(Clone, Serialize, Deserialize)]
struct Total(u64);

state_as_json!(Total);

impl Total {
    fn add(&mut self, amount: &u64, total: &mut u64) {
        self.0 = self.0.checked_add(*amount).expect("the total overflows");
        *total = self.0;
    }
}

#[test]
fn an_operator_calls_a_service_finds_its_failure_and_skips_the_input() {
    let scratch = tempfile::tempdir().expect("a directory");
    let counter = Served::new(Counter { add: Total(0) }.service()).query(|total: &Total, (): ()| total.0);
    let counter = counter.named_query("times", |total: &Total, factor: u64| total.0 * factor);
    let server = Server::builder().bind("127.0.0.1:0").data(scratch.path().join("data"));
    let server = server.service("counter", counter).start().expect("started");
    let run = |line: &str| {
        let mut command = Command::new(PROGRAM);
        command.args(["--url", &server.address().to_string(), "service"]).args(line.split(' '));
        command
            .env("XDG_CONFIG_HOME", scratch.path())
            .env_remove("DISRUPTOR_TOKEN")
            .env_remove("DISRUPTOR_CONTEXT");
        let output = command.output().expect("the program");
        (output.status.code(), String::from_utf8_lossy(&output.stdout).into_owned() + &errors(&output))
    };
    let status =
        || serde_json::from_str::<Value>(run("list --output json").1.trim()).expect("JSON")[0].take();
    testkit::until("the recovery", || status()["phase"] == "live");
    for _ in 0..2 {
        assert_eq!(run("call counter 5 --id a"), (Some(0), "{\"sequence\":0,\"reply\":5}\n".to_owned()));
    }
    assert_eq!(run("call counter five").0, Some(2));

    let (_, text) = run(&format!("call counter {}", u64::MAX));
    assert!(text.contains("may have been applied") && text.contains("--id"), "{text}");
    testkit::until("the failure", || status()["phase"] == "failed");
    let skip = format!("skip counter {}", status()["failure"]["sequence"]);
    let (code, text) = run("status counter");
    assert!(code == Some(1) && text.contains("the total overflows") && text.contains(&skip), "{text}");
    assert_eq!(run(&skip).0, Some(2), "skipping needs a confirmation");
    assert_eq!(run(&format!("{skip} --yes")).0, Some(0));

    let (code, text) = run("snapshot counter");
    assert!(code == Some(0) && text.contains("SNAPSHOT AT") && text.contains("times"), "{text}");
    assert!(run("query counter null").1.ends_with("\"reply\":5}\n"));
    assert!(run("query counter --name times 3").1.ends_with("\"reply\":15}\n"));
    let (code, text) = run("query counter --name plus 3");
    assert!(code == Some(5) && text.contains("times"), "{text}");
    assert_eq!(run("status counter-outputs").0, Some(5));
}
