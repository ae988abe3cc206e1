//! What a server says about clusters without being in one.

use std::time::Duration;

use testkit::free_port;

use crate::client::{Json, Requests, Starting, local, new_directory};

#[test]
fn intervals_of_gossip_are_checked_at_the_start() {
    for setting in ["probe_interval", "gossip_interval", "suspicion_timeout"] {
        let scratch = new_directory();
        let settings = serde_json::json!({"bind": "127.0.0.1:0", setting: "0 s"});
        let settings = serde_json::from_value(settings).expect("they are settings");
        let started = local(&scratch).cluster(settings).start();
        let error = started.map(drop).expect_err("it is too short").to_string();
        assert!(error.contains(setting), "{error}");
    }
}

#[test]
fn a_replicated_pipeline_needs_a_cluster() {
    let scratch = new_directory();
    let server = local(&scratch).started();
    let definition = r#"{"name": "orders", "consistency": "quorum"}"#;
    let refused = server.send("POST /api/v1/disruptor", definition).expect(422).json();
    assert_eq!(
        refused["problems"][0]["help"],
        "start the server with --node and --peers, or leave `consistency` out"
    );
    let missing = server.send("GET /api/v1/cluster", b"").expect(404).json();
    assert_eq!(missing["help"], "start it with `--node` and `--peers`");
    server.stop(Duration::from_secs(30)).expect("stopped");
}

#[test]
fn a_server_that_has_not_reached_its_seeds_calls_no_pipeline_unknown() {
    let scratch = new_directory();
    let settings =
        serde_json::json!({"bind": "127.0.0.1:0", "seeds": [format!("127.0.0.1:{}", free_port())]});
    let settings = serde_json::from_value(settings).expect("they are settings");
    let server = local(&scratch).cluster(settings).start();
    let server = server.expect("started");
    server.send("POST /api/v1/disruptor/orders/events", b"1").expect(503);
}
