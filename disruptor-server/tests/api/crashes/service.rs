//! Services that end the server's process.

use std::path::{Path, PathBuf};
use std::time::Duration;

use disruptor_server::{Builder, Served};
use disruptor_service::{BoxError, Context, State, disruptor};
use serde_json::{Value, json};
use testkit::{within, write_file};

use super::{Supervised, has_alert, obey, stage, try_get};
use crate::client::{Json, curl, new_directory, try_call};

const ORDERS: &str = "/api/v1/disruptor/orders";

disruptor! {
    struct Orders;
    event: Order;
    input: raw: String;
    reply: count: u8;
    check(&raw: String);
    book(&raw, &mut count, context) { state: Book } = Book::add;
    notify(&raw: String) { effect };
    < journal -> check -> book -> notify >
}

#[derive(Default)]
struct Order {
    raw: String,
    count: u8,
}

/// An input `PLACE COMMAND` makes the code in that place carry out the command.
fn obey_in(place: &str, directory: &Path, input: &str) {
    if let Some(command) = input.strip_prefix(place) {
        obey(directory, format!("{:?}", command.trim()).as_bytes());
    }
}

#[derive(Clone)]
struct Book {
    directory: PathBuf,
    count: u8,
    /// The last input that has a command for a timer or a snapshot.
    later: String,
}

impl Book {
    fn add(&mut self, raw: &str, count: &mut u8, context: &mut Context) {
        obey_in("book", &self.directory, raw);
        if raw.starts_with("timer") || raw.starts_with("save") {
            raw.clone_into(&mut self.later);
            context.set_timer_after(1, Duration::ZERO);
        }
        self.count += 1;
        *count = self.count;
    }
}

impl State for Book {
    fn save(&self, into: &mut Vec<u8>) -> Result<(), BoxError> {
        obey_in("save", &self.directory, &self.later);
        into.push(self.count);
        Ok(())
    }

    fn load(&mut self, bytes: &[u8]) -> Result<(), BoxError> {
        [self.count] = bytes.try_into()?;
        Ok(())
    }

    fn on_timer(&mut self, _: u64, _: &mut Context) {
        obey_in("timer", &self.directory, &self.later);
    }
}

pub(super) fn add_to(server: Builder, directory: &Path) -> Builder {
    let obeying = |place: &'static str| {
        let directory = directory.to_owned();
        move |raw: &String| obey_in(place, &directory, raw)
    };
    let book = Book { directory: directory.to_owned(), count: 0, later: String::new() };
    let orders = Orders { check: obeying("check"), book, notify: obeying("notify") }.service();
    let snapshot_calls = if directory.join("snapshots").exists() { 1 } else { 1_000 };
    server.service("orders", Served::new(orders.snapshot_every(snapshot_calls)))
}

/// Starts a server with these marker files, and sends one input to its service.
fn start(files: &[&str], input: &str) -> Supervised {
    let scratch = new_directory();
    files.iter().for_each(|file| write_file(scratch.join(file), ""));
    let mut server = Supervised::start_in(scratch, &[("other", "1")]);
    server.until_service("the service is live", |service| service["phase"] == "live");
    let address = server.address().expect("it listens");
    // The server may die before it responds.
    drop(try_call(address, &format!("POST {ORDERS}/call HTTP/1.0"), &[], input.as_bytes()));
    server
}

impl Supervised {
    fn until_service(&mut self, what: &str, is_met: impl Fn(&Value) -> bool) -> Value {
        let status = |address| try_get(address, &format!("{ORDERS}/service"));
        self.until(what, |address| is_met(&status(address)));
        status(self.address().expect("it listens"))
    }

    fn until_failure(&mut self) -> Value {
        self.until_service("the service fails", |service| service["phase"] == "failed")["failure"].take()
    }

    fn post(&self, path: &str, body: &str) -> Value {
        curl(self.address().expect("it listens"), path, body).ok_json()
    }

    /// Waits for the recovery, and returns how many inputs the service has applied before this call.
    fn applied(&mut self) -> u64 {
        self.until_service("the service is live", |service| service["phase"] == "live");
        self.post(&format!("{ORDERS}/call"), "1")["reply"].as_u64().expect("a count") - 1
    }
}

#[test]
#[ignore = "takes several seconds"]
fn a_handler_that_crashes_the_process_stops_only_its_service_and_can_be_skipped() {
    within("a handler that crashes the process stops only its service", || {
        for (input, culprit, kind, applied) in [
            ("check overflow", "check", "input", 0),
            ("book abort", "book", "input", 0),
            ("timer exit", "book", "timer", 1),
            ("notify allocate", "notify", "effect", 1),
        ] {
            let mut server = start(&["service"], input);
            let failure = server.until_failure();
            assert_eq!((&failure["stage"], &failure["kind"]), (&json!(culprit), &json!(kind)), "{failure}");
            let text = format!("at sequence {}", failure["sequence"]);
            server.until("an alert names the sequence", |address| has_alert(address, &text));
            server.post("/api/v1/disruptor/other/events", "2");
            server.until("the other pipeline runs", |address| stage(address, "other")["position"] == 2);
            server.post(
                &format!("{ORDERS}/service/skip"),
                &json!({"sequence": failure["sequence"]}).to_string(),
            );
            assert_eq!((server.applied(), server.deaths), (applied, 2), "{input}");
        }
    });
}

#[test]
fn a_restart_runs_a_fixed_service_again_after_crashes_or_kills() {
    within("a restart runs a fixed service again", || {
        for (input, kind, deaths) in [("book abort", "input", 2), ("book kill", "crash", 5)] {
            let mut server = start(&["service"], input);
            assert_eq!(server.until_failure()["kind"], kind);
            server.until("an alert is raised", |address| {
                has_alert(address, "disruptor service restart orders")
            });
            server.create("fixed");
            server.post(&format!("{ORDERS}/service/restart"), "");
            assert_eq!((server.applied(), server.deaths), (1, deaths), "{input}");
        }
    });
}

#[test]
fn a_service_continues_without_snapshots_if_saving_crashes_the_process() {
    within("a service continues without snapshots", || {
        let mut server = start(&["service", "snapshots"], "save abort");
        server.until("an alert is raised", |address| has_alert(address, "disruptor service snapshot orders"));
        server.create("fixed");
        assert!(server.post(&format!("{ORDERS}/service/snapshot"), "")["snapshot"].is_object());
        assert_eq!((server.applied(), server.deaths), (1, 2));
    });
}
