//! Tests of servers that replicate each other's pipelines. The gate runs them in the explorer's
//! virtual time, where a busy machine can't let a lease expire.

mod client;
mod replicated;

use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::Path;
use std::time::Duration;

use client::{Json, Requests, Response, Scratch, Starting, begin, local, new_directory, read_head};
use disruptor_server::pipeline::{BoxError, Event, Stage, Verdict};
use disruptor_server::{ClusterSettings, Role, Server, Token};
use serde_json::{Value, json};
use testkit::{Patience, free_port, remove_file, until, within, write_file};

/// Returns the `cluster` settings of one of the servers that have these names and ports.
fn cluster_settings(node: usize, names: &[&str], ports: &[u16]) -> Value {
    let addresses: Vec<_> = ports.iter().map(|port| format!("127.0.0.1:{port}")).collect();
    let peers: BTreeMap<_, _> = names.iter().zip(&addresses).collect();
    json!({"node": names[node], "peers": peers, "secrets": ["the secret of this cluster"]})
}

/// Starts a server of a cluster without `peers`. The first server has no seed.
fn start(scratch: &Path, node: &str, seed: Option<u16>) -> (Server, u16) {
    let gossip = free_port();
    let settings = ClusterSettings {
        node: Some(node.to_owned()),
        bind: Some(([127, 0, 0, 1], gossip).into()),
        seeds: seed.map(|port| format!("127.0.0.1:{port}")).into_iter().collect(),
        ..ClusterSettings::default()
    };
    let server = local(scratch.join(node)).cluster(settings);
    (server.stage("count", Count::default).started(), gossip)
}

/// A custom stage that rejects every event, and gives the number of events so far as the reason.
#[derive(Default)]
struct Count(u8);

impl Stage for Count {
    fn handle(&mut self, _: &Event<'_>) -> Result<Verdict, BoxError> {
        self.0 += 1;
        Ok(Verdict::Reject(self.0.to_string()))
    }

    fn save(&self) -> Option<Vec<u8>> {
        Some(vec![self.0])
    }

    fn load(&mut self, snapshot: &[u8]) -> Result<(), BoxError> {
        [self.0] = snapshot.try_into()?;
        Ok(())
    }
}

fn call(server: SocketAddr, request: &str, headers: &[&str], body: &str) -> Response {
    begin(server, request, headers, body.as_bytes()).end()
}

fn lines(numbers: std::ops::Range<usize>) -> String {
    numbers.map(|n| format!("{n:>40}\n")).collect()
}

/// Waits until the cluster, as this server sees it, satisfies `check`.
fn wait(server: SocketAddr, check: impl Fn(&Value) -> bool) {
    poll("the cluster", || server.get("/api/v1/cluster").expect(200), check);
}

/// Repeats a request until its response passes a check, and returns that response.
fn poll(what: &str, request: impl Fn() -> Response, check: impl Fn(&Value) -> bool) -> Value {
    let mut patience = Patience::default();
    loop {
        let found = request().json();
        if check(&found) {
            return found;
        }
        patience.check(&format!("{what}: {found}"));
        std::thread::sleep(Duration::from_millis(10));
    }
}

/// Makes the server `name` at `leader` lead `orders`, and waits until `observer` knows that, and three
/// voters.
fn promote_among_three(leader: SocketAddr, name: &str, observer: SocketAddr) {
    until("the server leads", || {
        call(leader, "POST /api/v1/cluster/pipelines/orders/promote", &[], "").status == 200
    });
    wait(observer, |cluster| {
        let pipeline = &cluster["pipelines"][0];
        pipeline["leader"] == name && pipeline["voters"].as_array().is_some_and(|all| all.len() == 3)
    });
}

#[test]
fn pipelines_have_copies_that_take_over() {
    within("pipelines have copies that take over", || {
        let scratch = new_directory();
        let (first, gossip) = start(&scratch, "a", None);
        let (second, seed) = start(&scratch, "b", Some(gossip));
        let (third, _) = start(&scratch, "c", Some(gossip));
        let (a, b) = (first.address(), second.address());
        let definition = r#"{
            "name": "orders", "consistency": "quorum",
            "flow": "< journal -> replicate -> large >", "stages": {"large": {"filter": ".amount > 10"}}
        }"#;
        until("the pipeline is created", || call(a, "POST /api/v1/disruptor", &[], definition).status < 300);
        promote_among_three(a, "a", b);

        let events = "POST /api/v1/disruptor/orders/events";
        let until = "POST /api/v1/disruptor/orders/events?until=replicate";
        let outcome = call(b, until, &[], r#"{"amount": 5}"#).ok_json();
        assert_eq!((&outcome["sequence"], &outcome["outcome"]), (&0.into(), &"handled".into()));
        let key = ["Idempotency-Key: payment-7"];
        call(a, events, &key, r#"{"amount": 50}"#).expect(200);

        // When the first server stops, the second server takes over and has all published events.
        first.stop(Duration::from_secs(30)).expect("stopped");
        promote_among_three(b, "b", b);
        let again = call(b, events, &key, r#"{"amount": 50}"#).ok_json();
        assert_eq!((&again["sequence"], &again["duplicate"]), (&1.into(), &true.into()));
        for other in [r#"{"amount": 51}"#, r#"[{"amount": 50}, {"amount": 50}]"#] {
            call(b, events, &key, other).expect(422);
        }
        let read = call(b, "GET /api/v1/disruptor/orders/events?from=0", &[], "").expect(200);
        let amounts: Vec<_> = read.lines().iter().map(|event| event["data"]["amount"].clone()).collect();
        assert_eq!(amounts, [5, 50]);

        // The first server restarts with its replica. The replica is removed when the pipeline is deleted
        // through the other server.
        let (first, _) = start(&scratch, "a", Some(seed));
        wait(first.address(), |cluster| cluster["pipelines"][0]["leader"] == "b");
        let follow = "GET /api/v1/disruptor/orders/events?follow=true";
        let last = format!("Last-Event-ID: 1@{}", read.lines()[1]["time"].as_str().expect("a time"));
        let resume = |last: &str| {
            let mut patience = Patience::default();
            loop {
                match begin(first.address(), follow, &[last], b"") {
                    answer if answer.status == 503 => patience.check("the replica isn't open"),
                    answer => return answer,
                }
            }
        };
        assert_eq!(resume("Last-Event-ID: 2").status, 410, "the leader has no such event");
        let follower = resume(&last);
        call(b, "DELETE /api/v1/disruptor/orders", &[], "").expect(204);
        let end = follower.end().expect(200);
        wait(first.address(), |cluster| cluster["pipelines"].as_array().is_some_and(Vec::is_empty));
        if end.body.is_empty() {
            // The replica has closed with its log, before its server heard why. The reader learns it on
            // resuming.
            let status = resume(&last).status;
            assert!(matches!(status, 404 | 410), "{status}");
        } else {
            assert_eq!(end.json()["code"], "pipeline_replaced");
        }
        let mut patience = Patience::default();
        while scratch.join("a/orders").exists() {
            patience.check("the copy is still there");
        }
        for server in [third, second, first] {
            server.stop(Duration::from_secs(30)).expect("stopped");
        }
    });
}

#[test]
fn the_state_and_the_counts_of_a_custom_stage_survive_failovers() {
    within("the state and the counts of a custom stage survive failovers", || {
        let pair = Pair::plain();
        pair.create(A, json!({"name": "orders", "flow": "< count >"}));
        let stage = |node| pair.get(node, ORDERS).json()["status"]["stages"][0].clone();
        for (events, leader) in (1..).zip([A, B, A, B]) {
            until("the server has the pipeline", || stage(leader)["position"] == events - 1);
            pair.promote(leader, "orders");
            let outcome = pair.outcome(leader, "count", "{}");
            assert_eq!(outcome["reason"], events.to_string(), "{outcome}");
            assert_eq!(stage(leader)["counts"]["rejected"], events);
        }
    });
}

#[test]
fn a_replicated_pipeline_goes_idle_on_every_server_and_wakes_on_the_next_leader() {
    within("a pipeline goes idle on every server, and wakes on the next leader", || {
        let pair = Pair::started(|_, config| config["server"]["idle_timeout"] = "1ms".into());
        pair.create(A, json!({"name": "orders", "flow": "< count >"}));
        let is_idle = |node| {
            let metrics = pair.get(node, &format!("{ORDERS}/metrics"));
            metrics.text().contains("disruptor_pipeline_idle{pipeline=\"orders\"} 1")
        };
        for (events, leader) in (1..).zip([A, A, B, B, A]) {
            pair.promote(leader, "orders");
            let outcome = pair.outcome(leader, "count", "7");
            assert_eq!(outcome["reason"], events.to_string(), "{outcome}");
            for node in [A, B] {
                assert_eq!(pair.data(node, "orders", events), vec![json!(7); events]);
                pair.wait(node, ORDERS, |it| it["status"]["stages"][0]["position"] == events);
                until("the replica is idle", || is_idle(node));
            }
        }
    });
}

#[test]
fn an_edit_through_a_standby_succeeds_only_once_the_leader_uses_it() {
    within("an edit with a busy leader", || {
        let pair = Pair::with_orders(|config| config["server"]["cluster"]["balance"] = false.into());
        let edited = json!({"name": "orders", "consistency": "quorum", "flow": "< count >"}).to_string();
        let edit = || pair.orders(B, "PUT", "", &edited);
        pair.while_busy(A, || {
            let refusal = edit().expect(503);
            assert!(refusal.text().contains("may not use it yet"), "{}", refusal.text());
        });
        until("the edit succeeds", || edit().status == 200);
        pair.wait(A, ORDERS, |it| it["status"]["stages"][0]["name"] == "count");
    });
}

#[test]
fn a_new_leader_that_has_missed_an_edit_runs_no_removed_stage() {
    within("a busy server is elected after an edit", || {
        let pair = Pair::started(|_, config| config["server"]["cluster"]["balance"] = false.into());
        pair.create(A, json!({"name": "orders", "flow": "< count >"}));
        let edited = json!({"name": "orders", "consistency": "quorum"}).to_string();
        pair.while_busy(B, || {
            until("the edit succeeds", || pair.orders(A, "PUT", "", &edited).status == 200);
            pair.promote(B, "orders");
            until("an event is accepted", || {
                pair.call(B, PUBLISH, &["Idempotency-Key: 1"], "1").status == 200
            });
            pair.wait(B, ORDERS, |it| {
                let stage = &it["status"]["stages"][0];
                assert!(stage["position"].as_u64() < Some(1), "{stage}");
                stage["last_error"].as_str().is_some_and(|error| error.contains("latest change"))
            });
        });
        pair.wait(B, ORDERS, |it| it["status"]["stages"] == json!([]));
    });
}

/// The servers `a` and `b`, which start from configuration files.
struct Pair {
    servers: [Option<Server>; 2],
    gossip: [u16; 2],
    /// The header with a token that has all permissions.
    admin: String,
    token: Token,
    scratch: Scratch,
}

const A: usize = 0;
const B: usize = 1;
const NODES: [&str; 2] = ["a", "b"];
const ORDERS: &str = "/api/v1/disruptor/orders";
const PUBLISH: &str = "POST /api/v1/disruptor/orders/events";

impl Pair {
    /// Starts neither of the two servers.
    fn new() -> Self {
        let scratch = new_directory();
        let (secret, token) = Token::generate("admin", Role::Admin).expect("a token");
        let admin = format!("Authorization: Bearer {secret}");
        Self { servers: [None, None], gossip: [free_port(), free_port()], admin, token, scratch }
    }

    /// Starts both servers. `change` modifies each server's configuration.
    fn started(change: impl Fn(usize, &mut Value)) -> Self {
        let mut pair = Self::new();
        for node in [A, B] {
            pair.start(node, |config| change(node, config));
        }
        pair
    }

    fn configure(&self, node: usize, change: impl FnOnce(&mut Value)) -> std::path::PathBuf {
        let cluster = cluster_settings(node, &NODES, &self.gossip);
        let mut config = json!({"server": {"cluster": cluster, "tokens": [self.token]}});
        config["allow"] = json!({"read": [self.scratch.path()]});
        change(&mut config);
        let path = self.scratch.path().join(format!("{}.json", NODES[node]));
        write_file(&path, config.to_string());
        path
    }

    fn start(&mut self, node: usize, change: impl FnOnce(&mut Value)) {
        let builder = local(self.scratch.path().join(NODES[node]));
        let builder = builder.stage("count", Count::default);
        self.servers[node] = Some(builder.config(self.configure(node, change)).started());
    }

    fn stop(&mut self, node: usize) {
        self.servers[node].take().expect("it runs").stop(Duration::from_secs(30)).expect("stopped");
        // Use a new port, because the server's threads release the old port only after a short delay.
        self.gossip[node] = free_port();
    }

    fn server(&self, node: usize) -> &Server {
        self.servers[node].as_ref().expect("it runs")
    }

    fn call(&self, node: usize, request: &str, headers: &[&str], body: &str) -> Response {
        call(self.server(node).address(), request, &[headers, &[&self.admin]].concat(), body)
    }

    fn get(&self, node: usize, path: &str) -> Response {
        self.call(node, &format!("GET {path}"), &[], "")
    }

    /// Waits until the JSON response from `path` satisfies `check`.
    fn wait(&self, node: usize, path: &str, check: impl Fn(&Value) -> bool) {
        poll(&format!("{path} at {}", NODES[node]), || self.get(node, path), check);
    }

    /// Creates a `quorum` pipeline that this server leads.
    fn create(&self, node: usize, mut definition: Value) {
        definition["consistency"] = "quorum".into();
        let request = || self.call(node, "POST /api/v1/disruptor", &[], &definition.to_string());
        until("the pipeline is created", || request().status < 300);
        self.promote(node, definition["name"].as_str().expect("a name"));
    }

    /// Makes a server the leader, and waits until both servers report the new leader.
    fn promote(&self, node: usize, name: &str) {
        let promote = format!("POST /api/v1/cluster/pipelines/{name}/promote");
        until("the server leads", || self.call(node, &promote, &[], "").status == 200);
        for other in [A, B] {
            self.wait(other, "/api/v1/cluster", |cluster| {
                let pipelines = cluster["pipelines"].as_array().expect("a list");
                pipelines.iter().any(|it| it["name"] == name && it["leader"] == NODES[node])
            });
            self.wait(other, &format!("/api/v1/disruptor/{name}"), |it| it["status"].is_object());
        }
    }

    /// Waits until a server has this many events, and returns their data.
    fn data(&self, node: usize, name: &str, count: usize) -> Vec<Value> {
        let path = format!("/api/v1/disruptor/{name}");
        self.wait(node, &path, |it| it["next"].as_u64() >= Some(count as u64));
        let events = self.get(node, &format!("{path}/events?from=0")).ok_lines();
        events.into_iter().map(|mut event| event["data"].take()).collect()
    }

    /// Calls `act` while a server applies no change, because its edit of a local pipeline waits for a lock.
    fn while_busy(&self, node: usize, act: impl FnOnce()) {
        let slow = "/api/v1/disruptor/slow";
        self.call(node, "POST /api/v1/disruptor", &[], r#"{"name": "slow", "consistency": "local"}"#)
            .expect(201);
        let (address, admin) = (self.server(node).address(), self.admin.as_str());
        std::thread::scope(|scope| {
            let owner = self.scratch.path().join(NODES[node]).join("slow/stream/owner");
            let owner = std::fs::File::open(owner).expect("it exists");
            owner.lock().expect("locked");
            let edited = r#"{"name": "slow", "retention": "7 days"}"#;
            scope.spawn(move || drop(call(address, &format!("PUT {slow}"), &[admin], edited).expect(200)));
            until("the edit begins", || self.get(node, slow).status != 200);
            act();
        });
    }

    fn has_alert(&self, node: usize, kind: &str) -> bool {
        let alerts = self.get(node, "/api/v1/alerts").ok_json();
        alerts.as_array().expect("a list").iter().any(|alert| alert["kind"] == kind)
    }

    /// Starts both servers with the same change to their configs, and lets `A` create and lead `orders`.
    fn with_orders(change: impl Fn(&mut Value)) -> Self {
        let pair = Self::started(|_, config| change(config));
        pair.create(A, json!({"name": "orders"}));
        pair
    }

    /// Lets `A` create and lead `orders` with a file input.
    fn follow(&self, path: &Path) {
        self.create(A, json!({"name": "orders", "inputs": {"log": {"file": {"path": path}}}}));
    }

    fn plain() -> Self {
        Self::started(|_, _| {})
    }

    fn start_both(&mut self) {
        [A, B].into_iter().for_each(|node| self.start(node, |_| {}));
    }

    fn stop_both(&mut self) {
        [A, B].into_iter().for_each(|node| self.stop(node));
    }

    fn publish(&self, node: usize, body: &str) -> Response {
        self.call(node, PUBLISH, &[], body)
    }

    /// Calls a route of the pipeline `orders`.
    fn orders(&self, node: usize, method: &str, path: &str, body: &str) -> Response {
        self.call(node, &format!("{method} {ORDERS}{path}"), &[], body)
    }

    /// Publishes to `orders`, and returns what a stage has made of the event.
    fn outcome(&self, node: usize, stage: &str, body: &str) -> Value {
        self.orders(node, "POST", &format!("/events?until={stage}"), body).ok_json()
    }

    /// Starts a pair in which `A` leads `orders`, but advertises the URL of the returned listener.
    fn with_false_leader() -> (Self, TcpListener, String) {
        let leader = TcpListener::bind("127.0.0.1:0").expect("a free port");
        let url = format!("http://{}", leader.local_addr().expect("an address"));
        let pair = Self::started(|node, config| {
            if node == A {
                config["server"]["cluster"]["url"] = json!(url);
            }
        });
        pair.create(A, json!({"name": "orders"}));
        (pair, leader, url)
    }
}

impl Drop for Pair {
    fn drop(&mut self) {
        for server in self.servers.iter_mut().filter_map(Option::take) {
            // Don't wait for a handover, because no other server is left to take over.
            let _ = server.stop(Duration::ZERO);
        }
    }
}

#[test]
fn a_standby_forwards_with_the_rights_of_the_caller() {
    within("a standby forwards with the rights of the caller", || {
        let (secret, token) = Token::generate("only-b", Role::Write).expect("a token");
        let pair = Pair::started(|node, config| {
            let tokens = config["server"]["tokens"].as_array_mut().expect("a list");
            tokens.extend((node == B).then(|| json!(token)));
        });
        pair.create(A, json!({"name": "orders", "max_event": "1 KiB"}));
        let standby = pair.server(B).address();

        // The first request takes the fast path, and the second request doesn't.
        let key = "Idempotency-Key: one";
        assert_eq!(pair.call(B, PUBLISH, &[key], "1").ok_json(), json!({"sequence": 0, "events": 1}));
        let again = pair.call(B, &format!("{PUBLISH}?timeout=30"), &[key], "1").ok_json();
        assert_eq!(again["duplicate"], true);
        let refused = call(standby, PUBLISH, &[&format!("Authorization: Bearer {secret}")], "2").expect(401);
        assert!(refused.header("www-authenticate").is_some(), "{refused:?}");
        pair.call(B, PUBLISH, &["Content-Type: text/plain"], &"x".repeat(100_000)).expect(413);
        let lines = [&*pair.admin, "Content-Type: application/x-ndjson"];
        assert_eq!(client::upload(standby, PUBLISH, &lines, "{]\n").expect(400).json()["code"], "not_json");
        let looped = pair.call(B, PUBLISH, &["Disruptor-Forwarded-For: 127.0.0.1"], "2").expect(503);
        assert_eq!(looped.header("retry-after"), Some("1"));

        // Each line is acknowledged before the next one is sent.
        let mut stream = TcpStream::connect(standby).expect("connected");
        let head = "Transfer-Encoding: chunked\r\nAccept: application/x-ndjson";
        write!(stream, "{PUBLISH} HTTP/1.1\r\nHost: b\r\n{}\r\n{head}\r\n\r\n2\r\n2\n\r\n", pair.admin)
            .expect("sent");
        let mut acknowledgements = read_head(stream.try_clone().expect("cloned"));
        assert_eq!(acknowledgements.lines(), [r#"{"sequence":1,"events":1}"#]);
        stream.write_all(b"2\r\n3\n\r\n0\r\n\r\n").expect("sent");
        assert_eq!(acknowledgements.end().lines().last(), Some(&json!({"sequence": 2, "events": 2})));
        assert_eq!(pair.data(A, "orders", 3), [1, 2, 3]);

        // The standby counts the requests of its clients, and the leader doesn't count them again.
        pair.wait(A, "/api/v1/cluster", |it| it["members"].as_array().is_some_and(|all| all.len() == 2));
        pair.configure(A, |config| config["server"]["limits"] = json!({"requests_per_second": 0}));
        pair.server(A).reload().expect("reloaded");
        pair.publish(A, "4").expect(429);
        pair.publish(B, "4").expect(200);
    });
}

#[test]
fn a_standby_ends_a_forwarded_request_whose_token_it_has_revoked() {
    within("a standby ends a forwarded request", || {
        let (secret, token) = Token::generate("writer", Role::Write).expect("a token");
        let pair = Pair::with_orders(|config| {
            config["server"]["tokens"].as_array_mut().expect("a list").push(json!(token));
        });
        let mut stream = TcpStream::connect(pair.server(B).address()).expect("connected");
        let head = format!("Authorization: Bearer {secret}\r\nTransfer-Encoding: chunked");
        let lines = "Accept: application/x-ndjson\r\n\r\n2\r\n1\n\r\n";
        write!(stream, "{PUBLISH} HTTP/1.1\r\nHost: b\r\n{head}\r\n{lines}").expect("sent");
        let mut acknowledgements = read_head(stream.try_clone().expect("cloned"));
        assert_eq!(acknowledgements.lines(), [r#"{"sequence":0,"events":1}"#]);

        pair.configure(B, |_| {});
        pair.server(B).reload().expect("reloaded");
        let mut rest = Vec::new();
        // A reset ends it, too.
        let _ = stream.read_to_end(&mut rest);
        assert_eq!(String::from_utf8_lossy(&rest).trim(), "", "the request has run into a timeout instead");
    });
}

#[test]
fn a_standby_tells_whether_a_failed_request_may_have_reached_the_leader() {
    within("a standby tells whether a failed request may have reached the leader", || {
        let (pair, leader, _) = Pair::with_false_leader();
        let accept = || {
            let (mut connection, _) = leader.accept().expect("a connection");
            connection.read_exact(&mut [0; 4]).expect("a request");
            connection
        };
        std::thread::scope(|scope| {
            let publish = || scope.spawn(|| pair.publish(B, "1"));
            let broken = publish();
            drop(accept());
            broken.join().expect("answered").expect(502);

            // If the leader hangs, a request blocks only until a new leader takes over.
            let hanging = publish();
            let _open = accept();
            pair.promote(B, "orders");
            assert!(hanging.join().expect("answered").expect(502).text().contains("no longer leads"));
        });
        pair.promote(A, "orders");
        drop(leader);
        assert_eq!(pair.publish(B, "1").expect(503).header("retry-after"), Some("1"));
    });
}

#[test]
fn a_standby_raises_an_alert_while_it_cannot_call_its_leader() {
    within("a standby raises an alert while it cannot call its leader", || {
        let (pair, leader, url) = Pair::with_false_leader();
        let alerts = |node| pair.get(node, "/api/v1/alerts").expect(200).text().to_string();
        assert!(alerts(B).contains(&format!("at {url}: no response")), "{}", alerts(B));
        drop(leader);
        assert!(alerts(B).contains(&format!("at {url}: Connection refused")), "{}", alerts(B));
        pair.promote(B, "orders");
        for node in [A, B] {
            assert!(!alerts(node).contains("can't forward"), "{}", alerts(node));
        }
    });
}

#[test]
fn a_standby_raises_an_alert_if_its_leader_has_the_same_url() {
    within("a standby raises an alert if its leader has the same URL", || {
        let url = format!("http://127.0.0.1:{}", testkit::free_port());
        let pair = Pair::with_orders(|config| config["server"]["cluster"]["url"] = json!(url));
        let alerts = pair.get(B, "/api/v1/alerts").expect(200);
        assert!(alerts.text().contains("this server has the same URL"), "{}", alerts.text());
    });
}

#[test]
fn a_standby_redirects_if_its_setting_says_so() {
    within("a standby redirects if its setting says so", || {
        let pair = Pair::with_orders(|config| config["server"]["cluster"]["redirect"] = true.into());
        let redirect = pair.call(B, &format!("{PUBLISH}?key=k"), &[], "1").expect(307);
        let address = format!("http://{}{ORDERS}/events?key=k", pair.server(A).address());
        assert_eq!(redirect.header("location"), Some(&*address));
    });
}

#[test]
fn a_leader_with_https_is_trusted_through_its_private_authority() {
    within("a leader with HTTPS is trusted through its private authority", || {
        let mut pair = Pair::new();
        let directory = pair.scratch.path().to_owned();
        let write = |name: &str, text: String| {
            write_file(directory.join(name), text);
            directory.join(name)
        };
        let authority = || {
            let mut parameters = rcgen::CertificateParams::default();
            parameters.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
            parameters.distinguished_name.push(rcgen::DnType::CommonName, "authority");
            let key = rcgen::KeyPair::generate().expect("a key");
            rcgen::CertifiedIssuer::self_signed(parameters, key).expect("an authority")
        };
        let (right, key) = (authority(), rcgen::KeyPair::generate().expect("a key"));
        let parameters = rcgen::CertificateParams::new(["127.0.0.1".to_owned()]).expect("a name");
        let certificate = write("cert.pem", parameters.signed_by(&key, &right).expect("signed").pem());
        let tls = json!({"certificate": certificate, "key": write("key.pem", key.serialize_pem())});
        pair.start(A, |config| {
            config["server"]["tls"] = tls;
            config["server"]["cluster"]["bootstrap_expect"] = 1.into();
            config["pipelines"] = json!([{"name": "orders", "consistency": "quorum"}]);
        });
        // Start `b` only after `a` has founded the pipeline alone, so that `a` is the leader.
        let stream = directory.join("a/orders/stream");
        let has_records = |log: std::fs::DirEntry| {
            disruptor_journal::Reader::open(log.path()).is_ok_and(|log| log.next_sequence() > 0)
        };
        until("`a` has founded the pipeline", || match std::fs::read_dir(stream.join("raft")) {
            Ok(files) => files.flatten().any(has_records),
            Err(_) => false,
        });
        let ca_file = write("ca.pem", authority().pem());
        pair.start(B, |config| config["server"]["cluster"]["ca_file"] = json!(ca_file));
        pair.wait(B, "/api/v1/cluster", |cluster| cluster["pipelines"][0]["leader"] == "a");

        let refused = pair.publish(B, "1").expect(503);
        assert!(refused.text().contains("server.cluster.ca_file"), "{}", refused.text());
        write("ca.pem", right.pem());
        pair.server(B).reload().expect("reloaded");
        assert_eq!(pair.publish(B, "1").ok_json()["sequence"], 0);
    });
}

#[test]
fn batches_and_routes_reach_the_pipelines_of_other_leaders_once() {
    within("batches and routes reach the pipelines of other leaders once", || {
        let pair = Pair::plain();
        pair.create(B, json!({"name": "total"}));
        pair.create(B, json!({"name": "audit", "max_event": "1 KiB"}));
        pair.create(A, json!({"name": "orders", "stages": {"collect": {"route": {"to": "total"}}}}));

        let batch =
            |node, key, body: Value| pair.call(node, "POST /api/v1/events/batch", &[key], &body.to_string());
        for (node, is_repeated) in [(A, false), (B, true)] {
            let answer = batch(node, "Idempotency-Key: one", json!({"audit": [1, 2], "orders": [0]}));
            let answer = answer.ok_json();
            assert_eq!(answer["audit"]["sequence"], 1);
            assert_eq!(["audit", "orders"].map(|name| answer[name]["duplicate"] == true), [is_repeated; 2]);
        }
        for node in [A, B] {
            for other in [json!({"audit": [1], "total": [7]}), json!({"orders": [9], "total": [7]})] {
                assert_eq!(
                    batch(node, "Idempotency-Key: one", other).expect(422).json()["stored"],
                    Value::Null
                );
            }
        }
        batch(A, "Idempotency-Key: two", json!({"audit": ["x".repeat(2_000)]})).expect(413);
        assert_eq!(pair.data(B, "audit", 2), [1, 2]);

        // Together, these events exceed the maximum size of a request between servers. The leaders change
        // while the events are in flight.
        let mut expected = vec![json!(0)];
        for (node, name) in [(B, "total"), (A, "total"), (B, "orders")] {
            let events: Vec<_> = (0..4).map(|n| json!([expected.len() + n, "x".repeat(300_000)])).collect();
            pair.publish(A, &json!(events).to_string()).expect(200);
            expected.extend(events);
            pair.promote(node, name);
        }
        let last = || pair.call(A, &format!("{PUBLISH}?until=collect"), &["Idempotency-Key: last"], "1");
        until("the last event has passed its stage", || last().status == 200);
        expected.push(json!(1));
        assert!(pair.data(A, "total", expected.len()) == expected, "each event arrives once, in order");
        let last = pair.get(A, "/api/v1/disruptor/total/events?from=13").lines();
        assert_eq!(last[0]["causation"], "orders/collect/13");
    });
}

#[test]
fn stopped_stages_and_settled_letters_survive_a_handover_and_a_restart() {
    within("stopped stages and settled letters survive a handover and a restart", || {
        let mut pair = Pair::plain();
        pair.create(A, json!({"name": "orders", "stages": {"double": {"map": ". * 2"}}}));
        for _ in 0..3 {
            pair.outcome(B, "double", "{}");
        }
        pair.get(B, &format!("{ORDERS}/health")).expect(200);
        assert!(!pair.has_alert(B, "stopped"));
        let resend = format!("POST {ORDERS}/dead/0");
        assert_eq!(pair.call(B, &resend, &[], "21").ok_json()["sequence"], 3);
        pair.orders(B, "DELETE", "/dead/1", "").expect(204);
        pair.wait(B, ORDERS, |it| it["status"]["stages"][0]["position"] == 4);
        pair.orders(B, "POST", "/stop", "").expect(200);
        pair.publish(B, "5").expect(200);

        let is_as_before = |pair: &Pair| {
            for node in [A, B] {
                pair.wait(node, ORDERS, |it| it["status"]["state"] == "stopped");
                assert_eq!(pair.get(node, ORDERS).json()["status"]["stages"][0]["position"], 4);
                let open = pair.get(node, &format!("{ORDERS}/dead")).ok_lines();
                assert!(open.len() == 1 && open[0]["event"]["sequence"] == 2, "{open:?}");
                assert_eq!(pair.call(node, &resend, &[], "").ok_json()["duplicate"], true);
            }
        };
        pair.promote(B, "orders");
        is_as_before(&pair);
        pair.stop_both();
        pair.start_both();
        pair.promote(A, "orders");
        is_as_before(&pair);

        pair.orders(B, "DELETE", "/dead/2", "").expect(204);
        until("no server has an alert", || [A, B].iter().all(|node| !pair.has_alert(*node, "dead_letters")));
        pair.orders(B, "POST", "/start", "").expect(200);
        pair.promote(B, "orders");
        let outcome = pair.outcome(A, "double", "6");
        assert_eq!(outcome["outcome"], "handled");
    });
}

#[test]
fn the_next_leader_resumes_a_file_input() {
    within("the next leader resumes a file input", || {
        let pair = Pair::plain();
        let log = pair.scratch.path().join("orders.log");
        pair.follow(&log);
        let line = |number: usize| write_file(&log, format!("{{\"n\":{number}}}\n"));
        line(0);
        // Without the stored positions, a new leader would assume that each rotated file predates the input.
        for (number, node) in [(1, B), (2, A)] {
            pair.data(node, "orders", number);
            pair.promote(node, "orders");
            std::fs::rename(&log, log.with_extension(format!("log.{number}"))).expect("rotated");
            line(number);
        }
        assert_eq!(pair.data(A, "orders", 3), [0, 1, 2].map(|number| json!({"n": number})));
        pair.wait(A, ORDERS, |it| it["status"]["inputs"][0]["events"].as_u64() >= Some(1));
        assert_eq!(pair.get(A, ORDERS).json()["status"]["inputs"][0]["events"], 1, "nothing is read twice");
    });
}

#[test]
fn a_new_leader_waits_for_a_short_copy_of_a_file_but_reads_another_file() {
    for copy in ["replaced", "cloned", "rotated", "rotated and tiny", "another"] {
        within("a new leader has another copy of a file", move || {
            let mut pair = Pair::plain();
            let log = pair.scratch.path().join("orders.log");
            let write = |text: String| write_file(&log, text);
            let is_rotated = copy.starts_with("rotated");
            // Five lines are less than the head by which a file is known.
            let copied = if copy.ends_with("tiny") { 5 } else { 50 };
            write(lines(0..100));
            pair.follow(&log);
            pair.data(B, "orders", 100);
            if is_rotated {
                std::fs::rename(&log, log.with_extension("log.1")).expect("rotated");
                write(lines(100..105));
                pair.data(B, "orders", 105);
            }
            pair.stop_both();

            // The files become those of another machine. A cloned disk has even the same inodes.
            if copy != "cloned" {
                remove_file(&log);
            }
            if is_rotated {
                remove_file(log.with_extension("log.1"));
            }
            write(lines(if copy == "another" { 100..110 } else { 0..copied }));
            pair.start_both();
            if copy != "another" {
                pair.wait(A, "/api/v1/alerts", |it| it.to_string().contains("the former leader had"));
                let mut file = std::fs::File::options().append(true).open(&log).expect("opened");
                file.write_all(lines(copied..100).as_bytes()).expect("written");
                if is_rotated {
                    std::fs::rename(&log, log.with_extension("log.1")).expect("rotated");
                    write(lines(100..110));
                } else {
                    file.write_all(lines(100..110).as_bytes()).expect("written");
                }
            }
            assert_eq!(pair.data(A, "orders", 110), Vec::from_iter(0..110), "{copy}");
        });
    }
}

#[test]
fn a_new_leader_reads_a_small_csv_file_that_shares_only_its_header_with_a_removed_one() {
    within("a rotation during a change of leader", || {
        let mut pair = Pair::plain();
        let log = pair.scratch.path().join("orders.csv");
        let write = |numbers: std::ops::Range<usize>| {
            let rows: String = numbers.map(|n| format!("{n},{}\n", "x".repeat(40))).collect();
            write_file(&log, format!("n,padding\n{rows}"));
        };
        let rotate = || std::fs::rename(&log, log.with_extension("csv.1")).expect("rotated");
        write(0..100);
        pair.follow(&log);
        pair.data(B, "orders", 100);
        rotate();
        write(100..200);
        pair.data(B, "orders", 200);
        pair.stop_both();

        rotate();
        write(200..203);
        pair.start_both();
        let numbers: Vec<_> = pair.data(A, "orders", 203).iter().map(|row| row["n"].clone()).collect();
        assert_eq!(numbers, Vec::from_iter(0..203));
    });
}

#[test]
fn a_leader_that_lacks_a_file_of_a_pattern_says_so_and_the_next_one_waits_for_its_short_copy() {
    within("two new leaders lack a file", || {
        let mut pair = Pair::plain();
        let log = pair.scratch.path().join("orders-1.log");
        write_file(&log, lines(0..100));
        let pattern = pair.scratch.path().join("orders-*.log");
        pair.follow(&pattern);
        pair.data(B, "orders", 100);

        for (text, alert) in
            [(None, "is missing on this server"), (Some(lines(0..50)), "the former leader had")]
        {
            pair.stop_both();
            text.map_or_else(|| std::fs::remove_file(&log), |text| std::fs::write(&log, text))
                .expect("changed");
            pair.start_both();
            pair.wait(A, "/api/v1/alerts", |it| it.to_string().contains(alert));
        }
        let mut file = std::fs::File::options().append(true).open(&log).expect("opened");
        file.write_all(lines(50..110).as_bytes()).expect("written");
        assert_eq!(pair.data(A, "orders", 110), Vec::from_iter(0..110));
    });
}

#[test]
fn health_states_metrics_and_alerts_agree_without_a_majority() {
    within("health, states, metrics and alerts agree without a majority", || {
        let mut pair = Pair::with_orders(|_| {});
        pair.publish(A, "1").expect(200);
        // The servers are listed in the order in which they joined.
        let both = [json!(["a", "b"]), json!(["b", "a"])];
        pair.wait(A, "/api/v1/cluster", |cluster| both.contains(&cluster["pipelines"][0]["voters"]));
        pair.promote(B, "orders");
        pair.call(B, "POST /api/v1/cluster/pipelines/other/resolve", &[], "").expect(404);
        let metric = |pair: &Pair, node, name: &str| {
            let (all, name) =
                (pair.get(node, "/metrics"), format!("disruptor_{name}{{pipeline=\"orders\"}} "));
            all.text().lines().find_map(|line| line.strip_prefix(&name)?.parse::<u64>().ok())
        };
        assert_eq!([A, B].map(|node| metric(&pair, node, "replication_is_leader")), [Some(0), Some(1)]);
        for name in ["replication_epoch", "replication_failovers_total", "replication_has_leader"] {
            assert!(metric(&pair, A, name) >= Some(1), "{name}");
        }
        until("the standby has caught up", || metric(&pair, A, "replication_lag_events") == Some(0));
        pair.wait(A, "/health", |health| health["healthy"] == true);

        pair.stop(B);
        pair.wait(A, "/health", |health| health["problems"]["orders"].is_string());
        pair.get(A, &format!("{ORDERS}/health")).expect(503);
        let list = pair.get(A, "/api/v1/disruptor").json();
        assert!(list.as_array().expect("a list").iter().all(|it| it["state"] == "unavailable"), "{list}");
        assert_eq!(metric(&pair, A, "pipeline_available"), Some(0));
        assert!(pair.has_alert(A, "replication"));
        assert_eq!(pair.publish(A, "2").expect(503).header("retry-after"), Some("1"));
    });
}

#[test]
fn servers_of_a_cluster_start_stop_and_are_dropped_inside_a_runtime() {
    within("servers of a cluster start, stop and are dropped inside a runtime", || {
        let scratch = new_directory();
        tokio::runtime::Builder::new_current_thread().build().expect("a runtime").block_on(async {
            let (first, gossip) = start(&scratch, "a", None);
            let (second, _) = start(&scratch, "b", Some(gossip));
            wait(second.address(), |cluster| cluster["members"].as_array().is_some_and(|all| all.len() == 2));
            first.stop_async(Duration::from_secs(60)).await.expect("stopped");
            drop(second);
        });
    });
}

#[test]
fn scopes_and_tickets_apply_on_every_server_and_after_a_failover() {
    within("scopes and tickets apply on every server and after a failover", || {
        let (secret, token) = Token::generate("team", Role::Admin).expect("a token");
        let mut pair = Pair::started(|node, config| {
            let mut entry = json!(token);
            // The leader checks a forwarded request against its own configuration.
            entry["pipelines"] = if node == A { json!(["orders"]) } else { json!(["orders", "audit"]) };
            config["server"]["tokens"].as_array_mut().expect("a list").push(entry);
            config["server"]["cluster"]["secrets"] = json!(["sixteen bytes or more"]);
            config["server"]["cluster"]["balance"] = false.into();
        });
        for name in ["orders", "audit", "secret-plans"] {
            pair.create(A, json!({"name": name}));
        }
        let (standby, header) = (pair.server(B).address(), format!("Authorization: Bearer {secret}"));
        let scoped = |request: &str, body| call(standby, request, &[&header], body);
        scoped(PUBLISH, "7").expect(200);
        scoped("POST /api/v1/disruptor/audit/events", "1").expect(403);
        scoped("POST /api/v1/events/batch", r#"{"audit": [1]}"#).expect(403);
        scoped("POST /api/v1/cluster/pipelines/secret-plans/promote", "").expect(403);
        pair.wait(B, "/api/v1/cluster", |cluster| cluster["members"].to_string().contains("secret-plans"));
        for path in ["/api/v1/cluster", "/metrics"] {
            let answer = scoped(&format!("GET {path}"), "").expect(200);
            assert!(
                answer.text().contains("orders") && !answer.text().contains("secret"),
                "{}",
                answer.text()
            );
        }

        let ticket = call(pair.server(A).address(), &format!("POST {ORDERS}/tickets"), &[&header], "").json();
        let read =
            format!("GET {ORDERS}/events?bare=true&ticket={}", ticket["ticket"].as_str().expect("a ticket"));
        // The standby asks the leader about an event that it doesn't have, and sends the ticket along.
        call(standby, &read, &["Last-Event-ID: 99"], "").expect(410);
        pair.stop(A);
        let read = read + "&stale=true";
        testkit::until("the standby accepts the ticket", || call(standby, &read, &[], "").text() == "7\n");
    });
}

#[test]
fn conditions_and_attributes_work_through_a_standby_and_after_a_failover() {
    within("conditions survive a failover", || {
        let scratch = new_directory();
        let (first, gossip) = start(&scratch, "a", None);
        let (second, _) = start(&scratch, "b", Some(gossip));
        let _third = start(&scratch, "c", Some(gossip));
        let (a, b) = (first.address(), second.address());
        let definition = r#"{"name": "orders", "consistency": "quorum", "flow": "< journal -> replicate >"}"#;
        until("the pipeline is created", || call(a, "POST /api/v1/disruptor", &[], definition).status < 300);
        promote_among_three(a, "a", b);

        let post = |query: &str, headers: &[&str]| {
            call(b, &format!("POST {}?{query}", client::EVENTS), headers, "1")
        };
        let event =
            ["ce-specversion: 1.0", "ce-id: 7", "ce-source: /shop", "ce-type: t", "Idempotency-Key: k"];
        let appended = post("key=a&expect=none", &event).expect(200);
        assert!(appended.header("etag").is_some_and(|tag| tag.starts_with("\"0@")));
        assert_eq!(post("key=b", &["If-Match: \"-1\""]).expect(412).json()["actual"], 0);
        post("key=b", &["If-Match: \"0\""]).expect(200);
        let read = || call(b, &format!("GET {}?key=a", client::EVENTS), &[], "");
        until("the standby to have the event", || read().text().contains(r#""source":"/shop""#));

        first.stop(Duration::from_secs(30)).expect("stopped");
        promote_among_three(b, "b", b);
        assert_eq!(post("key=a&expect=none", &event).ok_json()["duplicate"], true);
        assert_eq!(post("key=a&expect=none", &[]).expect(412).json()["actual"], 0);
        assert_eq!(post("key=a&expect=0", &[]).ok_json()["sequence"], 2);
        assert_eq!(read().lines().len(), 2);
    });
}
