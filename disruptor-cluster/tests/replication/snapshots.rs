//! Replicas that are too far behind for the log, and the saved states of consumers.

use std::time::{Duration, SystemTime};

use disruptor_cluster::replication::{Consistency, Readiness, Role};
use disruptor_engine::Start;
use testkit::{LONG, until, within};

use crate::nodes::{Node, random};
use crate::servers::Server;

/// Lets the consumer `book` read all events, and save this state.
fn save(node: &Node, state: &str) {
    let mut book = node.stream().named("book", Start::First).expect("named");
    while book.try_next().expect("readable").is_some() {}
    book.save_snapshot(state.as_bytes()).expect("saved");
}

/// Lets the node lead, and checks the state of `book` and its next event.
fn check_state(node: &Node, state: &str, next: i64) {
    node.replication().promote(LONG).expect("it leads");
    let mut book = node.stream().named("book", Start::First).expect("named");
    let loaded = book.load_snapshot().expect("readable").expect("the state was copied");
    assert!(loaded == state.as_bytes(), "it is another state");
    assert_eq!(book.next_sequence(), next);
}

#[test]
#[ignore = "needs nats-server: ci/nats cargo test … -- --include-ignored"]
fn a_new_copy_gets_what_the_log_no_longer_has_from_the_leader() {
    within("a new copy gets what the log no longer has from the leader", || {
        let scratch = tempfile::tempdir().expect("a directory");
        let server = Server::start(scratch.path());
        let first = Node::start(&server, &scratch, "a", Consistency::Quorum);
        first.wait_to_lead();
        let mut texts = Vec::new();
        for round in 0..40 {
            // Random text can't be compressed.
            let text = random(8 << 10);
            first.publish(&[&text]);
            texts.push(text);
            if round == 20 {
                let stream = first.stream();
                let mut risk = stream.named("risk", Start::First).expect("named");
                for _ in 0..5 {
                    assert!(risk.next().expect("readable").is_some());
                }
                risk.reject("too large").expect("rejected");
                risk.done().expect("done");
            }
        }
        let second = Node::start(&server, &scratch, "b", Consistency::Quorum);
        second.wait_to_have(40);
        assert_eq!(second.events(), texts);
        assert_eq!(second.replication().status().url.as_deref(), Some("http://a"));
        second.replication().promote(LONG).expect("it leads");
        let stream = second.stream();
        let risk = stream.consumers().into_iter().find(|consumer| consumer.name == "risk").expect("copied");
        assert_eq!(risk.position, 5);
        let last = stream.publisher().publish("last").expect("published");
        assert_eq!(last.wait(), Ok(40));
    });
}

#[test]
#[ignore = "needs nats-server: ci/nats cargo test … -- --include-ignored"]
fn several_pages_of_dead_letters_reach_a_standby_and_a_new_replica() {
    within("several pages of dead letters reach a standby and a new replica", || {
        const LETTERS: usize = 60;
        let scratch = tempfile::tempdir().expect("a directory");
        let server = Server::start(scratch.path());
        let first = Node::start(&server, &scratch, "a", Consistency::Quorum);
        first.wait_to_lead();
        let standby = Node::start(&server, &scratch, "b", Consistency::Quorum);
        (0..LETTERS).for_each(|_| first.publish(&[&"x".repeat(50 << 10)]));
        standby.wait_to_have(LETTERS as i64);
        let mut risk = first.stream().named("risk", Start::First).expect("named");
        while risk.try_next().expect("readable").is_some() {
            risk.give_up("too large").expect("stored");
        }
        risk.done().expect("done");
        let has_all = |node: &Node| {
            let stream = node.stream();
            until("the position arrives", || {
                stream.consumers().iter().any(|it| it.name == "risk" && it.position == LETTERS as i64)
            });
            let mut events = Vec::new();
            stream
                .dead_letters()
                .expect("opened")
                .read(0, |it| events.push(it.event.sequence))
                .expect("read");
            assert!(events.iter().copied().eq(0..LETTERS as i64), "{events:?}");
        };
        has_all(&standby);
        // These events push the dead letters out of the log.
        (0..40).for_each(|_| first.publish(&[&random(8 << 10)]));
        let new = Node::start(&server, &scratch, "c", Consistency::Quorum);
        new.wait_to_have(LETTERS as i64 + 40);
        has_all(&new);
    });
}

#[test]
#[ignore = "needs nats-server: ci/nats cargo test … -- --include-ignored"]
fn a_former_leader_cuts_its_tail_after_a_long_absence() {
    within("a former leader cuts its tail after a long absence", || {
        let scratch = tempfile::tempdir().expect("a directory");
        let mut server = Server::start(scratch.path());
        let mut first = Node::start(&server, &scratch, "a", Consistency::Async);
        first.wait_to_lead();
        let second = Node::start(&server, &scratch, "b", Consistency::Async);
        first.publish(&["1", "2"]);
        second.wait_to_have(2);
        server.kill();
        first.publish(&["only here"]);
        first.kill();
        server.resume();
        second.wait_to_lead();
        second.publish(&["3"]);
        // Retention removes the record with which the second node took over.
        for next in 4..=43 {
            second.publish_random(1);
            second.wait_to_have(next);
        }

        // On a busy machine, it could otherwise take a pause of the leader for its failure.
        first.set_readiness(Readiness::Barred("it only catches up".to_owned()));
        first.resume(&server);
        first.wait_to_have(43);
        assert_eq!(first.events()[..3], ["1", "2", "3"]);
        assert!(first.events() == second.events(), "the events differ");
        let status = first.replication().status();
        assert_eq!((status.role, status.leader.as_deref()), (Role::Standby, Some("b")));
    });
}

#[test]
#[ignore = "needs nats-server: ci/nats cargo test … -- --include-ignored"]
fn saved_states_reach_a_standby_through_the_log() {
    within("saved states reach a standby through the log", || {
        let scratch = tempfile::tempdir().expect("a directory");
        let mut server = Server::start(scratch.path());
        server.keep = 64 << 20;
        // The last state reaches the standby only in a graceful handover.
        let first = Node::start(&server, &scratch, "a", Consistency::Quorum);
        first.wait_to_lead();
        let second = Node::start(&server, &scratch, "b", Consistency::Quorum);
        first.publish(&["1", "2"]);
        // The state is larger than a NATS message.
        let state = random(3 << 20);
        save(&first, &state);
        first.publish(&["3"]);
        check_state(&second, &state, 2);
        save(&second, "");
        check_state(&first, "", 3);
    });
}

#[test]
#[ignore = "needs nats-server: ci/nats cargo test … -- --include-ignored"]
fn a_state_that_is_too_large_for_the_log_is_a_problem() {
    within("a state that is too large for the log is a problem", || {
        let scratch = tempfile::tempdir().expect("a directory");
        let mut server = Server::start(scratch.path());
        let mut node = Node::start(&server, &scratch, "a", Consistency::Quorum);
        node.wait_to_lead();
        let state = random(100_000);
        save(&node, &state);
        let problem =
            node.replication().wait(LONG, |status| status.problem.is_some()).problem.expect("a problem");
        assert!(problem.contains("`book`") && problem.contains("`keep`"), "{problem}");
        node.publish(&["1"]);
        save(&node, "small");
        assert_eq!(node.replication().wait(LONG, |status| status.problem.is_none()).problem, None);

        // The error message suggests raising `keep`. Check that this also works for a log that already
        // exists.
        save(&node, &state);
        node.kill();
        server.keep = 1 << 20;
        node.resume(&server);
        node.wait_to_lead();
        assert_eq!(server.log_info().config.max_bytes, 1 << 20);
        check_state(&Node::start(&server, &scratch, "b", Consistency::Quorum), &state, 1);
    });
}

#[test]
#[ignore = "needs nats-server: ci/nats cargo test … -- --include-ignored"]
fn a_new_copy_gets_the_states_and_timers_of_removed_events() {
    within("a new copy gets the states and timers of removed events", || {
        let scratch = tempfile::tempdir().expect("a directory");
        let server = Server::start(scratch.path());
        let first = Node::start(&server, &scratch, "a", Consistency::Quorum);
        first.wait_to_lead();
        let mut publisher = first.stream().publisher();
        let tomorrow = SystemTime::now() + Duration::from_secs(86_400);
        publisher.publish_at(tomorrow, "wake me").expect("published").wait().expect("committed");
        while first.stream().first_sequence().expect("readable") == 0 {
            // Fire a timer. That makes the stream's internal consumers save their states, which lets
            // retention remove old events.
            publisher.publish_at(SystemTime::now(), "now").expect("published").wait().expect("committed");
            first.publish_random(100);
        }
        drop(publisher);
        let state = random(2 << 20);
        save(&first, &state);
        let next = first.stream().committed();

        let second = Node::start(&server, &scratch, "b", Consistency::Quorum);
        second.wait_to_have(next);
        assert!(second.stream().first_sequence().expect("readable") > 0);
        let timers = std::fs::read(scratch.path().join("b/timers")).expect("there are timers");
        assert!(timers.ends_with(b"wake me"), "the timer is missing");
        check_state(&second, &state, next);
    });
}

#[test]
#[ignore = "needs nats-server: ci/nats cargo test … -- --include-ignored"]
fn a_restarted_leader_keeps_a_state_that_is_newer_than_the_logs() {
    within("a restarted leader keeps a state that is newer than the log's", || {
        let scratch = tempfile::tempdir().expect("a directory");
        let server = Server::start(scratch.path());
        let mut first = Node::start(&server, &scratch, "a", Consistency::Quorum);
        first.wait_to_lead();
        let place = scratch.path().join("a/replica.json");
        let early_place = std::fs::read(&place).expect("it is stored");
        let mut second = Node::start(&server, &scratch, "b", Consistency::Quorum);
        first.publish(&["1"]);
        save(&first, "old");
        until("the log has it", || scratch.path().join("b/consumers/book/snapshot").exists());
        second.kill();
        first.publish(&["2"]);
        // The state is too large for the log.
        let state = random(100_000);
        save(&first, &state);
        first.kill();
        // A crash leaves a checkpoint that is up to a second old, so the node rereads its own records.
        std::fs::write(&place, early_place).expect("it is written");
        first.resume(&server);
        check_state(&first, &state, 2);
    });
}
