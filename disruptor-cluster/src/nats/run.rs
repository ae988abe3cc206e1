//! The thread of a replicated stream: it opens the stream, follows, perhaps leads, and begins again.

use std::sync::Arc;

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
        let responses = election::respond(self.rpc.clone(), self.standing.subscribe());
        let _responder = Task(tokio::spawn(responses.map(drop)));
        let journal = self.directory.join("journal");
        let salvaging = super::salvage::respond(Arc::clone(&self.cluster), self.rpc.clone(), journal);
        let _salvager = Task(tokio::spawn(salvaging.map(drop)));
        let mut next = Next::Open;
        while next != Next::Stop {
            match self.serve(&mut next).await {
                Ok(then) => next = then,
                Err(error) => {
                    if !matches!(error, Error::Nats { .. } | Error::Log) {
                        self.set_unfit();
                    }
                    if self.pause(&error).await {
                        next = Next::Stop;
                    }
                }
            }
        }
    }

    /// Repairs the closed stream, and carries out a `pending` truncation or reset. `pending` then becomes
    /// `Next::Open`. A replica of another pipeline with the same name is moved aside.
    async fn prepare(&mut self, pending: &mut Next) -> Result<(), Error> {
        if self.heal().await? {
            *pending = Next::Open;
        }
        if NatsCheckpoint::read(&self.directory, self.id)?.id != self.id {
            self.set_aside("it belongs to another pipeline with the same name")?;
        }
        let prepared = match *pending {
            // An attempt that has failed halfway may have moved the journal aside. As after a restart, the
            // next join finds out whether the stream must still be cut.
            Next::Cut(_) if !self.directory.join("journal").exists() => Ok(()),
            Next::Cut(to) => self.cut(to),
            Next::Reset(from) => self.reset(from),
            Next::Open | Next::Lead | Next::Stop => Ok(()),
        };
        prepared.inspect_err(|error| self.healing.fail(error))?;
        // Mark the truncation or reset as done, so that a retry after a later error doesn't repeat it.
        *pending = Next::Open;
        Ok(())
    }

    /// Carries out the `pending` change of the stream's files, opens the stream, and follows or leads until
    /// the stream must be closed. Returns what must happen next.
    async fn serve(&mut self, pending: &mut Next) -> Result<Next, Error> {
        if self.directory.join(RAFT_DIRECTORY).exists() {
            let reason = "its replica belongs to a cluster on Raft; start the server with `peers`".to_owned();
            return Err(Error::Unfit { reason });
        }
        let log = Log::open(&self.cluster, &self.name, self.id).await?;
        self.prepare(pending).await?;
        let mut checkpoint = NatsCheckpoint::read(&self.directory, self.id)?;
        let stream = self.open().inspect_err(|error| self.healing.fail(error))?;
        let source = Source::new(&stream, REPLICATE).map_err(Error::from);
        let mut source = source.inspect_err(|error| self.healing.fail(error))?;
        self.healing.watch(&stream);
        // From now on, saving a note waits until the note is replicated.
        let notes = source.watch_notes();
        self.host.follow(stream.clone());
        self.is_given = true;
        self.is_restored = false;
        if checkpoint.leader.is_some() && !checkpoint.needs_snapshot {
            self.set_restored();
        }
        let result = match self.follow(&log, &stream, &mut source, &mut checkpoint).await {
            Ok(Next::Lead) => {
                self.asks_until = Instant::now();
                self.set_restored();
                self.lead(&log, &stream, &mut source, &mut checkpoint, notes).await
            }
            other => other,
        };
        self.warnings.clear();
        self.healing.release();
        let problem = result.as_ref().err().map(ToString::to_string);
        self.publish_status(false, |status| {
            status.role = Role::Standby;
            status.problem = problem;
        });
        // If the journal has failed and the host isn't the cause, the disk may be full, so try to get room.
        let has_journal_failed =
            matches!(result, Err(Error::Write(_) | Error::Unfit { .. })) && self.host.problem().is_none();
        if has_journal_failed {
            self.set_unfit();
            let lease = self.lease();
            self.room.seek(&self.rpc, lease).await;
        }
        // The stream can't close while it is waiting for the source to confirm its events.
        drop(source);
        self.host.release();
        self.is_given = false;
        stream.clone().close();
        result
    }
}
