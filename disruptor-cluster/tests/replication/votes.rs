//! Which replicas may elect a leader, and what that leader must have.

use std::fs;
use std::process::Command;

use disruptor_cluster::replication::{Consistency, Role};
use disruptor_engine::{GroupOptions, Start, Stream};
use testkit::{LONG, until, within};

use crate::nodes::{Node, options, random};
use crate::recovery::{copy, three, wait_for_problem};
use crate::servers::Server;

/// Checks that two replicas elect no leader while only `a`, which is down, has the acknowledged events.
fn lose_events_of_a_voter(has_backup: bool) {
    let scratch = tempfile::tempdir().expect("a directory");
    let (mut server, path) = (Server::start(scratch.path()), |name| scratch.path().join(name));
    let [mut a, mut b, mut c] = three(&server, &scratch);
    b.kill();
    copy(&path("b"), &path("backup"));
    b.resume(&server);
    c.kill();
    a.lead();
    // The log holds only the last few of these events.
    a.publish_random(20);
    a.kill();
    b.kill();
    if has_backup {
        copy(&path("backup"), &path("b"));
    } else {
        // An emptied replica is recognized even without the log.
        // A killed node may still be storing its checkpoint.
        until("it is removed", || fs::remove_dir_all(path("b")).is_ok());
        fs::create_dir(path("b")).expect("it is created");
        let place = fs::read_to_string(path("backup/replica.json")).expect("it is there");
        let mut place: serde_json::Value = serde_json::from_str(&place).expect("JSON");
        place["instance"] = 1.into();
        fs::write(path("b/replica.json"), place.to_string()).expect("it is written");
        server.kill();
        fs::remove_dir_all(path("nats")).expect("it is removed");
        server.resume();
    }
    b.resume(&server);
    c.resume(&server);
    let words = if has_backup { "lacks events" } else { "too few replicas" };
    until("one of them refuses to lead", || {
        let statuses = [&b, &c].map(|node| node.replication().status());
        assert!(statuses.iter().all(|status| status.role == Role::Standby), "{statuses:?}");
        statuses.iter().any(|it| it.problem.as_ref().is_some_and(|it| it.contains(words)))
    });
    a.resume(&server);
    until("all three vote", || b.replication().details().voters.len() == 3);
    b.wait_to_have(20);
    c.wait_to_have(20);
    assert!(b.events() == a.events(), "the events differ");
}

#[test]
#[ignore = "needs nats-server: ci/nats cargo test … -- --include-ignored"]
fn a_restored_disk_elects_no_leader_that_lacks_events() {
    within("a restored disk elects no leader that lacks events", || lose_events_of_a_voter(true));
}

#[test]
#[ignore = "needs nats-server: ci/nats cargo test … -- --include-ignored"]
fn a_replaced_disk_elects_no_leader_that_lacks_events() {
    within("a replaced disk elects no leader that lacks events", || lose_events_of_a_voter(false));
}

#[test]
#[ignore = "needs nats-server: ci/nats cargo test … -- --include-ignored"]
fn a_confirmed_note_survives_a_crash_of_all_nodes_and_the_loss_of_the_log() {
    within("a confirmed note survives a crash of all nodes and the loss of the log", || {
        let scratch = tempfile::tempdir().expect("a directory");
        let (mut server, path) = (Server::start(scratch.path()), |name: &str| scratch.path().join(name));
        let [mut a, mut b, mut c] = three(&server, &scratch);
        a.publish(&["1"]);
        c.wait_to_have(1);
        c.kill();
        a.stream().save_note("skips", b"0").expect("saved");
        assert!(a.stream().wait_for_notes(LONG));
        // Unlike `kill`, a crash wouldn't let the node store its checkpoint once more.
        let place = fs::read(path("b/replica.json")).expect("it is there");
        server.kill();
        a.kill();
        b.kill();
        fs::write(path("b/replica.json"), place).expect("it is written");
        fs::remove_dir_all(path("nats")).expect("it is removed");
        server.resume();
        c.resume(&server);
        wait_for_problem(&c, "too few replicas");
        b.resume(&server);
        c.lead();
        assert_eq!(c.stream().note("skips").expect("readable").as_deref(), Some(&b"0"[..]));
    });
}

#[test]
#[ignore = "needs nats-server: ci/nats cargo test … -- --include-ignored"]
fn a_leader_whose_disk_was_rolled_back_gets_its_notes_from_the_log() {
    within("a leader whose disk was rolled back gets its notes from the log", || {
        let scratch = tempfile::tempdir().expect("a directory");
        let (server, path) = (Server::start(scratch.path()), |name: &str| scratch.path().join(name));
        let [mut a, _b, _c] = three(&server, &scratch);
        let save = |value: &[u8]| {
            a.stream().save_note("acks", value).expect("saved");
            assert!(a.stream().wait_for_notes(LONG));
        };
        save(b"old");
        // A temporary file may vanish while it is copied.
        until("the disk is copied", || {
            Command::new("cp")
                .arg("-aT")
                .args([path("a"), path("backup")])
                .status()
                .is_ok_and(|it| it.success())
        });
        save(b"new");
        a.kill();
        copy(&path("backup"), &path("a"));
        a.resume(&server);
        a.lead();
        assert_eq!(a.stream().note("acks").expect("readable").as_deref(), Some(&b"new"[..]));
    });
}

#[test]
#[ignore = "needs nats-server: ci/nats cargo test … -- --include-ignored"]
fn a_note_that_is_larger_than_the_log_is_replicated_and_blocks_no_ack() {
    within("a note that is larger than the log is replicated", || {
        let scratch = tempfile::tempdir().expect("a directory");
        let server = Server::start(scratch.path());
        let [mut a, b, c] = three(&server, &scratch);
        let note = random(2 * server.keep as usize);
        a.publish(&["1", "2"]);
        let group = a.stream().create_group("work", &Default::default(), Start::First).expect("created");
        let lease = group.pull(1).expect("pulled").lease();
        a.stream().save_note("large", note.as_bytes()).expect("saved");
        // A service's snapshot is left out instead, and holds nothing back either.
        a.stream().save_note("snapshot-0", note.as_bytes()).expect("saved");
        until("the ack is confirmed", || group.ack(&[0], Some(lease)).is_ok());
        drop(group);
        a.kill();
        let leader = || [&b, &c].into_iter().find(|node| node.replication().status().role == Role::Leader);
        until("a standby leads", || leader().is_some());
        let stream = leader().expect("it still leads").stream();
        assert!(stream.note("large").expect("readable") == Some(note.into_bytes()), "the note differs");
        assert_eq!(stream.group("work").expect("replicated").info().position, 1);
    });
}

#[test]
#[ignore = "needs nats-server: ci/nats cargo test … -- --include-ignored"]
fn disks_keep_their_votes_under_new_names() {
    within("disks keep their votes under new names", || {
        let scratch = tempfile::tempdir().expect("a directory");
        let server = Server::start(scratch.path());
        let mut nodes = three(&server, &scratch);
        nodes[0].publish(&["1"]);
        nodes.iter_mut().for_each(Node::kill);
        for (node, name) in nodes.iter_mut().zip(["x", "y", "z"]) {
            node.name = name;
            node.resume(&server);
        }
        nodes[2].lead();
        nodes[2].publish(&["2"]);
        assert_eq!(nodes[2].events(), ["1", "2"]);
        until("the voters have their new names", || {
            let mut voters = nodes[2].replication().details().voters;
            voters.sort();
            voters == ["x", "y", "z"]
        });
    });
}

#[test]
#[ignore = "needs nats-server: ci/nats cargo test … -- --include-ignored"]
fn a_blocked_leader_stops_calling_itself_the_leader() {
    within("a blocked leader stops calling itself the leader", || {
        let scratch = tempfile::tempdir().expect("a directory");
        let server = Server::start(scratch.path());
        let a = Node::start(&server, &scratch, "a", Consistency::Quorum);
        a.wait_to_lead();
        a.while_blocked(|| {
            until("its status expires", || !a.replication().is_available());
            wait_for_problem(&a, "blocked");
        });
        a.wait_to_lead();
    });
}

#[test]
#[ignore = "needs nats-server: ci/nats cargo test … -- --include-ignored"]
fn a_standby_that_restarts_between_the_chunks_of_a_note_gets_the_note() {
    within("a restarted standby gets the note", || {
        let scratch = tempfile::tempdir().expect("a directory");
        let mut server = Server::start(scratch.path());
        server.keep = 64 << 20;
        let a = Node::start(&server, &scratch, "a", Consistency::Quorum);
        a.wait_to_lead();
        let mut b = Node::start(&server, &scratch, "b", Consistency::Quorum);
        // The log has room for only one of the two chunks.
        server.limit_log(800 << 10);
        let note = random(1 << 20);
        a.stream().save_note("large", note.as_bytes()).expect("saved");
        until("the log has a chunk", || server.log_info().state.bytes > 400 << 10);
        let last = server.log_info().state.last_sequence;
        until("the checkpoint is past the chunk", || {
            let place = fs::read(scratch.path().join("b/replica.json")).unwrap_or_default();
            serde_json::from_slice::<serde_json::Value>(&place)
                .is_ok_and(|it| it["log"].as_u64() >= Some(last))
        });
        b.kill();
        b.resume(&server);
        server.limit_log(server.keep.cast_signed());
        until("the standby has the note", || {
            b.stream().note("large").is_ok_and(|it| it.as_deref() == Some(note.as_bytes()))
        });
    });
}

/// Checks that the changes to groups and notes that only a former leader's disk has never take effect.
fn undo_uncommitted_changes(is_log_lost: bool) {
    let scratch = tempfile::tempdir().expect("a directory");
    let mut server = Server::start(scratch.path());
    let [mut a, b, _c] = three(&server, &scratch);
    let defaults = GroupOptions::default();
    let large = random(300 << 10);
    a.publish(&["1"]);
    a.stream().create_group("acked", &defaults, Start::First).expect("created");
    a.stream().create_group("deleted", &defaults, Start::First).expect("created");
    a.stream().save_note("changed", large.as_bytes()).expect("saved");
    assert!(a.stream().wait_for_notes(LONG));
    a.kill();

    let unreplicated = options().open(scratch.path().join("a")).expect("opened");
    change_groups_and_notes(&unreplicated);
    unreplicated.close();
    if is_log_lost {
        server.kill();
        fs::remove_dir_all(scratch.path().join("nats")).expect("it is removed");
        server.resume();
    }
    b.lead();
    b.stream().save_note("later", b"1").expect("saved");
    assert!(b.stream().wait_for_notes(LONG));
    a.resume(&server);
    a.lead();

    let stream = a.stream();
    let groups: Vec<_> = stream.groups().into_iter().map(|group| (group.name, group.position)).collect();
    assert_eq!(groups, [("acked".to_owned(), 0), ("deleted".to_owned(), 0)]);
    assert_eq!(stream.note("created").expect("readable"), None);
    assert!(stream.note("changed").expect("readable").is_some_and(|note| note == large.as_bytes()));
    assert!(stream.note("later").expect("readable").is_some());
}

fn change_groups_and_notes(stream: &Stream) {
    let group = stream.group("acked").expect("it exists");
    group.ack(&group.pull(1).expect("pulled").sequences(), None).expect("acknowledged");
    stream.remove_group("deleted").expect("removed");
    stream.create_group("created", &GroupOptions::default(), Start::First).expect("created");
    stream.save_note("created", b"1").expect("saved");
    stream.save_note("changed", b"1").expect("saved");
}

#[test]
#[ignore = "needs nats-server: ci/nats cargo test … -- --include-ignored"]
fn a_former_leader_that_reads_the_log_undoes_its_uncommitted_changes() {
    within("a former leader reads the log", || undo_uncommitted_changes(false));
}

#[test]
#[ignore = "needs nats-server: ci/nats cargo test … -- --include-ignored"]
fn a_former_leader_that_gets_a_snapshot_undoes_its_uncommitted_changes() {
    within("a former leader gets a snapshot", || undo_uncommitted_changes(true));
}
