//! Converts a local pipeline to a replicated pipeline, keeping its events.
//!
//! If the list named the pipeline first, another server could lead it with an empty history. So this server
//! first leads alone, and only then writes the entry. Its record says `is_converting` in between, so that
//! reconciliation finishes the conversion after a crash.

use std::io;
use std::time::Duration;

use disruptor_api::{Definition, Problem};
use disruptor_cluster::Listing;
use disruptor_cluster::replication::{REPLICATE, Role};
use disruptor_engine::{Reader, Sequence};

use crate::cluster::disk::{Record, unmark};
use crate::cluster::service::{forget_origin, forget_progress};
use crate::cluster::{Cluster, Replica, describe};
use crate::inputs::share_positions;
use crate::pipeline::{read_definition, replace_definition};
use crate::pipelines::Refusal;
use crate::services::{is_log, outputs_name};
use crate::util::lock;

impl Cluster {
    /// Converts a local pipeline to a replicated pipeline, keeping its events. `text` is the new definition
    /// as the list stores it, and `limit` is how long the stages may take to stop.
    ///
    /// A conversion that fails is undone, so the pipeline stays local. If undoing fails too, or the list
    /// doesn't respond, a later round finishes the conversion.
    pub(super) fn convert(&self, name: &str, text: &str, limit: Duration) -> Result<(), Refusal> {
        let slot = self.settle(name)?;
        if slot.listing().is_some() {
            return Err(self.name_taken(name));
        }
        self.ensure_unused(name, &slot)?;
        let local = self.pipelines.get(name).ok_or_else(|| self.not_open(name))?;
        let old = local.pipeline.spec().clone();
        let mut listing = self.new_listing(text);
        listing.has_events = local.pipeline.stream().committed() > 0;
        let discard_log = |refusal| {
            lock(&self.state).unused_logs.insert((name.to_owned(), listing.id));
            refusal
        };
        self.backend().create_log(name, listing.id).map_err(Refusal::from).map_err(discard_log)?;
        self.pipelines.stop_local(&local, limit).map_err(discard_log)?;
        let directory = self.pipelines.directory().join(name);
        let stream = local.pipeline.stream();
        // The next leader may be another server, and only notes are replicated.
        let prepared = share_positions(&directory, &old, stream)
            .and_then(|()| forget_progress(stream).map_err(io::Error::other));
        // The stream is closed even after an error, because undoing the conversion opens it again.
        stream.clone().close();
        let local_end = stream.committed();
        drop(local);
        let led = match prepared {
            Ok(()) => self.lead_alone(name, &listing),
            Err(error) => Err(Refusal::cannot_write_to(&directory, &error)),
        };
        let refusal = match led {
            Ok(()) => {
                // If the list doesn't respond, the pipeline may have been declared anyway, so the conversion
                // can't be rolled back. The next round completes the conversion.
                let is_declared = self.backend().put_listing(name, &listing, &slot)?;
                if is_declared {
                    return Ok(());
                }
                self.name_taken(name)
            }
            Err(refusal) => refusal,
        };
        self.undo_conversion(name, listing.id, &old, local_end)?;
        Err(discard_log(refusal))
    }

    /// Makes the pipeline local again after a failed conversion. `id` is the id that the conversion chose for
    /// the replicated pipeline, `old` is the local definition, and `local_end` is where the events ended
    /// before the conversion.
    fn undo_conversion(
        &self,
        name: &str,
        id: u64,
        old: &Definition,
        local_end: Sequence,
    ) -> Result<(), Refusal> {
        let directory = self.pipelines.directory().join(name);
        let reported_end = self.status(name).map_or(0, |status| status.next);
        let stream = self.pipelines.get(name).map(|hosted| hosted.pipeline.stream().clone());
        self.halt(name, Duration::ZERO)?;
        let committed_end = stream.map_or(0, |it| it.committed());
        let end = committed_end.max(reported_end);
        // While this server led alone, it may have acknowledged events that only Raft's log has, because the
        // disk is full. The journal can't be opened at `end` then.
        let journal_lacks_events =
            end > local_end && Reader::open(self.pipelines.stream_directory(name), end).is_err();
        if journal_lacks_events {
            let problem =
                Problem::new("the conversion has failed, and can't be undone while the journal lacks events");
            return Err(Refusal::Later(problem.help("free some disk space; the server then tries again")));
        }
        // An error matters only if the conversion got far enough to register a replica.
        if let Err(error) = self.store_as_local(name, id, old)
            && self.has(name)
        {
            return Err(Refusal::cannot_write_to(&directory, &error));
        }
        self.forget(name);
        // An error needs no handling here: `reopen_local` records it, and clients see it when they use the
        // pipeline.
        if let Ok(local) = self.pipelines.reopen_local(old) {
            // Remove this consumer, or retention would wait for it. The consumer doesn't exist if replication
            // never started.
            let _ = local.pipeline.stream().remove_consumer(REPLICATE);
        }
        Ok(())
    }

    /// Turns the files of the halted replica with this id into those of a local pipeline with the definition
    /// `old`. The replica's record is removed last. After a crash, either the record still exists and the
    /// conversion resumes with the same id, or no file names that id any more.
    fn store_as_local(&self, name: &str, id: u64, old: &Definition) -> io::Result<()> {
        let directory = self.pipelines.directory().join(name);
        // A service's keeper may be in the middle of a turn, and would record the origin again.
        let _origins = lock(&self.origins);
        if is_log(old) {
            forget_origin(&self.pipelines.stream_directory(&outputs_name(name)), id)?;
        }
        let replicated = read_definition(&directory).ok();
        // A replicated definition without a record would never be opened, so `unmark` comes last.
        replace_definition(&directory, replicated.as_ref(), old)?;
        unmark(&directory)
    }

    /// Returns why a local pipeline can't be converted while the list has its name.
    fn name_taken(&self, name: &str) -> Refusal {
        let help = if self.has_service(name) {
            "to continue from this server's data, stop all servers, and empty the other servers' data \
             directories, and remove `cluster.raft` from this server's, or empty the NATS stores; to join \
             the cluster instead, empty this server's data directory"
        } else {
            "delete that pipeline through a server that has it, and retry"
        };
        let problem = Problem::new(format!("the cluster already has a replicated pipeline `{name}`"));
        Refusal::Conflict(problem.help(help))
    }

    /// Returns why a local pipeline that isn't open can't be converted.
    pub(super) fn not_open(&self, name: &str) -> Refusal {
        match self.pipelines.failure(name) {
            Some(problems) => Refusal::Later(Problem::new(format!("it isn't open: {}", describe(&problems)))),
            None => Refusal::deleted_meanwhile(),
        }
    }

    /// Opens a closed local pipeline as a replica, with its events, and waits until this server leads it. The
    /// pipeline isn't in the list yet, so no other server can lead it with an empty history.
    fn lead_alone(&self, name: &str, listing: &Listing) -> Result<(), Refusal> {
        let directory = self.pipelines.directory().join(name);
        let record = Record { is_converting: true, ..Record::new(listing.clone()) };
        // First remove any replica markers, because an earlier release may have left another pipeline's id in
        // this directory. Then write the record, so that the conversion resumes if the server crashes.
        unmark(&directory).map_err(|error| Refusal::cannot_write_to(&directory, &error))?;
        // A write that fails may leave the record, so the replica is known first.
        lock(&self.replicas).insert(name.to_owned(), Replica::new(record.clone()));
        record.write(&directory).map_err(|error| Refusal::cannot_write_to(&directory, &error))?;
        self.follow(name, record)?;
        let led = self.wait_for(name, |status| status.role == Role::Leader);
        led.map(drop).map_err(|reason| Refusal::Later(Problem::new(format!("it stays local: {reason}"))))
    }
}
