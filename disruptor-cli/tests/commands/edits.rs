//! Edits of replicated pipelines, and conversions of local ones.

use std::fs;
use std::process::Command;

use serde_json::{Value, json};
use testkit::{until, within};

use crate::common::{PROGRAM, Server};
use crate::names::{create, create_replicated, data, request, while_busy};
use crate::peers::{retry, start_again, start_again_with, start_cluster, stop};

const LOCAL_FEED: &str =
    r#"{"name": "feed", "consistency": "local", "stages": {"copy": {"route": {"to": "trades"}}}}"#;

fn trades(stages: &Value) -> String {
    json!({"name": "trades", "consistency": "quorum", "stages": stages}).to_string()
}

fn edit(server: &Server, stages: &Value) {
    until("the edit to succeed", || request(server, "PUT", "/trades", &trades(stages)).status == 200);
}

fn has_consumer(server: &Server) -> bool {
    data(server).join("trades/stream/consumers/audit").exists()
}

fn start_with_trades() -> [Server; 3] {
    let servers = start_cluster();
    create_replicated(&servers[0], "trades");
    servers
}

fn details(server: &Server) -> Value {
    serde_json::from_slice(&request(server, "GET", "/trades", "").body).expect("JSON")
}

#[test]
fn an_edit_succeeds_only_once_the_leader_uses_it() {
    within("an edit with a busy leader", || {
        let [a, b, _c] = start_with_trades();
        retry(&b, "cluster promote trades");
        let audit = json!({"audit": {"filter": "true"}});
        while_busy(&[&b], || drop(request(&a, "PUT", "/trades", &trades(&audit)).expect(503)));
        edit(&a, &audit);
        let leader = details(&b);
        assert!(leader["definition"]["stages"]["audit"].is_object(), "{leader}");
    });
}

#[test]
fn a_standby_reads_what_a_stage_has_just_passed() {
    within("reads after a stage", || {
        let [a, b, c] = start_with_trades();
        edit(&a, &json!({"audit": {"filter": "true"}}));
        for (number, server) in [&a, &b, &c].into_iter().cycle().take(9).enumerate() {
            let event = format!("[{}]", 100 + number);
            until("the stage to pass the event", || {
                let response = request(&a, "POST", "/trades/events?until=audit", &event);
                response.text().contains("handled")
            });
            let read = request(server, "GET", "/trades/events?after=audit&bare=true", "").expect(200);
            assert_eq!(read.text().lines().last(), Some(&*(100 + number).to_string()));
        }
    });
}

#[test]
fn an_edit_that_a_majority_cannot_run_is_refused() {
    within("an edit that others refuse", || {
        let [a, b, c] = start_with_trades();
        for server in [&b, &c] {
            request(server, "POST", "", LOCAL_FEED).expect(201);
        }
        let cycle = trades(&json!({"back": {"route": {"to": "feed"}}}));
        let response = request(&a, "PUT", "/trades", &cycle).expect(422);
        let refused = response.text();
        assert!(refused.contains("`n1` can't run this definition") && refused.contains("cycle"), "{refused}");
        retry(&b, "event publish trades 2 --id second");
    });
}

#[test]
fn a_leader_that_cannot_run_an_edit_hands_over_and_says_why() {
    within("an edit that only the leader refuses", || {
        let [a, _b, mut c] = start_with_trades();
        let log = c.directory.path().join("log");
        let mut command = Command::new("bash");
        command.args(["-c", r#"exec "$@" 2> >(tee "$0" >&2)"#]).arg(&log).arg(PROGRAM);
        stop(&mut c);
        start_again_with(command, &mut c);
        // Only `c` has this pipeline, so only there does the edit make a cycle.
        create(&c, LOCAL_FEED);
        retry(&c, "cluster promote trades");

        edit(&a, &json!({"back": {"route": {"to": "feed"}}}));
        retry(&a, "event publish trades 2 --id second");
        until("the log to explain the handover", || {
            let text = fs::read_to_string(&log).expect("the file exists");
            text.lines().any(|line| line.contains("hands over, because") && line.contains("cycle"))
        });
    });
}

#[test]
fn a_pipeline_that_a_majority_cannot_run_is_not_created_restored_or_converted() {
    within("a pipeline that others refuse", || {
        let [a, b, c] = start_cluster();
        let backups = a.file("backups");
        let stages = json!({"back": {"route": {"to": "feed"}}});
        create(&a, &trades(&stages));
        retry(&a, &["backup", &backups]);
        a.run("pipeline delete trades --yes");
        for server in [&b, &c] {
            create(server, LOCAL_FEED);
        }

        let creation = request(&a, "POST", "", &trades(&stages)).expect(422).text().to_string();
        let restore = a.fail(&["restore", &backups, "trades"], 2);
        a.run(&["restore", &backups, "trades", "--local"]);
        let conversion = a.fail("cluster replicate trades", 2);
        for error in [creation, restore, conversion] {
            assert!(error.contains("can't run this definition") && error.contains("cycle"), "{error}");
        }
    });
}

#[test]
fn an_edit_of_a_closed_replica_is_compared_with_its_definition() {
    within("an edit of a closed replica", || {
        let [a, _b, mut c] = start_with_trades();
        // Only `c` has this pipeline, so only `c` can't open the replica after the edit.
        request(&c, "POST", "", LOCAL_FEED).expect(201);
        stop(&mut c);
        edit(&a, &json!({"back": {"route": {"to": "feed"}}}));
        start_again(&mut c);
        until("the replica to close", || request(&c, "GET", "/trades", "").text().contains("cycle"));
        let refused =
            request(&c, "PUT", "/trades", r#"{"name": "trades", "consistency": "local"}"#).expect(422);
        assert!(refused.text().contains("can't become a local one"), "{}", refused.text());
    });
}

#[test]
fn a_new_leader_removes_a_stage_that_the_previous_one_has_run_after_its_removal() {
    within("a stage is removed", || {
        let [a, b, c] = start_with_trades();
        retry(&a, "cluster promote trades");
        edit(&a, &json!({"audit": {"filter": "true"}}));
        while_busy(&[&a], || {
            request(&b, "PUT", "/trades", &trades(&json!({}))).expect(503);
            retry(&a, "event publish trades 2 --id second");
            until("the leader's stage to return", || has_consumer(&b) && has_consumer(&c));
            retry(&b, "cluster promote trades");
            until("the stage to be gone", || !has_consumer(&b) && !has_consumer(&c));
        });
    });
}

#[test]
fn a_new_leader_keeps_a_stage_that_was_added_again_while_it_was_busy() {
    within("a stage is added again beside a busy server", || {
        let [a, b, _c] = start_with_trades();
        let audit = json!({"audit": {"filter": "true"}});
        retry(&a, "cluster promote trades");
        edit(&a, &audit);
        edit(&a, &json!({}));
        until("the stage to be gone", || !has_consumer(&b));
        while_busy(&[&b], || {
            edit(&a, &audit);
            until("the stage's position to be replicated", || has_consumer(&b));
            retry(&b, "cluster promote trades");
            retry(&b, "event publish trades 2 --id second");
            assert!(has_consumer(&b), "the stage would get its events again");
        });
    });
}

#[test]
fn a_new_leader_that_has_missed_an_edit_runs_no_removed_stage_or_input() {
    within("a busy server is elected after an edit", || {
        let [a, b, _c] = start_with_trades();
        retry(&a, "cluster promote trades");
        let before = json!({
            "name": "trades",
            "consistency": "quorum",
            "stages": {"audit": {"filter": "true"}},
            "inputs": {"feed": {"tcp": {"bind": "127.0.0.1:0"}}},
        });
        until("the edit to succeed", || request(&a, "PUT", "/trades", &before.to_string()).status == 200);
        while_busy(&[&b], || {
            edit(&a, &json!({}));
            retry(&b, "cluster promote trades");
            retry(&b, "event publish trades 2 --id second");
            let waits = |it: &Value| it["last_error"].as_str().is_some_and(|it| it.contains("latest change"));
            until("the stage and the input to wait", || {
                let status = &details(&b)["status"];
                waits(&status["stages"][0]) && waits(&status["inputs"][0])
            });
            let status = &details(&b)["status"];
            assert!(status["stages"][0]["position"].as_u64().expect("a position") < 2, "{status}");
            assert!(status["inputs"][0]["address"].is_null(), "{status}");
        });
        until("the stage to be gone", || details(&b)["status"]["stages"] == json!([]));
    });
}

#[test]
fn a_new_leader_that_has_missed_an_edit_does_not_apply_the_old_retention() {
    within("a busy server is elected after a change of retention", || {
        let [a, b, _c] = start_cluster();
        let first = |name: &str| {
            let response = request(&b, "GET", &format!("/{name}"), "");
            serde_json::from_slice::<Value>(&response.body).expect("JSON")["first"].as_u64()
        };
        // `clock` shows when the old retention would have acted.
        let await_expiry = || {
            let before = first("clock");
            until("an event of the clock to expire", || {
                request(&b, "POST", "/clock/events", "1");
                first("clock") > before.max(Some(0))
            });
        };
        for (name, leader) in [("trades", &a), ("clock", &b)] {
            let definition = json!({"name": name, "consistency": "quorum", "retention": "1s"}).to_string();
            create(&a, &definition);
            retry(leader, &["cluster", "promote", name]);
        }
        await_expiry();
        while_busy(&[&b], || {
            let longer = json!({"name": "trades", "consistency": "quorum", "retention": "all"}).to_string();
            until("the edit to succeed", || request(&a, "PUT", "/trades", &longer).status == 200);
            retry(&b, "cluster promote trades");
            for round in 0..4 {
                retry(&b, &["event", "publish", "trades", "1", "--id", &format!("event-{round}")]);
                await_expiry();
            }
            assert_eq!(first("trades"), Some(0));
        });
    });
}

#[test]
fn a_stage_that_was_added_again_starts_over_on_a_server_that_was_away() {
    within("a stage is added again", || {
        let [a, _b, mut c] = start_with_trades();
        let position = |server: &Server| details(server)["status"]["stages"][0]["position"].as_u64();
        retry(&a, "cluster promote trades");
        edit(&a, &json!({"audit": {"filter": "true"}}));
        until("the position to be replicated", || position(&c) == Some(1));
        stop(&mut c);
        edit(&a, &json!({}));
        retry(&a, "pipeline stop trades");
        edit(&a, &json!({"audit": {"filter": "false"}}));
        start_again(&mut c);
        retry(&c, "cluster promote trades");
        until("the stage to be at its start", || position(&c) == Some(0));
    });
}

#[test]
fn a_conversion_keeps_secrets_and_the_ledgers_of_file_stages() {
    within("a conversion", || {
        let directory = tempfile::tempdir().expect("a directory");
        let archive = directory.path().join("archive");
        let config = directory.path().join("server.json");
        let peers = json!({"n0": format!("127.0.0.1:{}", testkit::free_port())});
        let webhook = format!("127.0.0.1:{}", testkit::free_port());
        let allow = json!({"directories": [archive], "targets": [webhook]});
        let settings = json!({"server": {"cluster": {"node": "n0", "peers": peers}}, "allow": allow});
        fs::write(&config, settings.to_string()).expect("written");
        let server = Server::configured(directory, &config);
        let lines = || {
            let paths = fs::read_dir(&archive).into_iter().flatten().map(|it| it.expect("listed").path());
            let files = paths.filter(|path| path.extension().is_some_and(|it| it == "ndjson"));
            files.map(|path| fs::read_to_string(path).expect("read").lines().count()).collect::<Vec<_>>()
        };
        let stages = json!({
            "keep": {"file": {"directory": archive}},
            "none": {"filter": "false"},
            "tell": {"http": {"url": format!("http://{webhook}/"), "headers": {"x-key": "secret"}}},
        });
        for (name, expected) in [("first", &[1][..]), ("second", &[1, 1])] {
            let flow = "< journal -> keep -> none -> tell >";
            let definition = json!({"name": name, "consistency": "local", "flow": flow, "stages": stages});
            create(&server, &definition.to_string());
            server.run(&["event", "publish", name, "1"]);
            until("the event to be written", || lines() == expected);
        }
        for name in ["first", "second"] {
            retry(&server, &["cluster", "replicate", name]);
            retry(&server, &["event", "publish", name, "2", "--id", "later"]);
        }
        until("the events to be written", || lines().iter().sum::<usize>() == 4);
        assert_eq!(lines(), [2, 2], "each stage appends to its file");
    });
}
