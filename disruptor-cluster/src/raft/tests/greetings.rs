//! What a node makes of the response to its greeting.

use std::sync::Arc;
use std::time::Duration;

use tokio::io::AsyncWriteExt;
use tokio::runtime::Handle;
use tokio::time::sleep;

use super::machines::{Machine, Network};
use super::servers::settings;
use crate::raft::running::node::Node;
use crate::raft::transport::greeting::{Greeting, read_greeting, write_greeting};
use crate::raft::world::{Socket, World};

/// Enough for a write to a simulated disk, or for a message to arrive.
const STEP_TIME: Duration = Duration::from_millis(10);

/// A connection on which a node has greeted, and waits for the response.
struct Greeted {
    socket: Socket,
    greeting: Greeting,
}

impl Greeted {
    async fn accept(peer: &Machine) -> Self {
        let opening = peer.accept().await.expect("accepted");
        let mut socket = opening.await.expect("opened");
        let greeting = read_greeting(&mut socket).await.expect("a greeting");
        Self { socket, greeting }
    }

    async fn call_outdated(mut self) {
        let mut response = Greeting { name: "b".to_owned(), is_outdated: true, ..self.greeting };
        response.lineage.disk ^= 1;
        write_greeting(&mut self.socket, &response).await.expect("written");
        sleep(STEP_TIME).await;
    }
}

#[tokio::test(start_paused = true)]
async fn only_a_greeting_that_is_still_current_can_cost_a_disk_its_id() {
    let directory = tempfile::tempdir().expect("created");
    let network = Arc::<Network>::default();
    let peer = network.boot("b", 0);
    let settings = settings("a", &["b"], directory.path());
    let (node, _list) = Node::start(settings, network.boot("a", 0), Handle::current()).expect("started");
    let identity = &node.endpoint.identity;
    let original_id = identity.id();

    let slow = Greeted::accept(&peer).await;
    // Five other peers appear, and each makes the node write a new stamp.
    for disk in 1..=5 {
        identity.remember_stamp(disk, identity.stamp());
        sleep(STEP_TIME).await;
    }
    slow.call_outdated().await;
    assert_eq!(identity.id(), original_id);

    Greeted::accept(&peer).await.call_outdated().await;
    assert_ne!(identity.id(), original_id);
}

#[tokio::test(start_paused = true)]
async fn a_peer_with_another_wire_version_is_refused_with_the_step_to_take() {
    let directory = tempfile::tempdir().expect("created");
    let network = Arc::<Network>::default();
    let peer = network.boot("b", 0);
    let settings = settings("a", &["b"], directory.path());
    let (node, _list) = Node::start(settings, network.boot("a", 0), Handle::current()).expect("started");

    let mut greeted = Greeted::accept(&peer).await;
    greeted.socket.write_all(b"DPRaft\0\x02").await.expect("written");
    sleep(STEP_TIME).await;
    assert!(node.endpoint.peers.all().is_empty());
    let [refusal] = &node.endpoint.peers.refusals()[..] else { panic!("one peer is refused") };
    assert!(
        refusal.contains("another wire version") && refusal.contains("stop all servers, then start all"),
        "{refusal}"
    );
}
