//! Responds to requests from standbys.
//!
//! The *log* is the replicated log in JetStream. A *term* is one leader's time in office. A request that
//! names a term is meant only for that term's leader.

use bytes::Bytes;
use disruptor_engine::replica::Batch;
use tokio::time::Instant;

use super::Leading;
use crate::Error;
use crate::nats::damage::damage_of;
use crate::nats::rpc::{self, Ask};
use crate::nats::snapshot::Snapshot;
use crate::replication::consumers::Letters;

impl Leading<'_> {
    /// Responds to a standby's request. If that reads damaged data, the damage is reported to the stream, and
    /// the leader carries on unless it must close the stream for a repair. Any other error is returned.
    pub(super) async fn respond(&mut self, request: async_nats::Message) -> Result<(), Error> {
        let Err(error) = self.read_and_respond(request).await else { return Ok(()) };
        let Some(damage) = damage_of(&error) else { return Err(error) };
        self.stream.report_damage(damage);
        if self.must_close_for_repair() { Err(error) } else { Ok(()) }
    }

    /// Whether this leader must close its damaged stream now, to try to repair it from another replica.
    fn must_close_for_repair(&self) -> bool {
        // If a replica can take over, the stream stays open until the leader has handed over to it.
        let has_successor = self.voters.successor(self.node.lease(), Instant::now()).is_some();
        // A repair interrupts the clients, so it is due at most once a minute.
        !has_successor && self.node.healing.is_due_on_leader()
    }

    /// Carries out a standby's request, and sends the response, if there is one. Ignores requests that can't
    /// be decoded, or that are meant for another pipeline or term.
    async fn read_and_respond(&mut self, request: async_nats::Message) -> Result<(), Error> {
        if !self.node.rpc.is_own(&request) {
            return Ok(());
        }
        let Some((ask, appended_flag)) = rpc::decode_both(&request.payload) else {
            return Ok(());
        };
        // A newer standby appends `true` to `Ask::Snapshot`, to get the snapshot's dead letters in pages.
        let is_paged = appended_flag == Some(true);
        let response = self.carry_out(ask, is_paged)?;
        if let (Some(reply_to), Some(response)) = (request.reply, response) {
            self.node.rpc.respond(reply_to, response).await;
        }
        Ok(())
    }

    /// Does what a standby has asked for, and returns the response, if there is one. `is_paged` limits a
    /// snapshot to the first page of its dead letters.
    ///
    /// A response that may be large is kept in `downloads`. This returns its first part, and the standby gets
    /// the others with `Ask::Part`.
    fn carry_out(&mut self, ask: Ask, is_paged: bool) -> Result<Option<Bytes>, Error> {
        // A response must fit into one NATS message, so it has the same size limit as a record of the log.
        let size = self.max_record_bytes();
        let mut batch = Batch::default();
        let response = match ask {
            Ask::Events { from } => {
                // This request comes from earlier versions, or from a standby whose snapshot names no term.
                // Serve only events that are already in the log. Later events may be discarded, because
                // another node may have taken over without this node knowing.
                self.source.read_stored(from..self.checkpoint.next, &mut batch, size)?;
                Some(self.encoder.events(&batch))
            }
            Ask::Stored { term, from, to } if term == self.term.id => {
                // This read keeps the events of a conditional append together, so `batch` can exceed `size`.
                self.source.read_stored_whole(from..to, &mut batch, size)?;
                self.downloads.begin(self.encoder.events(&batch).into(), size).map(Bytes::from)
            }
            Ask::Snapshot => {
                let snapshot = Snapshot::take(self.source, self.checkpoint, is_paged)?;
                self.downloads.begin(snapshot, size).map(Bytes::from)
            }
            Ask::DeadLetters { term, from } if term == self.term.id => {
                self.downloads.begin(rpc::encode(&Letters::read(self.source, from)?), size).map(Bytes::from)
            }
            Ask::Part { id, offset } => self.downloads.part(id, offset, size).map(Bytes::from),
            Ask::Handover { to } if to != self.node.own_name() && self.has_begun_serving => {
                self.begin_handover_to(to);
                None
            }
            // Ignore the requests that fail a guard above, and the obsolete `Progress`.
            Ask::Handover { .. } | Ask::Stored { .. } | Ask::DeadLetters { .. } | Ask::Progress => None,
        };
        Ok(response)
    }
}
