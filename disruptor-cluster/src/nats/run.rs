//! The thread of a replicated stream: it opens the stream, follows, perhaps leads, and begins again.
//!
//! The *host* is the application that uses the stream. The *log* is the replicated log in NATS, and the
//! *checkpoint* is the replication state on this node's disk. `healing` remembers damage to the stream's
//! files, so that they are repaired before the stream is opened again.

use std::sync::Arc;

use disruptor_engine::Stream;
use disruptor_engine::replica::Source;
use futures_util::FutureExt;
use tokio::time::Instant;

use super::election;
use super::log::Log;
use super::node::{Next, Node};
use crate::Error;
use crate::replication::checkpoint::{NatsCheckpoint, RAFT_DIRECTORY};
use crate::replication::{REPLICATE, Role, Task};

impl Node {
    /// Follows and leads until the node is stopped.
    pub(super) async fn run(mut self) {
        // Two tasks answer other nodes until this function returns, even while the stream is closed. One
        // answers the polls of elections, and the other sends intact events to damaged replicas.
        let responses = election::respond(self.rpc.clone(), self.standing.subscribe());
        let _responder = Task(tokio::spawn(responses.map(drop)));
        let journal = self.directory.join("journal");
        let salvaging = super::salvage::respond(Arc::clone(&self.cluster), self.rpc.clone(), journal);
        let _salvager = Task(tokio::spawn(salvaging.map(drop)));

        // After a failure, `pending` still holds any truncation or reset that the retry must carry out.
        let mut pending = Next::Open;
        while pending != Next::Stop {
            match self.serve(&mut pending).await {
                Ok(next) => pending = next,
                Err(error) => {
                    // If the fault is this node's own, keep the node from leading for a while.
                    let is_fault_of_nats = matches!(error, Error::Nats { .. } | Error::Log);
                    if !is_fault_of_nats {
                        self.set_unfit();
                    }
                    let must_stop = self.pause(&error).await;
                    if must_stop {
                        return;
                    }
                }
            }
        }
    }

    /// Gets the closed stream's files ready to be opened: repairs them, and carries out a `pending`
    /// truncation or reset.
    async fn prepare(&mut self, pending: &mut Next) -> Result<(), Error> {
        let was_replica_given_up = self.heal().await?;
        if was_replica_given_up {
            // The whole replica will be fetched again, so nothing is left to truncate or reset.
            *pending = Next::Open;
        }
        // The checkpoint file has the id of the pipeline that owns this directory.
        let stored_id = NatsCheckpoint::read_or_create(&self.directory, self.id)?.id;
        if stored_id != self.id {
            self.set_aside("it belongs to another pipeline with the same name")?;
        }
        self.truncate_or_reset(*pending).inspect_err(|error| self.healing.note_failed_open(error))?;
        // Mark the truncation or reset as done, so that a retry after a later error doesn't repeat it.
        *pending = Next::Open;
        Ok(())
    }

    /// Carries out a `pending` truncation or reset on the closed stream.
    fn truncate_or_reset(&mut self, pending: Next) -> Result<(), Error> {
        match pending {
            // The journal can be missing if an earlier truncation has failed halfway, after moving the
            // journal aside. Then there is nothing to truncate. If a truncation is still needed, the
            // replica's next catch-up from the leader finds that out.
            Next::TruncateAt(_) if !self.directory.join("journal").exists() => Ok(()),
            Next::TruncateAt(to) => self.truncate(to),
            Next::ResetToEmpty { first } => self.reset(first),
            Next::Open | Next::Lead | Next::Stop => Ok(()),
        }
    }

    /// Opens the stream, and follows or leads until the stream must be closed. Returns what must happen next.
    /// `pending` can ask for a truncation or reset before the opening.
    async fn serve(&mut self, pending: &mut Next) -> Result<Next, Error> {
        self.ensure_not_on_raft()?;
        let log = Log::open(&self.cluster, &self.name, self.id).await?;
        self.prepare(pending).await?;
        let mut checkpoint = NatsCheckpoint::read_or_create(&self.directory, self.id)?;
        let (stream, mut source) = self.open_with_source()?;
        // From now on, saving a note waits until the note is replicated.
        let notes = source.watch_notes();
        self.give_to_host(&stream, &checkpoint);

        let mut result = self.follow(&log, &stream, &mut source, &mut checkpoint).await;
        if matches!(result, Ok(Next::Lead)) {
            // The node asks to be promoted until this deadline. It leads now, so let the deadline pass.
            self.promotion_deadline = Instant::now();
            // `Host::restored` must be called before `Host::lead`.
            self.tell_host_restored();
            result = self.lead(&log, &stream, &mut source, &mut checkpoint, notes).await;
        }

        self.report_closing(result.as_ref().err());
        if self.has_journal_failed(&result) {
            self.set_unfit();
            // The disk may be full, so decide how to get space. Do that while the stream is open, because its
            // retention can then free some space meanwhile.
            let lease = self.lease();
            self.room.plan_for_full_disk(&self.rpc, lease).await;
        }
        self.close_stream(&stream, source);
        result
    }

    fn ensure_not_on_raft(&self) -> Result<(), Error> {
        if self.directory.join(RAFT_DIRECTORY).exists() {
            let reason = "its replica belongs to a cluster on Raft; start the server with `peers`".to_owned();
            return Err(Error::Unfit { reason });
        }
        Ok(())
    }

    /// Opens the stream, and the `Source` from which replication reads. `self.healing` is told the result,
    /// because it tracks damage to the stream's files.
    fn open_with_source(&mut self) -> Result<(Stream, Source), Error> {
        let stream = self.open().inspect_err(|error| self.healing.note_failed_open(error))?;
        let source = Source::new(&stream, REPLICATE).map_err(Error::from);
        let source = source.inspect_err(|error| self.healing.note_failed_open(error))?;
        self.healing.note_opened(&stream);
        Ok((stream, source))
    }

    /// Gives the stream to `host`, the application, which runs it as a standby.
    fn give_to_host(&mut self, stream: &Stream, checkpoint: &NatsCheckpoint) {
        self.host.follow(stream.clone());
        self.host_has_stream = true;
        self.is_restored = false;
        // A replica is *restored* once it has the notes and saved states that match its events. It may still
        // lack them if it has never had a leader, or must catch up from a snapshot.
        if checkpoint.leader.is_some() && !checkpoint.needs_snapshot {
            self.tell_host_restored();
        }
    }

    /// Stops watching the stream for damage, and reports this node as a standby that isn't available. `error`
    /// is why the stream is about to close, if a failure is the reason.
    fn report_closing(&mut self, error: Option<&Error>) {
        self.warnings.clear();
        self.healing.release();
        let problem = error.map(ToString::to_string);
        let is_available = false;
        self.publish_status(is_available, |status| {
            status.role = Role::Standby;
            status.problem = problem;
        });
    }

    /// Whether `result` is an error that the journal has caused.
    fn has_journal_failed(&self, result: &Result<Next, Error>) -> bool {
        // `Unfit` has two causes: a failed sync of the journal, or a problem that `host`, the application,
        // reports. If `host` reports a problem, don't blame the journal.
        matches!(result, Err(Error::Write(_) | Error::Unfit { .. })) && self.host.problem().is_none()
    }

    /// Takes the stream back from the host, and closes it.
    fn close_stream(&mut self, stream: &Stream, source: Source) {
        // The stream can't close while it is waiting for the source to confirm its events.
        drop(source);
        self.host.release();
        self.host_has_stream = false;
        // This closes the stream for all handles. The clone is needed only because `close` consumes one.
        stream.clone().close();
    }
}
