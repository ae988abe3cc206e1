//! Tests what an administrator does: replicating a local pipeline, and choosing leaders.

use std::fs;

use serde_json::json;
use testkit::{until, within};

use crate::rig::{Nats, Node};

#[test]
#[ignore = "needs nats-server: ci/nats sets NATS_SERVER"]
fn a_local_pipeline_becomes_replicated_and_others_of_its_name_stay() {
    within("a local pipeline becomes replicated", || {
        let nats = Nats::start();
        let [mut a, b, c] = ["a", "b", "c"].map(|name| Node::start(name, &nats));
        b.run(&["pipeline", "delete", "orders", "--yes"]);
        a.run(&["event", "publish", "orders", "1"]);
        c.run(&["event", "publish", "orders", "9"]);
        let error = a.fail(&["pipeline", "create", "orders", "--consistency", "quorum"], 2);
        assert!(error.contains("another definition") && nats.logs().is_empty(), "{error}");

        a.run(&["cluster", "replicate", "orders"]);
        a.run(&["event", "publish", "orders", "2"]);
        b.wait_for_events("orders", &["1", "2"]);
        assert!(c.fail(&["cluster", "replicate", "orders"], 2).contains("already has"));
        c.wait_for_alert("a local pipeline with the same name");
        // Restart the server. Its command line still names `orders` as a local pipeline, but the pipeline
        // must stay replicated.
        a.kill();
        a.resume();
        b.retry(&["cluster", "promote", "orders"]);
        b.run(&["event", "publish", "orders", "3"]);
        a.wait_for_events("orders", &["1", "2", "3"]);

        b.run(&["pipeline", "delete", "orders", "--yes"]);
        until("the replica is removed", || !a.path("orders").exists());
        c.run(&["pipeline", "create", "other", "--consistency", "async"]);
        assert_eq!(c.data("orders"), ["9"]);
    });
}

#[test]
#[ignore = "needs nats-server: ci/nats sets NATS_SERVER"]
fn leaders_spread_except_those_that_were_promoted() {
    within("leaders spread", || {
        let nats = Nats::start();
        let a = Node::start("a", &nats);
        for name in ["p1", "p2", "p3", "p4"] {
            a.retry(&["pipeline", "create", name, "--consistency", "quorum"]);
        }
        for name in ["p1", "p4"] {
            a.run(&["cluster", "promote", name]);
        }
        let b = Node::with("b", json!({"nats": [nats.url()], "seeds": [a.gossip()]}), json!([]));
        b.wait(&["cluster", "members"], |members| {
            members[0]["leads"] == json!(["p1", "p4"]) && members[1]["leads"] == json!(["p2", "p3"])
        });
    });
}

#[test]
#[ignore = "needs nats-server: ci/nats sets NATS_SERVER"]
fn a_server_that_cannot_host_a_pipeline_says_why_and_recovers() {
    within("a server cannot host a pipeline", || {
        let nats = Nats::start();
        let (a, b) = (Node::start("a", &nats), Node::start("b", &nats));
        let obstacle = b.path("trades/pipeline.unfinished");
        fs::create_dir_all(&obstacle).expect("created");
        a.create("trades", "1");
        b.wait_for_problem("can't run the pipeline: cannot write");

        fs::remove_dir(obstacle).expect("removed");
        b.retry(&["cluster", "promote", "trades"]);
        b.wait_for_events("trades", &["1"]);
    });
}

#[test]
#[ignore = "needs nats-server: ci/nats sets NATS_SERVER"]
fn resolve_goes_on_without_a_server_that_is_lost_with_all_of_nats() {
    within("resolve goes on", || {
        let mut nats = Nats::start();
        let (a, b) = (Node::start("a", &nats), Node::start("b", &nats));
        a.create("trades", "1");
        b.wait_for_events("trades", &["1"]);
        drop(a);
        nats.roll_back();

        b.retry(&["cluster", "resolve", "trades"]);
        b.run(&["event", "publish", "trades", "2"]);
        assert_eq!(b.data("trades"), ["1", "2"]);
        b.fail(&["cluster", "resolve", "orders"], 5);
    });
}
