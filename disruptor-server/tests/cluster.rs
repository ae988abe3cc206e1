//! Servers with copies of each other's pipelines, and a real nats-server:
//! `ci/nats cargo test -p disruptor-server --test cluster -- --include-ignored`.

mod client;

use std::net::{SocketAddr, TcpListener};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use client::{Answer, begin};
use disruptor_server::{ClusterSettings, Server};
use progress::{Patience, within};
use serde_json::Value;

/// A nats-server with JetStream on loopback. It ends with this value.
struct Nats(Child, String);

impl Nats {
    fn start(directory: &Path) -> Self {
        let port = free_port();
        let program = std::env::var_os("NATS_SERVER").expect("run the test through ci/nats");
        let child = Command::new("setpriv")
            .args(["--pdeathsig", "KILL"])
            .arg(program)
            .args(["--addr", "127.0.0.1", "--port", &port.to_string(), "--jetstream", "--store_dir"])
            .arg(directory.join("nats"))
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .expect("nats-server starts");
        Self(child, format!("nats://127.0.0.1:{port}"))
    }
}

impl Drop for Nats {
    fn drop(&mut self) {
        self.0.kill().expect("it runs");
        self.0.wait().expect("it has ended");
    }
}

fn free_port() -> u16 {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
    listener.local_addr().expect("an address").port()
}

/// Starts a server of the cluster. The first one has no seed.
fn start(nats: &Nats, scratch: &Path, node: &str, seed: Option<u16>) -> (Server, u16) {
    let gossip = free_port();
    let settings = ClusterSettings {
        node: Some(node.to_owned()),
        bind: Some(([127, 0, 0, 1], gossip).into()),
        seeds: seed.map(|port| format!("127.0.0.1:{port}")).into_iter().collect(),
        nats: vec![nats.1.clone()],
        ..ClusterSettings::default()
    };
    let server = Server::builder().bind("127.0.0.1:0").data(scratch.join(node)).cluster(settings);
    (server.start().expect("started"), gossip)
}

fn call(server: SocketAddr, request: &str, headers: &[&str], body: &str) -> Answer {
    begin(server, request, headers, body.as_bytes()).end()
}

/// Waits until the cluster, as this server sees it, satisfies `check`.
fn wait(server: SocketAddr, check: impl Fn(&Value) -> bool) {
    let mut patience = Patience::default();
    loop {
        let cluster = call(server, "GET /api/v1/cluster", &[], "").expect(200).json();
        if check(&cluster) {
            return;
        }
        patience.check(&cluster.to_string());
        std::thread::sleep(Duration::from_millis(10));
    }
}

#[test]
#[ignore = "needs nats-server: ci/nats cargo test … -- --include-ignored"]
fn pipelines_have_copies_that_take_over() {
    within("pipelines have copies that take over", || {
        let scratch = tempfile::tempdir().expect("a directory");
        let nats = Nats::start(scratch.path());
        let (first, gossip) = start(&nats, scratch.path(), "a", None);
        let (second, _) = start(&nats, scratch.path(), "b", Some(gossip));
        let (a, b) = (first.address(), second.address());
        let definition = r#"{
            "name": "orders", "consistency": "quorum",
            "flow": "< journal -> replicate -> large >", "stages": {"large": {"filter": ".amount > 10"}}
        }"#;
        call(a, "POST /api/v1/disruptor", &[], definition).expect(201);
        call(a, "POST /api/v1/cluster/pipelines/orders/promote", &[], "").expect(200);
        wait(b, |cluster| {
            cluster["members"].as_array().is_some_and(|members| members.len() == 2)
                && cluster["pipelines"][0]["leader"] == "a"
        });

        // Only the leader takes events.
        let events = "POST /api/v1/disruptor/orders/events";
        let redirect = call(b, events, &[], r#"{"amount": 5}"#).expect(307);
        assert_eq!(redirect.header("location"), Some(&*format!("http://{a}/api/v1/disruptor/orders/events")));
        let until = "POST /api/v1/disruptor/orders/events?until=replicate";
        let outcome = call(a, until, &[], r#"{"amount": 5}"#).expect(200).json();
        assert_eq!((&outcome["sequence"], &outcome["outcome"]), (&0.into(), &"handled".into()));
        let key = ["Idempotency-Key: payment-7"];
        call(a, events, &key, r#"{"amount": 50}"#).expect(200);

        // The other one takes over when the first stops, and knows what was published.
        first.stop(Duration::from_secs(30)).expect("stopped");
        wait(b, |cluster| cluster["pipelines"][0]["leader"] == "b");
        let again = call(b, events, &key, r#"{"amount": 50}"#).expect(200).json();
        assert_eq!((&again["sequence"], &again["duplicate"]), (&1.into(), &true.into()));
        let read = call(b, "GET /api/v1/disruptor/orders/events?from=0", &[], "").expect(200);
        let amounts: Vec<_> = read.lines().iter().map(|event| event["data"]["amount"].clone()).collect();
        assert_eq!(amounts, [5, 50]);

        // The first comes back with its copy, and loses it when the pipeline is deleted elsewhere.
        let (first, _) = start(&nats, scratch.path(), "a", Some(gossip));
        wait(first.address(), |cluster| cluster["pipelines"][0]["leader"] == "b");
        call(b, "DELETE /api/v1/disruptor/orders", &[], "").expect(204);
        wait(first.address(), |cluster| cluster["pipelines"].as_array().is_some_and(Vec::is_empty));
        let mut patience = Patience::default();
        while scratch.path().join("a/orders").exists() {
            patience.check("the copy is still there");
        }
        second.stop(Duration::from_secs(30)).expect("stopped");
        first.stop(Duration::from_secs(30)).expect("stopped");
    });
}

#[test]
#[ignore = "needs nats-server: ci/nats cargo test … -- --include-ignored"]
fn dead_letters_of_two_leaders_are_not_mixed_up() {
    within("dead letters of two leaders are not mixed up", || {
        let scratch = tempfile::tempdir().expect("a directory");
        let nats = Nats::start(scratch.path());
        let (first, gossip) = start(&nats, scratch.path(), "a", None);
        let (second, _) = start(&nats, scratch.path(), "b", Some(gossip));
        let (a, b) = (first.address(), second.address());
        let definition =
            r#"{"name": "orders", "consistency": "quorum", "stages": {"double": {"map": ". * 2"}}}"#;
        call(a, "POST /api/v1/disruptor", &[], definition).expect(201);
        wait(b, |cluster| cluster["pipelines"][0]["leader"].is_string());
        let promote =
            |server| call(server, "POST /api/v1/cluster/pipelines/orders/promote", &[], "").expect(200);
        for server in [a, b] {
            promote(server);
            call(server, "POST /api/v1/disruptor/orders/events?until=double", &[], "{}").expect(200);
        }

        // Each server has a letter with the number 0.
        wait(a, |cluster| cluster["pipelines"][0]["leader"] == "b");
        let alerts = call(a, "GET /api/v1/alerts", &[], "").expect(200).json();
        assert!(
            alerts.as_array().expect("a list").iter().any(|alert| alert["kind"] == "dead_letters"),
            "{alerts}"
        );
        let send = |server| call(server, "POST /api/v1/disruptor/orders/dead/0", &[], "21");
        send(a).expect(409);
        assert_eq!(send(b).expect(200).json()["sequence"], 2);
        promote(a);
        assert_eq!(send(a).expect(200).json()["sequence"], 3);
        second.stop(Duration::from_secs(30)).expect("stopped");
        first.stop(Duration::from_secs(30)).expect("stopped");
    });
}

#[test]
fn intervals_of_gossip_are_checked_at_the_start() {
    for setting in ["probe_interval", "gossip_interval", "suspicion"] {
        let scratch = tempfile::tempdir().expect("a directory");
        let nats = format!("nats://127.0.0.1:{}", free_port());
        let settings = serde_json::json!({"bind": "127.0.0.1:0", "nats": [nats], setting: "0 s"});
        let settings = serde_json::from_value(settings).expect("they are settings");
        let started = Server::builder().bind("127.0.0.1:0").data(scratch.path()).cluster(settings).start();
        let error = started.map(drop).expect_err("it is too short").to_string();
        assert!(error.contains(setting), "{error}");
    }
}

#[test]
fn a_replicated_pipeline_needs_a_cluster() {
    let scratch = tempfile::tempdir().expect("a directory");
    let server = Server::builder().bind("127.0.0.1:0").data(scratch.path()).start().expect("started");
    let definition = r#"{"name": "orders", "consistency": "quorum"}"#;
    let refused = call(server.address(), "POST /api/v1/disruptor", &[], definition).expect(422).json();
    assert_eq!(refused["problems"][0]["help"], "start the server with --cluster, or leave `consistency` out");
    let missing = call(server.address(), "GET /api/v1/cluster", &[], "").expect(404).json();
    assert_eq!(missing["help"], "start it with `disruptor serve --cluster`");
    server.stop(Duration::from_secs(30)).expect("stopped");
}
