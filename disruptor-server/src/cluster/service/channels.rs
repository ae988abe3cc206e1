//! Brings the requests of a service's couriers to the server that leads their receiver. A *courier* is a
//! thread of the sending service, which delivers the messages of a channel.
//!
//! This only carries bytes, and keeps no state. A request that fails may or may not have arrived, and the
//! leader may change while it travels. Both are safe: the sender keeps each message in its outbox until the
//! receiver has logged it, and the receiver recognises a repeated message by its number. So an error here is
//! only the reason that the channel's status shows until the courier's next attempt.
//!
//! A request is [`wire::CHANNELS`] and the receiver's name, which is encoded with `postcard`. A response
//! begins with the same byte. The rest of both belongs to the services.

use std::sync::Arc;
use std::time::Duration;

use disruptor_service::__private::Relay;

use crate::cluster::{Cluster, wire};

/// Longer than a receiver waits for its log. If that wait times out, the sender therefore gets the receiver's
/// reason, and not a timeout of its own.
const TIMEOUT: Duration = Duration::from_secs(4);

/// Returns the function that a service calls to send messages to another service, if a different server leads
/// that receiver.
pub(in crate::cluster) fn relay(cluster: &Arc<Cluster>) -> Relay {
    // The service keeps this function, which must not keep the cluster alive.
    let cluster = Arc::downgrade(cluster);
    Arc::new(move |service, request| {
        let cluster = cluster.upgrade().ok_or("the server is stopping")?;
        let relayed = cluster.relay_messages(service, request);
        if let Err(reason) = &relayed {
            tracing::debug!(receiver = service, reason, "messages weren't relayed");
        }
        relayed
    })
}

impl Cluster {
    /// Sends a request with a channel's messages to the server that leads the receiving `service`. Returns
    /// that service's response, or the reason why there is none.
    fn relay_messages(&self, service: &str, request: &[u8]) -> Result<Vec<u8>, String> {
        let leader = self.other_leader(service).ok_or("the receiver has no leader")?;
        let mut bytes = wire::message(wire::CHANNELS, &service);
        bytes.extend_from_slice(request);
        match self.raft.request(&leader, bytes, TIMEOUT) {
            // Only a response that begins with `wire::CHANNELS` comes from the receiving service.
            Ok(Some(response)) if response.first() == Some(&wire::CHANNELS) => Ok(response[1..].to_vec()),
            Ok(Some(_)) => {
                Err(format!("the receiver's leader `{leader}` is stopping, or has an older build"))
            }
            // No server with the leader's name serves requests.
            Ok(None) => Err(format!("the receiver's leader `{leader}` is down")),
            Err(error) => Err(format!("the receiver's leader `{leader}` doesn't answer: {error}")),
        }
    }

    /// Passes the messages from another server's `relay_messages` to the receiving service, and returns the
    /// response. `request` lacks its first byte, `wire::CHANNELS`.
    ///
    /// The response is empty if the request is invalid, or if this program has no such service.
    pub(in crate::cluster) fn receive_messages(&self, request: &[u8]) -> Vec<u8> {
        let Ok((service, messages)) = postcard::take_from_bytes::<&str>(request) else { return Vec::new() };
        match self.pipelines.kinds().services.get(service) {
            Some(host) => [vec![wire::CHANNELS], host.backend.receive(messages)].concat(),
            None => Vec::new(),
        }
    }
}
