//! Calls to the leader of a group, which may be this node's own replica.

use std::io;
use std::time::Duration;

use disruptor_engine::Sequence;

use super::node::Node;
use super::replica::LEADER_TIMEOUT;
use crate::raft::formats::message::{Reply, Rpc};
use crate::raft::formats::types::Key;
use crate::raft::transport::link::unexpected;

const LEADER_POLL_INTERVAL: Duration = Duration::from_millis(5);

impl Node {
    /// Repeats a harmless call until it succeeds, and returns the sequence in the reply.
    pub(crate) async fn call_leader(&self, key: &Key, call: impl Fn() -> Rpc) -> io::Result<Sequence> {
        let attempt = || async {
            let replica = self.replica(key)?;
            if replica.leading().is_some() {
                return replica.respond(self, &self.endpoint.member(), call()).await;
            }
            replica.call(&*replica.leader()?, call()).await
        };
        let mut last_error = io::Error::other("its leader doesn't reach a majority");
        let attempts = async {
            loop {
                match attempt().await {
                    Ok(Reply::Sequence(sequence)) => return sequence,
                    other => last_error = other.err().unwrap_or_else(unexpected),
                }
                tokio::time::sleep(LEADER_POLL_INTERVAL).await;
            }
        };
        tokio::time::timeout(LEADER_TIMEOUT, attempts).await.map_err(|_| last_error)
    }
}
