//! Notices that another server leads while this one can't tell, because it is cut off or its disk hangs. The
//! grace periods have begun there, so heartbeats from here would cost the clients their sessions, and keep them
//! from the server that can answer their calls.

use std::sync::Arc;
use std::time::{Duration, Instant};

use disruptor_cluster::replication::Role;

use super::Peer;
use crate::cluster::Cluster;
use crate::http::problem::ApiError;
use crate::services::ServiceHost;
use crate::util::lock;

/// Fails if a majority has been asked to confirm this leader, and hasn't done so for a quarter of `silence`,
/// which comes from `Silence::for_leadership`. Call this at every tick, because it also does the asking.
pub(super) fn confirm(peer: &Peer, silence: Duration) -> Result<(), ApiError> {
    let Some(cluster) = peer.app.cluster.as_ref().filter(|cluster| cluster.is_raft()) else { return Ok(()) };
    let mut check = lock(&peer.service.leader_check);
    let now = Instant::now();
    check.silence = Some(silence);

    let since_last_check = check.began.map_or(Duration::MAX, |began| now - began);
    let is_check_due = !check.is_running && since_last_check >= silence / 10;
    if is_check_due {
        // Checks run only while there are connections. After a long gap, an earlier failure no longer counts.
        if since_last_check >= 2 * silence {
            check.unconfirmed_since = None;
        }
        // The leader counts as unconfirmed until `ask_majority` succeeds and clears this.
        check.unconfirmed_since.get_or_insert(now);
        check.is_running = true;
        check.began = Some(now);
        tokio::spawn(ask_majority(Arc::clone(cluster), Arc::clone(&peer.service), silence));
    }

    let is_overdue = check.unconfirmed_since.is_some_and(|since| now - since >= silence / 4);
    if is_overdue {
        return Err(ApiError::later("no majority confirms this leader").help("connect to another server"));
    }
    Ok(())
}

/// Asks a majority to confirm that this server leads, and records the result in the service's `leader_check`.
async fn ask_majority(cluster: Arc<Cluster>, service: Arc<ServiceHost>, timeout: Duration) {
    let read = tokio::time::timeout(timeout, cluster.read_index(&service.name)).await;
    let leads = cluster.status(&service.name).is_none_or(|status| status.role == Role::Leader);
    let mut check = lock(&service.leader_check);
    check.is_running = false;
    if leads && matches!(read, Ok(Ok(_))) {
        check.unconfirmed_since = None;
    }
}

/// Waits until this server may no longer lead, and returns the error from [`confirm`]. A client that resumes
/// a session must not spend its grace period waiting for such a server.
pub(super) async fn doubt(peer: &Peer) -> ApiError {
    // Use the `silence` of the connection that last called `confirm`. If none has, wait forever.
    let Some(silence) = lock(&peer.service.leader_check).silence else { return std::future::pending().await };
    loop {
        tokio::time::sleep(silence / 10).await;
        if let Err(failure) = confirm(peer, silence) {
            return failure;
        }
    }
}
