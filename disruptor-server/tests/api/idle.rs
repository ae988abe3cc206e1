//! Idle pipelines behave like active ones, and a server opens many pipelines in the background.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;
use std::{fs, thread};

use disruptor_server::Builder;
use disruptor_server::pipeline::{BoxError, Event, Verdict};
use serde_json::{Value, json};
use testkit::{LONG, read_file, until, write_file};

use crate::client::{EVENTS, Json, Requests, Starting, begin, configured_in, new_directory};

const PIPELINES: &str = "/api/v1/disruptor";
const ORDERS: &str = "/api/v1/disruptor/orders";

/// Returns the settings of a server whose pipelines go idle as soon as they can.
fn builder(directory: &Path) -> Builder {
    configured_in(directory, "server.toml", "server.idle_timeout = \"1ms\"")
}

fn create(server: SocketAddr, definition: &Value) {
    server.curl(PIPELINES, definition.to_string()).expect(201);
}

fn is_idle(server: SocketAddr) -> bool {
    server.get(&format!("{ORDERS}/metrics")).text().contains("disruptor_pipeline_idle{pipeline=\"orders\"} 1")
}

/// Whether a thread of this process has this name. Tests give their stages unique names.
pub(crate) fn has_thread(name: &str) -> bool {
    let tasks = fs::read_dir("/proc/self/task").into_iter().flatten().flatten();
    tasks
        .filter_map(|task| fs::read_to_string(task.path().join("comm")).ok())
        .any(|found| found.trim() == name)
}

/// Waits until the pipeline is idle, and its stage has given up its thread.
fn await_idle(server: SocketAddr, stage: &str) {
    until("the pipeline to go idle", || is_idle(server) && !has_thread(stage));
}

fn first_stage(server: SocketAddr, pipeline: &str) -> Value {
    server.get(&format!("{PIPELINES}/{pipeline}")).ok_json()["status"]["stages"][0].take()
}

#[test]
fn followers_and_idempotency_keys_outlast_idleness() {
    let scratch = new_directory();
    let server = builder(&scratch).started();
    let address = server.address();
    create(address, &json!({"name": "orders", "stages": {"idle_follow": {"filter": ".n > 0"}}}));
    let mut sse = begin(address, &format!("GET {EVENTS}?follow=true"), &["Accept: text/event-stream"], b"");
    let mut socket =
        tungstenite::connect(format!("ws://{address}{EVENTS}?after=idle_follow")).expect("connected").0;
    for n in 1..4 {
        let (key, body) = (format!("Idempotency-Key: order-{n}"), json!({"n": n}).to_string());
        let publish = || address.publish(&[&key, "Content-Type: application/json"], body.as_bytes());
        await_idle(address, "idle_follow");
        assert_eq!(publish().json()["sequence"], n - 1);
        while !sse.lines().iter().any(|line| line.contains(&body)) {}
        while !socket.read().expect("a message").to_string().contains(&body) {}
        await_idle(address, "idle_follow");
        assert_eq!(publish().json()["sequence"], n - 1, "the retry is recognised");
    }
    assert_eq!(address.get(EVENTS).lines().len(), 3);
}

#[test]
fn monitoring_shows_an_idle_pipeline_as_running_and_does_not_wake_it() {
    let scratch = new_directory();
    let server = builder(&scratch).started();
    let address = server.address();
    create(address, &json!({"name": "orders", "stages": {"idle_watch": {"filter": ".n + 1 > 1"}}}));
    address.curl(&format!("{EVENTS}/batch"), r#"[{"n": 1}, {"n": 0}, {"n": "text"}]"#);
    until("the stage to finish", || first_stage(address, "orders")["position"] == 3);
    await_idle(address, "idle_watch");
    // Waking the pipeline would append a record to the journal. So if this file is unchanged afterwards, the
    // requests didn't wake the pipeline.
    let segment = scratch.join("data/orders/stream/journal/00000000000000000001.segment");
    let before = read_file(&segment);
    let own = ["", "/health", "/metrics", "/history", "/topology", "/dead", "/events"]
        .map(|it| format!("{ORDERS}{it}"));
    let all = [PIPELINES, "/health", "/metrics", "/api/v1/history", "/api/v1/alerts", "/"].map(str::to_owned);
    own.iter().chain(&all).for_each(|path| drop(address.get(path).expect(200)));
    let overview = address.get("/api/v1/overview").json();
    let (status, stage) = (&overview["pipelines"][0], &overview["pipelines"][0]["stages"][0]);
    assert_eq!((&status["state"], &status["events"]), (&json!("running"), &json!(3)));
    assert_eq!(["handled", "withheld", "failed", "lag"].map(|key| &stage[key]), [1, 1, 1, 0]);
    let alerts =
        overview["alerts"].as_array().expect("a list").iter().filter(|it| it["pipeline"] == "orders");
    assert_eq!(alerts.map(|it| &it["kind"]).collect::<Vec<_>>(), ["dead_letters"]);
    assert!(is_idle(address) && read_file(&segment) == before);
}

#[test]
fn a_stage_keeps_its_state_and_resumes_its_retries_while_the_pipeline_is_idle() {
    let scratch = new_directory();
    let (is_down, total) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicU64::new(0)));
    let shared = (Arc::clone(&is_down), Arc::clone(&total));
    let count = move || {
        let ((is_down, total), count) = (shared.clone(), AtomicU64::new(0));
        move |_: &Event<'_>| -> Result<Verdict, BoxError> {
            if is_down.swap(false, Ordering::Relaxed) {
                return Err("down".into());
            }
            total.store(count.fetch_add(1, Ordering::Relaxed) + 1, Ordering::Relaxed);
            Ok(Verdict::Pass)
        }
    };
    let server = builder(&scratch).stage("idle_count", count).started();
    let address = server.address();
    create(
        address,
        &json!({"name": "orders", "flow": "< idle_count -> last >", "stages": {"last": {"filter": "true"}}}),
    );
    for events in 1..4 {
        await_idle(address, "idle_count");
        is_down.store(events == 2, Ordering::Relaxed);
        address.curl(&format!("{EVENTS}?until=last"), "{}").expect(200);
        assert_eq!(total.load(Ordering::Relaxed), events, "the closure was never created again");
    }
    assert_eq!(first_stage(address, "orders")["last_error"], "down");
}

#[test]
fn an_idle_pipeline_can_be_stopped_changed_and_deleted() {
    let scratch = new_directory();
    let server = builder(&scratch).started();
    let address = server.address();
    let definition = |filter| json!({"name": "orders", "stages": {"idle_change": {"filter": filter}}});
    create(address, &definition(".n > 0"));
    await_idle(address, "idle_change");
    address.curl(&format!("{ORDERS}/stop"), "").expect(200);
    address.curl(EVENTS, r#"{"n": 1}"#);
    await_idle(address, "idle_change");
    assert_eq!(first_stage(address, "orders")["lag"], 1);
    address.curl(&format!("{ORDERS}/start"), "").expect(200);
    until("the backlog to be handled", || first_stage(address, "orders")["handled"] == 1);
    await_idle(address, "idle_change");
    address.send(&format!("PUT {ORDERS}"), definition(".n > 5").to_string()).expect(200);
    address.curl(EVENTS, r#"{"n": 2}"#);
    until("the new filter to apply", || first_stage(address, "orders")["withheld"] == 1);
    await_idle(address, "idle_change");
    address.send(&format!("DELETE {ORDERS}"), b"").expect(204);
    create(address, &definition(".n > 0"));
    assert_eq!(address.curl(EVENTS, r#"{"n": 3}"#).json()["sequence"], 0);
    server.stop(LONG).expect("no stage is busy");
}

#[test]
fn routed_events_wake_their_target_however_they_race_with_idleness() {
    let scratch = new_directory();
    let server = builder(&scratch).started();
    let address = server.address();
    create(address, &json!({"name": "copies", "stages": {"check": {"filter": "true"}}}));
    create(address, &json!({"name": "orders", "stages": {"copy": {"route": {"to": "copies"}}}}));
    let mut random = fastrand::Rng::with_seed(testkit::seed(7));
    for n in 0..80 {
        thread::sleep(Duration::from_micros(random.u64(..2 << (n % 15))));
        assert_eq!(address.curl(EVENTS, n.to_string()).json()["sequence"], n);
    }
    until("all events to be handled", || first_stage(address, "copies")["handled"] == 80);
    let copies = address.get(&format!("{PIPELINES}/copies/events")).lines();
    assert!(
        copies
            .iter()
            .map(|line| line["data"].to_string().replace('"', ""))
            .eq((0..80).map(|n| n.to_string()))
    );
}

#[test]
#[ignore = "takes several seconds"]
fn after_a_restart_every_pipeline_is_found_and_handles_its_backlog_unasked() {
    const COUNT: u64 = 50;
    let scratch = new_directory();
    let handled = Arc::new(AtomicU64::new(0));
    let start = || {
        let handled = Arc::clone(&handled);
        let make = move || {
            let handled = Arc::clone(&handled);
            move |_: &Event<'_>| -> Result<Verdict, BoxError> {
                handled.fetch_add(1, Ordering::Relaxed);
                Ok(Verdict::Pass)
            }
        };
        builder(&scratch).stage("count", make).started()
    };
    let server = start();
    for number in 0..COUNT {
        create(server.address(), &json!({"name": format!("p{number:02}")}));
        server.curl(&format!("{PIPELINES}/p{number:02}/events"), "{}");
    }
    server.stop(LONG).expect("no stage is busy");
    for number in 0..COUNT {
        // The new stage starts at the first event, so it has a backlog.
        let definition = json!({"name": format!("p{number:02}"), "flow": "< count >"});
        write_file(scratch.join(format!("data/p{number:02}/pipeline.json")), definition.to_string());
    }
    let server = start();
    until("every backlog to be handled", || handled.load(Ordering::Relaxed) == COUNT);
    server.stop(LONG).expect("no stage is busy");

    let server = start();
    let address = server.address();
    assert_eq!(address.curl(&format!("{PIPELINES}/p49/events"), "{}").json()["sequence"], 1);
    address.send(&format!("DELETE {PIPELINES}/p48"), b"").expect(204);
    address.curl(PIPELINES, json!({"name": "p47"}).to_string()).expect(409);
    assert_eq!(address.get(PIPELINES).json().as_array().map(Vec::len), Some(COUNT as usize - 1));
}
