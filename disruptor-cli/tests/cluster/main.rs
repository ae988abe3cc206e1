//! `disruptor cluster`, with real servers that find each other through seeds.

mod backup;
#[path = "../common/mod.rs"]
mod common;
#[path = "../common/counter.rs"]
mod counter;
mod demo;
mod rig;
mod scaling;
mod steering;

use rig::Node;
use serde_json::{Value, json};
use testkit::within;

#[test]
fn servers_join_take_over_and_leave() {
    within("servers join, take over and leave", || {
        let [a, b] = ["a", "b"].map(|name| Node::with(name, json!({})));

        let joined = b.run(&["cluster", "join", &a.address()]);
        assert!(joined.lines().count() == 3 && joined.contains("alive"), "{joined}");
        let definition = br#"{"name": "trades", "consistency": "quorum"}"#;
        testkit::until("the pipeline is created", || {
            a.feed("pipeline create --file -", definition).status.success()
        });
        for server in [&b, &a] {
            server.retry("cluster promote trades");
            server.run("event publish trades 5");
        }
        b.wait("cluster members", |members| {
            members[0]["leads"][0] == "trades" && members[1]["leads"].as_array().is_some_and(Vec::is_empty)
        });
        b.wait("cluster lag trades", |copies| {
            copies
                .as_array()
                .is_some_and(|copies| copies.len() == 2 && copies.iter().all(|copy| copy["lag"] == 0))
        });
        assert_eq!(b.json("cluster lag other"), Value::Array(vec![]));
        assert!(b.fail("cluster promote other", 5).contains("no replicated pipeline"));

        a.run("cluster leave");
        b.wait("cluster members", |members| members[1]["leads"][0] == "trades");
        assert_eq!(b.data("trades"), ["5", "5"]);
    });
}

#[test]
fn servers_that_have_joined_find_each_other_after_a_restart_and_join_no_other_cluster() {
    within("servers find each other after a restart", || {
        let mut nodes = ["a", "b"].map(|name| Node::with(name, json!({})));
        nodes[1].run(&["cluster", "join", &nodes[0].address()]);
        nodes[0].create("trades", "1");
        nodes[1].wait_for_events("trades", &["1"]);
        nodes.iter_mut().for_each(Node::kill);
        nodes.iter_mut().for_each(Node::resume);
        for node in &nodes {
            node.wait("cluster members", |members| members[1]["state"] == "alive");
        }
        nodes[1].retry(&["cluster", "join", &nodes[0].address()]);

        let [other] = Node::cluster(["c"]);
        other.create("trades", "2");
        assert!(other.fail(&["cluster", "join", &nodes[0].address()], 2).contains("already has a cluster"));
    });
}

#[test]
fn a_stream_on_the_command_line_is_replicated_in_a_cluster_with_seeds() {
    within("a named stream is replicated", || {
        let addresses = [(); 2].map(|()| format!("127.0.0.1:{}", testkit::free_port()));
        let seeds = addresses.join(",");
        let servers = [("a", &addresses[0]), ("b", &addresses[1])].map(|(name, own)| {
            let directory = tempfile::tempdir().expect("a directory");
            let flags = ["--cluster", "--node", name, "--cluster-bind", own, "--seed", &seeds];
            let (process, url) = common::serve(directory.path(), "127.0.0.1:0", &flags);
            Node(common::Server { process, url, directory })
        });
        servers[0].retry("event publish orders 1 --id 1");
        servers[1].wait_for_events("orders", &["1"]);
    });
}

#[test]
fn the_flag_for_nats_names_the_way_to_raft() {
    let error = common::Server::start().fail("serve --cluster --nats nats://127.0.0.1:1", 2);
    assert!(error.contains("stop all servers, then start all with `--node NAME --peers"), "{error}");
}
