//! Backups of a cluster, and restores into a cluster.

use std::fs;

use disruptor_client::backup::Backup;
use disruptor_server::DataDirectory;
use serde_json::{Value, json};
use testkit::within;

use crate::common::Server;
use crate::counter::serve_counter;
use crate::rig::{Node, eventually};

#[test]
fn a_backup_follows_the_leaders_and_restores_into_a_cluster_or_a_single_server() {
    within("a backup of a cluster", || {
        let scratch = tempfile::tempdir().expect("a directory");
        let backups = scratch.path().to_str().expect("UTF-8");
        let [a, b] = Node::cluster(["a", "b"]);
        a.retry("pipeline create target --consistency quorum");
        let stages = json!({"check": {"map": "10 / ."}, "copy": {"route": {"to": "target"}}});
        let flow = "< journal -> replicate -> check -> copy >";
        let source = json!({"name": "source", "consistency": "quorum", "flow": flow, "stages": stages});
        a.define(source.to_string().as_bytes());
        for (leader, other, events) in [(&a, &b, ["1", "0"]), (&b, &a, ["2", "5"])] {
            leader.retry("cluster promote source");
            other.retry("cluster promote target");
            events
                .iter()
                .for_each(|event| drop(a.retry(&["event", "publish", "source", event, "--id", event])));
            a.wait("pipeline get source", |it| it.to_string().contains("\"dead\":1"));
            b.run(&["backup", backups, "source"]);
        }
        let events = a.run("event read source");
        drop((a, b));

        let [a, b] = Node::cluster(["a", "b"]);
        a.run(&["restore", backups]);
        b.wait_for_events("source", &["1", "0", "2", "5"]);
        assert!(b.fail(&["restore", backups], 2).contains("never replaces"));
        b.retry("cluster promote source");
        assert_eq!(b.run("event read source"), events);
        ["5", "10"]
            .iter()
            .for_each(|event| drop(b.retry(&["event", "publish", "source", event, "--id", event])));
        b.wait_for_events("target", &["10", "5", "2", "1"]);
        b.wait("event dead source", |it| it["event"]["sequence"] == 1 || it[0]["event"]["sequence"] == 1);

        let single = Server::start();
        assert!(single.fail(&["restore", backups], 2).contains("--local"));
        single.run(&["restore", backups, "--local"]);
        testkit::until("the route catches up", || single.data("target") == ["10", "5", "2"]);
        let details = single.run_json("pipeline get source");
        assert_eq!(details["definition"]["flow"], "< journal -> check > < check -> copy >");
    });
}

#[test]
fn a_replicated_service_is_backed_up_through_a_standby_and_restored_into_a_new_cluster() {
    within("a backup of a replicated service", || {
        let scratch = tempfile::tempdir().expect("a directory");
        let path = |name: &str| scratch.path().join(name);
        let start = |node: &str, peers: &Value| {
            let cluster = json!({"node": node, "peers": peers});
            let copy = json!({"name": "counter-outputs", "stages": {"check": {"filter": "true"}}});
            let config = path(&format!("{node}.json"));
            fs::write(&config, json!({"server": {"cluster": cluster}, "pipelines": [copy]}).to_string())
                .expect("written");
            serve_counter(disruptor_server::Server::builder().data(path(node)).config(config))
        };
        // A server that is only dropped keeps its replication threads.
        let stop = |servers: [disruptor_server::Server; 2]| {
            servers.into_iter().for_each(|server| drop(server.stop(std::time::Duration::from_secs(5))));
        };
        let promote = |client: &disruptor_client::Client| {
            eventually(|| client.pipeline("counter").promote().map_err(|error| error.to_string()));
        };
        let call = |client: &disruptor_client::Client, id: u64| {
            let service = client.service("counter");
            eventually(|| service.request().id(id.to_string()).call::<u64>(&1).map_err(|it| it.to_string()))
                .reply
        };
        let address = || format!("127.0.0.1:{}", testkit::free_port());
        let peers = json!({"a": address(), "b": address()});
        let (a, b) = (start("a", &peers), start("b", &peers));
        for (id, leader, standby) in [(1, &a.1, &b.1), (2, &b.1, &a.1)] {
            promote(leader);
            assert_eq!(call(leader, id), id);
            leader.service("counter").snapshot().expect("a snapshot");
            let report = eventually(|| standby.backup(path("backups")).run().map_err(|it| it.to_string()));
            assert!(report.failures.is_empty() && report.pipelines.len() == 2, "{report:?}");
        }
        stop([a.0, b.0]);

        let (backup, directory) = (Backup::open(path("backups")), DataDirectory::lock(path("c")));
        let (backup, directory) = (backup.expect("a backup"), directory.expect("locked"));
        for pipeline in backup.pipelines() {
            directory.restore(pipeline.name(), &mut backup.records(pipeline)).expect("restored");
        }
        drop(directory);
        let mut peers = json!({"c": address()});
        let c = start("c", &peers);
        promote(&c.1);
        assert_eq!([call(&c.1, 2), call(&c.1, 3)], [2, 3]);
        peers["d"] = address().into();
        let d = start("d", &peers);
        promote(&d.1);
        assert_eq!(call(&d.1, 4), 4);
        let outputs = c.1.service("counter").outputs();
        testkit::until("the last output", || outputs.get().is_ok_and(|it| it.next >= 4));
        let totals: Vec<_> = outputs.read().events::<String>().map(|it| it.expect("read").data).collect();
        assert_eq!(totals, (1..=4).map(|total| format!("total {total}")).collect::<Vec<_>>());
        stop([c.0, d.0]);
    });
}
