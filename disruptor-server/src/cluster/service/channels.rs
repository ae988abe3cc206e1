//! Brings the requests of a service's couriers to the server that leads their receiver.

use std::sync::Arc;
use std::time::Duration;

use disruptor_service::__private::Relay;

use crate::cluster::Cluster;
use crate::cluster::relay::encode;

/// The first byte of a request, and of its response. In the request, the receiver's name follows, encoded with
/// postcard. The rest of both belongs to the services.
pub(in crate::cluster) const FORMAT: u8 = 8;

/// Longer than a receiver waits for its log, so that its reason arrives.
const TIMEOUT: Duration = Duration::from_secs(4);

pub(in crate::cluster) fn relay(cluster: &Arc<Cluster>) -> Relay {
    let cluster = Arc::downgrade(cluster);
    Arc::new(move |service, request| {
        let cluster = cluster.upgrade().ok_or("the server is stopping")?;
        cluster.relay_messages(service, request)
    })
}

impl Cluster {
    fn relay_messages(&self, service: &str, request: &[u8]) -> Result<Vec<u8>, String> {
        let leader = self.status(service).and_then(|status| status.leader);
        // This server is named for a moment while it reopens its replica.
        let leader = leader.filter(|leader| leader != self.node()).ok_or("the receiver has no leader")?;
        let mut bytes = encode(&service, vec![FORMAT]);
        bytes.extend_from_slice(request);
        match self.backend().request(&leader, bytes, TIMEOUT) {
            Ok(Some(response)) if response.first() == Some(&FORMAT) => Ok(response[1..].to_vec()),
            Ok(Some(_)) => {
                Err(format!("the receiver's leader `{leader}` is stopping, or has an older build"))
            }
            Ok(None) => Err(format!("the receiver's leader `{leader}` is down")),
            Err(error) => Err(format!("the receiver's leader `{leader}` doesn't answer: {error}")),
        }
    }

    pub(in crate::cluster) fn receive_messages(&self, request: &[u8]) -> Vec<u8> {
        let Ok((service, request)) = postcard::take_from_bytes::<&str>(request) else { return Vec::new() };
        match self.pipelines.kinds().services.get(service) {
            Some(host) => [vec![FORMAT], host.backend.receive(request)].concat(),
            None => Vec::new(),
        }
    }
}
