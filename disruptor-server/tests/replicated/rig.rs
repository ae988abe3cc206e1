//! Three servers that run the same service.

use std::path::PathBuf;
use std::sync::atomic::{AtomicI64, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::Duration;

use disruptor_server::pipeline::{Event, Verdict};
use disruptor_server::{Served, Server};
use disruptor_service::{BoxError, Context, State, disruptor};
use serde_json::{Value, json};
use testkit::{Locked, Patience, until, write_file};

use crate::client::{Json, Response, Scratch, Starting, local, new_directory};
use crate::free_port;

pub(super) const NODES: [&str; 3] = ["a", "b", "c"];
pub(super) const SERVICE: &str = "/api/v1/disruptor/sum";
pub(super) const OUTPUTS: &str = "/api/v1/disruptor/sum-outputs";

/// This input sets a timer, which adds [`BONUS`] to the total.
pub(super) const TIMER: i64 = -1;
pub(super) const BONUS: i64 = 1_000;
/// This input makes the stateful stage panic.
pub(super) const POISON: i64 = -2;

disruptor! {
    pub(super) struct Sum;
    event: Addition;
    input: raw: String;
    reply: total: i64;
    parse(&raw: String, &mut amount: i64);
    add(&amount, &mut total, context) { state: Total } = Total::add;
    notify(&total: i64) { effect };
    < journal -> (replicate, parse) -> add -> notify >
}

#[derive(Default)]
pub(super) struct Addition {
    raw: String,
    amount: i64,
    total: i64,
}

#[derive(Clone, Default)]
pub(super) struct Total(i64);

impl Total {
    fn add(&mut self, amount: &i64, total: &mut i64, context: &mut Context) {
        assert_ne!(*amount, POISON, "this input is poison");
        if *amount == TIMER {
            context.set_timer_after(1, Duration::from_millis(700));
        } else {
            self.0 += amount;
            context.emit(&self.0.to_string());
        }
        *total = self.0;
    }
}

impl State for Total {
    fn save(&self, into: &mut Vec<u8>) -> Result<(), BoxError> {
        into.extend(self.0.to_le_bytes());
        Ok(())
    }

    fn load(&mut self, bytes: &[u8]) -> Result<(), BoxError> {
        self.0 = i64::from_le_bytes(bytes.try_into()?);
        Ok(())
    }

    fn on_timer(&mut self, _: u64, context: &mut Context) {
        self.add(&BONUS, &mut 0, context);
    }
}

/// The totals that a stage has seen, each with the server on which the stage ran.
type Seen = Arc<Mutex<Vec<(usize, i64)>>>;

pub(super) struct Trio {
    servers: [Option<Server>; 3],
    gossip: [u16; 3],
    /// What each server's `parse` adds to every amount. Any value but 0 makes that replica diverge.
    errors: [Arc<AtomicI64>; 3],
    effects: Seen,
    delivered: Seen,
    /// The retention of the service's log.
    retention: Option<&'static str>,
    scratch: Scratch,
}

impl Drop for Trio {
    fn drop(&mut self) {
        // Stop the servers before their directories are deleted. Use a short timeout, because they may be
        // stuck if the test has failed.
        for server in self.servers.iter_mut().filter_map(Option::take) {
            drop(server.stop(Duration::from_secs(2)));
        }
    }
}

impl Trio {
    pub(super) fn new() -> Self {
        let scratch = new_directory();
        let (servers, errors, effects, delivered) = Default::default();
        let gossip = [(); 3].map(|()| free_port());
        Self { servers, gossip, errors, effects, delivered, retention: None, scratch }
    }

    /// Starts all servers, and makes the first server the leader.
    pub(super) fn started() -> Self {
        Self::with_retention(None)
    }

    pub(super) fn with_retention(retention: Option<&'static str>) -> Self {
        let mut trio = Self::new();
        trio.retention = retention;
        (0..3).for_each(|node| trio.start(node));
        trio.promote(0);
        trio
    }

    pub(super) fn data(&self, node: usize) -> PathBuf {
        self.scratch.path().join(NODES[node])
    }

    pub(super) fn start(&mut self, node: usize) {
        self.start_with(node, json!({"cluster": self.cluster(node)}));
    }

    /// Starts a server that may found the cluster while fewer than all servers run.
    pub(super) fn start_among(&mut self, node: usize, servers: usize) {
        let mut cluster = self.cluster(node);
        cluster["bootstrap_expect"] = servers.into();
        self.start_with(node, json!({"cluster": cluster}));
    }

    /// Returns a server's `cluster` settings.
    pub(super) fn cluster(&self, node: usize) -> Value {
        crate::cluster_settings(node, &NODES, &self.gossip)
    }

    /// Stops all servers, and removes the data of the last one.
    pub(super) fn stop_and_empty_last(&mut self) {
        (0..3).for_each(|node| self.stop(node));
        std::fs::remove_dir_all(self.data(2)).expect("removed");
    }

    /// Starts a server with these `server` settings. A stage on the service's outputs records what it gets.
    pub(super) fn start_with(&mut self, node: usize, server: Value) {
        let mut pipelines = vec![json!({"name": "sum-outputs", "flow": "< deliver >"})];
        pipelines.extend(self.retention.map(|retention| json!({"name": "sum", "retention": retention})));
        let config = json!({"server": server, "pipelines": pipelines});
        let path = self.data(node).with_extension("json");
        write_file(&path, config.to_string());
        let (error, effects) = (Arc::clone(&self.errors[node]), Arc::clone(&self.effects));
        let sum = Sum {
            parse: move |raw: &String, amount: &mut i64| {
                *amount = raw.trim().parse::<i64>().expect(raw) + error.load(Ordering::Relaxed);
            },
            add: Total(0),
            notify: move |total: &i64| effects.locked().push((node, *total)),
        };
        let delivered = Arc::clone(&self.delivered);
        let deliver = move || {
            let delivered = Arc::clone(&delivered);
            move |output: &Event<'_>| {
                let total = str::from_utf8(output.payload())?.parse()?;
                delivered.locked().push((node, total));
                Ok(Verdict::Pass)
            }
        };
        let served = Served::new(sum.service()).query(|total: &Total, (): ()| total.0);
        let served = served.named_query("total", |total: &Total, (): ()| total.0);
        let builder = local(self.data(node)).config(path);
        self.servers[node] = Some(builder.stage("deliver", deliver).service("sum", served).started());
    }

    pub(super) fn stop(&mut self, node: usize) {
        self.servers[node].take().expect("it runs").stop(Duration::from_secs(30)).expect("stopped");
        // Use a new port, because the server's threads release the old port only after a short delay.
        self.gossip[node] = free_port();
    }

    /// Stops a server on another thread, without a time limit.
    pub(super) fn begin_to_stop(&mut self, node: usize) -> JoinHandle<()> {
        let server = self.servers[node].take().expect("it runs");
        std::thread::spawn(|| server.stop(Duration::MAX).expect("stopped"))
    }

    pub(super) fn set_error(&self, node: usize, error: i64) {
        self.errors[node].store(error, Ordering::Relaxed);
    }

    pub(super) fn effects(&self) -> Vec<(usize, i64)> {
        self.effects.locked().clone()
    }

    pub(super) fn delivered(&self) -> Vec<(usize, i64)> {
        self.delivered.locked().clone()
    }

    pub(super) fn address(&self, node: usize) -> std::net::SocketAddr {
        self.servers[node].as_ref().expect("it runs").address()
    }

    pub(super) fn request(&self, node: usize, request: &str, headers: &[&str], body: &str) -> Response {
        crate::call(self.address(node), request, headers, body)
    }

    pub(super) fn get(&self, node: usize, path: &str) -> Response {
        self.request(node, &format!("GET {path}"), &[], "")
    }

    pub(super) fn post(&self, node: usize, path: &str, body: &str) -> Response {
        self.request(node, &format!("POST {path}"), &[], body)
    }

    /// Retries a request for as long as a client would, and returns the response's JSON.
    pub(super) fn retry(&self, node: usize, path: &str, headers: &[&str], body: &str) -> Value {
        let mut patience = Patience::default();
        loop {
            match self.request(node, &format!("POST {path}"), headers, body) {
                answer if matches!(answer.status, 502..=504) => patience.check(answer.text()),
                answer => return answer.ok_json(),
            }
            std::thread::sleep(Duration::from_millis(10));
        }
    }

    /// Calls the service. The amount is also the idempotency key.
    pub(super) fn add(&self, node: usize, amount: i64) -> Value {
        self.retry(
            node,
            &format!("{SERVICE}/call"),
            &[&format!("Idempotency-Key: {amount}")],
            &amount.to_string(),
        )
    }

    /// Queries a server's total after the call that had this response.
    pub(super) fn total(&self, node: usize, after: &Value) -> Value {
        let response = self.retry(node, &format!("{SERVICE}/query?after={}", after["sequence"]), &[], "");
        assert!(response["sequence"].as_i64() >= after["sequence"].as_i64(), "{response}");
        response["reply"].clone()
    }

    /// Waits until the JSON from `path` satisfies `check`, and returns that JSON.
    pub(super) fn wait(&self, node: usize, path: &str, check: impl Fn(&Value) -> bool) -> Value {
        crate::poll(&format!("{path} at {}", NODES[node]), || self.get(node, path), check)
    }

    pub(super) fn wait_for_phase(&self, node: usize, phase: &str) -> Value {
        self.wait(node, &format!("{SERVICE}/service"), |service| service["phase"] == phase)
    }

    /// Posts to a route of the service, once.
    pub(super) fn service(&self, node: usize, route: &str, body: &str) -> Response {
        self.post(node, &format!("{SERVICE}/{route}"), body)
    }

    /// Posts without a body to a route of a pipeline, until that succeeds.
    pub(super) fn operate(&self, node: usize, pipeline: &str, route: &str) -> Value {
        self.retry(node, &format!("{pipeline}/{route}"), &[], "")
    }

    /// Makes a server the leader, and waits until every running server is a voter and runs the service.
    pub(super) fn promote(&self, leader: usize) {
        until("the server leads", || {
            self.post(leader, "/api/v1/cluster/pipelines/sum/promote", "").status == 200
        });
        for node in (0..3).filter(|node| self.servers[*node].is_some()) {
            self.wait(node, "/api/v1/cluster", |cluster| {
                let sum = &cluster["pipelines"][0];
                sum["leader"] == NODES[leader]
                    && sum["voters"].as_array().is_some_and(|it| it.contains(&NODES[node].into()))
            });
            self.wait_for_phase(node, if node == leader { "live" } else { "standby" });
        }
    }

    /// Waits until a server has the outputs below `next`. Returns the sequence and the total of each output.
    pub(super) fn outputs(&self, node: usize, next: i64) -> Vec<(i64, i64)> {
        let first = self.wait(node, OUTPUTS, |it| it["next"].as_i64() >= Some(next))["first"].take();
        let events = self.get(node, &format!("{OUTPUTS}/events?from={first}")).ok_lines();
        let read = |it: &Value| {
            Some((it["sequence"].as_i64()?, it["data"].to_string().trim_matches('"').parse().ok()?))
        };
        events.iter().map(|event| read(event).unwrap_or_else(|| panic!("{event}"))).collect()
    }

    /// Waits until a standby knows that the outputs' stage and the effect have handled everything so far.
    pub(super) fn wait_for_positions(&self, node: usize, outputs: i64, call: &Value) {
        self.wait(node, OUTPUTS, |it| it["status"]["stages"][0]["position"] == outputs);
        self.wait(node, SERVICE, |it| {
            let stages = it["status"]["stages"].as_array().into_iter().flatten();
            stages
                .filter(|it| it["name"] == "notify")
                .any(|it| it["position"].as_i64() > call["sequence"].as_i64())
        });
    }
}
