//! Tests what an administrator does: replicating a local pipeline, and choosing leaders.

use std::fs;

use serde_json::{Value, json};
use testkit::{until, within};

use crate::rig::Node;

#[test]
fn a_local_pipeline_becomes_replicated_and_others_of_its_name_stay() {
    within("a local pipeline becomes replicated", || {
        let [mut a, b, c] = Node::cluster(["a", "b", "c"]);
        b.run("pipeline delete orders --yes");
        a.run("event publish orders 1");
        c.run("event publish orders 9");
        let error = a.fail("pipeline create orders --consistency quorum", 2);
        assert!(error.contains("another definition"), "{error}");

        a.retry("cluster replicate orders");
        a.run("event publish orders 2");
        b.wait_for_events("orders", &["1", "2"]);
        assert!(c.fail("cluster replicate orders", 2).contains("already has"));
        c.wait_for_alert("a local pipeline with the same name");
        // Restart the server. Its configuration still names `orders` as a local pipeline, but the pipeline
        // must stay replicated.
        a.kill();
        a.resume();
        b.retry("cluster promote orders");
        b.run("event publish orders 3");
        a.wait_for_events("orders", &["1", "2", "3"]);

        b.run("pipeline delete orders --yes");
        until("the replica is removed", || !a.path("orders").exists());
        c.run("pipeline create other --consistency async");
        assert_eq!(c.data("orders"), ["9"]);
    });
}

#[test]
fn an_edited_entry_that_cannot_take_effect_stops_the_start_in_a_cluster() {
    within("an edited entry stops the start", || {
        let [mut a] = Node::cluster(["a"]);
        let file = a.directory.path().join("config.json");
        let refusal = |a: &Node, entry| {
            let mut config: Value = serde_json::from_slice(&fs::read(&file).expect("read")).expect("JSON");
            config["pipelines"][0] = entry;
            let edited = a.file("edited.json");
            fs::write(&edited, config.to_string()).expect("written");
            a.fail(&["serve", "--bind", "127.0.0.1:0", "--data", &a.file("data/"), "--config", &edited], 2)
        };
        a.kill();
        assert!(refusal(&a, json!({"name": "orders", "consistency": "quorum"})).contains("is local"));
        a.resume();
        a.retry("cluster replicate orders");
        let changed = a.file("changed.json");
        fs::write(&changed, json!({"name": "orders", "retention": "9 d"}).to_string()).expect("written");
        a.retry(&["pipeline", "apply", "--yes", &changed]);
        a.kill();
        assert!(refusal(&a, json!({"name": "orders", "retention": "8 d"})).contains("in another way too"));
        let local = json!({"name": "orders", "retention": "9 d", "consistency": "local"});
        assert!(refusal(&a, local).contains("is replicated"));
    });
}

#[test]
fn leaders_spread_except_those_that_were_promoted() {
    within("leaders spread", || {
        let [a] = Node::cluster(["a"]);
        for name in ["p1", "p2", "p3", "p4"] {
            a.retry(&["pipeline", "create", name, "--consistency", "quorum"]);
        }
        for name in ["p1", "p4"] {
            a.run(&["cluster", "promote", name]);
        }
        let b = Node::with("b", json!({"seeds": [a.address()]}));
        b.wait("cluster members", |members| {
            members[0]["leads"] == json!(["p1", "p4"]) && members[1]["leads"] == json!(["p2", "p3"])
        });
    });
}

#[test]
fn a_server_that_cannot_host_a_pipeline_says_why_and_recovers() {
    within("a server cannot host a pipeline", || {
        let [a, b, _c] = Node::cluster(["a", "b", "c"]);
        let obstacle = b.path("trades/pipeline.unfinished");
        fs::create_dir_all(&obstacle).expect("created");
        a.create("trades", "1");
        b.wait_for_problem("can't run the pipeline: cannot write");

        fs::remove_dir(obstacle).expect("removed");
        b.retry("cluster promote trades");
        b.wait_for_events("trades", &["1"]);
    });
}

#[test]
fn resolve_goes_on_without_a_server_that_is_lost() {
    within("resolve goes on", || {
        let [a, b] = Node::cluster(["a", "b"]);
        a.create("trades", "1");
        b.wait_for_events("trades", &["1"]);
        drop(a);

        b.retry("cluster resolve trades --yes");
        b.run("event publish trades 2");
        assert_eq!(b.data("trades"), ["1", "2"]);
        b.fail("cluster resolve orders --yes", 5);
        b.fail("cluster resolve trades", 2);
    });
}

#[test]
fn a_server_that_was_away_follows_a_deletion_and_a_new_pipeline_of_that_name() {
    within("a server that was away follows", || {
        let [a, mut b, _c] = Node::cluster(["a", "b", "c"]);
        a.create("trades", "1");
        a.wait_for_three_voters();
        b.wait_for_events("trades", &["1"]);
        b.kill();
        a.retry("pipeline delete trades --yes");
        a.create("trades", "2");

        b.resume();
        b.wait_for_events("trades", &["2"]);
        assert!(b.moved_aside().is_empty());
    });
}

#[test]
fn a_replica_that_was_stopped_for_a_deletion_opens_only_if_the_list_still_has_it() {
    within("a replica waits for the list", || {
        let [mut a, mut b] = Node::cluster(["a", "b"]);
        for name in ["marked", "plain"] {
            a.create(name, "1");
            b.wait_for_events(name, &["1"]);
        }
        a.kill();
        b.kill();
        fs::write(b.path("marked/deleted"), "").expect("written");

        b.resume();
        b.wait_for_text("/api/v1/cluster", "/pipelines", "plain");
        b.wait_for_text("/api/v1/alerts", "", "its replica isn't open yet");
        a.resume();
        b.retry("cluster promote marked");
        b.wait_for_events("marked", &["1"]);
    });
}
