//! The cluster's list of pipelines, when NATS loses it or a server misses changes while it is down.

use std::fs;

use serde_json::json;
use testkit::{until, within};

use crate::common::errors;
use crate::rig::{Nats, Node, eventually};

const KEY: &str = "$KV.disruptor-disruptor.trades";

fn configured(name: &str, nats: &Nats) -> Node {
    Node::with(name, json!({"nats": [nats.url()]}), json!([{"name": "trades", "consistency": "quorum"}]))
}

fn log_of(id: u64) -> [String; 1] {
    [format!("disruptor-disruptor-trades-{id}")]
}

#[test]
#[ignore = "needs nats-server: ci/nats sets NATS_SERVER"]
fn a_lost_list_is_restored_even_if_a_blank_server_declares_first() {
    within("a lost list is restored", || {
        let mut nats = Nats::start();
        let mut a = configured("a", &nats);
        a.create("trades", "1");
        let id = a.saved_id("trades");
        a.kill();
        nats.roll_back();
        let blank = configured("b", &nats);
        blank.wait_for_events("trades", &[]);

        a.resume();
        assert_eq!(blank.saved_id("trades"), id);
        nats.wait_for_logs(|logs| logs == log_of(id));
        for node in [&a, &blank] {
            node.wait_for_events("trades", &["1"]);
        }
        assert!(a.moved_aside().is_empty());
    });
}

#[test]
#[ignore = "needs nats-server: ci/nats sets NATS_SERVER"]
fn a_blank_server_waits_for_the_events_that_the_list_tells_of() {
    within("a blank server waits", || {
        let nats = Nats::start();
        let mut a = Node::start("a", &nats);
        a.create("trades", "1");
        // Create another pipeline, to force the server to sync its pipeline list with NATS.
        a.run(&["pipeline", "create", "trades", "--consistency", "quorum"]);
        let [log] = log_of(a.saved_id("trades"));
        a.kill();
        assert_eq!(nats.request(&format!("$JS.API.STREAM.DELETE.{log}"), "", "")["success"], true);
        let blank = Node::start("b", &nats);
        blank.wait_for_problem("lacks events");

        a.resume();
        blank.wait_for_events("trades", &["1"]);
    });
}

#[test]
#[ignore = "needs nats-server: ci/nats sets NATS_SERVER"]
fn a_rollback_undoes_neither_a_change_nor_a_deletion() {
    within("a rollback undoes nothing", || {
        let mut nats = Nats::start();
        let mut a = Node::start("a", &nats);
        a.create("trades", "1");
        a.create("gone", "2");
        let id = a.saved_id("trades");
        nats.back_up();
        let file = a.directory.path().join("changed.json");
        fs::write(&file, r#"{"name": "trades", "consistency": "quorum", "size": 64}"#).expect("written");
        a.retry(&["pipeline", "apply", file.to_str().expect("UTF-8")]);
        a.retry(&["pipeline", "delete", "gone", "--yes"]);
        a.kill();
        nats.roll_back();

        a.resume();
        nats.wait_for_logs(|logs| logs == log_of(id));
        let blank = Node::start("b", &nats);
        blank.wait(&["pipeline", "get", "trades"], |it| it["definition"]["size"] == 64);
        for node in [&a, &blank] {
            node.fail(&["pipeline", "get", "gone"], 5);
        }
    });
}

#[test]
#[ignore = "needs nats-server: ci/nats sets NATS_SERVER"]
fn a_server_that_was_away_follows_a_deletion_and_a_new_pipeline_of_that_name() {
    within("a server that was away follows", || {
        let mut nats = Nats::start();
        let (a, mut b) = (Node::start("a", &nats), Node::start("b", &nats));
        a.create("trades", "1");
        b.wait_for_events("trades", &["1"]);
        b.kill();
        a.run(&["pipeline", "delete", "trades", "--yes"]);
        a.create("trades", "2");
        let id = a.saved_id("trades");
        // After the rollback, the deletion is recorded only on the disk of `a`.
        nats.roll_back();
        eventually(|| {
            let last = json!({"last_by_subj": KEY}).to_string();
            let found = nats.request("$JS.API.STREAM.MSG.GET.KV_disruptor-disruptor", "", &last);
            found["message"].is_object().then_some(()).ok_or(found.to_string())
        });

        b.resume();
        b.wait_for_events("trades", &["2"]);
        assert!(b.moved_aside().is_empty());
        nats.wait_for_logs(|logs| logs == log_of(id));
    });
}

#[test]
#[ignore = "needs nats-server: ci/nats sets NATS_SERVER"]
fn of_two_pipelines_with_events_one_is_moved_aside_and_outlives_the_other() {
    within("one is moved aside", || {
        let mut nats = Nats::start();
        let mut a = Node::start("a", &nats);
        a.create("trades", "1");
        a.saved_id("trades");
        a.kill();
        nats.roll_back();
        let b = Node::start("b", &nats);
        b.create("trades", "2");
        b.saved_id("trades");
        // Create another pipeline, to force the server to sync its pipeline list with NATS.
        b.run(&["pipeline", "create", "trades", "--consistency", "quorum"]);

        a.resume();
        a.wait_for_events("trades", &["2"]);
        b.run(&["pipeline", "delete", "trades", "--yes"]);
        until("the replica is removed", || !a.path("trades").exists());
        a.kill();
        a.resume();
        let [aside] = &a.moved_aside()[..] else { panic!("one directory is moved aside") };
        a.wait_for_alert("trades.aside-");
        let dump = a.run(&["journal", "dump", aside.to_str().expect("UTF-8")]);
        assert_eq!(dump.lines().count(), 1, "{dump}");
        assert_eq!(a.json(&["pipeline", "list"]).as_array().map(Vec::len), Some(1), "only `orders`");
    });
}

#[test]
#[ignore = "needs nats-server: ci/nats sets NATS_SERVER"]
fn changes_and_deletions_of_an_earlier_release_hold() {
    within("an earlier release changes and deletes", || {
        let nats = Nats::start();
        let a = Node::start("a", &nats);
        a.create("trades", "1");
        let definition = json!({"name": "trades", "consistency": "quorum", "size": 64}).to_string();
        nats.request(KEY, "", &json!({"id": a.saved_id("trades"), "definition": definition}).to_string());
        a.wait(&["pipeline", "get", "trades"], |it| it["definition"]["size"] == 64);
        nats.request(KEY, "KV-Operation: DEL\r\n", "");
        until("the replica is removed", || !a.path("trades").exists());
        assert!(a.moved_aside().is_empty());
        nats.wait_for_logs(<[_]>::is_empty);
    });
}

#[test]
#[ignore = "needs nats-server: ci/nats sets NATS_SERVER"]
fn a_list_with_too_few_replicas_is_repaired_or_reported() {
    within("a list gets more replicas", || {
        let routes = [0; 3].map(|_| crate::rig::free_port());
        let all = json!(routes.map(|port| format!("nats://127.0.0.1:{port}")));
        let mut nats = routes.map(|port| {
            let cluster = format!("cluster {{ name: test, listen: 127.0.0.1:{port}, routes: {all} }}");
            Nats::with(&format!("server_name: n{port}\njetstream {{ store_dir: store }}\n{cluster}"))
        });
        let wait_for_replicas = |count: u64| {
            eventually(|| {
                let info = nats[0].request("$JS.API.STREAM.INFO.KV_disruptor-disruptor", "", "");
                (info["config"]["num_replicas"] == count).then_some(()).ok_or(info.to_string())
            });
        };
        let first = Node::with("a", json!({"nats": [nats[0].url()], "replicas": 1}), json!([]));
        wait_for_replicas(1);
        drop(first);
        let second = Node::start("b", &nats[0]);
        wait_for_replicas(3);

        // Wait until the pipeline list's new NATS replicas have caught up. Until then, only the first NATS
        // server has the list.
        eventually(|| {
            let info = nats[0].request("$JS.API.STREAM.INFO.KV_disruptor-disruptor", "", "");
            let others = &info["cluster"]["replicas"];
            (others[0]["current"] == true && others[1]["current"] == true)
                .then_some(())
                .ok_or(info.to_string())
        });
        nats[2].kill();
        second.wait_for_alert("2 of 3 replicas");
    });
}

#[test]
#[ignore = "needs nats-server: ci/nats sets NATS_SERVER"]
fn a_leave_fails_if_a_replica_cannot_start_and_so_keeps_its_vote() {
    within("a leave fails if a replica can't start", || {
        let nats = Nats::start();
        let mut a = Node::start("a", &nats);
        a.create("trades", "1");
        a.saved_id("trades");
        a.kill();
        let stream = a.path("trades/stream");
        fs::remove_dir_all(&stream).expect("removed");
        fs::write(&stream, b"").expect("written");
        a.resume();
        // Until the server has read the list, it refuses for that reason.
        eventually(|| {
            let output = a.command(&["cluster", "leave"]).output().expect("the program");
            let error = errors(&output);
            assert!(!output.status.success(), "it has left");
            if error.contains("handed over yet: trades") { Ok(()) } else { Err(error) }
        });
    });
}
