//! Tests when a standby takes over, and which standby is chosen.

use disruptor_cluster::replication::{Consistency, Readiness, Role};
use disruptor_engine::{Condition, Message};
use testkit::{LONG, until, within};

use crate::nodes::{Node, random};
use crate::servers::Server;

#[test]
#[ignore = "needs nats-server: ci/nats cargo test … -- --include-ignored"]
fn standbys_take_over_from_an_exited_leader_before_the_lease_expires() {
    within("standbys take over from an exited leader before the lease expires", || {
        let scratch = tempfile::tempdir().expect("a directory");
        let mut server = Server::start(scratch.path());
        // The lease is so long that the test can only pass if the standby takes over without waiting for it.
        server.lease = LONG;
        let start = |name| Node::start(&server, &scratch, name, Consistency::Quorum);
        let mut first = start("a");
        first.wait_to_lead();
        let standbys = ["b", "c"].map(start);
        let mut published = 0;
        until("all three nodes vote", || {
            first.publish(&["before"]);
            published += 1;
            first.replication().details().voters.len() == 3
        });
        server.wait_for_pings("a", 2);

        first.kill();
        let leader = || standbys.iter().find(|node| node.replication().status().role == Role::Leader);
        until("a standby leads", || leader().is_some());
        leader().expect("it still leads").publish(&["after"]);
        for node in &standbys {
            node.wait_to_have(published + 1);
            assert_eq!(node.events().last().map(String::as_str), Some("after"));
        }
    });
}

#[test]
#[ignore = "needs nats-server: ci/nats cargo test … -- --include-ignored"]
fn standbys_wait_longer_than_a_lease_for_a_leader_that_reopens_its_replica() {
    within("standbys wait longer than a lease for a leader that reopens its replica", || {
        let scratch = tempfile::tempdir().expect("a directory");
        let server = Server::start(scratch.path());
        let start = |name| Node::start(&server, &scratch, name, Consistency::Quorum);
        let mut leader = start("a");
        leader.wait_to_lead();
        let mut standbys = ["b", "c"].map(start);
        until("all three nodes vote", || {
            leader.publish(&["before"]);
            leader.replication().details().voters.len() == 3
        });

        let leaders_connection = leader.stop_for_restart();
        // One standby reopens too, so it must remember the leader's announcement beyond that.
        let connection = standbys[0].stop_for_restart();
        standbys[0].open_replica(&connection);
        std::thread::sleep(server.lease * 5 / 4);
        leader.open_replica(&leaders_connection);

        let leads = |node: &Node| node.replication().status().role == Role::Leader;
        until("a node leads", || leads(&leader) || standbys.iter().any(leads));
        assert!(leads(&leader), "a standby has taken over");
        leader.publish(&["after"]);
    });
}

#[test]
#[ignore = "needs nats-server: ci/nats cargo test … -- --include-ignored"]
fn standbys_take_over_from_a_leader_that_never_reopens_its_replica() {
    within("standbys take over from a leader that never reopens its replica", || {
        let scratch = tempfile::tempdir().expect("a directory");
        let server = Server::start(scratch.path());
        let mut leader = Node::start(&server, &scratch, "a", Consistency::Async);
        leader.wait_to_lead();
        let standby = Node::start(&server, &scratch, "b", Consistency::Async);
        leader.publish(&["before"]);
        standby.wait_to_have(1);

        let _connection = leader.stop_for_restart();
        standby.wait_to_lead();
        assert_eq!(standby.events(), ["before"]);
    });
}

#[test]
#[ignore = "needs nats-server: ci/nats cargo test … -- --include-ignored"]
fn an_async_standby_takes_over_from_a_leader_that_exits_instead_of_reopening() {
    within("an async standby takes over from a leader that exits instead of reopening", || {
        let scratch = tempfile::tempdir().expect("a directory");
        let mut server = Server::start(scratch.path());
        // The lease is so long that the test can only pass if the standby takes over without waiting for it.
        server.lease = LONG;
        let mut leader = Node::start(&server, &scratch, "a", Consistency::Async);
        leader.wait_to_lead();
        let standby = Node::start(&server, &scratch, "b", Consistency::Async);
        leader.publish(&["before"]);
        standby.wait_to_have(1);

        let connection = leader.stop_for_restart();
        server.wait_for_pings("a", 1);
        drop(connection);
        standby.wait_to_lead();
        assert_eq!(standby.events(), ["before"]);
    });
}

#[test]
#[ignore = "needs nats-server: ci/nats cargo test … -- --include-ignored"]
fn a_barred_node_only_votes_and_a_node_that_is_not_ready_leads_as_a_last_resort() {
    within("a barred node only votes, and a node that is not ready leads as a last resort", || {
        let scratch = tempfile::tempdir().expect("a directory");
        let server = Server::start(scratch.path());
        let start = |name| Node::start(&server, &scratch, name, Consistency::Quorum);
        let mut first = start("a");
        first.wait_to_lead();
        let [barred, slow] = ["b", "c"].map(start);
        until("all three nodes vote", || first.replication().details().voters.len() == 3);
        barred.set_readiness(Readiness::Barred("it has diverged".to_owned()));
        slow.set_readiness(Readiness::NotReady("it is recovering".to_owned()));

        first.kill();
        slow.wait_to_lead();
        slow.publish(&["1"]);
        barred.wait_to_have(1);
        assert_eq!(barred.replication().status().leader.as_deref(), Some("c"));

        first.resume(&server);
        first.wait_to_lead();
        assert_eq!(first.events(), ["1"]);
    });
}

#[test]
#[ignore = "needs nats-server: ci/nats cargo test … -- --include-ignored"]
fn a_new_leader_does_not_send_a_large_snapshot_again() {
    within("a new leader does not send a large snapshot again", || {
        let scratch = tempfile::tempdir().expect("a directory");
        let mut server = Server::start(scratch.path());
        server.keep = 64 << 20;
        let mut first = Node::start(&server, &scratch, "a", Consistency::Quorum);
        first.wait_to_lead();
        let second = Node::start(&server, &scratch, "b", Consistency::Quorum);
        until("both vote", || second.replication().details().voters.len() == 2);
        let large = random(1 << 20);
        first.stream().save_note("snapshot-a", large.as_bytes()).expect("saved");
        until("the standby has the note", || second.stream().note("snapshot-a").expect("readable").is_some());

        first.kill();
        second.wait_to_lead();
        // Notes are replicated in order. Once this note is in the log, all earlier notes are too.
        second.stream().save_note("small", b"1").expect("saved");
        assert!(second.stream().wait_for_notes(LONG));
        assert!(server.log_info().state.bytes < 3 << 19);
    });
}

#[test]
#[ignore = "needs nats-server: ci/nats cargo test … -- --include-ignored"]
fn a_failover_keeps_all_events_of_a_conditional_append_or_none() {
    within("a failover keeps a conditional append whole", || {
        let scratch = tempfile::tempdir().expect("a directory");
        let mut server = Server::start(scratch.path());
        server.keep = 64 << 20;
        let mut first = Node::start(&server, &scratch, "a", Consistency::Quorum);
        first.wait_to_lead();
        // Each append is larger than a NATS message.
        let texts: Vec<_> = (0..30).map(|_| random(40 << 10)).collect();
        let messages: Vec<_> = texts.iter().map(Message::new).collect();
        let append = |last| first.stream().publisher().publish_if(Condition::stream(last), &messages);
        append(None).expect("published").wait().expect("committed");

        let logged = server.log_info().state.bytes;
        server.limit_log(logged.cast_signed() + (800 << 10));
        let unanswered = append(Some(29)).expect("published");
        until("the log has a part", || server.log_info().state.bytes > logged + (400 << 10));
        drop(unanswered);
        first.kill();
        server.limit_log(server.keep.cast_signed());

        // This node has only the log.
        let second = Node::start(&server, &scratch, "b", Consistency::Quorum);
        second.wait_to_lead();
        let events = second.events();
        assert!(matches!(events.len(), 30 | 60) && events[..30] == texts, "{} events", events.len());
    });
}
