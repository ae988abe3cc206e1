//! `disruptor cluster`, with real servers and nats-servers:
//! `ci/nats cargo test -p disruptor-cli --test cluster -- --include-ignored`.

mod access;
mod backup;
#[path = "../common/mod.rs"]
mod common;
#[path = "../common/counter.rs"]
mod counter;
mod demo;
mod list;
mod rig;
mod steering;

use rig::{Nats, Node};
use serde_json::Value;
use testkit::within;

#[test]
#[ignore = "needs nats-server: ci/nats sets NATS_SERVER"]
fn servers_join_take_over_and_leave() {
    within("servers join, take over and leave", || {
        let nats = Nats::start();
        let (a, b) = (Node::start("a", &nats), Node::start("b", &nats));

        let joined = b.run(&["cluster", "join", &a.gossip()]);
        assert!(joined.lines().count() == 3 && joined.contains("alive"), "{joined}");
        let definition = br#"{"name": "trades", "consistency": "quorum"}"#;
        assert!(a.feed(&["pipeline", "create", "--file", "-"], definition).status.success());
        for server in [&b, &a] {
            server.retry(&["cluster", "promote", "trades"]);
            server.run(&["event", "publish", "trades", "5"]);
        }
        b.wait(&["cluster", "members"], |members| {
            members[0]["leads"][0] == "trades" && members[1]["leads"].as_array().is_some_and(Vec::is_empty)
        });
        b.wait(&["cluster", "lag", "trades"], |copies| {
            copies
                .as_array()
                .is_some_and(|copies| copies.len() == 2 && copies.iter().all(|copy| copy["lag"] == 0))
        });
        assert_eq!(b.json(&["cluster", "lag", "other"]), Value::Array(vec![]));
        assert!(b.fail(&["cluster", "promote", "other"], 5).contains("no replicated pipeline"));

        a.run(&["cluster", "leave"]);
        b.wait(&["cluster", "members"], |members| members[1]["leads"][0] == "trades");
        assert_eq!(b.data("trades"), ["5", "5"]);
    });
}
