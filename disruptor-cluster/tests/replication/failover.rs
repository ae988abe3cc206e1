//! Standbys take over as soon as the leader's process has exited.

use disruptor_cluster::replication::{Consistency, Role};
use testkit::{LONG, until, within};

use crate::nodes::Node;
use crate::servers::Server;

#[test]
#[ignore = "needs nats-server: ci/nats cargo test … -- --include-ignored"]
fn standbys_take_over_from_an_exited_leader_before_the_lease_expires() {
    within("standbys take over from an exited leader before the lease expires", || {
        let scratch = tempfile::tempdir().expect("a directory");
        let mut server = Server::start(scratch.path());
        // The test gives up long before this lease expires.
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
