//! Calls to the leader of a Raft group, which may be this node's own replica. A *call* here is a request
//! between the replicas of a group, not a service's call.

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
    /// Repeats a call to the leader of the group `key` until it succeeds, and returns the sequence in the
    /// reply. Fails after `LEADER_TIMEOUT`. `call` builds the request anew for each attempt. The request must
    /// be harmless to repeat.
    pub(crate) async fn call_leader(&self, key: &Key, call: impl Fn() -> Call) -> io::Result<Sequence> {
        // This error is returned if not even the first attempt ends before the timeout.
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
        tokio::time::timeout(LEADER_TIMEOUT, attempts).await.map_err(|_elapsed| last_error)
    }

    async fn call_leader_once(&self, key: &Key, call: &impl Fn() -> Call) -> io::Result<Reply> {
        let replica = self.replica(key)?;
        if replica.leading().is_some() {
            // This node leads, so it answers the call itself, with itself as the caller.
            return replica.respond(self, &self.endpoint.member(), call()).await;
        }
        replica.call(&*replica.leader()?, call()).await
    }
}
