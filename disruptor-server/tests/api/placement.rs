//! The table `server.services` pins a service and chooses how it waits.
#![cfg(target_os = "linux")]

use std::fs;
use std::path::Path;

use disruptor_server::{Builder, Error, Served, Server};
use disruptor_service::disruptor;
use serde_json::Value;
use testkit::until;

use crate::client::{Json, Requests, Starting, configured_in, new_directory};

disruptor! {
    struct Probe;
    input: raw: String;
    reply: thread: String;
    look(&raw) -> thread: String = |_| own_thread();
    < journal -> look >
}

/// Returns the calling thread's directory in `/proc`.
fn own_thread() -> String {
    fs::canonicalize("/proc/thread-self").expect("Linux has it").display().to_string()
}

fn status_of(thread: &str, field: &str) -> String {
    let status = fs::read_to_string(format!("{thread}/status")).expect("the thread is running");
    status.lines().find_map(|line| line.strip_prefix(field)).expect("a known field").trim().to_owned()
}

fn builder(directory: &Path, config: &str) -> Builder {
    let server = configured_in(directory, "server.toml", config);
    server.service("probe", Served::new(Probe {}.service()))
}

/// Starts a server with these keys for the service, and returns it with the thread that runs the stage.
fn start(directory: &Path, keys: &str) -> (Server, String) {
    let server = builder(directory, &format!("[server.services.probe]\n{keys}")).started();
    let mut reply = Value::Null;
    until("a reply", || {
        reply = server.curl("/api/v1/disruptor/probe/call", "where?").json()["reply"].take();
        reply.is_string()
    });
    (server, reply.as_str().expect("a text").to_owned())
}

#[test]
fn a_stage_runs_on_the_configured_core() {
    let allowed = status_of(&own_thread(), "Cpus_allowed_list:");
    let cores: Vec<_> = allowed.split([',', '-']).collect();
    for core in [cores[0], cores[cores.len() - 1]] {
        let scratch = new_directory();
        let (_server, thread) = start(&scratch, &format!("cores = {core}"));
        assert_eq!(status_of(&thread, "Cpus_allowed_list:"), core);
    }
}

#[test]
fn an_idle_stage_sleeps_or_spins_as_configured() {
    let scratch = new_directory();
    let (server, thread) = start(&scratch, "wait_strategy = 'blocking'");
    until("the stage to sleep", || status_of(&thread, "State:").starts_with('S'));
    drop(server);

    let scratch = new_directory();
    let (_server, thread) = start(&scratch, "wait_strategy = 'busy_spin'");
    // Any strategy that sleeps uses far less than this between two sleeps.
    const SPIN_NANOS: u64 = 30_000_000;
    let ran_nanos = || -> u64 {
        let times = fs::read_to_string(format!("{thread}/schedstat")).expect("the thread is running");
        times.split(' ').next().and_then(|nanos| nanos.parse().ok()).expect("a number")
    };
    let (mut sleeps, mut since) = (String::new(), 0);
    until("the stage to spin", || {
        let (ran, now) = (ran_nanos(), status_of(&thread, "voluntary_ctxt_switches:"));
        if now != sleeps {
            (sleeps, since) = (now, ran);
        }
        ran - since > SPIN_NANOS
    });
}

#[test]
fn a_start_reports_unknown_services_and_impossible_cores_with_their_lines() {
    let scratch = new_directory();
    let config = "[server.services]\nprobe.cores = 60000\nprobes.cores = 0\nother.wait_strategy = 'blocking'";
    let builder = builder(&scratch, config);
    builder.check().expect("another program or machine may fit the file");
    let error = builder.start().expect_err("refused");
    assert!(matches!(error, Error::Config(_)), "{error}");
    for words in [
        "server.toml:2:15: the service `probe` can't run on these cores",
        "60000",
        "server.toml:3:1: the program has no service `probes`\nhelp: write `probe`",
        "server.toml:4:1: the program has no service `other`\nhelp: the program's services are `probe`",
    ] {
        assert!(error.to_string().contains(words), "{error}");
    }
    assert!(!scratch.join("data/probe").exists(), "nothing has started");
}
