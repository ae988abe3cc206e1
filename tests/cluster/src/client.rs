//! Clients that publish and read over HTTP.

use std::fmt::Write;
use std::io::{BufRead, BufReader};
use std::thread;
use std::time::Duration;

use serde::Deserialize;
use serde_json::{Value, json};
use ureq::http::Response;
use ureq::{Agent, Body};

use crate::check::{Event, Events, Request};
use crate::network::Host;
use crate::servers::Access;

const PIPELINES: &str = "/api/v1/disruptor";

/// The outcome of a request.
#[derive(Debug)]
pub(crate) enum Answer {
    /// All events were stored. The value is the last event's sequence.
    Acknowledged(u64),
    /// Another node is the leader.
    Redirected(usize),
    /// The node is temporarily unavailable, and has stored nothing.
    Refused,
    /// There was no answer.
    Unknown,
    /// A response that no client should get.
    Wrong(String),
}

pub(crate) struct Client {
    access: Access,
    agent: Agent,
    pipeline: &'static str,
    /// The node that answered last.
    node: usize,
}

#[derive(Deserialize)]
struct Published {
    /// The last event's sequence.
    sequence: u64,
}

#[derive(Deserialize)]
struct Line {
    sequence: u64,
    data: Data,
}

#[derive(Deserialize)]
struct Data {
    client: u16,
    number: u32,
}

impl Client {
    /// Returns a client with this timeout.
    pub(crate) fn new(access: &Access, patience: Duration) -> Self {
        let config = Agent::config_builder()
            .http_status_as_error(false)
            .max_redirects(0)
            .proxy(None)
            .timeout_connect(Some(patience.min(Duration::from_secs(1))))
            .timeout_recv_response(Some(patience))
            .timeout_send_body(Some(patience))
            .timeout_per_read(Some(patience))
            .build();
        Self { access: access.clone(), agent: config.new_agent(), pipeline: access.pipeline, node: 0 }
    }

    pub(crate) fn path(&self) -> String {
        format!("{PIPELINES}/{}", self.pipeline)
    }

    fn url(&self, node: usize, path: &str) -> String {
        format!("http://{}{path}", self.access.nodes[node])
    }

    pub(crate) fn get(&self, node: usize, path: &str) -> Result<Response<Body>, ureq::Error> {
        self.agent.get(self.url(node, path)).header("authorization", self.authorization()).call()
    }

    fn authorization(&self) -> String {
        format!("Bearer {}", self.access.token)
    }

    pub(crate) fn post(
        &self,
        node: usize,
        path: &str,
        key: Option<&str>,
        body: &str,
    ) -> Result<Response<Body>, ureq::Error> {
        let mut request = self.agent.post(self.url(node, path)).header("authorization", self.authorization());
        if let Some(key) = key.filter(|key| !key.is_empty()) {
            request = request.header("idempotency-key", key);
        }
        request.content_type("application/json").send(body)
    }

    /// Asks a node to create the pipeline.
    pub(crate) fn declare(&self, node: usize, consistency: &str, retention: &str) -> Result<(), String> {
        let definition = json!({"name": self.pipeline, "consistency": consistency, "retention": retention});
        // 409: an earlier attempt created it.
        succeeded(self.post(node, PIPELINES, None, &definition.to_string()), Some(409))
    }

    /// Creates the pipeline on all nodes, or on one node if the pipeline is local. Returns an error message
    /// if a node still can't be used.
    pub(crate) fn create(&self, consistency: &str, retention: &str) -> Result<(), String> {
        self.declare(0, consistency, retention)?;
        let nodes = if consistency == "local" { 1 } else { 3 };
        for node in 0..nodes {
            let answer = self.get(node, &self.path()).map_err(|error| error.to_string())?;
            if !answer.status().is_success() {
                return Err(format!("node {node} answers {} for the new pipeline", answer.status()));
            }
        }
        Ok(())
    }

    /// Sends a request to a node once.
    pub(crate) fn try_publish(&self, node: usize, key: &str, body: &str) -> Answer {
        let Ok(mut answer) = self.post(node, &format!("{}/events", self.path()), Some(key), body) else {
            return Answer::Unknown;
        };
        let status = answer.status();
        let location =
            answer.headers().get("location").and_then(|to| to.to_str().ok()).unwrap_or("").to_owned();
        let Ok(text) = answer.body_mut().read_to_string() else { return Answer::Unknown };
        match status.as_u16() {
            200..300 => match serde_json::from_str::<Published>(&text) {
                Ok(published) => Answer::Acknowledged(published.sequence),
                Err(error) => Answer::Wrong(format!("{status} with {text}: {error}")),
            },
            307 => match self.access.nodes.iter().position(|node| location.contains(&format!("//{node}/"))) {
                Some(node) => Answer::Redirected(node),
                None => Answer::Wrong(format!("307 to `{location}`, which is none of the nodes")),
            },
            502 => Answer::Unknown,
            503 => Answer::Refused,
            _ => Answer::Wrong(format!("{status}: {text}")),
        }
    }

    /// Publishes events, trying each node in turn with the same idempotency key until a node acknowledges
    /// them. After each failure, calls `gives_up` with a flag that says whether the node responded. Stops if
    /// `gives_up` returns true.
    pub(crate) fn publish(
        &mut self,
        request: &Request,
        mut gives_up: impl FnMut(bool) -> bool,
        mut wrong: impl FnMut(String),
    ) -> Option<u64> {
        let (key, body) = (format!("{}-{}", request.first.client, request.first.number), body(request));
        // Limit the number of redirects. While nodes disagree about the leader, they redirect to each other
        // in a loop.
        let mut redirects = 0;
        loop {
            let answer = self.try_publish(self.node, &key, &body);
            let answered = !matches!(answer, Answer::Unknown);
            match answer {
                Answer::Acknowledged(sequence) => return Some(sequence),
                Answer::Redirected(node) if redirects < 2 => {
                    (self.node, redirects) = (node, redirects + 1);
                    continue;
                }
                Answer::Wrong(text) => wrong(format!("{} answers {text}", self.access.nodes[self.node])),
                Answer::Refused | Answer::Redirected(_) | Answer::Unknown => {}
            }
            if gives_up(answered) {
                return None;
            }
            (self.node, redirects) = ((self.node + 1) % 3, 0);
            thread::sleep(Duration::from_millis(50));
        }
    }

    /// Reads a node's events, starting at the given sequence, until the connection closes or no events are
    /// left.
    pub(crate) fn read(
        &self,
        node: usize,
        from: u64,
        follow: bool,
        events: &mut Events,
    ) -> Result<(), String> {
        let path = format!("{}/events?from={from}&follow={follow}", self.path());
        let mut answer = self.get(node, &path).map_err(|error| error.to_string())?;
        if !answer.status().is_success() {
            return Err(format!(
                "{}: {}",
                answer.status(),
                answer.body_mut().read_to_string().unwrap_or_default()
            ));
        }
        let mut lines = BufReader::with_capacity(1 << 16, answer.body_mut().as_reader());
        let mut line = String::new();
        loop {
            line.clear();
            lines.read_line(&mut line).map_err(|error| error.to_string())?;
            if !line.ends_with('\n') {
                // The stream has ended, or a broken connection has truncated the line.
                return Ok(());
            }
            let Line { sequence, data } =
                serde_json::from_str(&line).map_err(|error| format!("{error} in `{}`", line.trim_end()))?;
            events.push((sequence, Event { client: data.client, number: data.number }));
        }
    }

    /// Returns a node's view of the cluster.
    pub(crate) fn cluster(&self, node: usize) -> Option<Value> {
        self.get(node, "/api/v1/cluster")
            .ok()?
            .body_mut()
            .read_to_string()
            .ok()
            .and_then(|text| serde_json::from_str(&text).ok())
    }

    /// Returns a node's view of the pipeline's replicas.
    pub(crate) fn replica(&self, node: usize) -> Option<Value> {
        self.cluster(node)?["pipelines"].as_array()?.iter().find(|it| it["name"] == self.pipeline).cloned()
    }

    /// Returns the node that leads the pipeline, and its epoch, according to the given node.
    pub(crate) fn leader(&self, node: usize) -> Option<(usize, u64)> {
        let pipeline = self.replica(node)?;
        let name = pipeline["leader"].as_str()?;
        let leader = Host::NODES.iter().position(|host| name.starts_with(&host.to_string()))?;
        Some((leader, pipeline["epoch"].as_u64()?))
    }

    pub(crate) fn promote(&self, node: usize) -> Result<(), String> {
        let path = format!("/api/v1/cluster/pipelines/{}/promote", self.pipeline);
        succeeded(self.post(node, &path, None, ""), None)
    }
}

/// Returns an error message unless the HTTP status is a success or equals `also`.
fn succeeded(response: Result<Response<Body>, ureq::Error>, also: Option<u16>) -> Result<(), String> {
    let mut response = response.map_err(|error| error.to_string())?;
    if response.status().is_success() || Some(response.status().as_u16()) == also {
        return Ok(());
    }
    Err(format!("{}: {}", response.status(), response.body_mut().read_to_string().unwrap_or_default()))
}

fn body(request: &Request) -> String {
    let mut body = String::with_capacity(64 * request.count as usize);
    for index in 0..request.count {
        let separator = if index == 0 { '[' } else { ',' };
        let Event { client, number } = request.first;
        let _ = write!(body, r#"{separator}{{"client": {client}, "number": {}}}"#, number + index);
    }
    body + "]"
}
