//! `disruptor service`, against a program that serves a service.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use disruptor_server::{Served, Server};
use disruptor_service::{To, disruptor, state_as_json};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::common::{PROGRAM, outcome};

disruptor! {
    struct Counter;
    event: Slot;
    input: amount: u64;
    reply: total: u64;
    add(&amount, &mut total) { state: Total };
    < journal -> add >
}

disruptor! {
    struct Till;
    input: amount: u64;
    reply: sent: u64;
    pass(&amount, counter: To<CounterService>) -> sent { state: Total } = |_, amount, counter| {
        counter.send(amount);
        *amount
    };
    < journal -> pass >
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

/// Returns the exit code, and all that the command has printed.
fn run_cli(server: &Server, home: &Path, line: &str) -> (Option<i32>, String) {
    let mut command = Command::new(PROGRAM);
    command.args(["--url", &server.address().to_string()]).args(line.split(' '));
    command.env("XDG_CONFIG_HOME", home).env_remove("DISRUPTOR_TOKEN").env_remove("DISRUPTOR_CONTEXT");
    let output = command.output().expect("the program");
    outcome(&output)
}

#[test]
fn an_operator_calls_a_service_finds_its_failure_and_skips_the_input() {
    let scratch = tempfile::tempdir().expect("a directory");
    let counter = Served::new(Counter { add: Total(0) }.service()).query(|total: &Total, (): ()| total.0);
    let counter = counter.named_query("times", |total: &Total, factor: u64| total.0 * factor);
    let server = Server::builder().bind("127.0.0.1:0").data(scratch.path().join("data"));
    let server = server.service("counter", counter).start().expect("started");
    let run = |line: &str| run_cli(&server, scratch.path(), &format!("service {line}"));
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
    let build = status()["build"].take();
    assert!(text.contains("BUILD VERSION") && text.contains(build.as_str().expect("a build")), "{text}");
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

fn with_till(data: &Path) -> disruptor_server::Builder {
    let till = Served::new(Till { pass: Total(0) }.service().max_backlog(3));
    Server::builder().bind("127.0.0.1:0").data(data).service("till", till)
}

fn start_till_and_counter(data: &Path) -> Server {
    let counter = Served::new(Counter { add: Total(0) }.service()).query(|total: &Total, (): ()| total.0);
    with_till(data).service("counter", counter).start().expect("started")
}

fn status(server: &Server, service: &str) -> Value {
    let status = testkit::http::get(server.address(), &format!("/api/v1/disruptor/{service}/service"));
    status.text().parse().expect("JSON")
}

fn channel(server: &Server) -> Value {
    status(server, "till")["channels"][0].clone()
}

#[test]
fn a_server_does_not_start_without_the_target_of_a_channel() {
    let scratch = tempfile::tempdir().expect("a directory");
    let error = with_till(scratch.path()).start().expect_err("refused").to_string();
    assert!(error.contains("`till` sends to `counter`"), "{error}");
}

#[test]
fn a_failed_receiver_is_named_by_its_sender_which_refuses_clients_at_its_limit() {
    let scratch = tempfile::tempdir().expect("a directory");
    let server = start_till_and_counter(&scratch.path().join("data"));
    let run = |line: &str| run_cli(&server, scratch.path(), line);
    let call = |amount: u64| {
        let body = amount.to_string();
        testkit::http::call(server.address(), "POST /api/v1/disruptor/till/call", &[], body.as_bytes())
    };
    for amount in [1, u64::MAX] {
        assert_eq!(run(&format!("service call till {amount}")).0, Some(0));
    }
    // While the panic's backtrace is printed, the channel can already wait for a receiver that is only slow.
    testkit::until("the channel names the failure", || {
        channel(&server)["problem"].as_str().is_some_and(|problem| problem.contains("the total overflows"))
    });
    assert_eq!(channel(&server)["state"], "waiting");
    testkit::until("clients are refused", || call(1).status == 503);
    assert!(call(1).text().contains("wait for the service `counter`"));
    let (_, table) = run("service status till");
    assert!(table.contains("BACKLOG") && table.contains("the total overflows"), "{table}");
    testkit::until("the alert", || {
        run("check").1.contains("Messages wait for counter, so the service refuses")
    });
    let waiting = channel(&server);
    let series =
        format!(r#"disruptor_channel_backlog{{pipeline="till",target="counter"}} {}"#, waiting["backlog"]);
    assert!(testkit::http::get(server.address(), "/metrics").text().contains(&series));

    let failed = status(&server, "counter");
    assert_eq!(run(&format!("service skip counter {} --yes", failed["failure"]["sequence"])).0, Some(0));
    testkit::until("the messages flow", || channel(&server)["backlog"] == 0);
    let total = waiting["sent"].as_u64().expect("a number") - 1;
    assert!(run("service query counter null").1.ends_with(&format!("\"reply\":{total}}}\n")));
}

#[test]
fn a_channel_halts_after_a_restore_of_its_sender_until_an_operator_resumes_it() {
    let scratch = tempfile::tempdir().expect("a directory");
    let (data, earlier) = (scratch.path().join("data"), scratch.path().join("earlier"));
    for (directory, amounts) in [(&data, [1, 2].as_slice()), (&earlier, &[])] {
        let server = start_till_and_counter(directory);
        for amount in amounts {
            assert_eq!(run_cli(&server, scratch.path(), &format!("service call till {amount}")).0, Some(0));
        }
        testkit::until("all is delivered", || channel(&server)["backlog"] == 0);
        server.stop(Duration::from_secs(60)).expect("stopped");
    }
    for pipeline in ["till", "till-outputs"] {
        std::fs::remove_dir_all(data.join(pipeline)).expect("removed");
        std::fs::rename(earlier.join(pipeline), data.join(pipeline)).expect("moved");
    }
    let server = start_till_and_counter(&data);
    let run = |line: &str| run_cli(&server, scratch.path(), line);
    assert_eq!(run("service call till 40").0, Some(0));
    testkit::until("the alert", || run("check").1.contains("The channel to counter has halted"));
    assert!(run("service query counter null").1.ends_with("\"reply\":3}\n"));
    assert_eq!(run("service resume-channel till counter").0, Some(2), "it needs a confirmation");
    assert_eq!(run("service resume-channel till counter --yes").0, Some(0));
    testkit::until("the message arrives", || {
        run("service query counter null").1.ends_with("\"reply\":43}\n")
    });
    assert!(run("service resume-channel till counter --yes").1.contains("hasn't halted"));
}
