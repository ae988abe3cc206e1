//! NATS loses or rolls back the log, and disks are cloned, restored and lost.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use disruptor_cluster::replication::{Consistency, Role, moved_aside};
use disruptor_engine::{Options, PublishError, Start};
use tempfile::TempDir;
use testkit::{LONG, until, within};

use crate::nodes::{Node, random};
use crate::servers::Server;

/// Starts three voters. The first leads.
pub(crate) fn three(server: &Server, scratch: &TempDir) -> [Node; 3] {
    let nodes = ["a", "b", "c"].map(|name| Node::start(server, scratch, name, Consistency::Quorum));
    nodes[0].replication().promote(LONG).expect("it leads");
    until("all vote", || nodes.iter().all(|node| node.replication().details().voters.len() == 3));
    nodes
}

pub(crate) fn copy(from: &Path, to: &Path) {
    let _ = std::fs::remove_dir_all(to);
    assert!(Command::new("cp").arg("-aT").args([from, to]).status().expect("cp runs").success());
}

pub(crate) fn wait_for_problem(node: &Node, words: &str) {
    let status = node.replication().wait(LONG, |it| it.problem.as_ref().is_some_and(|it| it.contains(words)));
    assert!(status.problem.as_ref().is_some_and(|it| it.contains(words)), "{status:?}");
    assert_eq!(status.role, Role::Standby);
}

/// Returns the events of the one replica that was moved aside from this directory.
fn events_aside(directory: &Path) -> Vec<String> {
    let [aside] = &moved_aside(directory)[..] else { panic!("not one replica was moved aside") };
    crate::nodes::events(
        &Options::new().segment_size(1 << 20).max_event(64 << 10).open(aside).expect("it opens"),
    )
}

#[test]
#[ignore = "needs nats-server: ci/nats cargo test … -- --include-ignored"]
fn a_rolled_back_log_is_rebuilt_by_a_majority_without_the_leader() {
    within("a rolled back log is rebuilt by a majority without the leader", || {
        let scratch = tempfile::tempdir().expect("a directory");
        let (mut server, path) = (Server::start(scratch.path()), |name| scratch.path().join(name));
        let [mut a, mut b, mut c] = three(&server, &scratch);
        a.publish(&["synced"]);
        c.wait_to_have(1);
        c.kill();
        server.while_stopped(|| copy(&path("nats"), &path("backup")));
        a.publish(&["forgotten"]);
        server.kill();
        a.kill();
        b.kill();
        copy(&path("backup"), &path("nats"));
        server.resume();
        // To `c`, the restored log looks intact, although it lacks an acknowledged event. `c` must therefore
        // not take over alone.
        c.resume(&server);
        wait_for_problem(&c, "too few replicas");
        b.resume(&server);
        c.lead();
        c.publish(&["later"]);
        a.resume(&server);
        for node in [&a, &b, &c] {
            node.wait_to_have(3);
            assert_eq!(node.events(), ["synced", "forgotten", "later"]);
        }
    });
}

#[test]
#[ignore = "needs nats-server: ci/nats cargo test … -- --include-ignored"]
fn a_lost_log_is_rebuilt_while_the_nodes_run() {
    within("a lost log is rebuilt while the nodes run", || {
        let scratch = tempfile::tempdir().expect("a directory");
        let mut server = Server::start(scratch.path());
        let nodes = three(&server, &scratch);
        nodes[0].publish(&["1", "2"]);
        server.kill();
        wait_for_problem(&nodes[0], "cannot");
        std::fs::remove_dir_all(scratch.path().join("nats")).expect("it is removed");
        server.resume();
        nodes[1].lead();
        nodes[1].publish(&["3"]);
        for node in &nodes {
            node.wait_to_have(3);
            assert_eq!(node.events(), ["1", "2", "3"]);
        }
    });
}

#[test]
#[ignore = "needs nats-server: ci/nats cargo test … -- --include-ignored"]
fn a_leader_without_a_majority_acknowledges_nothing_until_it_is_resolved() {
    within("a leader without a majority acknowledges nothing until it is resolved", || {
        let scratch = tempfile::tempdir().expect("a directory");
        let server = Server::start(scratch.path());
        let [a, mut b, mut c] = three(&server, &scratch);
        b.kill();
        c.kill();
        let alone = a.stream().publisher().publish("alone").expect("published");
        wait_for_problem(&a, "disruptor cluster resolve orders");
        assert!(alone.wait_within(Duration::ZERO).is_err());
        a.resolve();
        a.publish(&["resolved"]);
        b.resume(&server);
        b.wait_to_have(2);
        assert_eq!(b.events(), ["alone", "resolved"]);
    });
}

#[test]
#[ignore = "needs nats-server: ci/nats cargo test … -- --include-ignored"]
fn diverged_replicas_stop_and_the_loser_is_moved_aside() {
    within("diverged replicas stop, and the loser is moved aside", || {
        let scratch = tempfile::tempdir().expect("a directory");
        let mut server = Server::start(scratch.path());
        let mut nodes = ["a", "b"].map(|name| {
            // Each node starts its own history, because NATS has lost the other node's log.
            let mut node = Node::start(&server, &scratch, name, Consistency::Quorum);
            node.wait_to_lead();
            node.publish(&[name]);
            node.kill();
            server.kill();
            std::fs::remove_dir_all(scratch.path().join("nats")).expect("it is removed");
            server.resume();
            node
        });
        nodes.iter_mut().for_each(|node| node.resume(&server));
        nodes.iter().for_each(|node| wait_for_problem(node, "different acknowledged events from sequence 0"));
        let [mut a, mut b] = nodes;
        // Neither a restart nor the absence of the other replica ends a divergence.
        a.kill();
        b.kill();
        b.resume(&server);
        wait_for_problem(&b, "different acknowledged events from sequence 0");
        b.resolve();
        a.resume(&server);
        b.publish(&["next"]);
        a.wait_to_have(2);
        assert_eq!(a.events(), ["b", "next"]);
        assert_eq!(events_aside(&scratch.path().join("a")), ["a"]);
    });
}

#[test]
#[ignore = "needs nats-server: ci/nats cargo test … -- --include-ignored"]
fn a_clone_of_the_leader_with_its_name_is_no_second_leader() {
    within("a clone of the leader with its name is no second leader", || {
        let (scratch, other) = (tempfile::tempdir().expect("one"), tempfile::tempdir().expect("another"));
        let server = Server::start(scratch.path());
        let mut a = Node::start(&server, &scratch, "a", Consistency::Quorum);
        a.wait_to_lead();
        a.publish(&["1"]);
        a.kill();
        copy(&scratch.path().join("a"), &other.path().join("a"));
        a.resume(&server);
        a.wait_to_lead();
        let stale = a.stream();
        let clone = Node::start(&server, &other, "a", Consistency::Quorum);
        // The clone sees in the log that the original node has begun a new term, so the clone stays a
        // standby.
        clone.wait_to_have(1);
        assert_eq!(clone.stream().publisher().publish("no").err(), Some(PublishError::Standby));
        stale.publisher().publish("2").expect("published").wait().expect("committed");
        drop(stale);
        clone.wait_to_have(2);
        a.kill();
        clone.wait_to_lead();
        assert_eq!(clone.events(), ["1", "2"]);
    });
}

#[test]
#[ignore = "needs nats-server: ci/nats cargo test … -- --include-ignored"]
fn a_new_node_replaces_a_lost_voter_and_one_that_leaves_is_dropped() {
    within("a new node replaces a lost voter, and one that leaves is dropped", || {
        let scratch = tempfile::tempdir().expect("a directory");
        let server = Server::start(scratch.path());
        let [mut a, b, mut c] = three(&server, &scratch);
        a.publish(&["1"]);
        c.kill();
        let mut d = Node::start(&server, &scratch, "d", Consistency::Quorum);
        let has_voters = |node: &Node, names: &[&str]| {
            let mut voters = node.replication().details().voters;
            voters.sort();
            voters == names
        };
        until("d has replaced c", || has_voters(&b, &["a", "b", "d"]));
        assert!(a.replication.take().expect("it runs").leave(LONG));
        until("a is dropped", || has_voters(&d, &["b", "d"]));
        assert!(d.replication().details().warning.is_some());
        d.lead();
        d.publish(&["2"]);
        assert_eq!(d.events(), ["1", "2"]);
        d.kill();
        d.resume(&server);
        until("it warns again", || d.replication().details().warning.is_some());
    });
}

#[test]
#[ignore = "needs nats-server: ci/nats cargo test … -- --include-ignored"]
fn a_replica_of_another_pipeline_is_moved_aside_and_a_local_stream_is_adopted() {
    within("a replica of another pipeline is moved aside, and a local stream is adopted", || {
        let scratch = tempfile::tempdir().expect("a directory");
        let server = Server::start(scratch.path());
        for (name, text) in [("a", "local"), ("b", "other")] {
            let stream = crate::nodes::options().open(scratch.path().join(name)).expect("it opens");
            stream.publisher().publish(text).expect("published").wait().expect("committed");
        }
        let other = r#"{"instance": 1, "log_id": 2, "log": 2, "next": 1, "leader": null}"#;
        std::fs::write(scratch.path().join("b/replica.json"), other).expect("it is written");
        let a = Node::start(&server, &scratch, "a", Consistency::Quorum);
        a.wait_to_lead();
        let b = Node::start(&server, &scratch, "b", Consistency::Quorum);
        b.wait_to_have(1);
        assert_eq!(b.events(), ["local"]);
        assert_eq!(events_aside(&scratch.path().join("b")), ["other"]);
    });
}

#[test]
#[ignore = "needs nats-server: ci/nats cargo test … -- --include-ignored"]
fn an_event_from_before_a_lower_max_payload_arrives_and_the_next_is_refused() {
    within("an event from before a lower max_payload arrives, and the next is refused", || {
        let scratch = tempfile::tempdir().expect("a directory");
        let mut server = Server::start(scratch.path());
        let [a, b, _c] = three(&server, &scratch);
        server.kill();
        let large = random(40_000);
        let receipt = a.stream().publisher().publish(large.as_str()).expect("published");
        server.max_payload = 16 << 10;
        server.resume();
        receipt.wait().expect("committed");
        let refused = a.stream().publisher().publish(large.as_str());
        assert!(matches!(refused, Err(PublishError::TooLarge { .. })), "{refused:?}");
        a.publish(&["small"]);
        b.wait_to_have(2);
        assert!(b.events() == [&large, "small"], "the events differ");
    });
}

#[test]
#[ignore = "needs nats-server: ci/nats cargo test … -- --include-ignored"]
fn notes_dead_letters_and_changed_consumers_survive_a_failover() {
    within("notes, dead letters and changed consumers survive a failover", || {
        let scratch = tempfile::tempdir().expect("a directory");
        let server = Server::start(scratch.path());
        let [mut a, b, _c] = three(&server, &scratch);
        a.publish(&["1", "2", "3"]);
        let stream = a.stream();
        // Saves a note and waits for it. Notes are replicated after all earlier consumer progress, so this
        // also waits for that progress.
        let note = |value: &[u8]| {
            stream.save_note("mode", value).expect("saved");
            assert!(stream.wait_for_notes(LONG));
        };
        let [mut rewound, mut removed] =
            ["rewound", "removed"].map(|it| stream.named(it, Start::First).expect("named"));
        assert!(rewound.next().expect("readable").is_some());
        rewound.give_up("too large").expect("stored");
        for consumer in [&mut rewound, &mut removed] {
            while consumer.try_next().expect("readable").is_some() {}
        }
        note(b"first");
        rewound.seek(Start::At(1)).expect("stored");
        drop((rewound, removed));
        stream.remove_consumer("removed").expect("removed");
        note(b"second");
        drop(stream);
        a.kill();
        // The first replica catches up from the log before it takes over. A later replica catches up from a
        // snapshot.
        b.lead();
        b.publish_random(40);
        let d = Node::start(&server, &scratch, "d", Consistency::Quorum);
        d.wait_to_have(43);
        for stream in [b.stream(), d.stream()] {
            assert_eq!(stream.note("mode").expect("readable").as_deref(), Some(&b"second"[..]));
            let consumers = stream.consumers().into_iter().filter(|it| it.name != "replicate");
            assert_eq!(
                consumers.map(|it| (it.name, it.position)).collect::<Vec<_>>(),
                [("rewound".into(), 1)]
            );
            let letter =
                stream.dead_letters().expect("opened").get(0, |it| (it.event.sequence, it.reason.to_owned()));
            assert_eq!(letter.expect("readable"), Some((0, "too large".to_owned())));
        }
    });
}

#[test]
#[ignore = "needs nats-server: ci/nats cargo test … -- --include-ignored"]
fn servers_that_return_do_not_undo_a_resolve() {
    within("servers that return do not undo a resolve", || {
        let scratch = tempfile::tempdir().expect("a directory");
        let server = Server::start(scratch.path());
        let [mut a, mut b, mut c] = three(&server, &scratch);
        a.publish(&["1"]);
        c.wait_to_have(1);
        a.kill();
        b.kill();
        c.resolve();
        c.publish(&["2"]);
        c.kill();
        // `a` and `b` don't know about the resolve, and form a majority of the old voters. They must still
        // not elect a leader.
        for node in [&mut a, &mut b] {
            node.resume(&server);
        }
        until("one sees the later history", || {
            let statuses = [&a, &b].map(|node| node.replication().status());
            assert!(statuses.iter().all(|status| status.role == Role::Standby), "{statuses:?}");
            statuses.iter().any(|it| it.problem.as_ref().is_some_and(|it| it.contains("lacks events")))
        });
        c.resume(&server);
        for node in [&a, &b] {
            node.wait_to_have(2);
            assert_eq!(node.events(), ["1", "2"]);
        }
    });
}

#[test]
#[ignore = "needs nats-server: ci/nats cargo test … -- --include-ignored"]
fn a_crashed_leader_knows_its_last_acknowledged_event_when_the_others_have_lost_it() {
    within("a crashed leader knows its last acknowledged event when the others have lost it", || {
        let scratch = tempfile::tempdir().expect("a directory");
        let (mut server, path) = (Server::start(scratch.path()), |name: &str| scratch.path().join(name));
        let [mut a, mut b, mut c] = three(&server, &scratch);
        for (name, node) in [("b", &mut b), ("c", &mut c)] {
            node.kill();
            copy(&path(name), &path(name).with_extension("backup"));
            node.resume(&server);
        }
        a.lead();
        a.publish(&["acknowledged"]);
        // Save the position file now and restore it afterwards, to simulate a real crash. `kill` still lets
        // the node store its position.
        let position = std::fs::read(path("a/consumers/replicate/position")).expect("it is there");
        server.kill();
        [&mut a, &mut b, &mut c].into_iter().for_each(Node::kill);
        std::fs::write(path("a/consumers/replicate/position"), position).expect("it is written");
        std::fs::remove_dir_all(path("nats")).expect("it is removed");
        server.resume();
        for (name, node) in [("b", &mut b), ("c", &mut c)] {
            copy(&path(name).with_extension("backup"), &path(name));
            node.resume(&server);
        }
        b.lead();
        b.publish(&["other"]);
        a.resume(&server);
        until("it is reported", || {
            a.replication().status().problem.is_some_and(|it| it.contains("different"))
        });
        assert_eq!(a.events(), ["acknowledged"]);
    });
}
