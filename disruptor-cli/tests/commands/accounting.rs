//! Checks that every event is accounted for. The test randomly restarts and kills the server, changes
//! definitions while there is a backlog, and deletes and recreates pipelines.
//!
//! The test uses only HTTP, so you can set `DISRUPTOR_PROGRAM` to test another build. `DISRUPTOR_SEEDS` sets
//! the number of seeds to run.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use serde_json::{Value, json};
use testkit::{Process, http, until, within};

use crate::common::serve_model;

/// Whether a filter drops the event with this number.
type Drops = fn(u64) -> bool;

const FILTERS: [(&str, Drops); 3] = [
    (".n % 2 == 0", |n| n % 2 != 0),
    (".n % 3 != 0", |n| n % 3 == 0),
    (r#"if .n % 4 == 1 then error("no") else true end"#, |_| false),
];
const MAPS: [&str; 3] = ["{n}", "{n, id: .customer.id}", r#"if .n % 2 == 0 then error("no") else . end"#];

/// Rejects the events whose number ends with 5.
const RISK: &str = r#"while read -r line; do case "$line" in *5}) echo false;; *) echo null;; esac; done"#;

/// A webhook receiver. It rejects the events whose number ends with 8.
#[derive(Default)]
struct Receiver {
    is_down: bool,
    /// The accepted events, keyed by the path of the request.
    accepted: BTreeMap<String, BTreeSet<u64>>,
}

fn receive(connection: &TcpStream, receiver: &Mutex<Receiver>) -> Option<()> {
    let (mut input, mut head) = (BufReader::new(connection), String::new());
    while !head.ends_with("\r\n\r\n") {
        input.read_line(&mut head).ok().filter(|bytes| *bytes > 0)?;
    }
    let length = head.lines().find_map(|it| it.to_lowercase().strip_prefix("content-length: ")?.parse().ok());
    let mut body = vec![0; length?];
    input.read_exact(&mut body).ok()?;
    let number = serde_json::from_slice::<Value>(&body).ok()?["n"].as_u64()?;
    let mut receiver = receiver.lock().expect("no panic");
    let status = if receiver.is_down {
        503
    } else if number % 10 == 8 {
        422
    } else {
        receiver.accepted.entry(head.split(' ').nth(1)?[1..].to_owned()).or_default().insert(number);
        200
    };
    let response = format!("HTTP/1.1 {status} X\r\nContent-Length: 0\r\nConnection: close\r\n\r\n");
    input.get_mut().write_all(response.as_bytes()).ok()
}

struct Server(Process, SocketAddr);

impl Server {
    fn start(directory: &Path) -> Self {
        let (process, address) = serve_model(directory);
        Self(process, address)
    }

    /// Makes a request that must succeed, and returns the lines of the response.
    fn call(&self, method: &str, path: &str, body: &Value) -> Vec<Value> {
        let body = if body.is_null() { String::new() } else { body.to_string() };
        let request = format!("{method} /api/v1/disruptor{path}");
        let response = http::call(self.1, &request, &["Content-Type: application/json"], body.as_bytes());
        assert!(response.status / 100 == 2, "{request}: {}{}", response.head, response.text());
        serde_json::Deserializer::from_str(response.text()).into_iter().map(|it| it.expect("JSON")).collect()
    }

    fn stages(&self) -> Vec<Value> {
        serde_json::from_value(self.call("GET", "/orders", &Value::Null)[0]["status"]["stages"].take())
            .expect("a list")
    }
}

/// A model of the pipeline `risk -> check -> shape -> WEBHOOK`, with its history.
struct Model {
    server: Server,
    receiver: Arc<Mutex<Receiver>>,
    target: SocketAddr,
    /// The index of the filter, or `None` while the pipeline has none.
    filter: Option<usize>,
    map: usize,
    /// The webhook's name. It changes with each rename and each new pipeline.
    webhook: String,
    /// The pipeline's events. The flag is true if the event would be dropped by any filter that has been in
    /// effect since it was published.
    events: BTreeMap<u64, bool>,
    /// After a kill, events are handled again, perhaps with a different result.
    was_killed: bool,
    wrong_counts: Vec<String>,
}

impl Model {
    fn define(&mut self, method: &str, path: &str) {
        let url = format!("http://{}/{}", self.target, self.webhook);
        let mut stages =
            json!({"risk": {"exec": {"program": "risk", "batch": 3}}, "shape": {"map": MAPS[self.map]}});
        stages[&self.webhook] = json!({"http": {"url": url, "max_backoff": "20 ms"}});
        let check = self.filter.map_or("", |filter| {
            stages["check"] = json!({"filter": FILTERS[filter].0});
            "check ->"
        });
        let flow = format!("< risk -> {check} shape -> {} >", self.webhook);
        self.server.call(method, path, &json!({"name": "orders", "flow": flow, "stages": stages}));
        self.apply_filter();
    }

    fn apply_filter(&mut self) {
        for (number, may_be_dropped) in &mut self.events {
            *may_be_dropped |= self.filter.is_some_and(|filter| FILTERS[filter].1(*number));
        }
    }

    fn publish(&mut self, numbers: std::ops::Range<u64>, query: &str) {
        for n in numbers {
            let customer = if n % 3 == 1 { json!("c7") } else { json!({"id": "c7"}) };
            self.server.call(
                "POST",
                &format!("/orders/events{query}"),
                &json!({"customer": customer, "n": n}),
            );
            self.events.insert(n, false);
        }
        self.apply_filter();
    }

    fn expect(&mut self, holds: bool, what: &str, stage: &Value) {
        if !holds {
            self.wrong_counts.push(format!("{what}: {stage}"));
        }
    }

    /// Checks the invariants that must hold at any time.
    fn check_sums(&mut self) {
        for stage in self.server.stages() {
            let sum =
                ["passed", "filtered", "rejected", "dead"].iter().map(|key| stage["counts"][key].as_u64());
            self.expect(sum.sum::<Option<u64>>() == stage["position"].as_u64(), "they don't add up", &stage);
        }
    }

    /// Lets all stages catch up, and compares their counts with what happened to each event.
    fn settle(&mut self, history: &str) {
        self.receiver.lock().expect("no panic").is_down = false;
        until("the stages catch up", || {
            std::thread::sleep(Duration::from_millis(10));
            self.server.stages().iter().all(|stage| stage["lag"] == 0)
        });
        let accepted = self.receiver.lock().expect("no panic").accepted.get(&self.webhook).cloned();
        let (accepted, letters) =
            (accepted.unwrap_or_default(), self.server.call("GET", "/orders/dead", &Value::Null));
        let dead_at = |stage: &str| -> BTreeSet<u64> {
            let own = letters.iter().filter(|letter| letter["stage"] == stage);
            own.map(|letter| letter["event"]["data"]["n"].as_u64().expect("a number")).collect()
        };
        let dead = ["check", "shape", &self.webhook].map(dead_at);
        for (n, may_be_dropped) in &self.events {
            let is_explained = *may_be_dropped || n % 10 == 5 || dead.iter().any(|dead| dead.contains(n));
            assert!(accepted.contains(n) || is_explained, "event {n} has vanished: {history}");
        }
        assert!(
            accepted.iter().all(|n| self.events.contains_key(n) && n % 10 != 5),
            "{accepted:?}: {history}"
        );
        let stages = self.server.stages();
        let (risk, webhook) = (&stages[0], &stages[stages.len() - 1]);
        let rejected = self.events.keys().filter(|n| *n % 10 == 5).count();
        self.expect(risk["counts"]["rejected"] == rejected, "rejected events", risk);
        self.expect(risk["counts"]["passed"] == self.events.len() - rejected, "passed events", risk);
        for (key, seen) in [("passed", accepted.len() as u64), ("dead", dead[2].len() as u64)] {
            let fits = |count| count == seen || self.was_killed && count < seen;
            let holds = webhook["counts"][key].as_u64().is_some_and(fits);
            self.expect(holds, &format!("{seen} events are {key}"), webhook);
        }
    }
}

/// Runs random steps. Returns a description of each count that was wrong.
fn run(seed: u64) -> Vec<String> {
    let (scratch, mut random) = (tempfile::tempdir().expect("a directory"), fastrand::Rng::with_seed(seed));
    let (listener, receiver) = (TcpListener::bind("127.0.0.1:0").expect("a free port"), Arc::default());
    let (target, shared) = (listener.local_addr().expect("bound"), Arc::clone(&receiver));
    std::thread::spawn(move || listener.incoming().flatten().for_each(|it| _ = receive(&it, &shared)));
    let config = json!({"allow": {"targets": [target], "programs": {"risk": ["sh", "-c", RISK]}}});
    std::fs::write(scratch.path().join("server.json"), config.to_string()).expect("written");
    let mut model = Model {
        server: Server::start(scratch.path()),
        receiver,
        target,
        filter: None,
        map: 0,
        webhook: "notify".to_owned(),
        events: BTreeMap::new(),
        was_killed: false,
        wrong_counts: Vec::new(),
    };
    model.define("POST", "");
    let (mut next, mut history) = (0, format!("seed {seed}"));
    for step in 0..25 {
        model.receiver.lock().expect("no panic").is_down = random.u8(..4) > 0;
        let end = next + random.u64(..6);
        model.publish(next..end, if random.u8(..4) > 0 { "?until=shape" } else { "" });
        next = end;
        let steps =
            ["map", "map", "filter", "filter", "rename", "restart", "kill", "recreate", "settle", "settle"];
        let chosen = steps[random.usize(..steps.len())];
        history += &format!(", {chosen} at {next}");
        match chosen {
            "map" => model.map = random.usize(..MAPS.len()),
            "filter" => model.filter = random.usize(..=FILTERS.len()).checked_sub(1),
            "rename" => model.webhook = format!("notify_{step}"),
            "restart" | "kill" => {
                model.server.0.signal(if chosen == "kill" { "KILL" } else { "TERM" });
                model.server.0.wait().expect("it has ended");
                model.server = Server::start(scratch.path());
                model.was_killed |= chosen == "kill";
            }
            "recreate" => {
                model.server.call("DELETE", "/orders", &Value::Null);
                (model.webhook, model.events, model.was_killed) =
                    (format!("new_{step}"), BTreeMap::new(), false);
                model.define("POST", "");
            }
            _ => model.settle(&history),
        }
        if matches!(chosen, "map" | "filter" | "rename") {
            model.define("PUT", "/orders?force=true");
        }
        model.check_sums();
    }
    model.settle(&history);
    model.wrong_counts.iter().map(|wrong| format!("seed {seed}: {wrong}")).collect()
}

#[test]
#[ignore = "takes several seconds"]
fn every_event_is_delivered_filtered_rejected_or_dead_and_the_counts_add_up() {
    within("every event is accounted for", || {
        let seeds = std::env::var("DISRUPTOR_SEEDS")
            .map_or(testkit::scaled(3), |seeds| seeds.parse().expect("a number"));
        // A lost event is worse than a wrong count, so wrong counts are only reported after all seeds have
        // run.
        let wrong: Vec<_> = testkit::seeds(1..1 + seeds).flat_map(run).collect();
        assert!(wrong.is_empty(), "{} wrong counts, first {}", wrong.len(), wrong[0]);
    });
}
