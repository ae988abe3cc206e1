//! Sends a journal's intact events to a damaged replica. This needs no leader, and the journal may be damaged
//! elsewhere, and open or closed.

use std::path::PathBuf;
use std::sync::Arc;

use futures_util::StreamExt;

use super::record::Encoder;
use super::rpc::{self, Ask, Rpc};
use super::snapshot::Downloads;
use crate::blocking::unblock;
use crate::nats::Nats;
use crate::repair::salvage_events;

/// Responds to the requests for this node's events. The term in a request is ignored, because the damaged
/// replica checks by itself that the events belong to its history.
pub(super) async fn respond(cluster: Arc<Nats>, rpc: Rpc, journal: PathBuf) -> Option<()> {
    let mut requests = rpc.to_node(&cluster.settings().node).subscribe_asks().await.ok()?;
    let mut downloads = Downloads::default();
    loop {
        let request = requests.next().await?;
        let part_bytes = cluster.client().max_payload() / 2;
        downloads.forget_old();
        let response = match rpc::decode_both::<Ask, ()>(&request.payload) {
            Some((Ask::Stored { from, .. }, _)) => {
                let journal = journal.clone();
                // An empty response lets the other replica ask the next node at once.
                let events = unblock(move || salvage_events(&journal, from)).await.unwrap_or_default();
                downloads.begin(Encoder::default().events(&events).into(), part_bytes)
            }
            Some((Ask::Part { id, offset }, _)) => downloads.part(id, offset, part_bytes),
            _ => None,
        };
        if let Some((to, response)) = request.reply.zip(response) {
            rpc.respond(to, response.into()).await;
        }
    }
}
