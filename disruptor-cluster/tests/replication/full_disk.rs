//! Replicas whose disks fill up while a group lags.

#[path = "../../../disruptor-journal/tests/common/small_disk.rs"]
mod small_disk;

use std::time::Duration;

use disruptor_cluster::replication::Role;
use disruptor_engine::{GroupOptions, Start, Stream};
use testkit::{until, within};

use self::small_disk::SmallDisk;
use crate::nodes::Node;
use crate::recovery::three;
use crate::servers::Server;

const DISK_BYTES: u64 = 9 << 20;
const EVENT_BYTES: usize = 60 << 10;

fn leader(nodes: &[Node]) -> Option<Stream> {
    nodes.iter().find(|node| node.replication().status().role == Role::Leader).map(Node::stream)
}

/// Publishes an event unless an earlier one is uncommitted, like a client that waits for its response.
fn publish(stream: &Stream) -> bool {
    stream.committed() == stream.next_sequence()
        && stream
            .publisher()
            .publish(&vec![7; EVENT_BYTES][..])
            .is_ok_and(|receipt| receipt.wait_within(Duration::from_secs(1)).is_ok())
}

/// Fills the disks of these nodes, lets the group catch up, and waits until all nodes store events again.
fn fill_and_heal(small: &[&str]) {
    let scratch = tempfile::tempdir().expect("a directory");
    let mount = |name: &&str| SmallDisk::mount(&scratch.path().join(name), DISK_BYTES);
    let Some(_disks) = small.iter().map(mount).collect::<Option<Vec<_>>>() else { return };
    let mut server = Server::start(scratch.path());
    server.keep = 64 << 20;
    let nodes = three(&server, &scratch);
    let options = GroupOptions::default().ack_wait(Duration::from_secs(1)).attempts(1_000);
    nodes[0].stream().create_group("work", &options, Start::First).expect("created");
    let end = (DISK_BYTES as usize / EVENT_BYTES) as i64 + 20;
    let warns = |node: &Node| node.replication().details().warning.is_some_and(|it| it.contains("is full"));
    until("the leader refuses events, or is ahead of the full replica", || {
        let Some(stream) = leader(&nodes) else { return false };
        while stream.committed() < end && publish(&stream) {}
        stream.committed() == end || nodes.iter().any(warns)
    });
    assert_eq!(nodes.iter().any(warns), small.len() > 1);
    until("every replica has more events than its disk can hold", || {
        if let Some(stream) = leader(&nodes) {
            let _ = stream.group("work").and_then(|group| group.ack(&group.pull(100)?.sequences(), None));
            stream.maintain_groups();
            while stream.committed() < end && publish(&stream) {}
        }
        nodes.iter().all(|node| node.replication().status().next >= end)
    });
}

#[test]
#[ignore = "needs nats-server: ci/nats cargo test … -- --include-ignored"]
fn a_standby_with_a_full_disk_heals_once_the_group_has_caught_up() {
    within("a full standby heals", || fill_and_heal(&["c"]));
}

#[test]
#[ignore = "needs nats-server: ci/nats cargo test … -- --include-ignored"]
fn acks_go_on_while_the_disks_of_a_majority_are_full() {
    within("a full majority heals", || fill_and_heal(&["b", "c"]));
}

#[test]
#[ignore = "needs nats-server: ci/nats cargo test … -- --include-ignored"]
fn acks_go_on_while_all_disks_are_full() {
    within("all full replicas heal", || fill_and_heal(&["a", "b", "c"]));
}
