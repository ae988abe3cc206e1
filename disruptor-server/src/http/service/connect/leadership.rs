//! Ends a service's connections that have heartbeats, if no Raft majority confirms that this server leads.
//!
//! A leader that is cut off, or whose disk hangs, may be replaced without noticing. The new leader then gives
//! each session a *grace period* in which its client must reconnect. If the old leader kept sending
//! heartbeats, its clients would stay with it, get no answers, and lose their sessions.

use std::sync::Arc;
use std::time::{Duration, Instant};

use disruptor_cluster::replication::Role;

use super::Peer;
use crate::cluster::Cluster;
use crate::http::problem::ApiError;
use crate::services::ServiceHost;
use crate::util::lock;

/// Fails if this server has waited for a quarter of `silence` for a majority to confirm that it leads.
/// Without a Raft cluster, this always succeeds. `Silence::for_leadership` derives `silence` from how long
/// the connection's two sides may send nothing.
///
/// Call this periodically, because it also starts the checks: one at a time, and at most ten per `silence`.
/// All connections to the service share these checks.
pub(super) fn confirm(peer: &Peer, silence: Duration) -> Result<(), ApiError> {
    let Some(cluster) = peer.app.cluster.as_ref().filter(|cluster| cluster.is_raft()) else { return Ok(()) };
    let mut check = lock(&peer.service.leader_check);
    let now = Instant::now();
    // Store this for `doubt`, which calls this function for connections that are still being opened.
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
    // For a replicated service, `read_index` succeeds only if a majority confirms the leader. The index
    // itself isn't needed.
    let read = tokio::time::timeout(timeout, cluster.read_index(&service.name)).await;
    // The confirmed leader might be another server, so check this server's role too. A service that isn't
    // replicated has no status, and counts as led by this server.
    let leads = cluster.status(&service.name).is_none_or(|status| status.role == Role::Leader);
    let mut check = lock(&service.leader_check);
    check.is_running = false;
    if leads && matches!(read, Ok(Ok(_))) {
        check.unconfirmed_since = None;
    }
}

/// Calls [`confirm`] periodically until it fails, and returns its error. The caller races this against
/// opening a session's connection, so that the client doesn't spend its grace period waiting for a server
/// that may no longer lead.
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
