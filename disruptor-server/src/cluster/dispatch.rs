//! Passes each request of another server to the code that responds to its kind.

use std::sync::Arc;

use super::{Cluster, relay, wire};

/// Responds to the requests that reach the cluster's current backend.
pub(super) fn serve(cluster: &Arc<Cluster>) -> Result<(), disruptor_cluster::Error> {
    let this = Arc::downgrade(cluster);
    cluster.backend().serve(move |request| match this.upgrade() {
        Some(cluster) => respond(&cluster, request),
        None => respond_while_stopping(request),
    })
}

fn respond(cluster: &Cluster, request: &[u8]) -> Vec<u8> {
    match request {
        [wire::BACKFILL, rest @ ..] => cluster.share_outputs(rest),
        [wire::HAS_PIPELINE, name @ ..] => cluster.share_has_pipeline(name),
        [wire::CHECKSUM, rest @ ..] => cluster.share_checksum(rest),
        [wire::OUTPUTS_GAP, rest @ ..] => cluster.share_stored_outputs(rest),
        [wire::ANNOUNCE, name @ ..] => cluster.act_on_change(name),
        [wire::ALERTS, rest @ ..] => cluster.share_alerts(rest),
        [wire::CHANNELS, rest @ ..] => cluster.receive_messages(rest),
        // The relay also refuses the kinds that this release doesn't know.
        _ => wire::encode(&cluster.publish_relayed(request)),
    }
}

/// Responds to another server's request after this server's `Cluster` has been dropped.
fn respond_while_stopping(request: &[u8]) -> Vec<u8> {
    match request {
        [wire::RELAY, ..] => {
            let is_lasting = false;
            wire::encode(&relay::Response::Err(("it stops".to_owned(), is_lasting)))
        }
        // Without a body, the other server asks again later. Without even this byte, it would take this
        // server for an earlier release.
        [wire::BACKFILL, ..] => vec![wire::BACKFILL],
        _ => Vec::new(),
    }
}
