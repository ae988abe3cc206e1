//! Replicated streams with a real nats-server: `ci/nats cargo test -p disruptor-cluster --test
//! replication -- --include-ignored`.

mod failover;
mod full_disk;
mod nodes;
mod recovery;
mod servers;
mod snapshots;
mod stage;
mod votes;

use std::time::Duration;

use disruptor_cluster::replication::Consistency;
use disruptor_cluster::{Cluster, Settings};
use disruptor_engine::{Message, Outcome};
use nodes::Node;
use servers::Server;
use testkit::{LONG, until, within};

#[test]
#[ignore = "needs nats-server: ci/nats cargo test … -- --include-ignored"]
fn a_standby_takes_over_with_every_committed_event() {
    within("a standby takes over with every committed event", || {
        let scratch = tempfile::tempdir().expect("a directory");
        let server = Server::start(scratch.path());
        let mut first = Node::start(&server, &scratch, "a", Consistency::Quorum);
        first.wait_to_lead();
        let mut second = Node::start(&server, &scratch, "b", Consistency::Quorum);
        first.publish(&["1", "2", "3"]);
        let stream = first.stream();
        let paid = stream.publisher().publish(Message::new("pay").id("request-7")).expect("published");
        assert_eq!(paid.outcome("replicate", LONG), Some(Outcome::Handled));
        drop(stream);
        second.wait_to_have(4);
        assert_eq!(second.replication().status().leader.as_deref(), Some("a"));
        assert!(second.stream().publisher().publish("no").is_err());

        first.kill();
        second.wait_to_lead();
        let again = second.stream().publisher().publish(Message::new("pay").id("request-7")).expect("known");
        assert_eq!((again.is_new(), again.sequence()), (false, 3));
        second.publish(&["4"]);

        first.resume(&server);
        first.wait_to_have(5);
        assert_eq!(first.events(), ["1", "2", "3", "pay", "4"]);
        second.kill();
        first.wait_to_lead();
        first.publish(&["5"]);
        assert_eq!(first.events(), ["1", "2", "3", "pay", "4", "5"]);
    });
}

#[test]
#[ignore = "needs nats-server: ci/nats cargo test … -- --include-ignored"]
fn a_handover_moves_the_leader_and_loses_nothing() {
    within("a handover moves the leader and loses nothing", || {
        let scratch = tempfile::tempdir().expect("a directory");
        let server = Server::start(scratch.path());
        let nodes = ["a", "b"].map(|name| Node::start(&server, &scratch, name, Consistency::Async));
        let mut texts = Vec::new();
        for round in 0..6 {
            let node = &nodes[round % 2];
            node.replication().promote(LONG).expect("it leads");
            let text = round.to_string();
            node.publish(&[&text]);
            texts.push(text);
        }
        let [a, b] = nodes;
        b.wait_to_have(6);
        assert_eq!(b.events(), texts);
        assert!(b.replication.expect("it runs").stop(LONG));
        a.wait_to_lead();
        assert_eq!(a.events(), texts);
    });
}

#[test]
#[ignore = "needs nats-server: ci/nats cargo test … -- --include-ignored"]
fn events_without_a_copy_are_cut_off_when_another_node_leads() {
    within("events without a copy are cut off when another node leads", || {
        let scratch = tempfile::tempdir().expect("a directory");
        let mut server = Server::start(scratch.path());
        let mut first = Node::start(&server, &scratch, "a", Consistency::Async);
        first.wait_to_lead();
        let mut second = Node::start(&server, &scratch, "b", Consistency::Async);
        first.publish(&["1", "2"]);
        second.wait_to_have(2);
        server.kill();
        first.publish(&["only here"]);
        assert_eq!(first.events(), ["1", "2", "only here"]);
        first.kill();
        server.resume();
        second.wait_to_lead();
        second.publish(&["3", "4"]);

        first.resume(&server);
        first.wait_to_have(4);
        assert_eq!(first.events(), ["1", "2", "3", "4"]);
        second.kill();
    });
}

#[test]
#[ignore = "needs nats-server: ci/nats cargo test … -- --include-ignored"]
fn a_record_that_a_former_leader_sent_comes_too_late() {
    within("a record that a former leader sent comes too late", || {
        let scratch = tempfile::tempdir().expect("a directory");
        let server = Server::start(scratch.path());
        let mut first = Node::start(&server, &scratch, "a", Consistency::Quorum);
        first.wait_to_lead();
        let second = Node::start(&server, &scratch, "b", Consistency::Quorum);
        first.publish(&["1"]);
        second.wait_to_have(1);
        first.kill();
        second.wait_to_lead();
        // Simulate a former leader that had two records in flight. The new leader's record took the place of
        // the first, but JetStream still accepts the second. These bytes are the second record: format 1,
        // uncompressed, one 4-byte event at sequence 1.
        server.write_late(1, b"\x01\x00\x01\x02\x01\x04late");
        second.publish(&["2", "3"]);
        first.resume(&server);
        first.wait_to_have(3);
        assert_eq!(second.events(), ["1", "2", "3"]);
        assert_eq!(first.events(), ["1", "2", "3"]);
    });
}

#[test]
#[ignore = "needs nats-server: ci/nats cargo test … -- --include-ignored"]
fn a_leader_may_act_only_while_the_log_confirms_it() {
    within("a leader may act only while the log confirms it", || {
        let scratch = tempfile::tempdir().expect("a directory");
        let mut server = Server::start(scratch.path());
        let [a, b] = ["a", "b"].map(|name| Node::start(&server, &scratch, name, Consistency::Quorum));
        a.lead();
        a.publish(&["1"]);
        b.wait_to_have(1);
        assert!(a.may_act_as_leader() && !b.may_act_as_leader());
        b.lead();
        assert!(b.may_act_as_leader() && !a.may_act_as_leader());

        until("both vote", || b.replication().details().voters.len() == 2);
        b.while_blocked(|| {
            a.wait_to_lead();
            until("the blocked leader has lost its lease", || !b.may_act_as_leader());
        });

        server.kill();
        until("the lease ends without NATS", || !a.may_act_as_leader());
        server.resume();
        until("a node may act again", || a.may_act_as_leader() || b.may_act_as_leader());
    });
}

#[test]
#[ignore = "needs nats-server: ci/nats cargo test … -- --include-ignored"]
fn a_leader_goes_on_after_nats_was_away() {
    within("a leader goes on after NATS was away", || {
        let scratch = tempfile::tempdir().expect("a directory");
        let mut server = Server::start(scratch.path());
        let node = Node::start(&server, &scratch, "a", Consistency::Quorum);
        node.wait_to_lead();
        node.publish(&["1"]);
        server.kill();
        let waiting = node.stream().publisher().publish("2").expect("published");
        assert!(waiting.wait_within(Duration::from_millis(100)).is_err());
        server.resume();
        waiting.wait().expect("committed");
        assert_eq!(node.events(), ["1", "2"]);
    });
}

#[test]
#[ignore = "needs nats-server: ci/nats cargo test … -- --include-ignored"]
fn a_late_record_leaves_no_gap_among_committed_events() {
    within("a late record leaves no gap among committed events", || {
        let scratch = tempfile::tempdir().expect("a directory");
        let mut server = Server::start(scratch.path());
        server.keep = 64 << 20;
        let mut first = Node::start(&server, &scratch, "a", Consistency::Quorum);
        first.wait_to_lead();
        let texts: Vec<_> = (0..40).map(|_| nodes::random(16 << 10)).collect();
        let texts: Vec<_> = texts.iter().map(String::as_str).collect();
        for _ in 0..3 {
            // This late record takes the place of the leader's next record. JetStream rejects that one, but
            // accepts the leader's following records.
            server.write_late(0, b"\x01\x00\x01\x02\x01\x04late");
            server.while_stopped(|| {
                let mut publisher = first.stream().publisher();
                let receipt = publisher.publish_batch(texts.iter().map(Message::new)).expect("published");
                assert!(receipt.wait_within(Duration::from_millis(300)).is_err());
            });
            first.publish(&["end"]);
        }
        let committed = first.events();
        first.kill();
        let second = Node::start(&server, &scratch, "b", Consistency::Quorum);
        second.wait_to_lead();
        assert_eq!(committed.len(), 123);
        assert!(second.events() == committed, "the events differ");
    });
}

#[test]
#[ignore = "needs nats-server: ci/nats cargo test … -- --include-ignored"]
fn a_request_to_lead_outlasts_a_problem() {
    within("a request to lead outlasts a problem", || {
        let scratch = tempfile::tempdir().expect("a directory");
        let server = Server::start(scratch.path());
        let first = Node::start(&server, &scratch, "a", Consistency::Quorum);
        first.wait_to_lead();
        // A file is where the second node's directory should be.
        let obstacle = scratch.path().join("b");
        std::fs::write(&obstacle, "").expect("it is written");
        let second = Node::start(&server, &scratch, "b", Consistency::Quorum);
        second.replication().ask_to_lead(LONG);
        assert!(second.replication().wait(LONG, |status| status.problem.is_some()).problem.is_some());
        std::fs::remove_file(obstacle).expect("it is removed");
        second.wait_to_lead();
    });
}

#[test]
#[ignore = "needs nats-server: ci/nats cargo test … -- --include-ignored"]
fn nodes_start_are_called_and_stop_inside_a_runtime() {
    within("nodes start, are called and stop inside a runtime", || {
        use tokio::runtime::Builder;
        for builder in [&mut Builder::new_current_thread(), Builder::new_multi_thread().worker_threads(1)] {
            let scratch = tempfile::tempdir().expect("a directory");
            let server = Server::start(scratch.path());
            builder.build().expect("a runtime").block_on(async {
                let mut first = Node::start(&server, &scratch, "a", Consistency::Quorum);
                first.wait_to_lead();
                let mut second = Node::start(&server, &scratch, "b", Consistency::Quorum);
                first.publish(&["1"]);
                second.wait_to_have(1);
                second.replication().promote(LONG).expect("promoted");

                let settings =
                    Settings { node: "c".to_owned(), servers: vec![server.url()], ..Settings::default() };
                let cluster = Cluster::connect(settings).expect("connected");
                cluster.wait_for_connection("test").expect("connected");
                // The first read creates the list, and can time out on a busy disk.
                testkit::until("the list is read", || cluster.list(None).is_ok_and(|it| it.slots.is_empty()));
                assert_eq!(cluster.request("nobody", Vec::new(), LONG).expect("sent"), None);

                assert!(first.replication.take().expect("it runs").stop(LONG));
                assert!(second.replication.take().expect("it runs").stop_async(LONG).await);
            });
        }
    });
}
