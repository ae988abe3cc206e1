//! Responds to requests from standbys.

use bytes::Bytes;
use disruptor_engine::replica::Batch;
use tokio::time::Instant;

use super::Leading;
use crate::Error;
use crate::nats::damage::damage_of;
use crate::nats::node::Next;
use crate::nats::rpc::{self, Ask};
use crate::nats::snapshot::Snapshot;
use crate::replication::consumers::Letters;

impl Leading<'_> {
    /// Responds to a standby's request. If reading for the response finds damage, this reports the damage to
    /// the stream, and the leader continues until it has handed over.
    ///
    /// If no replica could take over, the error is returned instead, but at most once a minute. That closes
    /// the stream for a repair, in which the replica that asks may be able to fill the gap.
    pub(super) async fn respond(&mut self, request: async_nats::Message) -> Result<(), Error> {
        let result = self.read_and_respond(request).await;
        let Some(damage) = result.as_ref().err().and_then(damage_of) else { return result };
        self.stream.report_damage(damage);
        let has_successor = self.voters.successor(self.node.lease(), Instant::now()).is_some();
        if !has_successor && self.node.healing.is_due_on_leader() { result } else { Ok(()) }
    }

    /// Reads what a standby has asked for and sends it, or begins a handover that it has asked for. Ignores
    /// requests that can't be decoded, or that are meant for another pipeline or term.
    async fn read_and_respond(&mut self, request: async_nats::Message) -> Result<(), Error> {
        if !self.node.rpc.is_own(&request) {
            return Ok(());
        }
        let Some((ask, wants_pages)) = rpc::decode_both(&request.payload) else {
            return Ok(());
        };
        let size = self.record_size();
        let mut batch = Batch::default();
        let response = match ask {
            Ask::Events { from } => {
                // Serve only events that are already in the log. Later events may be discarded, because
                // another node may have taken over without this node knowing.
                self.source.read_stored(from..self.checkpoint.next, &mut batch, size)?;
                Some(self.encoder.events(&batch))
            }
            Ask::Stored { term, from, to } if term == self.term.id => {
                self.source.read_stored_whole(from..to, &mut batch, size)?;
                self.downloads.begin(self.encoder.events(&batch).into(), size).map(Bytes::from)
            }
            Ask::Snapshot => {
                let snapshot = Snapshot::take(self.source, self.checkpoint, wants_pages == Some(true))?;
                self.downloads.begin(snapshot, size).map(Bytes::from)
            }
            Ask::DeadLetters { term, from } if term == self.term.id => {
                self.downloads.begin(rpc::encode(&Letters::read(self.source, from)?), size).map(Bytes::from)
            }
            Ask::Part { id, offset } => self.downloads.part(id, offset, size).map(Bytes::from),
            Ask::Handover { to } if to != self.node.own_name() && self.has_begun => {
                self.begin_end(Some(to), self.node.lease() * 4, Next::Open);
                None
            }
            Ask::Handover { .. } | Ask::Stored { .. } | Ask::DeadLetters { .. } | Ask::Progress => None,
        };
        if let Some((to, response)) = request.reply.zip(response) {
            self.node.rpc.respond(to, response).await;
        }
        Ok(())
    }
}
