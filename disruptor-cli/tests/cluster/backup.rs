//! Backups of a cluster, and restores into a cluster.

use serde_json::{Value, json};
use testkit::within;

use crate::common::Server;
use crate::rig::{Nats, Node};

fn cluster(nats: &Nats) -> [Node; 2] {
    let [a, b] = ["a", "b"].map(|name| Node::start(name, nats));
    b.run(&["cluster", "join", &a.gossip()]);
    [a, b]
}

#[test]
#[ignore = "needs nats-server: ci/nats sets NATS_SERVER"]
fn a_backup_follows_the_leaders_and_restores_into_a_cluster_or_a_single_server() {
    within("a backup of a cluster", || {
        let (scratch, nats) = (tempfile::tempdir().expect("a directory"), Nats::start());
        let backups = scratch.path().to_str().expect("UTF-8");
        let [a, b] = cluster(&nats);
        a.retry(&["pipeline", "create", "target", "--consistency", "quorum"]);
        let stages = json!({"check": {"map": "10 / ."}, "copy": {"route": {"to": "target"}}});
        let flow = "< journal -> replicate -> check -> copy >";
        let source = json!({"name": "source", "consistency": "quorum", "flow": flow, "stages": stages});
        assert!(
            a.feed(&["pipeline", "create", "--file", "-"], source.to_string().as_bytes()).status.success()
        );
        for (leader, other, events) in [(&a, &b, ["1", "0"]), (&b, &a, ["2", "5"])] {
            leader.retry(&["cluster", "promote", "source"]);
            other.retry(&["cluster", "promote", "target"]);
            events
                .iter()
                .for_each(|event| drop(a.retry(&["event", "publish", "source", event, "--id", event])));
            a.wait(&["pipeline", "get", "source"], |it| it.to_string().contains("\"dead\":1"));
            b.run(&["backup", backups, "source"]);
        }
        let events = a.run(&["event", "read", "source"]);
        drop((a, b, nats));

        let nats = Nats::start();
        let [a, b] = cluster(&nats);
        a.run(&["restore", backups]);
        b.wait_for_events("source", &["1", "0", "2", "5"]);
        assert!(b.fail(&["restore", backups], 2).contains("never replaces"));
        b.retry(&["cluster", "promote", "source"]);
        assert_eq!(b.run(&["event", "read", "source"]), events);
        ["5", "10"]
            .iter()
            .for_each(|event| drop(b.retry(&["event", "publish", "source", event, "--id", event])));
        b.wait_for_events("target", &["10", "5", "2", "1"]);
        b.wait(&["event", "dead", "source"], |it| {
            it["event"]["sequence"] == 1 || it[0]["event"]["sequence"] == 1
        });

        let single = Server::start();
        assert!(single.fail(&["restore", backups], 2).contains("--local"));
        single.run(&["restore", backups, "--local"]);
        testkit::until("the route catches up", || single.data("target") == ["10", "5", "2"]);
        let details: Value =
            serde_json::from_str(&single.run(&["pipeline", "get", "source", "-o", "json"])).expect("JSON");
        assert_eq!(details["definition"]["flow"], "< check -> copy > < journal -> check >");
    });
}
