//! Ends a service's connections that have heartbeats, if no Raft majority confirms that this server leads.
//!
//! A leader that is cut off, or whose disk hangs, may be replaced without noticing. The new leader then gives
//! each session a grace period in which its client must reconnect. If the old leader kept sending heartbeats,
//! its clients would stay with it, get no answers, and lose their sessions.

use std::sync::Arc;
use std::time::{Duration, Instant};

use disruptor_cluster::replication::Role;

use super::ClientContext;
use crate::cluster::Cluster;
use crate::http::problem::{ApiError, Result};
use crate::services::ServiceHost;
use crate::util::lock;

/// Fails if this server has waited for `silence / 4` for a Raft majority to confirm that it still leads.
/// Without a cluster, this always succeeds.
///
/// `silence` is a time limit that the calling connection derives from its heartbeat timeouts. Call this
/// regularly, because it also starts the background checks that ask the majority.
pub(super) fn confirm(client_context: &ClientContext, silence: Duration) -> Result {
    let Some(cluster) = &client_context.app.cluster else { return Ok(()) };
    // All connections to the service share the checks.
    let mut check = lock(&client_context.service.leader_check);
    let now = Instant::now();
    // `wait_until_unconfirmed` uses this for new connections, which have no `silence` of their own yet.
    check.silence = Some(silence);

    let since_last_check = check.began.map_or(Duration::MAX, |began| now - began);
    if !check.is_running && since_last_check >= silence / 10 {
        // Checks run only while there are connections, so the last check may be long ago. A failure from
        // that long ago no longer counts.
        if since_last_check >= 2 * silence {
            check.unconfirmed_since = None;
        }
        // The leader counts as unconfirmed until `ask_majority` succeeds and clears this.
        check.unconfirmed_since.get_or_insert(now);
        check.is_running = true;
        check.began = Some(now);
        tokio::spawn(ask_majority(Arc::clone(cluster), Arc::clone(&client_context.service), silence));
    }

    if check.unconfirmed_since.is_some_and(|since| now - since >= silence / 4) {
        return Err(ApiError::later("no majority confirms this leader").help("connect to another server"));
    }
    Ok(())
}

/// Asks a majority to confirm that this server leads, and records the result in the service's `leader_check`.
async fn ask_majority(cluster: Arc<Cluster>, service: Arc<ServiceHost>, timeout: Duration) {
    // `read_index` succeeds only if a majority confirms the leader. The index itself isn't needed.
    let answer = tokio::time::timeout(timeout, cluster.read_index(&service.name)).await;
    // The confirmed leader might be another server, so check this server's role too. A service that isn't
    // replicated has no status, and counts as led by this server.
    let is_leader = cluster.replicas.status(&service.name).is_none_or(|status| status.role == Role::Leader);
    let mut check = lock(&service.leader_check);
    check.is_running = false;
    if is_leader && matches!(answer, Ok(Ok(_))) {
        check.unconfirmed_since = None;
    }
}

/// Completes, with the error of [`confirm`], once no majority confirms that this server leads.
///
/// The caller runs this while it opens a connection for a session. The client has only a grace period in
/// which to reconnect, and must not spend that time waiting for a server that may no longer lead.
pub(super) async fn wait_until_unconfirmed(client_context: &ClientContext) -> ApiError {
    // This connection has no time limit yet, so it borrows that of another connection to the service, if
    // there is one.
    let Some(silence) = lock(&client_context.service.leader_check).silence else {
        return std::future::pending().await;
    };
    loop {
        tokio::time::sleep(silence / 10).await;
        if let Err(failure) = confirm(client_context, silence) {
            return failure;
        }
    }
}
