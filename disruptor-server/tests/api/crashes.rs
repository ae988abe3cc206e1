//! Stages that end the server's process. The server runs in a child, which is this test program.

use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use disruptor_server::pipeline::{Event, Verdict};
use rustix::process::{Signal, getpid, kill_process};
use serde_json::{Value, json};
use testkit::{Process, remove_file, until, within, write_file};

use crate::client::{Json, Requests, Scratch, Starting, curl, get, local, new_directory, try_call};

mod service;

/// The variable that makes this program a server, and names its directory.
const DIRECTORY: &str = "CRASH_TEST_DIRECTORY";

fn overflow(depth: u64) -> u64 {
    let frame = std::hint::black_box([depth; 256]);
    if depth == u64::MAX { 0 } else { overflow(depth + 1) + frame[1] }
}

/// Carries out the command in the event, but only if the file `armed` exists and the file `fixed` doesn't.
fn obey(directory: &Path, order: &[u8]) {
    while !directory.join("armed").exists() || order == b"\"block\"" && !directory.join("fixed").exists() {
        write_file(directory.join(format!("at-{}", order.len())), "");
        std::thread::sleep(Duration::from_millis(5));
    }
    match order {
        _ if directory.join("fixed").exists() => {}
        b"\"abort\"" => std::process::abort(),
        b"\"exit\"" => std::process::exit(3),
        b"\"overflow\"" => _ = overflow(0),
        b"\"allocate\"" => _ = std::hint::black_box(vec![1_u8; 1 << 60]),
        // The kernel's OOM killer sends this signal.
        b"\"kill\"" => {
            kill_process(getpid(), Signal::KILL).expect("sent");
            std::thread::sleep(testkit::LONG);
        }
        _ => {}
    }
}

#[test]
#[ignore = "the other tests run this as their server"]
fn child() {
    let Some(directory) = std::env::var_os(DIRECTORY).map(PathBuf::from) else { return };
    let (own, data) = (directory.clone(), directory.join("data"));
    let make = move || {
        let directory = own.clone();
        if directory.join("armed").exists() && directory.join("bad-start").exists() {
            std::process::abort();
        }
        move |event: &Event<'_>| {
            obey(&directory, event.payload());
            Ok(Verdict::Pass)
        }
    };
    let mut server = local(data).stage("obey", make);
    if directory.join("service").exists() {
        server = service::add_to(server, &directory);
    }
    let server = server.started();
    write_file(directory.join("address"), format!("{}\n", server.address()));
    server.run().expect("stopped");
}

/// Restarts the server whenever it has died, as systemd does.
struct Supervised {
    child: Process,
    scratch: Scratch,
    deaths: usize,
}

fn spawn(directory: &Path) -> Process {
    let _ = fs::remove_file(directory.join("address"));
    let mut command = Command::new(std::env::current_exe().expect("a path"));
    command.args(["--exact", "crashes::child", "--ignored"]).env(DIRECTORY, directory).current_dir(directory);
    Process::spawn(command.stdout(Stdio::null()).stderr(Stdio::null()))
}

impl Supervised {
    /// Starts a server, creates a pipeline for each list of events, and then arms the stages.
    fn start(pipelines: &[(&str, &str)]) -> Self {
        Self::start_in(new_directory(), pipelines)
    }

    fn start_in(scratch: Scratch, pipelines: &[(&str, &str)]) -> Self {
        let mut server = Self { child: spawn(&scratch), scratch, deaths: 0 };
        server.until("the server listens", |_| true);
        let address = server.address().expect("it listens");
        for (name, events) in pipelines {
            let definition = json!({"name": name, "flow": "< journal -> obey >"});
            address.curl("/api/v1/disruptor", definition.to_string()).expect(201);
            address.curl(&format!("/api/v1/disruptor/{name}/events"), events).expect(200);
        }
        server.create("armed");
        server
    }

    fn create(&self, file: &str) {
        write_file(self.scratch.path().join(file), "");
    }

    fn address(&self) -> Option<SocketAddr> {
        fs::read_to_string(self.scratch.path().join("address")).ok()?.strip_suffix('\n')?.parse().ok()
    }

    /// Waits until `is_met` holds for a running server. The server may die during any request.
    fn until(&mut self, what: &str, is_met: impl Fn(SocketAddr) -> bool) {
        until(what, || {
            if self.child.try_wait().expect("a status").is_some() {
                self.deaths += 1;
                assert!(self.deaths <= 12, "the server is in a crash loop");
                self.child = spawn(self.scratch.path());
            }
            self.address().is_some_and(&is_met)
        });
    }
}

/// Returns a JSON response, or null if the server dies first.
fn try_get(address: SocketAddr, path: &str) -> Value {
    let response = try_call(address, &format!("GET {path}"), &[], b"");
    response.ok().and_then(|it| serde_json::from_slice(&it.body).ok()).unwrap_or_default()
}

fn stage(address: SocketAddr, pipeline: &str) -> Value {
    try_get(address, &format!("/api/v1/disruptor/{pipeline}"))["status"]["stages"][0].clone()
}

fn has_alert(address: SocketAddr, text: &str) -> bool {
    try_get(address, "/api/v1/alerts").to_string().contains(text)
}

fn dead_letters(server: &Supervised, pipeline: &str) -> Vec<Value> {
    get(server.address().expect("it listens"), &format!("/api/v1/disruptor/{pipeline}/dead")).lines()
}

#[test]
fn an_event_that_crashes_the_process_becomes_a_dead_letter() {
    within("an event that crashes the process becomes a dead letter", || {
        for order in ["abort", "exit", "overflow", "allocate"] {
            let mut server = Supervised::start(&[("orders", &format!("[1, {order:?}, 2]"))]);
            server.until("the stage is past the event", |address| stage(address, "orders")["lag"] == 0);
            let letters = dead_letters(&server, "orders");
            assert_eq!((server.deaths, letters.len()), (2, 1), "{order}");
            assert_eq!(letters[0]["event"]["data"], order);
            server.until("an alert is raised", |address| has_alert(address, "crashed the server's process"));
        }
    });
}

#[test]
fn a_stage_that_is_blocked_during_another_stages_crashes_is_not_blamed() {
    within("a blocked stage isn't blamed for another stage's crashes", || {
        let mut server = Supervised::start(&[("slow", "\"block\""), ("orders", "\"abort\"")]);
        server.until("the stage is past the event", |address| stage(address, "orders")["lag"] == 0);
        server.create("fixed");
        server.until("the blocked stage continues", |address| stage(address, "slow")["lag"] == 0);
        assert_eq!((dead_letters(&server, "orders").len(), dead_letters(&server, "slow").len()), (1, 0));
    });
}

#[test]
#[ignore = "waits 12 s for the restarts"]
fn kills_during_one_event_halt_its_stage_until_an_operator_starts_it() {
    within("kills during one event halt its stage", || {
        let mut server = Supervised::start(&[("other", "[1, 2]"), ("orders", "[1, \"kill\", 2]")]);
        server.until("the stage halts", |address| has_alert(address, "disruptor pipeline start orders"));
        server.until("the other stage runs", |address| stage(address, "other")["lag"] == 0);
        assert_eq!(server.deaths, 5);
        server.create("fixed");
        curl(server.address().expect("it listens"), "/api/v1/disruptor/orders/start", "").expect(200);
        server.until("the stage continues", |address| stage(address, "orders")["lag"] == 0);
        assert_eq!((server.deaths, dead_letters(&server, "orders").len()), (5, 0));
    });
}

#[test]
fn an_operators_kills_make_no_dead_letter() {
    within("an operator's kills make no dead letter", || {
        let mut server = Supervised::start(&[("orders", "[\"block\", 2]")]);
        let sign = server.scratch.path().join("at-7");
        for _ in 0..3 {
            server.until("the stage is in the event", |_| sign.exists());
            server.child.kill();
            remove_file(&sign);
        }
        server.create("fixed");
        server.until("the stage continues", |address| stage(address, "orders")["lag"] == 0);
        assert!(dead_letters(&server, "orders").is_empty());
    });
}

#[test]
fn a_stage_halts_if_it_crashes_on_every_event_or_when_it_starts() {
    within("a stage that always crashes halts", || {
        let mut server = Supervised::start(&[("orders", &json!(vec!["abort"; 20]).to_string())]);
        server
            .until("the stage halts", |address| has_alert(address, "5 times, the last time while handling"));
        assert_eq!((server.deaths, dead_letters(&server, "orders").len()), (5, 2));

        let mut server = Supervised::start(&[("orders", "1")]);
        server.create("bad-start");
        server.child.kill();
        server.until("the stage halts", |address| has_alert(address, "the last time while starting"));
        assert!(dead_letters(&server, "orders").is_empty());
    });
}

#[test]
fn a_healthy_server_writes_no_markers_and_leaves_no_trace() {
    within("a healthy server writes no markers", || {
        let scratch = new_directory();
        let (log, own) = (scratch.join(".running"), scratch.join(".running"));
        let make = move || {
            let log = own.clone();
            move |_: &Event<'_>| {
                let is_blank = fs::read(&log)?[24..].iter().all(|byte| *byte == 0);
                Ok(if is_blank { Verdict::Pass } else { Verdict::Reject("marked".to_owned()) })
            }
        };
        let builder = local(&scratch).stage("look", make);
        let server = builder.started();
        server.curl("/api/v1/disruptor", r#"{"name": "a", "flow": "< look >"}"#).expect(201);
        server.curl("/api/v1/disruptor/a/events?until=look", "1").expect(200);
        assert_eq!(stage(server.address(), "a")["counts"]["passed"], 1);
        server.stop(testkit::LONG).expect("nobody is busy");
        assert!(!log.exists());
    });
}
