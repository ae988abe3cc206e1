//! Calls to a group's leader, which may be this node's own replica.

use std::io;
use std::time::Duration;

use disruptor_engine::Sequence;

use super::node::Node;
use super::replica::LEADER_TIMEOUT;
use crate::raft::formats::message::{Call, Reply};
use crate::raft::formats::types::Key;
use crate::raft::transport::link::unexpected;

const LEADER_POLL_INTERVAL: Duration = Duration::from_millis(5);

impl Node {
    /// Repeats a call to a group's leader until it succeeds, and returns the sequence in the reply. Fails
    /// after `LEADER_TIMEOUT`. The call must be harmless to repeat.
    pub(crate) async fn call_leader(&self, key: &Key, call: impl Fn() -> Call) -> io::Result<Sequence> {
        let mut last_error = io::Error::other("its leader doesn't reach a majority");
        let attempts = async {
            loop {
                match self.call_leader_once(key, &call).await {
                    Ok(Reply::Sequence(sequence)) => return sequence,
                    Ok(_) => last_error = unexpected(),
                    Err(error) => last_error = error,
                }
                tokio::time::sleep(LEADER_POLL_INTERVAL).await;
            }
        };
        // After a timeout, the last attempt's error says more than the timeout itself.
        tokio::time::timeout(LEADER_TIMEOUT, attempts).await.or(Err(last_error))
    }

    async fn call_leader_once(&self, key: &Key, call: &impl Fn() -> Call) -> io::Result<Reply> {
        let replica = self.replica(key)?;
        if replica.leading().is_some() {
            return replica.respond(self, &self.endpoint.member(), call()).await;
        }
        replica.call(&*replica.leader()?, call()).await
    }
}
