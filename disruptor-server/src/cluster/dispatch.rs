//! Passes each request of another server to the code that responds to its kind.

use std::sync::Arc;

use super::{Cluster, relay, service, wire};

/// Registers the handler for other servers' requests.
pub(super) fn serve(cluster: &Arc<Cluster>) {
    // The cluster owns the Raft node, so a strong reference in the handler would keep both alive.
    let this = Arc::downgrade(cluster);
    cluster.raft.serve(move |request| match this.upgrade() {
        Some(cluster) => respond(&cluster, request),
        None => respond_while_stopping(request),
    });
}

/// Returns the response to a request, whose first byte names its kind.
fn respond(cluster: &Cluster, request: &[u8]) -> Vec<u8> {
    match request {
        [wire::BACKFILL, rest @ ..] => cluster.respond_to_backfill(rest),
        [wire::HAS_PIPELINE, name @ ..] => cluster.respond_to_has_pipeline(name),
        [wire::CHECKSUM, rest @ ..] => cluster.respond_with_checksum(rest),
        [wire::OUTPUTS_GAP, rest @ ..] => cluster.respond_to_outputs_gap(rest),
        [wire::ANNOUNCE, name @ ..] => cluster.act_on_change(name),
        [wire::ALERTS, rest @ ..] => cluster.respond_with_alerts(rest),
        [wire::CHANNELS, rest @ ..] => cluster.receive_messages(rest),
        [wire::CHECK_DEFINITION, text @ ..] => cluster.respond_to_check_definition(text),
        [wire::BUILD, rest @ ..] => service::builds::respond(cluster, rest),
        [wire::CLOCK] => wire::encode(&std::time::SystemTime::now()),
        [wire::MOVABLE] => cluster.respond_with_movable(),
        [wire::HAS_REPLICA, name @ ..] => cluster.respond_to_has_replica(name),
        // This is `wire::RELAY`. `publish_relayed` refuses anything else.
        _ => wire::encode(&cluster.publish_relayed(request)),
    }
}

/// Responds to another server's request after this server's `Cluster` has been dropped.
fn respond_while_stopping(request: &[u8]) -> Vec<u8> {
    match request {
        [wire::RELAY, ..] => wire::encode(&relay::Response::Err(relay::ask_to_retry("it stops".to_owned()))),
        _ => Vec::new(),
    }
}
