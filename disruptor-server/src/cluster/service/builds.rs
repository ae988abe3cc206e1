//! Lets a service's leader learn which build each voter runs.
//!
//! A request is [`wire::BUILD`], and then the names of the service and the voter, encoded with `postcard`,
//! and the build. The response is empty: a standby repeats the request until its copy of the leader's record
//! has its build.

use std::time::Duration;

use crate::cluster::{Cluster, wire};
use crate::services::ServiceHost;

const TIMEOUT: Duration = Duration::from_millis(250);

/// Tells the service who its voters are, and the leader which build this standby runs.
pub(super) fn share(cluster: &Cluster, host: &ServiceHost) {
    let Some(details) = cluster.details(&host.name) else { return };
    // A server that is catching up must read the same log before it votes.
    host.backend.set_voters(cluster.node(), details.members);
    if let Some(leader) = cluster.other_leader(&host.name)
        && let Some(build) = host.backend.unrecorded_build(cluster.node())
    {
        let request = [wire::message(wire::BUILD, &(&host.name, cluster.node())), build].concat();
        drop(cluster.raft.request(&leader, request, TIMEOUT));
    }
}

pub(in crate::cluster) fn respond(cluster: &Cluster, request: &[u8]) -> Vec<u8> {
    if let Ok(((service, voter), build)) = postcard::take_from_bytes::<(&str, &str)>(request)
        && let Some(host) = cluster.pipelines.kinds().services.get(service)
    {
        host.backend.note_build(voter, build);
    }
    Vec::new()
}
