//! A service on three servers.

mod damage;
mod erasure;
mod rig;
mod stop;

use std::collections::VecDeque;
use std::fs;
use std::io::Write;
use std::net::{Shutdown, TcpStream};
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering::SeqCst};

use disruptor_service::{Options, Retention};
use rig::{BONUS, OUTPUTS, POISON, SERVICE, Sum, TIMER, Total, Trio};
use serde_json::json;
use testkit::{until, within};

use crate::client::{Json, new_directory};

#[test]
fn a_standby_takes_over_without_a_replay_and_continues_everything_once() {
    within("a standby takes over without a replay, and continues everything once", || {
        let mut trio = Trio::started();
        let first = trio.add(1, 5);
        assert_eq!(first["reply"], 5, "a standby forwards a call");
        assert_eq!([0, 1, 2].map(|node| trio.total(node, &first)), [5, 5, 5]);
        trio.wait_for_positions(1, 1, &first);
        trio.wait(0, SERVICE, |it| {
            let mut stages = it["status"]["stages"].as_array().into_iter().flatten();
            stages.any(|stage| stage["name"] == "replicate" && stage["latency"].as_f64() > Some(0.0))
        });
        // From now on, this replica would compute a different total if it replayed the log. The test would
        // therefore notice a replay.
        trio.set_error(1, 100);
        trio.promote(1);
        trio.set_error(1, 0);
        assert_eq!(trio.add(2, 5), first, "the stored reply answers a retry");
        let second = trio.add(0, 2);
        assert_eq!(second["reply"], 7);
        [0, 2].into_iter().for_each(|node| trio.wait_for_positions(node, 2, &second));
        assert_eq!([trio.effects(), trio.delivered()], [[(0, 5), (1, 7)]; 2], "only the leader runs them");

        trio.add(1, TIMER);
        trio.stop(1);
        trio.outputs(0, 3);
        let last = trio.add(2, 1);
        trio.start(1);
        for node in 0..3 {
            assert_eq!(trio.total(node, &last), BONUS + 8);
            assert_eq!(trio.outputs(node, 4), [(0, 5), (1, 7), (2, BONUS + 7), (3, BONUS + 8)]);
        }

        // A reader can resume on a different server.
        let read = |node, query, headers: &[&str]| {
            trio.request(node, &format!("GET {OUTPUTS}/events{query}"), headers, "")
        };
        let events = read(0, "?from=0&limit=3", &["Accept: text/event-stream"]).expect(200);
        let id =
            events.text().lines().filter_map(|line| line.strip_prefix("id: ")).next_back().expect("an id");
        let rest = read(2, "", &[&format!("Last-Event-ID: {id}")]).ok_lines();
        assert_eq!(rest.iter().map(|event| &event["sequence"]).collect::<Vec<_>>(), [3]);
    });
}

#[test]
fn stopped_stages_of_the_outputs_stay_stopped_and_resume_on_the_next_leader() {
    within("stopped stages of the outputs stay stopped, and resume on the next leader", || {
        let trio = Trio::started();
        trio.wait_for_positions(1, 1, &trio.add(0, 1));
        trio.operate(2, OUTPUTS, "stop");
        trio.wait(1, OUTPUTS, |it| it["status"]["state"] == "stopped");
        trio.add(0, 2);
        trio.promote(1);
        trio.outputs(1, 2);
        assert_eq!(trio.delivered(), [(0, 1)]);
        trio.operate(0, OUTPUTS, "start");
        until("the stage resumes", || trio.delivered() == [(0, 1), (1, 3)]);
        trio.post(1, &format!("{OUTPUTS}/dead/0"), "").expect(409);
    });
}

#[test]
fn stages_of_the_outputs_that_a_single_server_has_stopped_stay_stopped_in_its_cluster() {
    within("stages of the outputs that a single server has stopped stay stopped in its cluster", || {
        let mut trio = Trio::new();
        trio.start_with(0, json!({}));
        trio.add(0, 1);
        until("the stage has the output", || trio.delivered() == [(0, 1)]);
        trio.operate(0, OUTPUTS, "stop");
        trio.stop(0);

        trio.start_among(0, 1);
        trio.promote(0);
        trio.start(1);
        trio.start(2);
        trio.wait(1, OUTPUTS, |it| it["status"]["state"] == "stopped");
        trio.promote(1);
        trio.add(1, 2);
        trio.outputs(1, 2);
        assert_eq!(trio.delivered(), [(0, 1)]);
    });
}

#[test]
fn an_emptied_server_starts_from_a_snapshot_and_has_all_outputs() {
    within("an emptied server starts from a snapshot, and has all outputs", || {
        let mut trio = Trio::started();
        let (first, second) = (trio.add(0, 1), trio.add(0, 2));
        trio.operate(1, SERVICE, "service/snapshot");
        trio.wait_for_positions(1, 2, &second);
        trio.stop(2);
        // A Raft node writes its stamp until its last thread has ended, and holds this lock for as long.
        if let Ok(directory) = fs::File::open(trio.data(2).join("cluster.raft")) {
            directory.lock().expect("locked");
        }
        fs::remove_dir_all(trio.data(2)).expect("removed");
        let last = trio.add(0, 4);
        trio.start(2);
        trio.promote(2);
        assert_eq!((trio.total(2, &last), trio.add(2, 1)), (json!(7), first));
        assert_eq!(trio.outputs(2, 3), [(0, 1), (1, 3), (2, 7)]);
    });
}

#[test]
fn a_replica_whose_outputs_begin_late_fetches_the_earlier_ones() {
    within("a replica whose outputs begin late fetches the earlier ones", || {
        let mut trio = Trio::started();
        trio.add(0, 1);
        trio.operate(0, SERVICE, "service/snapshot");
        trio.total(2, &trio.add(0, 2));
        trio.stop(2);
        // Leave the outputs as an earlier release did after a start from the snapshot.
        let directory = trio.data(2).join("sum-outputs/stream");
        fs::remove_dir_all(&directory).expect("removed");
        let late = Options::new().first_sequence(1).open(&directory).expect("opened");
        let output = disruptor_engine::Message::new("3").causation("input:1000/0");
        late.publisher().publish(output).expect("published").wait().expect("committed");
        drop(late);
        trio.start(2);
        trio.wait(2, OUTPUTS, |it| it["first"] == 0);
        assert_eq!(trio.outputs(2, 2), [(0, 1), (1, 3)]);
    });
}

#[test]
fn a_local_log_accepts_no_calls_beside_the_clusters_log() {
    within("a local log accepts no calls beside the cluster's log", || {
        let mut trio = Trio::new();
        trio.start_with(2, json!({}));
        trio.add(2, 1_000);
        trio.stop(2);
        (0..2).for_each(|node| trio.start_among(node, 2));
        trio.add(0, 1);
        trio.start(2);
        trio.wait(2, "/api/v1/cluster", |it| it["problems"].to_string().contains("already has a replicated"));
        trio.service(2, "call", "5").expect(503);
        trio.get(2, "/health").expect(503);
    });
}

#[test]
fn a_server_with_another_secret_neither_votes_nor_writes() {
    within("a server with another secret neither votes nor writes", || {
        let mut trio = Trio::new();
        (0..2).for_each(|node| trio.start_among(node, 2));
        let first = trio.add(0, 1);
        let mut cluster = trio.cluster(2);
        cluster["secrets"] = json!(["the secret of another cluster"]);
        trio.start_with(2, json!({"cluster": cluster}));
        trio.wait(2, "/api/v1/cluster", |it| it.to_string().contains("the same secret"));
        trio.service(2, "call", "5").expect(503);
        assert_eq!(trio.total(0, &first), 1);
        assert!(!trio.data(2).join("sum").exists());
    });
}

/// Returns stopped servers after a call that added 1. The last server has lost its data.
fn after_a_loss_of_data() -> Trio {
    let mut trio = Trio::started();
    trio.total(1, &trio.add(0, 1));
    trio.stop_and_empty_last();
    trio
}

#[test]
fn an_empty_server_waits_for_its_seeds_instead_of_starting_a_second_service() {
    within("an empty server waits for its seeds", || {
        let mut trio = after_a_loss_of_data();
        let mut cluster = trio.cluster(2);
        let peers = cluster["peers"].take();
        cluster["bind"] = peers["c"].clone();
        cluster["seeds"] = json!([peers["a"], peers["b"]]);
        trio.start_with(2, json!({"cluster": cluster}));
        until("the server explains why it waits", || {
            trio.service(2, "call", "1000").expect(503).text().contains("once the seed")
        });
        trio.start(0);
        trio.start(1);
        let next = trio.add(2, 7);
        for node in 0..3 {
            assert_eq!((trio.total(node, &next), trio.outputs(node, 2)), (json!(8), vec![(0, 1), (1, 8)]));
        }
    });
}

#[test]
fn a_single_server_becomes_a_cluster_although_retention_has_removed_the_start_of_its_log() {
    within("a single server becomes a cluster, although retention has removed the start of its log", || {
        let mut trio = Trio::new();
        // Write the log with the library instead of a server, because a server's segments are too large for a
        // test to trigger retention.
        let options =
            Options::new().segment_size(64 << 10).max_event(8 << 10).id_window(4).keep(Retention::Size(1));
        let parse = |_: &String, amount: &mut i64| *amount = 1;
        let sum = Sum { parse, add: Total::default(), notify: |_: &i64| {} };
        let library = trio.data(0).join("library");
        let service = sum.service().log(options).start(&library).expect("started");
        let mut total = 0;
        until("retention has removed a segment", || {
            total = service.call(&" ".repeat(7 << 10)).expect("a reply").value;
            service.snapshot().expect("saved");
            service.log().expect("it is open").first_sequence().expect("readable") > 0
        });
        service.stop().expect("stopped");
        for (from, to) in [("log", "sum"), ("outputs", "sum-outputs")] {
            fs::create_dir(trio.data(0).join(to)).expect("created");
            fs::rename(library.join(from), trio.data(0).join(to).join("stream")).expect("moved");
        }
        trio.start_with(0, json!({}));
        let alone = trio.add(0, 5);
        trio.stop(0);

        trio.start_among(0, 1);
        trio.promote(0);
        trio.start(1);
        trio.start(2);
        trio.promote(1);
        assert!(trio.get(1, SERVICE).json()["first"].as_i64() > Some(0));
        assert_eq!((trio.add(1, 5), trio.add(2, 2)["reply"].take()), (alone, json!(total + 7)));
        for node in 0..3 {
            let outputs = trio.outputs(node, total + 2);
            assert_eq!((outputs[0], outputs.last()), ((0, 1), Some(&(total + 1, total + 7))));
        }
    });
}

#[test]
fn retention_by_age_erases_a_call_from_the_files_of_all_servers() {
    within("retention by age erases a call from the files of all servers", || {
        let mut trio = Trio::with_retention(Some("2 s"));
        let input = "+000000000000007";
        let call = trio.retry(0, &format!("{SERVICE}/call"), &["Idempotency-Key: a"], input);
        assert!(testkit::has_text(&trio.data(0), input));
        until("no file has the input", || {
            std::thread::sleep(std::time::Duration::from_millis(200));
            (0..3).all(|node| !testkit::has_text(&trio.data(node), input))
        });
        trio.stop(0);
        trio.start(0);
        trio.promote(1);
        assert_eq!((trio.total(0, &call), trio.add(2, 1)["reply"].take()), (json!(7), json!(8)));
    });
}

#[test]
fn a_diverged_replica_raises_an_alert_and_does_not_lead_until_it_is_repaired() {
    within("a diverged replica raises an alert, and does not lead until it is repaired", || {
        let mut trio = Trio::started();
        trio.total(1, &trio.add(0, 1));
        trio.set_error(1, 100);
        let (wrong, _) = (trio.add(0, 2), trio.add(0, 4));
        let is_alert = |it: &serde_json::Value| {
            it["kind"] == "diverged" && it["level"] == "critical" && it["event"] == wrong["sequence"]
        };
        trio.wait(1, "/api/v1/overview", |it| {
            it["alerts"].as_array().is_some_and(|all| all.iter().any(is_alert))
        });
        trio.service(1, "query", "").expect(503);
        trio.service(1, "query/total", "").expect(503);
        let accept = json!({"sequence": wrong["sequence"]}).to_string();
        trio.service(1, "service/accept-divergence", &accept).expect(409);

        // The diverged replica still votes. Without its vote, the other standby would have no majority.
        trio.stop(0);
        let last = trio.add(1, 8);
        assert_eq!(last["reply"], 15);
        trio.wait(1, "/api/v1/cluster", |cluster| cluster["pipelines"][0]["leader"] == "c");

        // A server that stops before it has written this file keeps its wrong outputs.
        let marker = trio.data(1).join("sum-outputs/stream/diverged");
        until("the server has recorded the divergence", || marker.exists());
        trio.stop(1);
        trio.set_error(1, 0);
        trio.start(1);
        trio.promote(1);
        assert_eq!(trio.outputs(1, 4), [(0, 1), (1, 3), (2, 7), (3, 15)], "the wrong outputs are gone");
    });
}

#[test]
fn an_operator_chooses_a_leader_after_all_replicas_have_diverged() {
    within("an operator chooses a leader after all replicas have diverged", || {
        let mut trio = Trio::started();
        [1, 2].into_iter().for_each(|node| trio.set_error(node, 100));
        let wrong = trio.add(0, 1);
        [1, 2].into_iter().for_each(|node| drop(trio.wait_for_phase(node, "failed")));
        trio.stop(0);
        let accept = json!({"sequence": wrong["sequence"]}).to_string();
        trio.retry(1, &format!("{SERVICE}/service/accept-divergence"), &[], &accept);
        let next = trio.add(2, 2);
        assert_eq!([1, 2].map(|node| trio.total(node, &next)), [203, 203]);
    });
}

#[test]
fn one_skip_restarts_all_replicas_after_a_poison_input() {
    within("one skip restarts all replicas after a poison input", || {
        let trio = Trio::started();
        trio.add(0, 1);
        assert!(trio.service(0, "call", &POISON.to_string()).status >= 500);
        let [failed, ..] = [0, 1, 2].map(|node| trio.wait_for_phase(node, "failed"));
        let skip = json!({"sequence": failed["failure"]["sequence"]}).to_string();
        until("a leader records the skip", || {
            trio.service(2, "service/skip", &skip);
            trio.get(2, &format!("{SERVICE}/service")).json()["skips"][0].is_i64()
        });
        let next = trio.add(1, 2);
        assert_eq!([0, 1, 2].map(|node| trio.total(node, &next)), [3, 3, 3]);
    });
}

#[test]
fn groups_of_the_log_and_of_the_outputs_continue_on_each_next_leader() {
    within("groups continue on each next leader", || {
        let trio = Trio::started();
        (1..=4).for_each(|amount| _ = trio.add(0, amount));
        trio.outputs(0, 4);
        let groups = [SERVICE, OUTPUTS].map(|pipeline| format!("{pipeline}/groups/work"));
        for group in &groups {
            let create = || trio.request(1, &format!("PUT {group}"), &[], r#"{"ack_wait": "1 h"}"#);
            until("the group is created", || create().status < 300);
        }
        let mut finished = [Vec::new(), Vec::new()];
        for leader in [1, 2, 0] {
            for (group, finished) in groups.iter().zip(&mut finished) {
                let pulled = trio.retry(leader, &format!("{group}/pull?max=1&wait=60"), &[], "");
                let event = &pulled["events"][0];
                assert!(event["attempt"] == 1 && !finished.contains(&event["sequence"]), "{pulled}");
                finished.push(event["sequence"].clone());
                let ack = json!({"sequences": [event["sequence"]], "lease": pulled["lease"]});
                trio.retry(leader, &format!("{group}/ack"), &[], &ack.to_string());
            }
            trio.promote(leader);
        }
        // A standby cancels a forwarded pull when its worker disconnects.
        trio.retry(0, &format!("{}/rewind", groups[1]), &[], r#"{"start": "new"}"#);
        let mut worker = TcpStream::connect(trio.address(1)).expect("connected");
        write!(worker, "POST {}/pull?wait=300 HTTP/1.1\r\nHost: localhost\r\n\r\n", groups[1]).expect("sent");
        trio.wait(0, &groups[1], |status| status["waiting_workers"] == 1);
        worker.shutdown(Shutdown::Write).expect("closed");
        let response = std::io::read_to_string(worker).unwrap_or_default();
        assert_eq!(response, "", "the pull ran to its end");
        trio.wait(0, &groups[1], |status| status["waiting_workers"] == 0);
        for group in &groups {
            trio.wait(2, group, |status| status["acknowledged"] == 3);
            until("it is deleted", || trio.request(2, &format!("DELETE {group}"), &[], "").status < 500);
        }
        trio.promote(1);
        groups.iter().for_each(|group| _ = trio.wait(1, group, |error| error["code"] == "group_not_found"));
    });
}

#[test]
fn calls_in_flight_through_a_standby_are_applied_once_across_failovers() {
    within("calls in flight through a standby are applied once across failovers", || {
        const IN_FLIGHT: usize = 200;
        let mut trio = Trio::new();
        (0..2).for_each(|node| trio.start(node));
        let mut redirecting = trio.cluster(2);
        redirecting["redirect"] = true.into();
        trio.start_with(2, json!({"cluster": redirecting}));
        trio.promote(0);
        // The first server relays the connection, and the other one redirects it.
        let client = disruptor_client::Client::builder(trio.address(1).to_string()).retry_for(testkit::LONG);
        let sum = client.other_servers([trio.address(2).to_string()]).build().expect("URLs").service("sum");
        let (answered, is_done) = (AtomicI64::new(0), AtomicBool::new(false));
        std::thread::scope(|scope| {
            let caller = scope.spawn(|| {
                let send = || sum.send::<i64>(&1).expect("JSON");
                let mut pending: VecDeque<_> = (0..IN_FLIGHT).map(|_| send()).collect();
                while let Some(oldest) = pending.pop_front() {
                    assert_eq!(oldest.wait().expect("a reply").reply, answered.fetch_add(1, SeqCst) + 1);
                    pending.extend((!is_done.load(SeqCst)).then(send));
                }
            });
            let make_progress = || {
                let wanted = answered.load(SeqCst) + 2 * IN_FLIGHT as i64;
                until("more calls are answered", || answered.load(SeqCst) > wanted || caller.is_finished());
            };
            make_progress();
            trio.promote(1);
            make_progress();
            trio.promote(0);
            make_progress();
            trio.stop(1);
            make_progress();
            trio.start(1);
            trio.promote(0);
            trio.stop(0);
            make_progress();
            is_done.store(true, SeqCst);
        });
        assert_eq!(trio.add(1, 0)["reply"], answered.into_inner());
    });
}

#[test]
fn a_query_or_read_sees_each_answered_call_on_any_server() {
    within("a query or read sees each answered call", || {
        let mut trio = Trio::started();
        let path = format!("{SERVICE}/query");
        for amount in 1..=12 {
            let (leader, reader) = (amount as usize / 5, amount as usize % 3);
            if amount % 5 == 0 {
                trio.promote(leader);
            }
            let answered = trio.add(leader, amount);
            // Each kind of read must be the first after a call, or the other would have waited for it.
            if amount % 2 == 0 {
                assert_eq!(trio.retry(reader, &path, &[], "")["reply"], answered["reply"]);
            } else {
                let last =
                    trio.request(reader, &format!("GET {SERVICE}/events?from=-1"), &[], "").expect(200);
                assert!(last.json()["sequence"].as_i64() >= answered["sequence"].as_i64(), "{}", last.text());
            }
        }
        // A server without a majority can't know whether its state is current.
        [0, 1].into_iter().for_each(|node| trio.stop(node));
        for request in [format!("POST {path}"), format!("GET {SERVICE}/events")] {
            trio.request(2, &request, &[], "").expect(503);
            trio.request(2, &format!("{request}?stale=true"), &[], "").expect(200);
        }
    });
}

#[test]
fn a_leader_without_a_majority_tells_no_reader_that_the_pipeline_was_replaced() {
    within("a leader without a majority tells no reader that the pipeline was replaced", || {
        let mut trio = Trio::started();
        trio.add(0, 1);
        let resume =
            |trio: &Trio| trio.request(0, &format!("GET {SERVICE}/events"), &["Last-Event-ID: 99"], "");
        until("the leader knows that there is no such event", || resume(&trio).status == 410);
        // The leader can't tell whether the others have stopped, or have continued without it.
        trio.stop(1);
        trio.stop(2);
        resume(&trio).expect(503);
    });
}

#[test]
fn a_new_server_lists_the_clusters_pipelines_for_a_backup_or_warns() {
    within("a new server lists the cluster's pipelines for a backup, or warns", || {
        let mut trio = Trio::new();
        (0..2).for_each(|node| trio.start_among(node, 2));
        trio.add(0, 1);
        trio.start(2);
        let mut sources = json!({});
        until("the server reads the list", || {
            sources = trio.get(2, "/api/v1/backup").ok_json();
            sources.get("warnings").is_none()
        });
        let all =
            json!([{"name": "sum", "targets": ["sum-outputs"]}, {"name": "sum-outputs", "targets": []}]);
        assert_eq!(sources["pipelines"], all);

        (0..2).for_each(|node| trio.stop(node));
        until("the server warns", || {
            let sources = trio.get(2, "/api/v1/backup").ok_json();
            assert_eq!(sources["pipelines"], all);
            sources["warnings"].to_string().contains("may have further pipelines")
        });
    });
}

#[test]
fn a_backup_through_a_server_that_has_lost_its_data_and_its_peers_removes_no_copy() {
    within("a backup through a server that has lost its data and its peers removes no copy", || {
        let (mut trio, backups) = (Trio::started(), new_directory());
        let orders = r#"{"name": "orders", "consistency": "quorum"}"#;
        until("the pipeline is created", || trio.post(0, "/api/v1/disruptor", orders).status < 300);
        let back_up = |trio: &Trio| {
            let client = disruptor_client::Client::builder(trio.address(2).to_string());
            let client = client.retry_for(std::time::Duration::ZERO).build().expect("built");
            client.backup(backups.path()).keep(1).remove_deleted(true).run()
        };
        until("the backup is complete", || back_up(&trio).is_ok_and(|it| it.pipelines.len() == 3));
        for node in 0..3 {
            trio.stop(node);
            // A Raft node holds this lock until its last thread has ended.
            fs::File::open(trio.data(node).join("cluster.raft")).expect("opened").lock().expect("locked");
        }
        fs::remove_dir_all(trio.data(2)).expect("removed");
        trio.start(2);
        assert!(!back_up(&trio).is_ok_and(|it| it.failures.is_empty()));
        let newest = disruptor_client::backup::Backup::open(backups.path()).expect("opened");
        assert!(newest.pipelines().iter().any(|it| it.name() == "orders"));
    });
}
