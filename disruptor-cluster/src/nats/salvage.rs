//! Sends a journal's intact events to a damaged replica. This needs no leader, and the journal may be damaged
//! elsewhere, and open or closed.
//!
//! The damaged replica finds the others with a *roll call*: a request to all nodes, to which each node with a
//! replica responds with its name. It then fetches events as a *download*: a response that the sender keeps
//! in memory, and sends in *parts* that each fit into a NATS message.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;

use super::connection::Nats;
use super::record::Encoder;
use super::rpc::{self, Ask, Rpc};
use super::snapshot::Downloads;
use crate::blocking::unblock;
use crate::replication::repair::salvage_events;

/// How long the nodes get to respond to a roll call. One that is late is asked at the next attempt.
const ROLL_CALL_TIME: Duration = Duration::from_millis(300);

/// Returns an [`Rpc`] for each other node that has a replica, whether or not that replica is a voter.
pub(super) async fn find_others(rpc: &Rpc, own_name: &str) -> Vec<Rpc> {
    let Some(responses) = rpc.call_roll().await else { return Vec::new() };
    let responses: Vec<_> = responses.take_until(tokio::time::sleep(ROLL_CALL_TIME)).collect().await;
    let names = responses.iter().filter_map(|response| str::from_utf8(&response.payload).ok());
    names.filter(|name| !name.is_empty() && *name != own_name).map(|name| rpc.to_node(name)).collect()
}

/// Responds to the requests for this node's events, and to the roll calls of `find_others`. Returns `None`
/// once a subscription has failed or ended.
pub(super) async fn respond(cluster: Arc<Nats>, rpc: Rpc, journal: PathBuf) -> Option<()> {
    let name = &cluster.settings().node;
    // Subscribe to the requests that are addressed to this node by its name.
    let mut requests = rpc.to_node(name).subscribe_asks().await.ok()?;
    let mut roll_calls = rpc.subscribe_roll_calls().await.ok()?;
    let mut downloads = Downloads::default();
    loop {
        tokio::select! {
            request = requests.next() => {
                let request = request?;
                let part_bytes = cluster.client().max_payload() / 2;
                let response = next_part(&request.payload, &journal, &mut downloads, part_bytes).await;
                if let (Some(reply_to), Some(response)) = (request.reply, response) {
                    rpc.respond(reply_to, response.into()).await;
                }
            }
            call = roll_calls.next() => {
                let call = call?;
                if let Some(reply_to) = call.reply {
                    rpc.respond(reply_to, name.clone().into()).await;
                }
            }
        }
    }
}

/// Returns the response to a request. `Stored` begins a download of the journal's intact events, and gets its
/// first part. `Part` gets a later part. Returns `None` for an unknown part, and for any other request.
async fn next_part(
    request: &[u8],
    journal: &Path,
    downloads: &mut Downloads,
    part_bytes: usize,
) -> Option<Vec<u8>> {
    downloads.forget_idle();
    let (ask, _) = rpc::decode_both::<Ask, ()>(request)?;
    match ask {
        // The request also names a leader's term. That is ignored, because the damaged replica checks by
        // itself that the events belong to its history.
        Ask::Stored { from, .. } => {
            let journal = journal.to_path_buf();
            // If the journal can't be read, respond with no events. The damaged replica then asks the next
            // node at once, instead of waiting for a timeout.
            let events = unblock(move || salvage_events(&journal, from)).await.unwrap_or_default();
            downloads.begin(Encoder::default().events(&events).into(), part_bytes)
        }
        Ask::Part { id, offset } => downloads.part(id, offset, part_bytes),
        _ => None,
    }
}
